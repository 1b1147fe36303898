"""How many GPUs of each host are in use, and the notes of instances that wait for one.

The leader only counts. The worker picks the devices. The counts come from the stored allocations,
so a new leader has them at once, and a GPU is in use until the end of its instance is stored.
`gpu_queue` decides who gets the free ones.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Mapping

from muster_protocol.programs.reasons import Code, Reason, code_of
from muster_protocol.programs.records import Allocation, Program
from muster_protocol.programs.wording import say


class GpuUsage:
    """The GPUs that instances hold, by node."""

    def __init__(
        self,
        allocations: Iterable[tuple[str, Allocation]] = (),
        programs: Mapping[str, Program] = {},
    ) -> None:
        """`allocations`: all of them, each with the name of its program."""
        self.used: Counter[str] = Counter()
        self.by_services: Counter[str] = Counter()
        """Those that do not become free by waiting."""
        for name, allocation in allocations:
            if allocation.session and allocation.gpus:
                self.used[allocation.node] += allocation.gpus
                program = programs.get(name)
                if program is not None and program.is_wanted and not program.task.once:
                    self.by_services[allocation.node] += allocation.gpus


def format_gpus(count: int) -> str:
    """`1 GPU`, `2 GPUs`."""
    return "1 GPU" if count == 1 else f"{count} GPUs"


def why_too_few(*, needed: int, installed: int) -> Reason:
    """Why a host could not run an instance even if all its GPUs were free; "" if it could."""
    if installed >= needed:
        return ""
    return say(Code.TOO_FEW_GPUS, gpus=f"only {format_gpus(installed)}" if installed else "no GPU")


def is_busy(reason: Reason) -> bool:
    """Whether a host lacks nothing but free GPUs."""
    return code_of(reason) in (Code.GPUS_BUSY, Code.GPUS_RESERVED)


def queued_note(program: Program, *, ahead: int) -> Reason:
    """The note of an instance in the queue. `ahead`: how many wait before it."""
    position = f" ({ahead} ahead of it)" if ahead else ""
    return say(Code.GPU_QUEUED, gpus=_free(program.task.gpus), ahead=position)


def _free(count: int) -> str:
    return "a free GPU" if count == 1 else f"{count} free GPUs"


def blocked_note(program: Program) -> Reason:
    """The note of an instance that waits until an operator stops a service or adds GPUs.
    `muster run` goes on waiting for a job, but not for a service."""
    if program.task.once:
        return say(Code.GPU_QUEUE_BLOCKED, gpus=_free(program.task.gpus))
    return say(Code.GPUS_HELD, gpus=format_gpus(program.task.gpus))


def is_queued(note: Reason) -> bool:
    """Whether this is the note of an instance in the queue."""
    return code_of(note) in (Code.GPU_QUEUED, Code.GPU_QUEUE_BLOCKED)


def needs_more_gpus(note: Reason) -> bool:
    """Whether a note says that hosts have too few GPUs, however long the instance waits."""
    return code_of(note) in (Code.GPU_QUEUE_BLOCKED, Code.GPUS_HELD, Code.TOO_FEW_GPUS)
