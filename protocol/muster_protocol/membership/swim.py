"""Keep track of the cluster's members: SWIM with suspicion and Lifeguard, as a pure state machine.

Sources: Das, Gupta, Motivala, "SWIM" (DSN 2002); Dadgar, Phillips, Currey, "Lifeguard" (arXiv
1707.00788). Where memberlist's code and the papers differ, the module that decides says how and
why. The parts:

* `probing` probes the members in turn, directly and through relays. A failed probe becomes an
  accusation;
* `updates` handles the gossip updates of other nodes, with suspicion and refutation. `member`
  defines which claim wins, and `table` holds the members and the tombstones of reaped ones;
* `lifeguard` measures how far this node should doubt itself, which stretches the probes' timeouts,
  and says how long a suspicion lasts;
* `exchange` has two parts. `Gossip` spreads updates, on every packet that leaves (`Outbox`,
  `broadcasts`) and on some of its own. `Sync` compares tables by digest, and exchanges them where
  they differ;
* `joining` asks hinted addresses until somebody answers;
* `identity` finds two nodes with one id or one name.

The parts share the table and the outbox and do not know each other, except that `probing` accuses
through `UpdateHandler`. `Swim` gives each event to its part and computes the next deadline. After
each event it hands over what one part left for another (`Aftermath`).

**Phases.** A node is alive until it is asked to stop or to leave. Then it announces this under its
present incarnation, probes nobody, still answers, and keeps announcing for at most `farewell_s`.
Then `has_departed` is true and the process may end. A stopped member keeps its place in the table,
unprobed. It is back with its next `Alive`, which has a higher incarnation because the others send
it at once what to supersede. Other layers decide, from `since`, when to act on a long absence.
After `forget_after_s` the table reaps an absent member.

**Figures** (the simulator's machines/gossip.py, LAN defaults, 1 ms network; time until *all* others
report the failure). SIGKILL: median 2.2 s with three nodes, 3.4 s the worst of forty runs; 2.3 s
with fifty. Power cut: 4.7 s with three, 5.9 s the worst; 6.7 s with fifty. Idle: 2.0 packets and
250 bytes per node and second, with three nodes and with fifty. Runs with a false failure, of sixty
one-minute runs with six nodes, where one node reads each packet 0.5-2.5 s late and a fifth of the
packets is lost:

    without Lifeguard 27 · buddy alone 28 · probe alone 8 · suspicion alone 6 · all three 0
"""

from __future__ import annotations

import collections
from collections.abc import Callable, Iterator
from types import SimpleNamespace
from typing import Any, Final

import msgspec

from muster_protocol.base.wire import membership as messages
from muster_protocol.effects import DeadlineReached, Effect, earliest
from muster_protocol.errors import UsageError
from muster_protocol.limits import META_BYTES_MAX, PUSH_PULL_MEMBERS_MAX
from muster_protocol.membership import events
from muster_protocol.membership.config import MembershipConfig
from muster_protocol.membership.exchange import Gossip, Sync
from muster_protocol.membership.identity import IdentityCheck
from muster_protocol.membership.joining import HINTS_MAX, Joining
from muster_protocol.membership.member import LinkView, Member, MemberView, alive_update
from muster_protocol.membership.probing import Probing
from muster_protocol.membership.table import Table
from muster_protocol.membership.updates import Arrival, UpdateHandler
from muster_protocol.types import NodeId, Rng, Severity, Size

REAP_INTERVAL_S: Final = 5.0
"""How often the table is searched for members to reap. They stay for a day, so a minute would do.
But a lone node has no other timer this short, and the watchdog waits 10 s for a heartbeat of this
loop."""


class Swim(events.Part):
    """One node's membership. `handle` takes events and returns effects; `deadline` says when to
    call it next.

    `me` is this node's own record, `boot` the hexadecimal salt of this process, and `placed` as in
    `IdentityCheck`. Errors of the constructor: UsageError when the metadata is too long.
    """

    def __init__(
        self,
        *,
        config: MembershipConfig,
        me: Member,
        rng: Rng,
        boot: str,
        now: float,
        placed: int = 0,
    ) -> None:
        if messages.meta_bytes(me.meta) > META_BYTES_MAX:
            raise UsageError(f"metadata above {META_BYTES_MAX} bytes encoded")
        shared = events.Shared(config, Table(me, now=now), rng, boot)
        super().__init__(shared)
        self._now = now
        self._reap_at = now + REAP_INTERVAL_S
        self._departs_at: float | None = None
        self._ignored: collections.Counter[str] = collections.Counter()
        self._gossip = Gossip(shared, now=now)
        self._updates = UpdateHandler(shared, self._gossip)
        self._probing = Probing(shared, self._updates)
        self._sync = Sync(shared, now=now)
        self._joining = Joining(shared)
        self._identity = IdentityCheck(shared, placed=placed, now=now)
        self._on_event = self._event_handlers()
        self._on_message = self._message_handlers()

    def _event_handlers(self) -> dict[type, Callable[[Any], None]]:
        return {
            events.PacketReceived: self._on_packet,
            events.SyncReceived: self._on_sync,
            events.StreamProbeSucceeded: self._on_stream_succeeded,
            events.StreamProbeFailed: self._on_stream_failed,
            events.LoopLagged: self._on_lag,
            events.JoinHint: self._on_hint,
            events.UpdateMeta: self._on_update_meta,
            events.AddressChanged: self._on_address,
            events.StopRequested: self._on_stop,
            events.LeaveRequested: self._on_leave,
            events.ForgetRequested: self._on_forget,
            DeadlineReached: self._on_deadline,
        }

    def _message_handlers(self) -> dict[type, Callable[[Any, events.PacketReceived], None]]:
        return {
            messages.Ping: self._on_ping,
            messages.Ack: self._on_ack,
            messages.PingReq: self._on_ping_req,
            messages.Nack: self._on_nack,
            messages.IndirectAck: self._on_indirect_ack,
            messages.Alive: self._on_update,
            messages.Suspect: self._on_update,
            messages.Failed: self._on_update,
            messages.Stopped: self._on_update,
            messages.Left: self._on_update,
            messages.Digest: self._on_digest,
            messages.DigestDiffers: self._on_differs,
            messages.JoinRequest: self._on_join_request,
            messages.JoinReply: self._on_join_reply,
        }

    # --- for the driver --------------------------------------------------------------------

    @property
    def deadline(self) -> float | None:
        if self.has_departed:
            return None
        parts = (self._probing, self._updates, self._gossip, self._sync, self._joining)
        due = [part.deadline for part in parts]
        return earliest(*due, self._reap_at, self._departs_at)

    def handle(self, event: Any, *, now: float) -> tuple[Effect, ...]:
        """Handle one event, and return the effects to carry out."""
        self._now = now
        if not self.has_departed:
            self._on_event[type(event)](event)
            self._dispatch_aftermath()
        return self._outbox.take()

    def members(self) -> tuple[MemberView, ...]:
        """All members: this node first, then the others in the order in which it met them."""
        return self._table.views()

    def member(self, node: NodeId) -> Member | None:
        """The record of one member, this node included; None for an unknown node."""
        if node == self._table.me.id:
            return self._table.me
        entry = self._table.get(node)
        return None if entry is None else entry.member

    def table_for_sync(self) -> messages.SyncTable:
        """The table to send on a push-pull stream."""
        return self._table.for_sync(now=self._now)

    def blocked(self) -> tuple[NodeId, ...]:
        """Members that we reach by stream, while packets are lost in one direction or both."""
        return self._probing.blocked()

    def links(self) -> tuple[LinkView, ...]:
        """How each present member answers this node's own pings."""
        return tuple(
            LinkView(
                entry.member.id,
                entry.last_seen,
                entry.round_trip_s,
                entry.unanswered,
                entry.pings,
                entry.answers,
            )
            for entry in self._table.entries()
            if entry.member.is_present
        )

    @property
    def identity_conflict(self) -> bool:
        """Whether another, older process uses our node id, so that this one must not vote."""
        return self._identity.has_yielded

    @property
    def has_departed(self) -> bool:
        """Whether this node has finished announcing its departure, so that the process may end."""
        return self._departs_at is not None and self._now >= self._departs_at

    def statistics(self) -> SimpleNamespace:
        """For status and metrics. The counts begin with the process. `states`: the number of other
        members in each one. `local_health`: 0 is healthy. `ignored`: messages and claims, by
        cause."""
        counts = self._probing.counts
        update_counts = self._updates.counts
        # The other counts are causes for which a claim was ignored.
        reported = ("refutations", "suspicions raised")
        return SimpleNamespace(
            members=len(self._table),
            states={state.name.lower(): self._table.count(state) for state in messages.MemberState},
            local_health=self._awareness.score,
            probes=counts.sent,
            probes_failed=counts.failed,
            probes_by_stream=counts.by_stream,
            probes_relayed=counts.relayed,
            suspicions_raised=update_counts["suspicions raised"],
            refutations=update_counts["refutations"],
            broadcasts_queued=len(self._outbox.broadcasts),
            packets_sent=self._outbox.packets_sent,
            syncs_started=self._sync.started,
            joins_pending=len(self._joining),
            ignored=dict(self._ignored)
            | {k: n for k, n in update_counts.items() if k not in reported},
        )

    def sizes(self) -> Iterator[Size]:
        """The sizes of this state machine's collections, and their limits."""
        config = self._config
        broadcasts = self._outbox.broadcasts
        yield from self._table.sizes()
        yield from self._probing.sizes()
        yield Size("addresses asked", len(self._joining), HINTS_MAX)
        accusations = 2 + config.suspicion_confirmations  # the first one, and its confirmations
        yield Size("broadcasts", len(broadcasts), len(self._table) * accusations)
        # A queued update was sent less often than the limit, which grows with the cluster.
        transmits_max = config.retransmit_limit(PUSH_PULL_MEMBERS_MAX) - 1
        yield Size("sendings of a broadcast", broadcasts.transmits, transmits_max)

    # --- events ----------------------------------------------------------------------------

    def _on_packet(self, event: events.PacketReceived) -> None:
        entry = self._table.get(event.sender)
        if entry is not None:
            entry.last_seen = self._now
        for message in event.messages:
            self._on_message[type(message)](message, event)

    def _on_sync(self, event: events.SyncReceived) -> None:
        before = self._table.digest()
        # A node that knows nobody yet gets a whole table of new members. The others have it
        # already.
        is_newcomer = self._table.present == 1
        arrival = Arrival(event.peer, None, self._now, should_spread=not is_newcomer)
        for record in event.table.members:
            self._updates.handle_record(record, arrival)
        if (entry := self._table.get(event.peer)) is not None:
            entry.last_seen = self._now
        self._sync.brought(self._table.digest() != before, now=self._now)

    def _on_stream_succeeded(self, event: events.StreamProbeSucceeded) -> None:
        self._probing.on_stream(event.sequence)

    def _on_stream_failed(self, event: events.StreamProbeFailed) -> None:
        # After any other failure, the member may still answer until the end of the probe.
        if event.refused:
            self._probing.on_stream_refused(event.sequence, now=self._now)

    def _on_lag(self, event: events.LoopLagged) -> None:
        if event.seconds <= self._config.lag_tolerated_s:
            return
        self._awareness.lagged(event.seconds)
        self._probing.postpone(event.seconds)
        self._updates.postpone(event.seconds)

    def _on_hint(self, event: events.JoinHint) -> None:
        if self._is_alive:
            self._joining.hint(event.addresses, now=self._now)
            self._joining.expire(now=self._now)

    def _on_update_meta(self, event: events.UpdateMeta) -> None:
        size = messages.meta_bytes(event.meta)
        if size > META_BYTES_MAX:
            self._outbox.notify(
                "meta.oversized", Severity.ERROR, bytes=size, bytes_max=META_BYTES_MAX
            )
        elif event.meta != self._table.me.meta:
            self._announce_change(meta=event.meta)

    def _on_address(self, event: events.AddressChanged) -> None:
        if event.address != self._table.me.address:
            self._announce_change(address=event.address)

    def _on_stop(self, _: events.StopRequested) -> None:
        self._depart(messages.MemberState.STOPPED)

    def _on_leave(self, _: events.LeaveRequested) -> None:
        self._depart(messages.MemberState.LEFT)

    def _on_forget(self, event: events.ForgetRequested) -> None:
        entry = self._table.get(event.node)
        # A present member would refute the `Left`, and return at once.
        if entry is None or entry.state not in (
            messages.MemberState.FAILED,
            messages.MemberState.STOPPED,
        ):
            state = "unknown" if entry is None else entry.state.name.lower()
            self._outbox.notify("forget.refused", Severity.WARNING, node=event.node, state=state)
            return
        me = self._table.me.id
        update = messages.Left(event.node, entry.member.incarnation, me)
        self._updates.handle(update, Arrival(me, None, self._now))

    def _on_deadline(self, _: DeadlineReached) -> None:
        self._probing.expire(now=self._now)
        self._updates.expire(now=self._now)
        self._sync.expire(now=self._now)
        self._joining.expire(now=self._now)
        self._gossip.expire(now=self._now)
        if self._now >= self._reap_at:
            self._reap()

    # --- messages --------------------------------------------------------------------------

    def _on_ping(self, ping: messages.Ping, packet: events.PacketReceived) -> None:
        me = self._table.me
        if ping.target != me.id:
            self._ignored["ping for somebody else"] += 1
        elif packet.sender == me.id:
            # Another process with our id, or this one, which pinged one of its own addresses.
            self._identity.check(packet.source, now=self._now)
            ack = self._identity.answer(ping.sequence, now=self._now)
            self._outbox.send(packet.source, packet.sender, ack)
        else:
            updates = self._updates.updates_for(packet.sender, seen_at=packet.source)
            self._outbox.send(packet.source, packet.sender, *updates, messages.Ack(ping.sequence))
            self._introduce(packet)

    def _on_ack(self, ack: messages.Ack, packet: events.PacketReceived) -> None:
        if packet.sender == self._table.me.id:
            self._identity.on_ack(ack, packet.source, now=self._now)
            if self._identity.has_yielded:
                self._updates.mute()
        else:
            self._probing.on_ack(ack.sequence, packet.sender, now=self._now)

    def _on_ping_req(self, request: messages.PingReq, packet: events.PacketReceived) -> None:
        if request.target != self._table.me.id:
            self._probing.relay(request, packet.sender, packet.source, now=self._now)

    def _on_nack(self, nack: messages.Nack, _: events.PacketReceived) -> None:
        self._probing.on_nack(nack.sequence)

    def _on_indirect_ack(self, ack: messages.IndirectAck, _: events.PacketReceived) -> None:
        self._probing.on_indirect_ack(ack.sequence)

    def _on_update(self, update: messages.Update, packet: events.PacketReceived) -> None:
        self._updates.handle(update, self._arrival(packet))

    def _on_digest(self, digest: messages.Digest, packet: events.PacketReceived) -> None:
        self._introduce(packet)
        self._sync.on_digest(digest, packet.sender, packet.source, now=self._now)

    def _on_differs(self, _: messages.DigestDiffers, packet: events.PacketReceived) -> None:
        self._sync.on_differs(packet.sender, now=self._now)

    def _on_join_request(
        self, request: messages.JoinRequest, packet: events.PacketReceived
    ) -> None:
        me = self._table.me
        if request.record.node != packet.sender:
            self._ignored["introduction of somebody else"] += 1
        elif packet.sender == me.id and request.boot == self._boot:
            # Our own request: the hinted address is one of ours, so stop asking there.
            self._joining.answered(request.sequence)
        elif packet.sender == me.id:
            # Another process with our id.
            self._identity.check(packet.source, now=self._now)
        elif self._is_alive:
            self._updates.handle(request.record, self._arrival(packet))
            if self._table.get(packet.sender) is None:
                return  # it was refused, for example because it is of another cluster
            reply = messages.JoinReply(request.sequence, alive_update(me), self._table.digest())
            self._outbox.send(packet.source, packet.sender, reply)

    def _on_join_reply(self, reply: messages.JoinReply, packet: events.PacketReceived) -> None:
        record = reply.record
        if record.node != packet.sender or not self._joining.answered(reply.sequence):
            self._ignored["answer to no question"] += 1
            return
        differs = reply.digest != self._table.digest()
        # The reply describes one member. If there are others, a sync brings them.
        self._updates.handle(record, self._arrival(packet))
        if differs and self._table.get(record.node) is not None:
            self._sync.start(record.node, record.address, now=self._now)

    # --- shared by the handlers ------------------------------------------------------------

    @property
    def _is_alive(self) -> bool:
        return self._table.me.state is messages.MemberState.ALIVE

    def _arrival(self, packet: events.PacketReceived) -> Arrival:
        return Arrival(packet.sender, packet.source, self._now)

    def _introduce(self, packet: events.PacketReceived) -> None:
        """If the sender is unknown, ask it to let us join. It takes us for a member, as after
        our restart."""
        is_unknown = self._table.get(packet.sender) is None
        if is_unknown and packet.sender != self._table.me.id and self._is_alive:
            self._joining.hint((packet.source,), now=self._now)

    def _announce_change(self, *, meta: messages.NodeMeta | None = None, **changes: Any) -> None:
        """Announce a change of our own record, under a new incarnation."""
        me = self._table.me
        if meta is not None:
            changes["meta"] = meta
        me = msgspec.structs.replace(me, incarnation=me.incarnation + 1, **changes)
        self._updates.announce(me, now=self._now)

    def _depart(self, state: messages.MemberState) -> None:
        """Announce the departure and begin nothing new. A stopping node may still leave."""
        me = self._table.me
        if state <= me.state:
            return
        for part in (self._probing, self._sync, self._joining):
            part.stop()
        self._updates.announce(me.claimed(state, me.incarnation), now=self._now)
        self._gossip.urge(now=self._now)
        self._departs_at = self._now + self._config.farewell_s

    def _dispatch_aftermath(self) -> None:
        """Hand each part the work that the event left for it."""
        aftermath = self._updates.take_aftermath()
        if self._departs_at is not None:
            # The announcement ends early if nobody is left to hear it, or if it was sent often
            # enough.
            if self._table.present == 1 or self._table.me.id not in self._outbox.broadcasts:
                self._departs_at = self._now
            return
        for node in aftermath.newcomers:
            self._probing.include(node, now=self._now)
        for node in aftermath.suspected:
            self._probing.confirm(node, now=self._now)
        for address in aftermath.duplicate_addresses:
            self._identity.check(address, now=self._now)

    def _reap(self) -> None:
        """Reap members that have been absent for long."""
        self._reap_at = self._now + REAP_INTERVAL_S
        for entry in list(self._table.entries()):
            if self._now - entry.since >= self._config.forget_after_s(entry.state):
                self._table.forget(entry.member.id)
                self._outbox.broadcasts.drop(entry.member.id)
