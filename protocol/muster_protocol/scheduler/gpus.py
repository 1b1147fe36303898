"""How many GPUs of each host are in use, and the notes of instances that wait for one.

The leader only counts. The worker picks the devices. The counts come from the stored places, so a
new leader has them at once, and a GPU is in use until the end of its instance is stored.
`gpu_queue` decides who gets the free ones.
"""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Iterable, Mapping
from typing import Final

from muster_protocol.programs.records import Place, Program

BUSY: Final = "its GPUs are in use"
RESERVED: Final = "its free GPUs are reserved for programs that come first"
"""Why a host cannot get an instance now. Neither is a refusal."""

SERVICES_HOLD: Final = "services hold the GPUs"

_QUEUED: Final = re.compile(r"waiting for (a free GPU|\d+ free GPUs)")
_TOO_FEW: Final = re.compile(r"the host has (no|only \d+) GPU")


class GpuUsage:
    """The GPUs that instances hold, by node."""

    def __init__(
        self, places: Iterable[tuple[str, Place]] = (), programs: Mapping[str, Program] = {}
    ) -> None:
        """`places`: all of them, each with the name of its program."""
        self.used: Counter[str] = Counter()
        self.by_services: Counter[str] = Counter()
        """Those that do not become free by waiting."""
        for name, place in places:
            if place.session and place.gpus:
                self.used[place.node] += place.gpus
                program = programs.get(name)
                if program is not None and program.is_wanted and not program.task.once:
                    self.by_services[place.node] += place.gpus


def format_gpus(count: int) -> str:
    """`1 GPU`, `2 GPUs`."""
    return "1 GPU" if count == 1 else f"{count} GPUs"


def why_too_few(*, needed: int, installed: int) -> str:
    """Why a host could not run an instance even if all its GPUs were free; "" if it could."""
    if installed >= needed:
        return ""
    return f"the host has only {format_gpus(installed)}" if installed else "the host has no GPU"


def is_busy(why_not: str) -> bool:
    """Whether a host lacks nothing but free GPUs."""
    return why_not in (BUSY, RESERVED)


def queued_note(program: Program, *, ahead: int) -> str:
    """The note of an instance in the queue. `ahead`: how many wait before it."""
    count = program.task.gpus
    note = "waiting for a free GPU" if count == 1 else f"waiting for {count} free GPUs"
    return f"{note} ({ahead} ahead of it)" if ahead else note


def blocked_note(program: Program) -> str:
    """The note of an instance that waits until an operator stops a service or adds GPUs.
    `muster run` goes on waiting for a job, but not for a service."""
    if program.task.once:
        return f"{queued_note(program, ahead=0)}, but {SERVICES_HOLD}"
    return f"it needs {format_gpus(program.task.gpus)}, but other {SERVICES_HOLD}"


def is_queued(note: str) -> bool:
    """Whether this is the note of an instance in the queue."""
    return _QUEUED.match(note) is not None


def is_blocked(note: str) -> bool:
    """Whether this is a `blocked_note`."""
    return note.endswith(SERVICES_HOLD)


def needs_more_gpus(note: str) -> bool:
    """Whether a note says that hosts have too few GPUs, however long the instance waits."""
    return is_blocked(note) or _TOO_FEW.search(note) is not None
