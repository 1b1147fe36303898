"""The network around this node: who answers, how near the others are, how much the host sends.

No packet is sent to learn this. The failure detector pings the members anyway, and the kernel
counts the bytes. When somebody asks for the topology of the whole cluster, this node opens a stream
to each member, which answers with its view of the network, an `NetworkView`. An older release
refuses that purpose.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING, Any, Final

import msgspec

from muster.base.host_load import Traffic
from muster.base.net.questions import REPLY_TIMEOUT_S, Question
from muster.runtime.actions import ActionContext, NoParams, action
from muster.runtime.agent import Every
from muster.runtime.sensors import at_polls
from muster.runtime.skills import Skill
from muster_protocol.base.wire.hello import Purpose
from muster_protocol.effects import Effect
from muster_protocol.membership.topology import Link, LostLinks, NetworkView, nearness
from muster_protocol.types import NodeId

if TYPE_CHECKING:
    from muster.base.net.peers import PeerConnection
    from muster.membership.ports import MembershipContext
    from muster_protocol.membership.member import MemberView

READ_INTERVAL_S: Final = 10.0
"""How often the sensors read. Nobody waits for what they report."""


class Links(msgspec.Struct, frozen=True):
    """A reading of this node's links to all present members."""

    links: tuple[Link, ...]


class Topology:
    """A part of `discovery`: it watches the network, and answers other members."""

    def __init__(self, node: MembershipContext) -> None:
        self._node = node
        streams = node.streams
        clock = node.clock
        self._question = Question(
            Purpose.TOPOLOGY, NetworkView, self._answer, streams=streams, clock=clock
        )
        self._lost = LostLinks()
        self._last_traffic: tuple[float, Traffic] | None = None
        self._rates: tuple[int, int] | tuple[None, None] = (None, None)
        self.nearness: float | None = None
        """How near this node is to the others. Near hosts get programs a little sooner."""
        analyze = action(name="AnalyzeNetwork", params=Links)(self._analyze)
        measure = action(name="MeasureBandwidth", params=Traffic)(self._measure)
        optimize = action(name="OptimizeNetworkLayout", params=Links)(self._optimize)
        end_detours = action(name="EndDetours")(self._end_detours)
        self.sensors = (
            at_polls(READ_INTERVAL_S, "NodeHealthSensor", self.links),
            at_polls(READ_INTERVAL_S, "BandwidthMonitorSensor", self.traffic),
            at_polls(READ_INTERVAL_S, "LatencyMeasurementSensor", self.links),
        )
        self.skills = (
            Skill(
                name="NetworkAnalysis",
                readings={"NodeHealthSensor": analyze, "BandwidthMonitorSensor": measure},
            ),
            Skill(
                name="TopologyOptimization",
                actions=(end_detours,),
                readings={"LatencyMeasurementSensor": optimize},
                schedules=(Every(READ_INTERVAL_S, end_detours),),
            ),
        )

    def links(self) -> Links:
        """A reading of the links."""
        swim = self._node.swim()
        now = self._node.clock.now()
        views = () if swim is None else swim.links()
        return Links(
            tuple(
                Link(
                    view.id,
                    None if view.round_trip_s is None else round(view.round_trip_s * 1e6),
                    view.unanswered,
                    None if view.last_seen is None else round((now - view.last_seen) * 1e3),
                )
                for view in views
            )
        )

    def traffic(self) -> Traffic | None:
        """A reading of the traffic."""
        return self._node.world.vitals.traffic(self._node.address.host)

    def _analyze(
        self, state: Any, reading: Links, context: ActionContext
    ) -> tuple[Any, tuple[Effect, ...]]:
        return state, self._lost.update(reading.links, now=context.now)

    def _measure(
        self, state: Any, traffic: Traffic, context: ActionContext
    ) -> tuple[Any, tuple[Effect, ...]]:
        if self._last_traffic is not None:
            since, before = self._last_traffic
            received = traffic.received_bytes - before.received_bytes
            sent = traffic.sent_bytes - before.sent_bytes
            took_s = context.now - since
            if received >= 0 and sent >= 0 and took_s > 0:  # else it is another interface now
                self._rates = round(received / took_s), round(sent / took_s)
        self._last_traffic = context.now, traffic
        return state, ()

    def _optimize(
        self, state: Any, reading: Links, _context: ActionContext
    ) -> tuple[Any, tuple[Effect, ...]]:
        self.nearness = nearness(reading.links)
        return state, ()

    async def _end_detours(self, _state: Any, _params: NoParams, _context: ActionContext) -> None:
        """Ask the members that answer pings again, but to which streams still go over others. The
        question takes the direct route, and if it arrives, the detours end (`PeerStreams.dial`)."""
        answering = {link.node for link in self.links().links if not link.unanswered}
        members = [member for member in self._node.members() if member.id in answering]
        await self.ask([member for member in members if self._node.streams.detours(member.id)])

    # --- the outlooks of all members ------------------------------------------------------------

    def outlook(self) -> NetworkView:
        """The links and the traffic, as this node measures them now."""
        return NetworkView(self.links().links, *self._rates)

    async def _answer(self, _asker: PeerConnection) -> NetworkView:
        return self.outlook()

    async def ask(
        self, members: Sequence[MemberView], *, timeout_s: float = REPLY_TIMEOUT_S
    ) -> dict[NodeId, NetworkView | str]:
        """The outlooks of other members, or the reasons why they are missing."""
        addresses = {member.id: member.address for member in members}
        return await self._question.ask(addresses, within_s=timeout_s)
