"""Connects the components of a node: the only place where one finds another.

Each package declares what it needs as a protocol (`muster.context`). `Ports` implements them all.
Components and handlers get this object, typed as their own protocol, and never the node. So they
can neither stop nor reload it, and mypy refuses whatever they have not declared.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from muster.base.config.paths import tokens_socket
from muster.store.handlers.stored_records import StoredRecords
from muster_protocol.programs.conditions import Condition

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Mapping, Sequence

    from muster.agents.caller import AgentCaller
    from muster.agents.ports import CallerContext
    from muster.base.config.schema import Config
    from muster.base.endpoints import ByteStream
    from muster.base.flight.tape import FlightLog
    from muster.blobs.durable.surveys import Surveys
    from muster.health.alerts.sender import AlertSender
    from muster.health.doctor.peer_check import MemberDoctor
    from muster.health.monitor.component import HealthMonitor
    from muster.health.ports import HealthContext
    from muster.membership.discovery.component import NodeDiscovery
    from muster.membership.failure import FailureDetector
    from muster.membership.ports import MembershipContext
    from muster.membership.topology import Topology
    from muster.node.view import NodeView, Parts
    from muster.runtime.supervisor import Supervisor
    from muster.scheduler.leader import ProgramLeader
    from muster.scheduler.move_history import MoveHistory
    from muster.scheduler.ports import LeaderContext, MoveHistoryContext, WorkerLinkContext
    from muster.scheduler.worker_link import WorkerLink
    from muster.shared.component import SharedData
    from muster.store.component import ConsistencyManager
    from muster.store.leadership import Leadership
    from muster.store.ports import StoreContext
    from muster.store.quorum import QuorumContext
    from muster.store.voting import Voting
    from muster_protocol.access.table import Entry
    from muster_protocol.agents.link import AgentCall
    from muster_protocol.agents.process_rights import ProcessRights
    from muster_protocol.agents.recent_calls import RecentCalls
    from muster_protocol.base.wire.keepers import KeeperQuery
    from muster_protocol.health.events import Event
    from muster_protocol.health.problems import Problem
    from muster_protocol.membership.swim import Swim
    from muster_protocol.programs.terms import KeeperAddress
    from muster_protocol.scheduler.changes import ClusterSignal
    from muster_protocol.scheduler.observer import Observer
    from muster_protocol.signals.relay import Relay
    from muster_protocol.types import Address, NodeId


class Ports:
    """One running node, as its components and handlers see it. The protocols have the
    docstrings."""

    def __init__(self, node: NodeView, parts: Parts) -> None:
        self._node = node
        self._parts = parts
        self._components = parts.components

        # NodeContext
        self.clock = node.world.clock
        self.entropy = node.world.entropy
        self.me = parts.me
        self.name = node.name
        self.cluster_identity = node.cluster_identity
        self.bus = parts.bus
        self.streams = parts.streams
        self.members = node.members
        self.others = node.others
        self.names = node.names
        self.verdict = node.verdict
        self.cluster_version = node.cluster_version
        self.log = node.log

        # HostContext
        self.world = node.world
        self.boot = parts.boot
        self.channel = parts.channel
        self.mesh = parts.mesh
        self.disk_space = node.disk_space
        self.flight_log: FlightLog | None = node.flight_log
        self.joins = node.joins
        self.keys = node.keys
        self.emit = node.emit

        # For membership
        self.stored_peers = parts.stored_peers
        self.meta = node.meta

        # For the store
        self.records = parts.records
        self.durability_trace = node.durability_trace
        self.speakers = node.speakers
        self.joined = node.joined
        self.version_is = node.version_is

        # For agents
        self.process_tokens: dict[str, Callable[[], ProcessRights]] = {}

        # For durable blobs
        self.blob_surveys: Surveys | None = None
        self.program_conditions: Mapping[str, Condition] = {}
        self.job_successes: Mapping[tuple[str, str], float] = {}
        self.blob_problems: Sequence[Problem] = ()

        # For health
        self.started_at = node.started_at
        self.loop_lag = node.loop_lag
        self.event_store = node.event_store
        self.recorder = node.recorder
        self.shared_settings = node.shared_settings
        self.dns_fault = ""
        self.expiring_tokens: Sequence[Entry] = ()

    # --- values that change, or that are made later -------------------------------------------

    @property
    def config(self) -> Config:
        return self._node.config

    @property
    def config_path(self) -> str | None:
        return self._node.loaded.path

    @property
    def address(self) -> Address:
        return self._parts.address

    @property
    def supervisor(self) -> Supervisor:
        return self._parts.supervisor

    @property
    def voting(self) -> Voting:
        return self._parts.voting

    @property
    def doctor(self) -> MemberDoctor:
        return self._parts.doctor

    @property
    def is_stopping(self) -> bool:
        return self._node.is_stopping

    @property
    def refused_reload(self) -> str:
        return self._node.reload_refused

    @property
    def is_address_lost(self) -> bool:
        return self._node.addressing.is_lost

    @property
    def is_address_doubted(self) -> bool:
        return self._node.addressing.is_doubted

    def why_read_only(self) -> str:
        return self._node.full_disks.read_only

    def full_members(self) -> Mapping[NodeId, str]:
        return self._node.full_disks.full_members()

    def clients_refused(self) -> int:
        return self._node.clients_refused()

    def events(self) -> Iterator[Event]:
        return self.event_store.events()

    # --- components ---------------------------------------------------------------------------

    def failure_detector(self) -> FailureDetector | None:
        return self._components.failure

    def discovery(self) -> NodeDiscovery | None:
        return self._components.discovery

    def store(self) -> ConsistencyManager | None:
        return self._components.consistency

    def shared_data(self) -> SharedData | None:
        return self._components.shared

    def scheduler(self) -> ProgramLeader | None:
        return self._components.balancing

    def worker_link(self) -> WorkerLink | None:
        return self._components.hosting

    def move_history(self) -> MoveHistory | None:
        return self._components.migration

    def caller(self) -> AgentCaller | None:
        return self._components.calling

    def alert_sender(self) -> AlertSender | None:
        return self._components.alerts

    def health_monitor(self) -> HealthMonitor | None:
        return self._components.health

    # --- one thing of a component -------------------------------------------------------------

    def swim(self) -> Swim | None:
        failure = self._components.failure
        return failure.swim if failure is not None else None

    def relay(self) -> Relay | None:
        signals = self._components.signals
        return signals.relay if signals is not None else None

    def is_clone(self) -> bool:
        swim = self.swim()
        return swim is not None and swim.identity_conflict

    def topology(self) -> Topology | None:
        discovery = self._components.discovery
        return discovery.topology if discovery is not None else None

    def ask_keeper(self, keeper: KeeperAddress, query: KeeperQuery) -> None:
        if (hosting := self._components.hosting) is not None:
            hosting.keeper.ask(keeper, query)

    def observer(self) -> Observer | None:
        hosting = self._components.hosting
        return hosting.heartbeats.observer if hosting is not None else None

    def leadership(self) -> Leadership | None:
        return self._components.leadership()

    def stored_records(self) -> StoredRecords:
        return StoredRecords(self)

    def recent_calls(self) -> Mapping[str, RecentCalls]:
        calling = self._components.calling
        return calling.recent if calling is not None else {}

    def elected(self) -> None:
        if self._components.balancing is not None:
            self._components.balancing.wake()

    def alert_program(self, signal: ClusterSignal) -> None:
        if self._components.alerts is not None:
            self._components.alerts.on_program_signal(signal)

    async def dial_worker(self) -> ByteStream:
        return await self.world.network.dial_here(self.config.worker.socket)

    def blob_socket(self) -> str:
        return tokens_socket(self.config.control.socket)

    async def ask_shared(self, call: AgentCall, process: ProcessRights) -> Any:
        return await self._node.ask_shared(call, process)


if TYPE_CHECKING:
    # The builder imports components by name, so mypy does not see that it passes them `Ports`.
    def _implements(ports: Ports) -> None:
        _membership: MembershipContext = ports
        _store: StoreContext = ports
        _quorum: QuorumContext = ports
        _leader: LeaderContext = ports
        _worker_link: WorkerLinkContext = ports
        _moves: MoveHistoryContext = ports
        _caller: CallerContext = ports
        _health: HealthContext = ports
