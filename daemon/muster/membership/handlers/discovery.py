"""Control methods about where other nodes may be."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import TYPE_CHECKING

import trio

from muster.base.config.schema import NODE_PORT
from muster.control.requests import Caller, Handlers
from muster.membership.handlers.ports import MembershipHandlerContext
from muster_protocol.base.addresses import HostName, parse_endpoint, why_no_peer
from muster_protocol.control import methods as m
from muster_protocol.errors import Refused, UsageError
from muster_protocol.membership.events import JoinHint
from muster_protocol.membership.peers import STATIC
from muster_protocol.types import Address

if TYPE_CHECKING:
    from muster.membership.discovery.component import NodeDiscovery
    from muster_protocol.membership.peers import SourceState


class DiscoveryHandlers(Handlers[MembershipHandlerContext]):
    """Answers requests about where other nodes may be, on one node."""

    async def join(self, params: m.JoinParams, caller: Caller) -> m.JoinResult:
        failure = self._node.failure_detector()
        if failure is None:
            raise Refused("unsupported", "the component `failure` is switched off on this node")
        port = self._node.config.node.port or NODE_PORT
        places = [parse_endpoint(text, default_port=port) for text in params.addresses]
        addresses = [place for place in places if isinstance(place, Address)]
        for address in addresses:
            if reason := why_no_peer(address, self._node.address):
                raise UsageError(f"{address}: {reason}")
        named = await self._look_up([place for place in places if isinstance(place, HostName)])
        unresolved: dict[str, str] = {}
        for host, state in named.items():
            others = [address for address in state.found if address != self._node.address]
            addresses += others
            if not others:
                unresolved[host.name] = _why(state)
        if addresses:
            failure.post(JoinHint(tuple(addresses)))
        self._audit.command(caller, "join", {"addresses": [str(place) for place in places]})
        hinted = [str(address) for address in addresses]
        return m.JoinResult(hinted=hinted, unresolved=unresolved)

    async def _look_up(self, hosts: Sequence[HostName]) -> Mapping[HostName, SourceState]:
        """Look up each name, for a few seconds at most."""
        named: dict[HostName, SourceState] = {}
        if not hosts:
            return named
        component = self._component()

        async def look_up(host: HostName) -> None:
            named[host] = await component.look_up(host)

        async with trio.open_nursery() as nursery:
            for host in hosts:
                nursery.start_soon(look_up, host)
        return named

    async def discovery(self, _params: m.NoParams, _caller: Caller) -> m.DiscoveryResult:
        component = self._component()
        now = self._node.clock.now()
        remembered = (peer.address for peer in component.known.remembered())
        sources = [
            m.SourceRow(name=STATIC, found=_texts(component.known.found(STATIC) or ())),
            *(_row(name, state, now) for name, state in component.source_states().items()),
            m.SourceRow(name="remembered", found=_texts(remembered)),
        ]
        return m.DiscoveryResult(node=self._node.me, sources=sources)

    def _component(self) -> NodeDiscovery:
        component = self._node.discovery()
        if component is None:
            raise Refused("unsupported", "the component `discovery` is switched off on this node")
        return component


def _why(state: SourceState) -> str:
    """Why the look-up of a name has found nothing."""
    return state.error or (
        "no answer yet" if state.ended_at is None else "this is the node's own name"
    )


def _row(name: str, state: SourceState, now: float) -> m.SourceRow:
    return m.SourceRow(
        name=name,
        found=_texts(state.found),
        error=state.error,
        looked_age_s=None if state.ended_at is None else now - state.ended_at,
        next_s=0.0 if state.next_at is None else max(0.0, state.next_at - now),
    )


def _texts(addresses: Iterable[Address]) -> list[str]:
    return [str(address) for address in addresses]
