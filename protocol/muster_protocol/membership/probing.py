"""Probes: one member in each interval, directly and through others.

**One probe.** The state of one probe in flight, and of one ping relayed for another member.

A probe of C passes these stages. If this node's own health is bad when the probe begins, all
times are longer:

    0          send a ping to C
    timeout    no ack: ask k relays to ping C (ping-req), and try a stream to C
    interval   still no ack: suspect C, and begin the next round

The probe succeeds when an ack arrives from C or from a relay, or when the stream reaches C. If
C's host refuses the stream after the timeout, the probe fails at once: the host is up and C's
process is gone, so waiting is pointless.

**All probes.** Probe the other members, one per interval, and relay probes for others.

**Order.** Each member is probed once in a random order, then all again in a new random order.
This bounds the time until a given member is probed (SWIM, section 4.3). A new member enters the
current order at a random place.

**Confirming.** A Lifeguard suspicion waits for other members to confirm it. In SWIM these reach
the suspect only in their own round, after n intervals on average. Here a node that hears of a
suspicion probes the suspect at once, with a probability by which about 2K members do so, in a
small cluster all. A true suspicion is thus confirmed after one interval, at any size. A false one
meets a member that reaches the suspect and notifies it (the ping carries the suspicion), so it
refutes at once. A slow node that accuses everybody costs a few more pings for each accusation.

**Local health** stretches the interval and the timeout, as in the paper. memberlist stretches
only the interval, but a node that reads its packets late must wait longer, not ask less often.

**Streams.** A member that answers by stream and never by packet is alive. If that happens
repeatedly it is reported: a cluster with UDP blocked somewhere works, until one day it does not.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

import msgspec

from muster_protocol.base.wire.membership import IndirectAck, MemberState, Nack, Ping, PingReq
from muster_protocol.membership.events import Part, ProbeByStream, Shared
from muster_protocol.membership.lifeguard import REFUSED, SILENT
from muster_protocol.membership.table import MEMBERS_MAX, MemberEntry
from muster_protocol.membership.updates import UpdateHandler
from muster_protocol.types import Address, NodeId, Severity, Size


class Probe(msgspec.Struct):
    """A probe in flight. `indirect_at` is None once the relays were asked. `sent_at` is None if the
    time until the ack would be wrong, because our event loop stalled."""

    sequence: int
    target: NodeId
    indirect_at: float | None
    ends_at: float
    nacks_expected: int = 0
    nacks_received: int = 0
    sent_at: float | None = None

    @property
    def is_indirect(self) -> bool:
        return self.indirect_at is None

    @property
    def deadline(self) -> float:
        return self.ends_at if self.indirect_at is None else self.indirect_at

    def postpone(self, seconds: float) -> None:
        """Extend the probe, because our event loop stalled and the ack may wait unread."""
        self.sent_at = None
        self.ends_at += seconds
        if self.indirect_at is not None:
            self.indirect_at += seconds


class RelayedPing(msgspec.Struct):
    """A ping that we sent for another member, the origin. `nack_at` is None once the nack was sent,
    or if the origin wants none."""

    sequence: int
    target: NodeId
    origin: NodeId
    origin_address: Address
    origin_sequence: int
    nack_at: float | None
    ends_at: float

    @property
    def deadline(self) -> float:
        return self.ends_at if self.nack_at is None else self.nack_at


RELAYS_MAX: Final = 256
"""Pings relayed for others at one time: far more than the few that one failed member causes. The
oldest are dropped."""

CONFIRMING_MAX: Final = 8
"""Confirming probes at one time. Without a limit, a member that accuses all others would make this
node probe them all."""

STREAM_ONLY_ROUNDS: Final = 3
"""After this many probes in a row that only a stream answered, the member's packets count as
blocked. With 5 % packet loss, this happens at random once in millions of rounds."""


class ProbeCounts(msgspec.Struct):
    """Counters for the statistics."""

    sent: int = 0
    failed: int = 0
    by_stream: int = 0
    relayed: int = 0


class Probing(Part):
    """All probes and relayed pings in flight."""

    def __init__(self, shared: Shared, update_handler: UpdateHandler) -> None:
        super().__init__(shared)
        self._updates = update_handler
        self._order: list[NodeId] = []
        self._probes: dict[int, Probe] = {}
        self._relays: dict[int, RelayedPing] = {}
        self._stream_only: dict[NodeId, int] = {}
        self._next_round: float | None = None
        self.counts = ProbeCounts()

    @property
    def deadline(self) -> float | None:
        """The next timeout of a probe or relay, or the next round."""
        due = [probe.deadline for probe in self._probes.values()]
        due.extend(relay.deadline for relay in self._relays.values())
        if self._next_round is not None:
            due.append(self._next_round)
        return min(due, default=None)

    def sizes(self) -> Iterator[Size]:
        """The sizes of these collections, and their limits. One probe begins in each interval, and
        bad local health makes it last up to `awareness_max` intervals."""
        rounds = self._config.awareness_max
        yield Size("probes", len(self._probes), CONFIRMING_MAX + 1 + rounds)
        yield Size("relayed probes", len(self._relays), RELAYS_MAX)
        yield Size("members heard by stream only", len(self._stream_only), MEMBERS_MAX)

    def blocked(self) -> tuple[NodeId, ...]:
        """Members that repeatedly answered only by stream."""
        return tuple(node for node, n in self._stream_only.items() if n >= STREAM_ONLY_ROUNDS)

    # --- when to probe ---------------------------------------------------------------------

    def include(self, node: NodeId, *, now: float) -> None:
        """Add a member that is present now to the rounds, and start the rounds if need be."""
        if node not in self._order:
            self._order.insert(self._rng.randrange(len(self._order) + 1), node)
        if self._next_round is None:
            self._next_round = now + self._rng.uniform(0.0, self._config.probe_interval_s)

    def confirm(self, node: NodeId, *, now: float) -> None:
        """Probe a member that others suspect, with a probability by which about 2K members do so.
        See "Confirming" above."""
        entry = self._table.get(node)
        if entry is None or not self._config.lha_suspicion:
            return
        in_flight = [probe.target for probe in self._probes.values()]
        if node in in_flight or len(in_flight) > CONFIRMING_MAX:
            return
        others = max(1, self._table.count(MemberState.ALIVE))
        if self._rng.random() * others < 2 * self._config.suspicion_confirmations:
            self._begin(entry, now)

    def stop(self) -> None:
        """End all probes and rounds. Relayed pings continue, because others wait for them."""
        self._probes.clear()
        self._next_round = None

    def postpone(self, seconds: float) -> None:
        """Our event loop stalled for this long, so give all answers more time."""
        for probe in self._probes.values():
            probe.postpone(seconds)
        if self._next_round is not None:
            self._next_round += seconds

    def expire(self, *, now: float) -> None:
        """Handle all deadlines that have passed."""
        for probe in [probe for probe in self._probes.values() if probe.deadline <= now]:
            entry = self._table.get(probe.target)
            if entry is None or not entry.member.is_present:
                # Others have reported the member's failure or departure in the meantime.
                del self._probes[probe.sequence]
            elif probe.is_indirect:
                # The member answered neither directly nor through relays nor by stream.
                self._fail(probe, SILENT, now)
            else:
                self._probe_indirectly(probe, entry)
        for relay in [relay for relay in self._relays.values() if relay.deadline <= now]:
            self._expire_relay(relay)
        if self._next_round is not None and self._next_round <= now:
            self._begin_round(now)

    def _begin_round(self, now: float) -> None:
        entry = self._next_target()
        if entry is None:
            self._next_round = None
            return
        self._next_round = now + self._config.probe_interval_s * self._awareness.multiplier
        # A confirming probe of the same member may be in flight.
        if entry.member.id not in [probe.target for probe in self._probes.values()]:
            self._begin(entry, now)

    def _next_target(self) -> MemberEntry | None:
        # First take the rest of the present order. If nobody is left there, make a new order.
        for _ in range(2):
            while self._order:
                entry = self._table.get(self._order.pop())
                if entry is not None and entry.member.is_present:
                    return entry
            present = [entry for entry in self._table.entries() if entry.member.is_present]
            self._forget_absent()
            self._order = [entry.member.id for entry in present]
            self._rng.shuffle(self._order)
        return None

    def _forget_absent(self) -> None:
        """Drop the counts of stream-only answers of absent members, which are no longer probed."""
        for node in list(self._stream_only):
            entry = self._table.get(node)
            if entry is None or not entry.member.is_present:
                del self._stream_only[node]

    # --- one probe -------------------------------------------------------------------------

    def _begin(self, entry: MemberEntry, now: float) -> None:
        multiplier = self._awareness.multiplier
        probe = Probe(
            sequence=self._sequences.next(),
            target=entry.member.id,
            indirect_at=now + self._config.probe_timeout_s * multiplier,
            ends_at=now + self._config.probe_interval_s * multiplier,
            sent_at=now,
        )
        self._probes[probe.sequence] = probe
        self.counts.sent += 1
        entry.pings += 1
        updates = self._updates.updates_for(probe.target)
        self._outbox.send(
            entry.member.address, probe.target, *updates, Ping(probe.sequence, probe.target)
        )

    def _probe_indirectly(self, probe: Probe, entry: MemberEntry) -> None:
        """No ack has come in time: ask relays to ping the member, and try a stream."""
        assert probe.indirect_at is not None, "asked twice"
        if entry.state is MemberState.ALIVE:
            entry.unanswered += 1
        timeout_s = probe.ends_at - probe.indirect_at
        probe.indirect_at = None
        relays = self._table.pick(
            self._rng,
            self._config.indirect_checks,
            lambda other: other.state is MemberState.ALIVE and other is not entry,
        )
        nack_ms = (
            int(timeout_s * self._config.nack_fraction * 1000) if self._config.lha_probe else 0
        )
        request = PingReq(probe.sequence, probe.target, entry.member.address, nack_ms)
        for relay in relays:
            self._outbox.send(relay.member.address, relay.member.id, request)
        probe.nacks_expected = len(relays)
        if self._config.stream_probes:
            self._outbox.add(ProbeByStream(probe.target, entry.member.address, probe.sequence))

    def _fail(self, probe: Probe, reason: str, now: float) -> None:
        del self._probes[probe.sequence]
        self.counts.failed += 1
        # A refusal came from the member's host, so this node can send and receive.
        if reason != REFUSED:
            self._awareness.probe_failed(
                nacks_expected=probe.nacks_expected, nacks_received=probe.nacks_received
            )
        self._updates.accuse(probe.target, reason, now=now)

    def _succeed(self, probe: Probe) -> None:
        del self._probes[probe.sequence]
        self._awareness.probe_answered()

    # --- answers ---------------------------------------------------------------------------

    def on_ack(self, sequence: int, sender: NodeId, *, now: float) -> None:
        """The target of a probe, or of a relayed ping, answered directly."""
        probe = self._probes.get(sequence)
        if probe is not None and probe.target == sender:
            self._stream_only.pop(sender, None)
            entry = self._table.get(sender)
            if entry is not None:
                entry.answered(None if probe.sent_at is None else now - probe.sent_at)
            self._succeed(probe)
        relay = self._relays.get(sequence)
        if relay is not None and relay.target == sender:
            del self._relays[sequence]
            reply = IndirectAck(relay.origin_sequence)
            self._outbox.send(relay.origin_address, relay.origin, reply)

    def on_indirect_ack(self, sequence: int) -> None:
        """A relay reached the target."""
        probe = self._probes.get(sequence)
        if probe is not None:
            self._succeed(probe)

    def on_nack(self, sequence: int) -> None:
        """A relay did not reach the target, but we reached the relay and it reached us."""
        probe = self._probes.get(sequence)
        if probe is not None:
            probe.nacks_received = min(probe.nacks_received + 1, probe.nacks_expected)

    def on_stream(self, sequence: int) -> None:
        """The stream probe reached the target, and no ack has come so far."""
        probe = self._probes.get(sequence)
        if probe is None:
            return
        self._succeed(probe)
        self.counts.by_stream += 1
        rounds = self._stream_only.get(probe.target, 0) + 1
        self._stream_only[probe.target] = rounds
        entry = self._table.get(probe.target)
        if rounds == STREAM_ONLY_ROUNDS and entry is not None:
            self._outbox.notify(
                "packets.blocked",
                Severity.WARNING,
                node=probe.target,
                name=entry.member.name,
                address=str(entry.member.address),
            )

    def on_stream_refused(self, sequence: int, *, now: float) -> None:
        """The target's host says that no process listens there."""
        probe = self._probes.get(sequence)
        if probe is not None and probe.is_indirect:
            self._fail(probe, REFUSED, now)

    # --- relaying --------------------------------------------------------------------------

    def relay(self, request: PingReq, origin: NodeId, source: Address, *, now: float) -> None:
        """Ping a target for another member."""
        while len(self._relays) >= RELAYS_MAX:
            del self._relays[next(iter(self._relays))]
        nack_s = request.nack_after_ms / 1000
        relay = RelayedPing(
            sequence=self._sequences.next(),
            target=request.target,
            origin=origin,
            origin_address=source,
            origin_sequence=request.sequence,
            nack_at=now + nack_s if nack_s else None,
            ends_at=now + max(2 * nack_s, self._config.probe_interval_s),
        )
        self._relays[relay.sequence] = relay
        self.counts.relayed += 1
        updates = self._updates.updates_for(relay.target)
        self._outbox.send(
            request.address, relay.target, *updates, Ping(relay.sequence, relay.target)
        )

    def _expire_relay(self, relay: RelayedPing) -> None:
        if relay.nack_at is None:
            del self._relays[relay.sequence]
            return
        # The target has not answered yet. It still may, so the relayed ping stays in flight.
        relay.nack_at = None
        self._outbox.send(relay.origin_address, relay.origin, Nack(relay.origin_sequence))
