"""Node discovery: finds out at which addresses other nodes may be.

It takes the addresses from the configuration, the peers that it remembers on disk, and what its
sources find: host names in `cluster.join`, and the services of `[discovery]`. It publishes them as
hints (`cluster.node.discovered`). The failure detector asks there. A hint never makes a node a
member.
"""

from __future__ import annotations

import functools
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import TYPE_CHECKING, Any, Final

import msgspec
import trio

from muster.base.config.schema import NODE_PORT
from muster.base.flight.inits import PeersInit
from muster.base.flight.tape import Replayable, Tape
from muster.membership.discovery.configured import configured
from muster.membership.discovery.source import AddressSource, Presence, SourceFailed
from muster.membership.discovery.sources.names import NameSource, name_of
from muster.membership.topology import Topology
from muster.runtime.actions import ActionContext, NoParams, action
from muster.runtime.agent import Agent, Every
from muster.runtime.directives import RunAction, Sensed
from muster.runtime.sensors import Sensor
from muster.runtime.supervisor import AgentSpec, describe
from muster_protocol.base.addresses import usable_addresses
from muster_protocol.effects import Effect, Notify
from muster_protocol.membership import peers
from muster_protocol.types import Address, NodeId, Severity, parse_address

if TYPE_CHECKING:
    from muster.base.world import Clock
    from muster.membership.ports import MembershipContext
    from muster_protocol.base.addresses import HostName
    from muster_protocol.types import Rng


# --- runner ---------------------------------------------------------------------------------------
# Searches one source regularly, and guards the other sources against its faults.

CLOSE_TIMEOUT_S: Final = 1.0


class Scan(msgspec.Struct, frozen=True):
    """The result of one search. `error` is "" if it succeeded, or failed like the one before."""

    source: str
    addresses: tuple[Address, ...]
    error: str = ""


class SourceRunner(msgspec.Struct, eq=False):
    """Runs one source. `state` has the result of its last search.

    `presence` returns what to announce about this node. `scans` gets the result of each
    search."""

    source: AddressSource
    presence: Callable[[], Presence]
    clock: Clock
    rng: Rng
    scans: trio.MemorySendChannel[Scan]
    state: peers.SourceState = msgspec.field(default_factory=peers.SourceState)
    _announced: Presence | None = None
    _run_scope: trio.CancelScope = msgspec.field(default_factory=trio.CancelScope)
    _search_scope: trio.CancelScope = msgspec.field(default_factory=trio.CancelScope)
    _woken: trio.Event = msgspec.field(default_factory=trio.Event)
    _ended: trio.Event = msgspec.field(default_factory=trio.Event)

    async def run(self) -> None:
        """Search until `stop`."""
        with self._run_scope:
            try:
                while True:
                    await self._wait_until_due()
                    await self._find()
            finally:
                with self.clock.move_on_after(CLOSE_TIMEOUT_S) as close_scope:
                    close_scope.shield = True
                    await self.source.close()

    def stop(self) -> None:
        """End `run`, and withdraw what the source announced."""
        self._run_scope.cancel()

    async def find_now(self) -> None:
        """Search soon, and wait for the end of that search. Returns at once for a source that waits
        for news itself, because it has reported all."""
        if self.state.ended_at is not None and not self.source.interval_s:
            return
        ended = self._ended
        self._search_soon()
        await ended.wait()

    def announce(self, me: Presence) -> None:
        """Begin a search that announces `me`, if the last one announced something else."""
        if self._announced not in (None, me):
            self._search_scope.cancel()
            self._search_soon()

    def _search_soon(self) -> None:
        self.state = self.state.expedited(now=self.clock.now())
        self._woken.set()

    async def _wait_until_due(self) -> None:
        while self.state.next_at is not None and self.state.next_at > self.clock.now():
            self._woken = trio.Event()
            with self.clock.move_on_at(self.state.next_at):
                await self._woken.wait()

    async def _find(self) -> None:
        source = self.source
        before = self.state
        self.state = before.began()
        me = self._announced = self.presence()
        found: tuple[Address, ...] = ()
        error = f"no answer within {source.timeout_s:g} s"
        with self.clock.move_on_after(source.timeout_s) as self._search_scope:
            found, error = await self._answer(me)
        if self._search_scope.cancelled_caught and me != self.presence():
            return  # the next search begins at once, and announces the new address
        now = self.clock.now()
        rng = self.rng
        if error:
            self.state = before.failed(error, now=now, rng=rng)
        else:
            self.state = before.succeeded(found, delay_s=source.interval_s, now=now, rng=rng)
        new_error = error if error != before.error else ""
        await self.scans.send(Scan(source.name, self.state.found, new_error))
        self._ended.set()
        self._ended = trio.Event()

    async def _answer(self, me: Presence) -> tuple[tuple[Address, ...], str]:
        """Search once. Returns the addresses, or why there are none."""
        try:
            return usable_addresses(await self.source.find(me), me.address)
        except SourceFailed as error:
            return (), str(error)
        except Exception as error:  # noqa: BLE001 (a fault of one source must not end the others)
            return (), describe(error)


# --- component ------------------------------------------------------------------------------------

ANNOUNCE_INTERVAL_S: Final = 10.0
"""Time between two checks whether this node has a new address, which the sources announce."""

SEARCH_TIMEOUT_S: Final = 3.0
"""How long to wait for the end of a search that somebody asked for. A source may take longer."""

DISCOVER: Final = "DiscoverNodes"

MACHINES: Final = {
    "discovery": Replayable(PeersInit, (peers.MemberSeen, peers.MemberGone, peers.AddressesFound))
}


def spec(node: MembershipContext) -> AgentSpec:
    """How a node makes this component."""

    latest: NodeDiscovery | None = None

    def make() -> NodeDiscovery:
        nonlocal latest
        config = node.config
        world = node.world
        init = PeersInit(
            me=node.me,
            own=node.address,
            static=config.join_addresses,
            # A restarted component keeps the peers that it knew, because no signal repeats them.
            stored=node.stored_peers if latest is None else latest.known.record(),
            now=world.clock.now(),
        )
        dependencies = {
            "clock": world.clock,
            "entropy": world.entropy,
            "offload": world.offload,
            "label": config.cluster.label,
            "port": config.node.port or NODE_PORT,
            "keys": node.keys,
            "refuse": node.channel.refusals.count,
        }
        label = config.cluster.label
        latest = NodeDiscovery(
            tape=Tape.begin("discovery", init, node.flight_log),
            sources=[
                *map(NameSource, config.join_names),
                *configured(config.discovery, dependencies),
            ],
            presence=lambda: Presence(node.me, node.name, node.address, label),
            topology=Topology(node),
            clock=world.clock,
            rng=world.entropy.stream("discovery"),
        )
        return latest

    return AgentSpec(NodeDiscovery.name, make)


class SeenParams(msgspec.Struct, frozen=True):
    """The subject of a `cluster.node.*` signal: a node and its address ("host:port")."""

    node: str
    address: str
    name: str | None = None


class GoneParams(msgspec.Struct, frozen=True):
    """The subject of a `cluster.node.*` signal: a node that has gone."""

    node: str


class NetworkScanSensor(Sensor):
    """Turns each result of a source into an event."""

    name = "NetworkScanSensor"

    def __init__(self, scans: trio.MemoryReceiveChannel[Scan]) -> None:
        self._scans = scans

    async def next(self) -> Any:
        return Sensed(self.name, await self._scans.receive())


class NodeDiscovery(Agent):
    """Publishes the addresses at which other nodes may be."""

    name = "discovery"
    keeps_tape = True

    def __init__(
        self,
        *,
        tape: Tape[peers.KnownPeers],
        sources: Iterable[AddressSource],
        presence: Callable[[], Presence],
        topology: Topology,
        clock: Clock,
        rng: Rng,
    ) -> None:
        """`presence` returns what the sources may announce about this node."""
        scans, scan_results = trio.open_memory_channel[Scan](0)
        announce = action(name="AnnouncePresence")(self._announce)
        validate = action(name="ValidateNodes", params=Scan)(self._on_scan)
        update = action(name="UpdateTopology", params=SeenParams)(self._on_seen)
        failed = action(name="HandleNodeFailure", params=GoneParams)(self._on_failed)
        left = action(name="HandleNodeLeave", params=GoneParams)(self._on_left)
        self.actions = (action(name=DISCOVER)(self._discover), announce, validate)
        self.routes = {
            "cluster.node.announced": update,
            "cluster.node.recovered": update,
            "cluster.node.updated": update,
            "cluster.node.failed": failed,
            "cluster.node.stopped": failed,
            "cluster.node.left": left,
        }
        self.sensors = (lambda _surroundings: NetworkScanSensor(scan_results), *topology.sensors)
        self.skills = topology.skills
        self.readings = {NetworkScanSensor.name: validate}
        self._runner_of = functools.partial(
            SourceRunner, presence=presence, clock=clock, rng=rng, scans=scans
        )
        self._runners = {source.name: self._runner_of(source) for source in sources}
        if self._runners:
            self.schedules = (Every(ANNOUNCE_INTERVAL_S, announce),)
        super().__init__()
        self.known = tape.machine
        self.topology = topology
        self._tape = tape
        self._presence = presence
        self._clock = clock
        self._nursery: trio.Nursery | None = None

    @property
    def deadline(self) -> float | None:
        return self.known.deadline

    def handle_event(self, event: Any, *, now: float) -> tuple[Effect, ...]:
        return self._tape.handle(event, now=now)

    def statistics(self) -> Mapping[str, Any]:
        return {"remembered": len(self.known.remembered()), "sources": len(self._runners)}

    # --- what others ask ----------------------------------------------------------------------

    @property
    def is_searching(self) -> bool:
        """Whether a source has not ended its first search."""
        return any(self.known.found(name) is None for name in self._runners)

    def source_states(self) -> Mapping[str, peers.SourceState]:
        """The state of each source, by its name."""
        return {name: runner.state for name, runner in self._runners.items()}

    def joins(self) -> tuple[Address, ...]:
        """The addresses in `cluster.join`, and those of its host names."""
        names = [r.source.name for r in self._runners.values() if isinstance(r.source, NameSource)]
        return tuple(
            address for name in (peers.STATIC, *names) for address in self.known.found(name) or ()
        )

    async def look_up(self, host: HostName) -> peers.SourceState:
        """Look up this host from now on. Returns what is known after the next search, or after
        `SEARCH_TIMEOUT_S`."""
        runner = self._runners.get(name_of(host)) or self._add(NameSource(host))
        with self._clock.move_on_after(SEARCH_TIMEOUT_S):
            await runner.find_now()
        return runner.state

    def rejoin(self, addresses: tuple[Address, ...], names: Sequence[HostName]) -> None:
        """Apply a new `cluster.join`. This also ends the searches for hosts that `look_up`
        began."""
        self.post(peers.AddressesFound(peers.STATIC, addresses))
        wanted = {name_of(host): host for host in names}
        for name, runner in list(self._runners.items()):
            if isinstance(runner.source, NameSource) and name not in wanted:
                runner.stop()
                del self._runners[name]
                self.post(peers.AddressesFound(name, ()))
        for name, host in wanted.items():
            if name not in self._runners:
                self._add(NameSource(host))

    # --- the sources --------------------------------------------------------------------------

    async def serve(self) -> None:
        """Run the sources until cancelled."""
        async with trio.open_nursery() as nursery:
            self._nursery = nursery
            for runner in self._runners.values():
                nursery.start_soon(runner.run)
            try:
                await trio.sleep_forever()
            finally:
                self._nursery = None

    def _add(self, source: AddressSource) -> SourceRunner:
        runner = self._runners[source.name] = self._runner_of(source)
        if self._nursery is not None:
            self._nursery.start_soon(runner.run)
        return runner

    async def _discover(self, _state: Any, _params: NoParams, _context: ActionContext) -> None:
        """Search all sources now, and wait for them, but not for slow ones."""
        with self._clock.move_on_after(SEARCH_TIMEOUT_S):
            async with trio.open_nursery() as nursery:
                for runner in self._runners.values():
                    nursery.start_soon(runner.find_now)

    async def _announce(self, _state: Any, _params: NoParams, _context: ActionContext) -> None:
        """If this node has a new address, let the sources announce it at once."""
        for runner in self._runners.values():
            runner.announce(self._presence())

    def _on_scan(
        self, state: Any, scan: Scan, context: ActionContext
    ) -> tuple[Any, tuple[Effect, ...]]:
        """Publish hints for new addresses. The failure detector asks there, and only a node that
        has the secret can answer."""
        found = peers.AddressesFound(scan.source, scan.addresses)
        effects = self._tape.handle(found, now=context.now)
        if scan.error:
            fields = {"source": scan.source, "reason": scan.error}
            effects += (Notify("discovery.source.failed", Severity.WARNING, fields),)
        return state, effects

    # --- the members --------------------------------------------------------------------------

    def _on_seen(
        self, state: Any, params: SeenParams, context: ActionContext
    ) -> tuple[Any, tuple[Effect, ...]]:
        address = parse_address(params.address, default_port=0)
        seen = peers.MemberSeen(NodeId(params.node), address, params.name)
        return state, self._tape.handle(seen, now=context.now)

    def _on_failed(
        self, state: Any, params: GoneParams, context: ActionContext
    ) -> tuple[Any, tuple[Effect, ...]]:
        """The member may come back at another address, which the sources know first."""
        gone = peers.MemberGone(NodeId(params.node), left=False)
        effects = self._tape.handle(gone, now=context.now)
        if self._runners:
            effects += (RunAction(DISCOVER),)
        return state, effects

    def _on_left(
        self, state: Any, params: GoneParams, context: ActionContext
    ) -> tuple[Any, tuple[Effect, ...]]:
        gone = peers.MemberGone(NodeId(params.node), left=True)
        return state, self._tape.handle(gone, now=context.now)
