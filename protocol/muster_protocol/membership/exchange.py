"""Dissemination of membership state: by gossip, and by push-pull (anti-entropy).

**Gossip.** Send gossip packets for updates that no other packet carries soon enough.

Pings and acks carry updates too, but only once a second. So while updates are queued, this node
sends a packet to a few random members every `gossip_interval_s`. Without updates there is no
gossip and no timer: an idle cluster sends only pings and acks.

The first update after a quiet time, and a refutation, do not wait for the interval. Members that
failed or stopped recently receive gossip too: one that is alive after all learns of the claim
about it and refutes (memberlist's gossip to the dead).

**Push-pull.** Compare tables with other members now and then, and exchange them where they
differ.

Gossip reaches all members with high probability. Push-pull serves the rest: a node that was
isolated, and a partition that healed. This node sends a digest of its table to one random member.
Only if the tables differ does it open a stream, on which both sides send their whole table. In a
stable cluster this costs 14 bytes, where memberlist sends the table over TCP each time.

**How often.** Every `sync_interval_s`, or less often in large clusters. After a start, and after
each exchange that brought changes, the interval begins again at `sync_interval_min_s` and doubles.

**How many.** A node answers at most `DIFFERENCES_PER_S_MAX` digests a second with "our tables
differ". So a mass join cannot make one node hold thousands of streams (memberlist: 7 GB with
3,000 push-pulls at once).

**Failed and stopped members** get a digest too, one random member every `reconnect_interval_s`. A
digest is the cheapest packet that leads, if the member is back, to an exchange in which both
sides learn what they missed. This heals partitions that lasted longer than gossip to the dead.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from muster_protocol.base.wire.membership import Digest, DigestDiffers, MemberState, Update
from muster_protocol.membership.events import Part, Shared, StartSync
from muster_protocol.membership.table import MemberEntry
from muster_protocol.types import Address, NodeId

ROUND_INTERVAL_MIN_S: Final = 0.02
"""The shortest gap between two rounds, even for refutations: a tenth of the LAN interval."""


class Gossip(Part):
    """Gossip rounds. `deadline` is None when no update is queued."""

    def __init__(self, shared: Shared, *, now: float) -> None:
        super().__init__(shared)
        self._last_round = now - self._config.gossip_interval_s
        self.deadline: float | None = None

    def spread(self, update: Update, *, now: float) -> None:
        """Queue an update. After a quiet time, its first round is due at once."""
        self._outbox.broadcasts.put(update)
        if self.deadline is None:
            self.deadline = max(now, self._last_round + self._config.gossip_interval_s)

    def urge(self, *, now: float) -> None:
        """Make the next round due at once, for updates that cannot wait."""
        self.deadline = max(now, self._last_round + ROUND_INTERVAL_MIN_S)

    def expire(self, *, now: float) -> None:
        """Run the round if it is due."""
        if self.deadline is None or self.deadline > now:
            return
        self._last_round = now
        chosen = self._table.pick(
            self._rng, self._config.gossip_nodes, lambda entry: self._is_gossip_target(entry, now)
        )
        for entry in chosen:
            if self._outbox.broadcasts:  # the packets before may have sent the last update
                self._outbox.send(entry.member.address, entry.member.id)
        is_quiet = not self._outbox.broadcasts or not chosen
        self.deadline = None if is_quiet else now + self._config.gossip_interval_s

    def _is_gossip_target(self, entry: MemberEntry, now: float) -> bool:
        if entry.state in (MemberState.FAILED, MemberState.STOPPED):
            return now - entry.since < self._config.gossip_to_dead_s
        return entry.member.is_present


DIFFERENCES_PER_S_MAX: Final = 16
"""Exchanges that others may begin with this node per second: 16 tables of 1,000 members are 3
MB."""

START_INTERVAL_MIN_S: Final = 0.1
"""The shortest gap between two exchanges that this node begins. A joining node gets many answers
and needs only one table at first."""

ASKED_MAX: Final = 16
"""The number of members whose reply to a digest this node still accepts. It forgets the oldest."""


class Sync(Part):
    """Decides when to compare tables, and with which member."""

    def __init__(self, shared: Shared, *, now: float) -> None:
        super().__init__(shared)
        self._interval_s = self._config.sync_interval_min_s
        self._next_round: float | None = now + self._jittered(self._interval_s)
        self._next_reconnect: float | None = now + self._jittered(self._config.reconnect_interval_s)
        self._asked: dict[NodeId, None] = {}
        self._answers: list[float] = []
        self._started_at = now - START_INTERVAL_MIN_S
        self.started = 0

    @property
    def deadline(self) -> float | None:
        due = [at for at in (self._next_round, self._next_reconnect) if at is not None]
        return min(due, default=None)

    def expire(self, *, now: float) -> None:
        """Send the digests that are due."""
        if self._next_round is not None and self._next_round <= now:
            self._ask(_is_present)
            self._next_round = now + self._jittered(self._interval_s)
            quiet_s = self._config.sync_interval_at(self._table.present)
            self._interval_s = min(2 * self._interval_s, quiet_s)
        if self._next_reconnect is not None and self._next_reconnect <= now:
            if self._table.count(MemberState.FAILED) or self._table.count(MemberState.STOPPED):
                self._ask(_is_absent)
            self._next_reconnect = now + self._jittered(self._config.reconnect_interval_s)

    def on_digest(self, digest: Digest, sender: NodeId, source: Address, *, now: float) -> None:
        """Another member compares its table with ours. If they are equal, it needs no reply."""
        self._answers = [at for at in self._answers if now - at < 1.0]
        if digest != self._table.digest() and len(self._answers) < DIFFERENCES_PER_S_MAX:
            self._answers.append(now)
            self._outbox.send(source, sender, DigestDiffers())

    def on_differs(self, sender: NodeId, *, now: float) -> None:
        """A member says that its table differs from ours. Only one that got a digest may say so."""
        entry = self._table.get(sender)
        if entry is not None and sender in self._asked:
            del self._asked[sender]
            self.start(sender, entry.member.address, now=now)

    def start(self, peer: NodeId, address: Address, *, now: float) -> None:
        """Exchange tables, unless this node began an exchange a moment ago."""
        if now - self._started_at >= START_INTERVAL_MIN_S:
            self._started_at = now
            self.started += 1
            self._outbox.add(StartSync(peer, address))

    def brought(self, has_changed: bool, *, now: float) -> None:
        """An exchange ended. If it changed the table, compare again soon."""
        if has_changed and self._next_round is not None:
            self._interval_s = self._config.sync_interval_min_s
            self._next_round = min(self._next_round, now + self._jittered(self._interval_s))

    def stop(self) -> None:
        """Begin no more comparisons."""
        self._next_round = None
        self._next_reconnect = None

    def _ask(self, wanted: Callable[[MemberEntry], bool]) -> None:
        for entry in self._table.pick(self._rng, 1, wanted):
            self._asked[entry.member.id] = None
            if len(self._asked) > ASKED_MAX:
                del self._asked[next(iter(self._asked))]
            self._outbox.send(entry.member.address, entry.member.id, self._table.digest())

    def _jittered(self, interval_s: float) -> float:
        return interval_s * self._rng.uniform(0.75, 1.25)


def _is_present(entry: MemberEntry) -> bool:
    return entry.member.is_present


def _is_absent(entry: MemberEntry) -> bool:
    return entry.state in (MemberState.FAILED, MemberState.STOPPED)
