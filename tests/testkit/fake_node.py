"""A node for the unit tests of components and handlers.

    node = FakeNode(name="web2", store=lambda: store)

mypy checks this file, so each field has the name and the type of a real port: see `copy_of`.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, Final

from muster.base.config.schema import Config
from muster.base.world import Clock, Entropy, SeededEntropy, TrioClock, World
from muster.context import ClusterIdentity
from muster.runtime.bus import Bus
from muster_protocol.programs.conditions import Condition
from muster_protocol.store.quorum import QuorumVerdict, Standing
from muster_protocol.types import NodeId

if TYPE_CHECKING:
    from muster.agents.caller import AgentCaller
    from muster.base.disk_space import DiskSpace
    from muster.base.endpoints import ByteStream
    from muster.base.net.packets import PacketChannel
    from muster.base.net.peers import PeerStreams
    from muster.health.alerts.sender import AlertSender
    from muster.health.monitor.component import HealthMonitor
    from muster.membership.discovery.component import NodeDiscovery
    from muster.membership.topology import Topology
    from muster.node.ports import Ports
    from muster.scheduler.leader import ProgramLeader
    from muster.scheduler.move_history import MoveHistory
    from muster.scheduler.worker_link import WorkerLink
    from muster.shared.component import SharedData
    from muster.store.component import ConsistencyManager
    from muster.store.leadership import Leadership
    from muster.store.voting import Voting
    from muster_protocol.access.table import Entry
    from muster_protocol.agents.process_rights import ProcessRights
    from muster_protocol.agents.recent_calls import RecentCalls
    from muster_protocol.base.crypto.sealing import PacketKeys
    from muster_protocol.base.wire.membership import MembershipMessage
    from muster_protocol.base.wire.raft import Configuration
    from muster_protocol.effects import Notify
    from muster_protocol.health.problems import Problem
    from muster_protocol.membership.member import MemberView
    from muster_protocol.membership.swim import Swim
    from muster_protocol.scheduler.changes import ClusterSignal
    from muster_protocol.scheduler.observer import Observer
    from muster_protocol.store.versions import MemberVersion

ME: Final = NodeId("n1")
QUORATE: Final = QuorumVerdict(Standing.QUORATE, 3, 3, 2, "3 of 3")


class PortNotGiven:
    """Stands for a port without a sensible default. Any use fails with this class's name."""


NOT_GIVEN: Final[Any] = PortNotGiven()


def _switched_off() -> None:
    """The port of a component that does not run."""


@dataclass(slots=True, kw_only=True)
class FakeNode:
    """By default it has a quorum, knows no members and runs no components. A test gives or assigns
    the ports that it needs. A name that is no port is an error."""

    me: NodeId = ME
    name: str = "n1"
    clock: Clock = field(default_factory=TrioClock)
    entropy: Entropy = field(default_factory=lambda: SeededEntropy("1"))
    config: Config = field(default_factory=Config)
    config_path: str | None = None
    cluster_identity: ClusterIdentity = field(default_factory=ClusterIdentity)
    bus: Bus = field(default_factory=Bus)
    expiring_tokens: Sequence[Entry] = ()
    process_tokens: dict[str, Callable[[], ProcessRights]] = field(default_factory=dict)
    dns_fault: str = ""
    program_conditions: Mapping[str, Condition] = field(default_factory=dict)
    job_successes: Mapping[tuple[str, str], float] = field(default_factory=dict)
    blob_problems: Sequence[Problem] = ()
    refused_reload: str = ""
    members: Callable[[], tuple[MemberView, ...]] = tuple
    others: Callable[[], list[MemberView]] = list
    names: Callable[[], Mapping[NodeId, str]] = dict
    recent_calls: Callable[[], Mapping[str, RecentCalls]] = dict
    why_read_only: Callable[[], str] = str
    full_members: Callable[[], Mapping[NodeId, str]] = dict
    verdict: Callable[[], QuorumVerdict] = lambda: QUORATE

    alert_sender: Callable[[], AlertSender | None] = _switched_off
    caller: Callable[[], AgentCaller | None] = _switched_off
    discovery: Callable[[], NodeDiscovery | None] = _switched_off
    health_monitor: Callable[[], HealthMonitor | None] = _switched_off
    leadership: Callable[[], Leadership | None] = _switched_off
    move_history: Callable[[], MoveHistory | None] = _switched_off
    scheduler: Callable[[], ProgramLeader | None] = _switched_off
    shared_data: Callable[[], SharedData | None] = _switched_off
    store: Callable[[], ConsistencyManager | None] = _switched_off
    swim: Callable[[], Swim | None] = _switched_off
    topology: Callable[[], Topology | None] = _switched_off
    is_clone: Callable[[], bool] = bool
    worker_link: Callable[[], WorkerLink | None] = _switched_off

    world: World = NOT_GIVEN
    streams: PeerStreams = NOT_GIVEN
    channel: PacketChannel[MembershipMessage] = NOT_GIVEN
    disk_space: DiskSpace = NOT_GIVEN
    voting: Voting = NOT_GIVEN
    keys: Callable[[], PacketKeys] = NOT_GIVEN
    cluster_version: Callable[[], int] = NOT_GIVEN
    speakers: Callable[[Configuration | None], tuple[MemberVersion, ...]] = NOT_GIVEN
    log: Callable[[str, Notify], None] = NOT_GIVEN
    alert_program: Callable[[ClusterSignal], None] = NOT_GIVEN
    observer: Callable[[], Observer | None] = lambda: None
    dial_worker: Callable[[], Awaitable[ByteStream]] = NOT_GIVEN


def copy_of(ports: Ports) -> FakeNode:
    """A fake with the ports of a real node. It lets mypy compare the two."""
    return FakeNode(
        me=ports.me,
        name=ports.name,
        clock=ports.clock,
        entropy=ports.entropy,
        config=ports.config,
        config_path=ports.config_path,
        cluster_identity=ports.cluster_identity,
        bus=ports.bus,
        expiring_tokens=ports.expiring_tokens,
        process_tokens=ports.process_tokens,
        program_conditions=ports.program_conditions,
        job_successes=ports.job_successes,
        blob_problems=ports.blob_problems,
        dns_fault=ports.dns_fault,
        refused_reload=ports.refused_reload,
        members=ports.members,
        others=ports.others,
        names=ports.names,
        recent_calls=ports.recent_calls,
        why_read_only=ports.why_read_only,
        full_members=ports.full_members,
        verdict=ports.verdict,
        alert_sender=ports.alert_sender,
        caller=ports.caller,
        discovery=ports.discovery,
        health_monitor=ports.health_monitor,
        leadership=ports.leadership,
        move_history=ports.move_history,
        scheduler=ports.scheduler,
        shared_data=ports.shared_data,
        store=ports.store,
        swim=ports.swim,
        topology=ports.topology,
        worker_link=ports.worker_link,
        world=ports.world,
        streams=ports.streams,
        channel=ports.channel,
        disk_space=ports.disk_space,
        voting=ports.voting,
        keys=ports.keys,
        cluster_version=ports.cluster_version,
        speakers=ports.speakers,
        log=ports.log,
        alert_program=ports.alert_program,
        observer=ports.observer,
        is_clone=ports.is_clone,
        dial_worker=ports.dial_worker,
    )
