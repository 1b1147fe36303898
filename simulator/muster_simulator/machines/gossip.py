"""A cluster of membership state machines on an event heap: virtual time, seeded faults, no trio.

Every message passes the real codec, which reveals any that cannot be encoded, decoded or packed.
This module does the driver's work (open streams, drain input before timers, report lag) in its
simplest form. A packet arrives after a delay, and a push-pull exchanges both tables after another.
Packets are not sealed.

A member can suffer: a kill (its host refuses connections), a power failure (the host is
unresponsive), a pause (it handles nothing, and then reads waiting packets before its timers), a
stall of its network, slow reading, and all faults of `GossipNetwork` between two members.
"""

from __future__ import annotations

import functools
import itertools
import random
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field
from typing import Any, Final

import msgspec

from muster_protocol.base.wire.framing import encode
from muster_protocol.base.wire.membership import (
    MemberState,
    NodeMeta,
    SyncTable,
    decode_message,
    decode_sync_table,
)
from muster_protocol.effects import DeadlineReached, Effect, Emit, Notify, SendPacket
from muster_protocol.limits import PACKET_BYTES_MAX, PACKET_MESSAGES_MAX
from muster_protocol.membership import events
from muster_protocol.membership.config import BODY_ENVELOPE_BYTES, SEALING_BYTES, MembershipConfig
from muster_protocol.membership.member import Member, record_of
from muster_protocol.membership.swim import Swim
from muster_protocol.types import Address, NodeId
from muster_simulator.machines.voter import EventHeap

DECODED_CACHE_SIZE: Final = 8_192
"""Decoded messages that are cached, because gossip sends the same bytes to dozens of members."""

_decoded: Callable[[bytes], Any] = functools.lru_cache(DECODED_CACHE_SIZE)(decode_message)

LAG_REPORT_S: Final = 0.1
"""A member is notified when its timers are late by more than this, as by `runtime.driver`."""


def node_id(number: int) -> NodeId:
    """The id of member `number`."""
    return NodeId(f"{number + 1:032x}")


def address_of(number: int) -> Address:
    """The address of member `number`."""
    return Address(f"10.{number // 62_500}.{number // 250 % 250}.{number % 250 + 1}", 7411)


@dataclass(eq=False)
class SimMember:
    """One host with its state machine and its present faults."""

    id: NodeId
    name: str
    address: Address
    swim: Swim
    boot: str
    is_up: bool = True
    is_host_up: bool = True
    is_slow: bool = False
    stalled_until: float = 0.0
    held: list[tuple[Callable[..., object], tuple[Any, ...]]] = field(default_factory=list)
    paused_until: float | None = None
    waiting: list[Any] = field(default_factory=list)
    wakes_at: float | None = None
    packets: int = 0
    bytes: int = 0


class Happened(msgspec.Struct, frozen=True):
    """A signal or notice, with its time and node."""

    at: float
    node: NodeId
    type: str
    data: dict[str, Any]


class GossipMembers(EventHeap):
    """Members in the order in which they were added. `run` advances the time."""

    def __init__(
        self,
        *,
        seed: object,
        config: MembershipConfig | None = None,
        loss: float = 0.0,
        meta: NodeMeta | None = None,
        on_signal: Callable[[Happened], object] | None = None,
        on_handled: Callable[[SimMember, Any], object] | None = None,
    ) -> None:
        """`on_signal` gets the emitted signals instead of the list `signals`. `on_handled` sees
        each event after a state machine has handled it."""
        super().__init__()
        self._rng = random.Random(f"{seed}/machines")
        self.network = GossipNetwork(random.Random(f"{seed}/network"), loss=loss)
        self.config = config if config is not None else MembershipConfig.lan()
        self.meta = meta if meta is not None else NodeMeta()
        self.members: list[SimMember] = []
        self.signals: list[Happened] = []
        self.notices: list[Happened] = []
        self.packet_bytes_max = 0
        self._on_signal = on_signal if on_signal is not None else self.signals.append
        self._on_handled = on_handled
        self._at_address: dict[Address, SimMember] = {}
        self._boots = itertools.count(1)

    # --- members ---------------------------------------------------------------------------

    def add(self, *, join: Iterable[SimMember] = (), **changes: Any) -> SimMember:
        """Start one more member. `changes` replace fields of its own record."""
        number = len(self.members)
        me = Member(node_id(number), f"node-{number}", address_of(number), meta=self.meta)
        me = msgspec.structs.replace(me, **changes)
        boot = self._next_boot()
        member = SimMember(me.id, me.name, me.address, self._machine(me, boot), boot)
        self.members.append(member)
        self._at_address[member.address] = member
        self._reschedule(member)
        self.hint(member, join)
        return member

    def add_many(self, count: int, *, apart_s: float = 0.0) -> None:
        """Add `count` members, each of which gets the first one's address."""
        for _ in range(count):
            self.add(join=self.members[:1])
            self.run(apart_s)

    def found(self, count: int) -> None:
        """Add `count` members that have known each other for long, without the time for joining.
        Each learns all others from one push-pull, and its resulting announcements are dropped."""
        for _ in range(count):
            self.add()
        own_views = (member.swim.members()[0] for member in self.members)
        rows = tuple(
            record_of(Member(view.id, view.name, view.address, meta=view.meta), age_s=0.0)
            for view in own_views
        )
        for member in self.members:
            first = self.members[0]
            peer = self.members[1] if member is first else first
            member.swim.handle(events.SyncReceived(peer.id, SyncTable(rows)), now=self.now)
            self._reschedule(member)

    def restart(self, member: SimMember, *, join: Iterable[SimMember] = (), **changes: Any) -> None:
        """Start the same identity in a new process without any memory."""
        me = Member(member.id, member.name, member.address, meta=self.meta)
        me = msgspec.structs.replace(me, **changes)
        self._at_address.pop(member.address, None)
        member.boot = self._next_boot()
        member.address = me.address
        self._at_address[member.address] = member
        member.swim = self._machine(me, member.boot)
        member.is_up = member.is_host_up = True
        member.paused_until = member.wakes_at = None
        member.stalled_until = 0.0
        member.waiting.clear()
        member.held.clear()
        self._reschedule(member)
        self.hint(member, join)

    def hint(self, member: SimMember, others: Iterable[SimMember]) -> None:
        """Give a member the addresses of others."""
        addresses = tuple(other.address for other in others if other is not member)
        if addresses:
            self.post(member, events.JoinHint(addresses))

    def kill(self, member: SimMember) -> None:
        """Kill the process. Its host refuses connections."""
        member.is_up = False

    def power_off(self, member: SimMember) -> None:
        """Cut the host's power, so that nothing answers."""
        member.is_up = member.is_host_up = False

    def pause(self, member: SimMember, seconds: float) -> None:
        """Handle nothing for this time. A pause during another one may extend it."""
        until = max(self.now + seconds, member.paused_until or 0.0)
        member.paused_until = until
        self.at(until - self.now, self._resume, member, member.boot)

    def stall(self, member: SimMember, seconds: float) -> None:
        """Stall the member's network in both directions, while its timers run. Afterwards all held
        packets flow, in order. A stall during another one may extend it."""
        member.stalled_until = max(member.stalled_until, self.now + seconds)
        self.at(seconds, self._flow, member)

    def unstall(self, member: SimMember) -> None:
        """End a stall early."""
        member.stalled_until = self.now
        self._flow(member)

    def resume(self, member: SimMember) -> None:
        """End a pause early."""
        if member.paused_until is not None:
            member.paused_until = self.now
            self._resume(member, member.boot)

    def cut(self, *groups: Iterable[SimMember]) -> None:
        """Cut the network between members of different groups."""
        self.network.cut(
            {member.address: number for number, group in enumerate(groups) for member in group}
        )

    def _next_boot(self) -> str:
        return f"{next(self._boots):024x}"

    def _machine(self, me: Member, boot: str) -> Swim:
        rng = random.Random(self._rng.random())
        return Swim(config=self.config, me=me, rng=rng, boot=boot, now=self.now)

    # --- observation -----------------------------------------------------------------------

    def up(self) -> list[SimMember]:
        """The members whose process runs, also if it is paused."""
        return [member for member in self.members if member.is_up]

    def state(self, observer: SimMember, subject: SimMember) -> MemberState | None:
        """One member's view of another's state; None if it does not know it."""
        for view in observer.swim.members():
            if view.id == subject.id:
                return view.state
        return None

    def all_see(self, subject: SimMember, state: MemberState | None) -> bool:
        """Whether all other running members see the subject in this state."""
        return all(
            self.state(member, subject) is state for member in self.up() if member is not subject
        )

    def views(self) -> list[dict[str, tuple[Any, ...]]]:
        """The views of all running members in a comparable form, without their own observations."""
        return [
            {
                view.id: (view.name, view.address, view.incarnation, view.state, view.meta)
                for view in sorted(member.swim.members(), key=lambda view: view.id)
            }
            for member in self.up()
        ]

    def is_converged(self) -> bool:
        """Whether all running members have the same view, and see each other alive."""
        views = self.views()
        return all(view == views[0] for view in views) and all(
            views[0].get(member.id, (0, 0, 0, None))[3] is MemberState.ALIVE for member in self.up()
        )

    def signals_of(self, type_: str, subject: SimMember | None = None) -> list[Happened]:
        """The signals of one type, optionally about one member only."""
        return [
            signal
            for signal in self.signals
            if signal.type == type_ and (subject is None or signal.data["node"] == subject.id)
        ]

    # --- time ------------------------------------------------------------------------------

    def run(self, seconds: float) -> None:
        """Advance the time."""
        self.run_until(self.now + seconds)

    def wait_for(self, condition: Callable[[], bool], seconds: float, *, step_s: float) -> bool:
        """Advance the time until the condition holds. It is checked every `step_s`. Returns False
        if that took too long."""
        end = self.now + seconds
        while not condition():
            if self.now >= end:
                return False
            self.run_until(min(end, self.now + step_s))
        return True

    def post(self, member: SimMember, event: Any) -> None:
        """Give a state machine an event now or, if it is paused, when it goes on."""
        if not member.is_up:
            return
        if member.paused_until is not None:
            member.waiting.append(event)
            return
        self._handle(member, event)

    def _handle(self, member: SimMember, event: Any) -> None:
        for effect in member.swim.handle(event, now=self.now):
            self._perform(member, effect)
        if self._on_handled is not None:
            self._on_handled(member, event)
        self._reschedule(member)

    def _reschedule(self, member: SimMember) -> None:
        """Only one wake-up is scheduled at a time: a later deadline waits for the earlier
        wake-up."""
        deadline = member.swim.deadline
        if deadline is not None and (member.wakes_at is None or deadline < member.wakes_at):
            member.wakes_at = max(deadline, self.now)
            self.at(member.wakes_at - self.now, self._wake, member, member.boot, member.wakes_at)

    def _wake(self, member: SimMember, boot: str, at: float) -> None:
        if member.boot != boot or member.wakes_at != at:
            return
        member.wakes_at = None
        if not member.is_up or member.paused_until is not None:
            return
        deadline = member.swim.deadline
        if deadline is not None and deadline <= self.now:
            self._handle(member, DeadlineReached())
        else:
            self._reschedule(member)

    def _resume(self, member: SimMember, boot: str) -> None:
        if member.boot != boot or not member.is_up or member.paused_until != self.now:
            return
        member.paused_until = None
        waiting = member.waiting
        member.waiting = []
        for event in waiting:
            self._handle(member, event)
        deadline = member.swim.deadline
        if deadline is not None and self.now - deadline > LAG_REPORT_S:
            self._handle(member, events.LoopLagged(self.now - deadline))
        self._reschedule(member)

    # --- effects ---------------------------------------------------------------------------

    def _perform(self, member: SimMember, effect: Effect) -> None:
        if isinstance(effect, SendPacket):
            self._send(member, effect)
        elif isinstance(effect, Emit):
            self._on_signal(Happened(self.now, member.id, effect.type, dict(effect.data)))
        elif isinstance(effect, Notify):
            data = dict(effect.fields) | {"severity": effect.severity}
            self.notices.append(Happened(self.now, member.id, effect.event, data))
        elif isinstance(effect, events.StartSync):
            self._exchange(member, effect.peer, effect.address)
        elif isinstance(effect, events.ProbeByStream):
            self._dial(member, effect.peer, effect.address, effect.sequence)
        else:
            raise AssertionError(f"unknown effect {effect}")

    def _send(self, member: SimMember, packet: SendPacket) -> None:
        raw = [encode(message) for message in packet.messages]
        self._account(member, raw)
        delays = self.network.deliveries(member.address, packet.to)
        target = self._at_address.get(packet.to)
        if target is None or packet.receiver not in (None, target.id):
            return
        messages = tuple(_decoded(item) for item in raw) if delays else ()
        event = events.PacketReceived(member.id, member.address, messages)
        for delay_s in delays:
            reading_s = self.network.reading_s() if target.is_slow else 0.0
            self._through(member, self.at, delay_s + reading_s, self._receive, target, event)

    def _account(self, member: SimMember, raw: Sequence[bytes]) -> None:
        size = SEALING_BYTES + BODY_ENVELOPE_BYTES + sum(map(len, raw))
        assert 0 < len(raw) <= PACKET_MESSAGES_MAX
        assert size <= PACKET_BYTES_MAX, f"a packet of {size} bytes"
        self.packet_bytes_max = max(self.packet_bytes_max, size)
        member.packets += 1
        member.bytes += size

    def _through(self, member: SimMember, action: Callable[..., object], *args: Any) -> None:
        """Do this through the member's own network: now, or when its stall ends."""
        if self.now < member.stalled_until:
            member.held.append((action, args))
        else:
            action(*args)

    def _flow(self, member: SimMember) -> None:
        if self.now >= member.stalled_until:
            held = member.held
            member.held = []
            for action, args in held:
                action(*args)

    def _receive(self, target: SimMember, event: Any) -> None:
        self._through(target, self.post, target, event)

    def _arrive(self, target: SimMember, boot: str, event: Any) -> None:
        """Deliver an event. Results of a stream are lost if the process has ended, but packets are
        not."""
        if target.boot == boot:
            self._receive(target, event)

    def _connects(self, member: SimMember, target: SimMember | None, peer: NodeId) -> bool:
        return (
            target is not None
            and target.id == peer
            and target.is_up
            and target.paused_until is None
            and self.now >= max(member.stalled_until, target.stalled_until)
            and self.network.connects(member.address, target.address)
        )

    def _exchange(self, member: SimMember, peer: NodeId, address: Address) -> None:
        target = self._at_address.get(address)
        if target is None or not self._connects(member, target, peer):
            return
        mine = member.swim.table_for_sync()
        theirs = target.swim.table_for_sync()
        for receiver, sender, table in ((target, member, mine), (member, target, theirs)):
            encoded = encode(table)
            member.bytes += len(encoded)
            event = events.SyncReceived(sender.id, decode_sync_table(encoded))
            delay_s = self.network.delay_s(is_slow=receiver.is_slow)
            self.at(delay_s, self._arrive, receiver, receiver.boot, event)

    def _dial(self, member: SimMember, peer: NodeId, address: Address, sequence: int) -> None:
        target = self._at_address.get(address)
        is_refused = (
            target is not None
            and target.is_host_up
            and not target.is_up
            and self.network.connects(member.address, address)
        )
        event: Any = events.StreamProbeFailed(sequence, refused=is_refused)
        delay_s = self.network.delay_s() if is_refused else STREAM_TIMEOUT_S
        if target is not None and self._connects(member, target, peer):
            delay_s = self.network.delay_s(is_slow=target.is_slow)
            event = events.StreamProbeSucceeded(sequence)
        if member.is_slow:
            delay_s += self.network.reading_s()
        self.at(delay_s, self._arrive, member, member.boot, event)


# --- gossip network -------------------------------------------------------------------------------
# The network between membership state machines on the event heap: what arrives, and when.
#
# A packet has a delay and may be lost, duplicated or blocked by a cut, separately for each
# direction. Streams are not simulated byte by byte: an attempt gives a result (connected, refused,
# nothing) after a while. The effect of packet loss on it is estimated for the one second that a
# stream probe has (RFC 6298). A lost SYN or SYN-ACK costs TCP's first retransmission timeout,
# which is that whole second, so both must arrive. Each later flight (two for the TLS handshake, two
# for the hellos) has `FLIGHT_TRIES` attempts.
#
# **The slow reader** is the sick member of Lifeguard's replications: it reads each packet 0.5-2.5 s
# late, and its timers are on time.

LATENCY_S: Final = (0.0005, 0.0015)
"""The one-way delay on a LAN, through a kernel and a Python event loop at each end."""

SLOW_READ_S: Final = (0.5, 2.5)

STREAM_TIMEOUT_S: Final = 0.5
"""The time that is left of the probe interval on a LAN when a member tries a stream."""

FLIGHTS: Final = 4
FLIGHT_TRIES: Final = 3
"""The first attempt and two retransmissions, after 0.2 s and 0.4 s. These times follow from Linux's
smallest timeout."""

IsCut = Callable[[Address, Address], bool]
LossProbability = Callable[[Address, Address], float]


class GossipNetwork:
    """Decides the fate of packets and streams. All settings may change during a run."""

    def __init__(self, rng: random.Random, *, loss: float = 0.0) -> None:
        self._rng = rng
        self.loss = loss
        """The probability that any packet is lost, in addition to `loss_of`."""

        self.repeated = 0.0
        """The probability that a packet arrives twice."""

        self.latency_s = LATENCY_S
        self.is_udp_blocked = False
        """Packets are dropped but streams pass, as behind a careless firewall."""

        self.is_cut: IsCut | None = None
        """Whether the path from one address to another is cut."""

        self.loss_of: LossProbability | None = None
        """The probability of loss from one address to another."""

    def cut(self, groups: dict[Address, int]) -> None:
        """Cut the network between addresses of different groups."""
        self.is_cut = lambda source, to: groups.get(source) != groups.get(to)

    def heal(self) -> None:
        """End all cuts, losses and blocks."""
        self.is_cut = self.loss_of = None
        self.is_udp_blocked = False
        self.loss = self.repeated = 0.0
        self.latency_s = LATENCY_S

    def deliveries(self, source: Address, to: Address) -> tuple[float, ...]:
        """The delays after which one packet arrives: none, one or two."""
        if self.is_udp_blocked or self._rng.random() < self.loss_probability(source, to):
            return ()
        delay_s = self._rng.uniform(*self.latency_s)
        if self.repeated and self._rng.random() < self.repeated:
            return delay_s, self._rng.uniform(*self.latency_s)
        return (delay_s,)

    def connects(self, source: Address, to: Address) -> bool:
        """Whether a stream between two running hosts opens in time."""
        there = self.loss_probability(source, to)
        back = self.loss_probability(to, source)
        if there == back == 0.0:
            return True
        probability = (1.0 - there) * (1.0 - back)
        for flight in range(FLIGHTS):
            probability *= 1.0 - (back if flight % 2 else there) ** FLIGHT_TRIES
        return self._rng.random() < probability

    def delay_s(self, *, is_slow: bool = False) -> float:
        """The one-way delay. For a slow reader, it includes the time until it reads the
        packet."""
        delay_s = self._rng.uniform(*self.latency_s)
        return delay_s + self._rng.uniform(*SLOW_READ_S) if is_slow else delay_s

    def reading_s(self) -> float:
        """How late a slow reader reads one packet."""
        return self._rng.uniform(*SLOW_READ_S)

    def loss_probability(self, source: Address, to: Address) -> float:
        """The total probability of loss; 1 if the path is cut."""
        if self.is_cut is not None and self.is_cut(source, to):
            return 1.0
        return self.loss if self.loss_of is None else max(self.loss, self.loss_of(source, to))
