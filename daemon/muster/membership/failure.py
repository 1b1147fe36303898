"""The failure detector: runs the SWIM machine with its packets, its streams, and its clock.

It owns the membership. Other components learn from its signals (`cluster.node.*`) which nodes are
there. Its sensor is the packet channel. The driver asks the sensor once more before it lets a probe
time out, so a packet that has arrived always counts.
"""

from __future__ import annotations

import typing
from collections.abc import Callable, Mapping
from typing import TYPE_CHECKING, Any, Final

import msgspec
import trio

from muster.base.config.text_files import membership_config
from muster.base.flight.inits import SwimInit
from muster.base.flight.tape import Replayable, Tape
from muster.base.net.peers import serving
from muster.base.world import rng_state
from muster.runtime.actions import ActionContext, action
from muster.runtime.agent import Agent
from muster.runtime.sensors import Sensor
from muster.runtime.supervisor import AgentSpec
from muster_protocol.base.wire.framing import encode
from muster_protocol.base.wire.hello import Purpose
from muster_protocol.base.wire.membership import JoinRequest, MembershipMessage, decode_sync_table
from muster_protocol.effects import Effect, SendPacket
from muster_protocol.errors import RemoteError
from muster_protocol.membership import events
from muster_protocol.membership.member import Member, resolve_member
from muster_protocol.membership.peers import DISCOVERED
from muster_protocol.membership.swim import Swim
from muster_protocol.types import Address, NodeId, parse_address

if TYPE_CHECKING:
    from muster.base.net.packets import Inbound, PacketChannel
    from muster.base.net.peers import PeerConnection
    from muster.membership.ports import MembershipContext

SYNC_TIMEOUT_S: Final = 10.0
"""Timeout of a whole push-pull. It is enough for ten thousand members over a bad link."""

PROBE_TIMEOUT_S: Final = 1.0
"""Timeout of a stream probe: the probe interval."""

STREAMS_AT_ONCE_MAX: Final = 16
"""Streams that this component may have open at one time. memberlist allows 128, with whole tables
in each."""


MACHINES: Final = {"failure": Replayable(SwimInit, typing.get_args(events.MembershipEvent))}


def spec(node: MembershipContext) -> AgentSpec:
    """How a node makes this component."""
    return AgentSpec(FailureDetector.name, lambda: FailureDetector(node), mailbox_max=8_192)


class JoinParams(msgspec.Struct, frozen=True):
    """[host, port] pairs at which members may be found."""

    addresses: list[tuple[str, int]]


class PacketSensor(Sensor):
    """Turns each packet that arrives into an event."""

    name = "NetworkConnectivitySensor"

    def __init__(self, channel: PacketChannel[MembershipMessage]) -> None:
        self._channel = channel

    async def next(self) -> Any:
        return _event_of(await self._channel.next())

    def next_nowait(self) -> Any | None:
        inbound = self._channel.next_nowait()
        return None if inbound is None else _event_of(inbound)


def _event_of(inbound: Inbound[MembershipMessage]) -> events.PacketReceived:
    """The event for a packet. A packet that was not sealed for this node alone may have been
    redirected. Only requests to join are taken from it."""
    messages = inbound.messages
    if not inbound.is_bound:
        messages = tuple(m for m in messages if isinstance(m, JoinRequest))
    return events.PacketReceived(inbound.sender, inbound.source, messages)


class FailureDetector(Agent):
    """Runs the SWIM protocol, and announces which nodes join, fail and leave."""

    name = "failure"
    keeps_tape = True

    def __init__(self, node: MembershipContext) -> None:
        self._clock = node.clock
        self._channel = node.channel
        self._streams = node.streams
        init = SwimInit(
            config=membership_config(node.config.gossip),
            me=Member(node.me, node.name, node.address, meta=node.meta()),
            boot=node.boot.hex(),
            rng=rng_state(node.entropy.stream("membership")),
            now=self._clock.now(),
            placed=node.world.placed,
        )
        join = action(name="ValidateNodes", params=JoinParams)(self._join)
        self.actions = (join,)
        self.routes = {DISCOVERED: join}
        self.sensors = (lambda _surroundings: PacketSensor(node.channel),)
        super().__init__()
        self.lag_event = events.LoopLagged
        self._tape: Tape[Swim] = Tape.begin("failure", init, node.flight_log)
        self.swim = self._tape.machine
        self._nursery: trio.Nursery | None = None
        self._in_flight = 0
        self.streams_skipped = 0

    # --- the machine ------------------------------------------------------------------------

    @property
    def deadline(self) -> float | None:
        return self.swim.deadline

    def handle_event(self, event: Any, *, now: float) -> tuple[Effect, ...]:
        return self._tape.handle(event, now=now)

    def effect_handlers(self) -> Mapping[type[Effect], Callable[[Any], None]]:
        return {
            SendPacket: self._send,
            events.StartSync: lambda effect: self._in_background(self._sync, effect),
            events.ProbeByStream: lambda effect: self._in_background(self._probe, effect),
        }

    def _send(self, effect: SendPacket) -> None:
        # The channel counts the packets that it cannot send.
        self._channel.send(effect.to, effect.messages, effect.receiver)

    def statistics(self) -> Mapping[str, Any]:
        return {
            **vars(self.swim.statistics()),
            "packets": vars(self._channel.statistics()),
            "streams_skipped": self.streams_skipped,
        }

    def _join(
        self, state: Any, params: JoinParams, context: ActionContext
    ) -> tuple[Any, tuple[Effect, ...]]:
        """Ask for members at these addresses, which any component may name. Errors: UsageError for
        an invalid address."""
        texts = (f"[{host}]:{port}" for host, port in params.addresses)
        hint = events.JoinHint(tuple(parse_address(text, default_port=0) for text in texts))
        return state, self._tape.handle(hint, now=context.now)

    # --- the shell --------------------------------------------------------------------------

    async def serve(self) -> None:
        """Run the streams of this component until cancelled."""
        async with trio.open_nursery() as nursery:
            self._nursery = nursery
            handlers = {Purpose.SYNC: self._serve_sync, Purpose.PROBE: self._serve_probe}
            with serving(self._streams, handlers):
                await trio.sleep_forever()

    def _in_background(self, work: Callable[[Any], Any], effect: Any) -> None:
        if self._nursery is None or self._in_flight >= STREAMS_AT_ONCE_MAX:
            self.streams_skipped += 1  # the machine tries again, with the next probe or sync
            return
        self._in_flight += 1
        self._nursery.start_soon(self._counted, work, effect)

    async def _counted(self, work: Callable[[Any], Any], effect: Any) -> None:
        try:
            await work(effect)
        finally:
            self._in_flight -= 1

    async def _sync(self, effect: events.StartSync) -> None:
        """Exchange tables with a peer that we dial. Failing needs no event (see `StartSync`)."""
        with self._clock.move_on_after(SYNC_TIMEOUT_S):
            try:
                connection = await self._streams.dial(effect.peer, effect.address, Purpose.SYNC)
            except (RemoteError, OSError):
                return  # the streams count refusals
            try:
                await self._exchange(connection)
            except (RemoteError, trio.BrokenResourceError, trio.ClosedResourceError):
                return
            finally:
                await connection.aclose()

    async def _serve_sync(self, connection: PeerConnection) -> None:
        with self._clock.move_on_after(SYNC_TIMEOUT_S):
            await self._exchange(connection)

    async def _exchange(self, connection: PeerConnection) -> None:
        await connection.send(encode(self.swim.table_for_sync()))
        data = await connection.receive()
        if data:
            self.post(events.SyncReceived(NodeId(connection.peer.node_id), decode_sync_table(data)))

    async def _probe(self, effect: events.ProbeByStream) -> None:
        """Find out whether a stream reaches the peer, because packets do not get through."""
        refused = False
        with self._clock.move_on_after(PROBE_TIMEOUT_S):
            try:
                connection = await self._streams.dial(effect.peer, effect.address, Purpose.PROBE)
                await connection.aclose()
                self.post(events.StreamProbeSucceeded(effect.sequence))
                return
            except ConnectionRefusedError:
                refused = True
            except (RemoteError, OSError):
                pass  # the streams count refusals
        self.post(events.StreamProbeFailed(effect.sequence, refused))

    async def _serve_probe(self, connection: PeerConnection) -> None:
        """Wait for the other side to close. The hello has already answered the probe."""
        with self._clock.move_on_after(PROBE_TIMEOUT_S):
            await connection.receive()

    # --- the port -----------------------------------------------------------------------------

    def address_of(self, node: NodeId) -> Address | None:
        """The present address of a member; None if it is unknown."""
        member = self.swim.member(node)
        return None if member is None else member.address

    def find(self, text: str) -> NodeId:
        return resolve_member(self.swim.members(), text)

    def forget(self, node: NodeId) -> None:  # type: ignore[override] # only agents use the inherited one
        """Forget a member, because an operator says that it will not return."""
        self.post(events.ForgetRequested(node))
