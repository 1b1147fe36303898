"""Words the notes that report progress for users.

Commands of earlier releases compare the leader's texts, so whoever shows a note rewords it here.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final, Literal

import msgspec

from muster_protocol.health.signs import format_value
from muster_protocol.programs.reasons import LOADS, Code, Reason, code_of
from muster_protocol.programs.wording import say
from muster_protocol.scheduler.gpus import is_queued
from muster_protocol.scheduler.placement import NAMED_MAX, SLOW_CHECK

_WAITS: Final = (
    Code.CHECKING,
    Code.NEW_LEADER,
    Code.FORMER_CLUSTER,
    Code.FENCING,
    Code.STILL_LISTED,
    Code.AWAITS_LAST_HOST,
    Code.AWAITS_CHOSEN_HOST,
    Code.HOST_STARTING,
)


class Step(msgspec.Struct, frozen=True):
    """What the cluster does for an instance. `kind`: "check" while it waits for hosts to answer."""

    kind: Literal["check", "pull", "copy", "convert", "import", "queue"]
    text: str


def step_of(note: Reason, *, pulling: Sequence[str] = (), size_bytes: int = 0) -> Step | None:
    """The step that a note reports; None if it reports none. `pulling`: the hosts that pull the
    image. `size_bytes`: of the volume. Both may be unknown."""
    if isinstance(note, str):
        return None
    code = code_of(note)
    if code is Code.PULLING:
        hosts = ", ".join(pulling) if len(pulling) <= NAMED_MAX else f"{len(pulling)} hosts"
        return Step("pull", f"pulling the image on {hosts}" if hosts else "pulling the image")
    if code in (*LOADS, Code.LOAD_BLOCKED):
        return Step("import", note.text)
    if code in _WAITS:
        return Step("check", note.text)
    if code is Code.UNCHECKED:
        return Step("check", say(Code.CHECKING).text)
    if code is Code.CHECK_HANGS:
        return Step("check", f"{say(Code.CHECKING)}: {SLOW_CHECK} a host")
    if code is Code.CONVERTING:
        return Step("convert", note.text)
    if code is Code.COPYING:
        what = format_value(size_bytes, "bytes") if size_bytes else note.cause.detail
        receiver = note.cause.host or "another host"
        return Step("copy", f"copying {what or 'its volume'} to {receiver}")
    return Step("queue", note.text) if is_queued(note) else None


def reworded(note: Reason, *, pulling: Sequence[str] = ()) -> str:
    """A note for users. That about a volume has the amount that is still to copy."""
    step = step_of(note, pulling=pulling)
    return str(note) if step is None else step.text
