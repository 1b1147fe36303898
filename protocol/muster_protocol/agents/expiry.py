"""When the idle agents of a keyed class expire.

Idle time is measured without a wall clock. The daemon that serves a shard stores *marks*: a
revision of the store, and for how long the shard has run since then. An agent whose state is no
newer than a mark has been idle for at least that mark's age.

* Ages grow only by what a daemon has slept on its monotonic clock while the shard ran. So neither a
  jump of the clock nor time spent stopped counts. A failover loses at most one interval.
* A call that only reads changes no revision. So the process saves an agent once more when it is
  first used after the newest mark.
* Marks count only in the cluster that has made them. After a restore, nobody knows who was used
  since the backup, so all idle times begin again.
* The shard itself deletes an agent, and only if that sleeps and still has the revision that the
  daemon has seen. So an expiry never races with a call.
* Receipts (`agents.journal`) outlast their agent, so that a repeated request does not run again.

Rejected: a planned action in each agent. It follows the wall clock, makes each read a save, and
makes a failover read all sleeping agents.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Iterator
from typing import Final

import msgspec

from muster_protocol.agents.journal import EXPIRE
from muster_protocol.agents.state import SavedTimer
from muster_protocol.base.wire.framing import Decoder
from muster_protocol.errors import UsageError
from muster_protocol.programs.agent_names import key_of
from muster_protocol.store.commands import AgentSummary

IDLE: Final = "\0idle/"
"""Followed by the full name of a shard, this is the key of its `IdleMarks`."""

EXPIRY_S_MIN: Final = 60.0
"""An agent stays awake for so long after each call."""

SHORT_EXPIRY_S: Final = 7_200.0
"""With less, an agent that goes to sleep is not saved just to drop its old replies. That save would
begin its idle time again, a minute after its last call."""

EXPIRY_S_MAX: Final = 1e9
"""The longest duration in a message."""

CHECKS: Final = 16
"""How often a shard is checked within the idle time of its class."""

FIRST_INTERVAL_S: Final = 600.0
"""The intervals double from here, so that agents also expire in a class that restarts each hour."""


class IdleMarks(msgspec.Struct, frozen=True):
    """The marks of one shard, the oldest first: each is a revision with its age in seconds."""

    cluster: str
    marks: tuple[tuple[int, float], ...] = ()

    def later(self, ran_s: float, *, revision: int, expiry_s: float) -> IdleMarks:
        """The marks after the shard has run for `ran_s` more, up to this revision."""
        marks = [(marked, age_s + ran_s) for marked, age_s in self.marks]
        if not marks or marks[-1][1] >= expiry_s / (2 * CHECKS):
            marks.append((revision, 0.0))
        overdue = sum(age_s >= expiry_s for _, age_s in marks)
        return IdleMarks(self.cluster, tuple(marks[max(0, overdue - 1) :]))

    def idle_up_to(self, expiry_s: float) -> int:
        """The newest revision at which a saved agent has been idle for so long; 0 if none has."""
        return max((marked for marked, age_s in self.marks if age_s >= expiry_s), default=0)


IDLE_MARKS: Final[Decoder[IdleMarks]] = Decoder(IdleMarks)
_TIMERS: Final[Decoder[tuple[SavedTimer, ...]]] = Decoder(tuple[SavedTimer, ...])


def checked_expiry_s(kind: str, given: object, *, is_keyed: bool) -> float:
    """The idle time that the class `kind` asks for; 0 for never. Errors: UsageError."""
    if not is_keyed:
        raise UsageError(f"{kind} has no `keyed = True`, so it cannot have expire_after_s")
    if given == math.inf:
        return 0.0
    if not isinstance(given, int | float) or not EXPIRY_S_MIN <= given <= EXPIRY_S_MAX:
        rule = f"give {EXPIRY_S_MIN:.0f} to {EXPIRY_S_MAX:.0f} seconds, or math.inf for never"
        raise UsageError(f"expire_after_s of {kind} is {given!r}: {rule}")
    return float(given)


def intervals(expiry_s: float) -> Iterator[float]:
    """The seconds before each check of a shard that starts."""
    yield 0.0
    interval_s = FIRST_INTERVAL_S
    while True:
        interval_s = min(interval_s, expiry_s / CHECKS)
        yield interval_s
        interval_s *= 2


def expired(agents: Iterable[AgentSummary], idle_up_to: int) -> dict[str, int]:
    """The revisions of those agents that expire, by key."""
    return {
        key_of(each.agent): each.revision
        for each in agents
        if each.revision <= idle_up_to and each.state_bytes and not _has_plans(each)
    }


def _has_plans(agent: AgentSummary) -> bool:
    return bool(agent.timers) and any(t.action != EXPIRE for t in _TIMERS.decode(agent.timers))
