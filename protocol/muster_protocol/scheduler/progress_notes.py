"""Recognizes the notes that report progress, and words them for users.

A note travels from the leader to commands of any release, and some of those compare its text. So
the leader keeps these texts, and whoever shows a note rewords it here. That also covers leaders of
earlier releases, which put "it cannot move" or "no host can run it" in front of good news.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from typing import Final, Literal

import msgspec

from muster_protocol.health.signs import format_value
from muster_protocol.programs.exchange import PULLING, InstanceState, Phase
from muster_protocol.programs.loading import BLOCKED, STILL_HANGS, is_loading
from muster_protocol.programs.records import Program
from muster_protocol.scheduler.gpus import is_queued
from muster_protocol.scheduler.placement import (
    CHECKING,
    DATA_FIRST,
    FENCING,
    FORMER_CLUSTER,
    NAMED_MAX,
    NEW_LEADER,
    NO_REPLICA,
    SLOW_CHECK,
    UNCHECKED,
    awaits_chosen_host,
)

AWAITS_HEALTH: Final = "waiting for its health check"
UNRESPONSIVE: Final = "musterd does not answer there"

_RECEIVER: Final = re.compile(rf"([^\s(]+): (?:{DATA_FIRST}|{NO_REPLICA})")
_AMOUNT: Final = re.compile(rf"{DATA_FIRST}: ([\d.,]+ \w+)")
_NO_REPLICA_YET: Final = re.compile(rf"it cannot move to \S+: {NO_REPLICA}")


class Step(msgspec.Struct, frozen=True):
    """What the cluster does for an instance. `kind`: "check" while it waits for hosts to answer."""

    kind: Literal["check", "pull", "copy", "import", "queue"]
    text: str


def step_of(note: str, *, pulling: Sequence[str] = (), size_bytes: int = 0) -> Step | None:
    """The step that a note reports; None if it reports none. `pulling`: the hosts that pull the
    image. `size_bytes`: of the volume. Both may be unknown."""
    if PULLING in note:
        hosts = ", ".join(pulling) if len(pulling) <= NAMED_MAX else f"{len(pulling)} hosts"
        return Step("pull", f"pulling the image on {hosts}" if hosts else "pulling the image")
    if is_loading(note) or BLOCKED in note:
        return Step("import", note)
    if note.startswith(CHECKING) or note in (NEW_LEADER, FORMER_CLUSTER) or note.endswith(FENCING):
        return Step("check", note)
    if UNCHECKED in note:
        return Step("check", CHECKING)
    if STILL_HANGS in note:
        return Step("check", f"{CHECKING}: {SLOW_CHECK} a host")
    if DATA_FIRST in note or _NO_REPLICA_YET.fullmatch(note):
        return Step("copy", _copying(note, size_bytes))
    if is_queued(note):
        return Step("queue", note)
    if awaits_chosen_host(note):
        return Step("check", note)
    return None


def reworded(note: str, *, pulling: Sequence[str] = ()) -> str:
    """A note for users. That about a volume has the amount that is still to copy."""
    step = step_of(note, pulling=pulling)
    return note if step is None else step.text


def is_awaiting_health(program: Program, state: InstanceState | None) -> bool:
    """Whether an instance has a health check that has not succeeded yet."""
    has_check = any(task.health for task in (program.task, *program.task.members))
    return has_check and state is not None and state.phase is Phase.STARTING


def awaits_health(problem: str) -> str:
    """The note about an instance that is starting, and whose check has not succeeded yet."""
    return f"{AWAITS_HEALTH} (so far: {problem})"


def last_health_result(note: str) -> str:
    """The result of the newest health check in the note of an instance that is starting."""
    if note.startswith(AWAITS_HEALTH):
        return note.partition(" (so far: ")[2].removesuffix(")")
    return note.removeprefix("its health check fails: ")  # from a daemon of an earlier release


def _copying(note: str, size_bytes: int) -> str:
    what = "its volume"
    if size_bytes:
        what = format_value(size_bytes, "bytes")
    elif amount := _AMOUNT.search(note):
        what = amount[1]
    receiver = _RECEIVER.search(note)
    has_name = receiver is not None and not note.startswith("no ")  # else it may be a list
    return f"copying {what} to {receiver[1] if receiver and has_name else 'another host'}"
