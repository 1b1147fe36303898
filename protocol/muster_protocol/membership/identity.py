"""Detect two nodes with one id, and two nodes with one name.

**One id** means a copied state directory or a cloned machine image. Both processes answer for the
same member, and both would vote in the consensus. At first this looks harmless: a record of our own
id at another address is usually our own past, from before a move, and we simply refute it. So this
node sends that address a `Ping` for its own id. An `Ack` with our id and another boot salt is
proof. No reply, or an ack with our own boot salt (one of our other addresses), proves nothing.

The process whose state directory has come to its machine later yields, so the original also wins
after a restart. If that does not decide, the one with the shorter uptime yields. The rule needs no
third party. The clone logs an error and stops refuting, or the two would outbid each other's
incarnations for ever. `has_yielded` makes it stop voting, and give up its lease and its keeper,
until it restarts. The original only warns.

**One name** is a nuisance, not a danger, since only operators use names. Each pair is reported
once, and both nodes stay. A node may take the name of a failed or left member, as a rebuilt host
does.
"""

from __future__ import annotations

from typing import Final

from muster_protocol.base.wire.membership import Ack, MemberState, Ping
from muster_protocol.membership.events import Part, Shared
from muster_protocol.membership.member import Member
from muster_protocol.types import Address, NodeId, Severity

CHECK_INTERVAL_S: Final = 5.0
"""The shortest time between two checks. An address has at least this long to answer: more than the
WAN probe timeout."""

WARN_INTERVAL_S: Final = 60.0
"""Time between two warnings of the process that does not yield."""

PLACED_END: Final = 2**32
HEAD_START_MS: Final = 2**30
"""Each second by which a state directory was placed before `PLACED_END` counts as so much uptime,
12 days. So one number ranks two processes, also for releases that know only the uptime."""

NAME_CONFLICTS_MAX: Final = 256
"""Reported pairs that this node remembers. It forgets the oldest, and reports such a pair again if
one of its members changes."""


class IdentityCheck(Part):
    """Checks for another process with our node id."""

    def __init__(self, shared: Shared, *, placed: int, now: float) -> None:
        """`placed`: the wall time at which the state directory came here; 0 if that is unknown."""
        super().__init__(shared)
        self._head_start_ms = max(0, PLACED_END - placed) * HEAD_START_MS if placed > 0 else 0
        self._started = now
        self._asked: dict[int, Address] = {}
        self._asked_at = now - CHECK_INTERVAL_S
        self._warned_at = now - WARN_INTERVAL_S
        self.has_yielded = False

    def check(self, address: Address, *, now: float) -> None:
        """Ask an address at which our own id is reported, or was seen."""
        if self.has_yielded or now - self._asked_at < CHECK_INTERVAL_S:
            return
        sequence = self._sequences.next()
        self._asked = {sequence: address}
        self._asked_at = now
        me = self._table.me.id
        self._outbox.send(address, me, Ping(sequence, me))

    def answer(self, sequence: int, *, now: float) -> Ack:
        """Answer a ping from a node with our id: the ack identifies this process."""
        return Ack(sequence, self._boot, self._uptime_ms(now))

    def _uptime_ms(self, now: float) -> int:
        """A process that has yielded must not make a restarted original yield, too."""
        return 0 if self.has_yielded else self._head_start_ms + int((now - self._started) * 1000)

    def on_ack(self, ack: Ack, source: Address, *, now: float) -> None:
        """Evaluate an ack from our own id: another process, or ourselves at another address."""
        if self._asked.pop(ack.sequence, None) is None or ack.boot in ("", self._boot):
            return
        # The other process is older, so this one is the clone. The salts decide a tie.
        if (self._uptime_ms(now), self._boot) < (ack.uptime_ms, ack.boot):
            self.has_yielded = True
            self._report(Severity.ERROR, source)
        elif now - self._warned_at >= WARN_INTERVAL_S:
            self._warned_at = now
            self._report(Severity.WARNING, source)

    def _report(self, severity: Severity, source: Address) -> None:
        me = self._table.me
        self._outbox.notify(
            "identity.duplicate",
            severity,
            node=me.id,
            address=str(me.address),
            other_address=str(source),
            yields=self.has_yielded,
        )


class Names(Part):
    """Reports members that share a name, each pair once."""

    def __init__(self, shared: Shared) -> None:
        super().__init__(shared)
        self._reported: dict[tuple[NodeId, NodeId], None] = {}

    def check(self, member: Member) -> None:
        """Compare a member's name with those of all present or stopped members."""
        for other in self._table.named(member.name):
            if other.id != member.id and _uses_its_name(other):
                self._report(member, other)

    def _report(self, left: Member, right: Member) -> None:
        pair = (min(left.id, right.id), max(left.id, right.id))
        if pair in self._reported:
            return
        self._reported[pair] = None
        if len(self._reported) > NAME_CONFLICTS_MAX:
            del self._reported[next(iter(self._reported))]
        self._outbox.notify(
            "name.duplicate",
            Severity.WARNING,
            name=left.name,
            nodes=list(pair),
            addresses=[str(left.address), str(right.address)],
        )


def _uses_its_name(member: Member) -> bool:
    """Whether the member is present, or has stopped and is expected to return."""
    return member.is_present or member.state is MemberState.STOPPED
