"""Two vital signs that need other members: the error of this host's clock, and lost packets.

**Clocks.** How far this host's clock is from the clocks of the other members.

Each signal carries the time at which its sender made it. Its delay by our wall clock is the
difference of the two clocks plus the transmission time, which is short for at least one of
several signals. If one clock of three or more is wrong, the median over all other members is
large on that host, and small on the others. Two members cannot find out whose clock is wrong, so
both report it.

**Lost packets.** How many of this host's pings get no reply.

The failure detector pings all members in turn. If this host's cable is bad, pings to all members
are lost; if another host's cable is bad, only the pings to that host. So the median over all other
members counts. Two members cannot find out whose cable is bad, so both report it. While no ping at
all gets a reply, the host is isolated, which says nothing of its cable later. An isolation begins
and ends between two readings, so the losses of the readings before and after it do not count.
"""

from __future__ import annotations

import collections
import statistics
from collections.abc import Sequence
from typing import TYPE_CHECKING, Final

import msgspec

if TYPE_CHECKING:
    from muster_protocol.membership.member import LinkView
    from muster_protocol.types import NodeId

SIGNALS: Final = 6
"""How many of each member's newest signals count. One that was sent again is seconds late."""

EXPIRY_S: Final = 600.0
"""How long a member counts after its last signal."""


class Clocks:
    """Compares this host's clock with that of each member that sends signals."""

    def __init__(self) -> None:
        self._late: dict[NodeId, collections.deque[float]] = {}
        self._heard_at: dict[NodeId, float] = {}

    def heard(self, member: NodeId, late_s: float, *, now: float) -> None:
        """Record how late a member's signal was: `late_s` is this host's wall clock at its arrival
        minus the signal's time."""
        self._late.setdefault(member, collections.deque(maxlen=SIGNALS)).append(late_s)
        self._heard_at[member] = now

    def read(self, *, now: float) -> dict[str, float]:
        """The vital sign `clock`; none without signals of other members."""
        for member in [one for one, at in self._heard_at.items() if now - at > EXPIRY_S]:
            del self._heard_at[member], self._late[member]
        differences = [abs(min(late)) for late in self._late.values()]
        return {"clock": statistics.median_low(differences)} if differences else {}


DECAY: Final = 29 / 30
"""The weight of the past at each reading. With one every 10 s, that is a mean over 5 minutes."""

PINGS_MIN: Final = 30.0
"""With fewer pings, the node reports no fraction of lost pings: a single loss would weigh too
much."""


class _Pings(msgspec.Struct, frozen=True):
    """The pings to one member. `sent` and `lost` are weighted. `newly_lost`: the part of `lost`
    that the last reading added."""

    total: int = 0
    answered: int = 0
    sent: float = 0.0
    lost: float = 0.0
    newly_lost: int = 0

    def later(self, total: int, answered: int) -> _Pings:
        """These pings, updated with the present counters."""
        sent = total - self.total
        lost = sent - (answered - self.answered)
        return _Pings(total, answered, self.sent * DECAY + sent, self.lost * DECAY + lost, lost)

    def isolated(self, total: int, answered: int) -> _Pings:
        """These pings with the present counters, but without the losses of an isolation."""
        return _Pings(total, answered, self.sent, self.lost - self.newly_lost)


class Losses:
    """Remembers the pings to each member."""

    def __init__(self) -> None:
        self._pings: dict[NodeId, _Pings] = {}
        self._was_heard = True

    def read(self, links: Sequence[LinkView]) -> dict[str, float]:
        """The vital sign `network.lost`, if there were enough pings."""
        before = self._pings
        self._pings = {}
        is_heard = any(
            link.id not in before or link.answers != before[link.id].answered for link in links
        )
        for link in links:
            previous = before.get(link.id)
            if previous is None or previous.total > link.pings:  # new, or it left and came back
                previous = _Pings()
            update = previous.later if is_heard and self._was_heard else previous.isolated
            self._pings[link.id] = update(link.pings, link.answers)
        self._was_heard = is_heard
        fractions = [
            max(0.0, pings.lost / pings.sent) for pings in self._pings.values() if pings.sent
        ]
        is_known = sum(pings.sent for pings in self._pings.values()) >= PINGS_MIN
        return {"network.lost": statistics.median_low(fractions)} if is_known else {}
