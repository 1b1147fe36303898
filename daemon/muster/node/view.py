"""A node's view of itself and of the cluster: its parts, the members, the quorum, its metadata.

`Ports` and the periodic checks get this half of a node. `muster.node.node.Node` adds the other one,
the lifecycle: it builds the parts, runs them, reloads and stops.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Final

import trio
from msgspec.structs import replace

from muster.agents.process_link import AskShared, no_shared_data
from muster.base.disk_space import FULL, TAG, DiskSpace
from muster.base.flight.recorder import FlightRecorder
from muster.base.net.mesh import Mesh
from muster.base.net.packets import PacketChannel
from muster.base.net.peers import PeerStreams
from muster.context import ClusterIdentity
from muster.health.doctor.peer_check import MemberDoctor
from muster.health.doctor.peer_findings import shared_settings
from muster.health.events.detector import EventDetector
from muster.health.events.event_store import EventStore
from muster.node.addressing import Addressing
from muster.node.builder import Components
from muster.node.full_disks import FullDisks
from muster.runtime.bus import Bus
from muster.runtime.executor import RecordFiles
from muster.runtime.looplag import LoopLag
from muster.runtime.supervisor import Supervisor
from muster.store.cluster_version import announced_version, member_versions_of
from muster.store.ports import TRACE_VARIABLE, DurabilityTrace
from muster.store.requests import NO_VOTER_REACHED
from muster.store.voting import Voting
from muster.version import __version__
from muster_protocol.base.crypto.keyring import InsecureKeys, Keyring
from muster_protocol.base.crypto.sealing import PacketKeys
from muster_protocol.base.wire import membership as messages
from muster_protocol.base.wire.hello import MAJOR_VERSION, MINOR_MAX, MINOR_MIN, Hello, Purpose
from muster_protocol.base.wire.keepers import KEEPER_TAG
from muster_protocol.base.wire.raft import Configuration
from muster_protocol.effects import Emit, Notify
from muster_protocol.membership.events import AddressChanged, UpdateMeta
from muster_protocol.membership.member import MemberView
from muster_protocol.scheduler.starting_hosts import NO_WORKER_TAG
from muster_protocol.signals import signal as signals
from muster_protocol.store.quorum import QuorumVerdict, Standing
from muster_protocol.store.raft.survivors import STOP_TIMEOUT_S, STOPS_TAG
from muster_protocol.store.versions import MemberVersion
from muster_protocol.store.votes import BUILT_IN_QUESTIONS, VOTES_TAG
from muster_protocol.types import Address, ClusterId, NodeId

if TYPE_CHECKING:
    from muster.base.config.load import Loaded
    from muster.base.endpoints import StreamListener
    from muster.base.world import World

KEYS_TAG: Final = "keys"
"""In a member's metadata: the ids of its secrets. The first one seals its packets."""

REFUTED: Final = "membership.suspicion.refuted"
"""The notice that this node has refuted a suspicion."""


@dataclass(slots=True)
class Parts:
    """The parts of a running node."""

    me: NodeId
    boot: bytes
    address: Address
    """Where the members reach this node. It may change: see `Addressing.check`."""
    channel: PacketChannel[messages.MembershipMessage]
    listener: StreamListener
    streams: PeerStreams
    mesh: Mesh
    bus: Bus
    records: RecordFiles
    stored_peers: bytes | None
    """The record of the peers that an earlier run knew."""
    components: Components = field(default_factory=Components)
    supervisor: Supervisor = field(init=False)
    voting: Voting = field(init=False)
    doctor: MemberDoctor = field(init=False)


class NodeView:
    """What a node knows about itself and the cluster. It can neither start nor stop anything."""

    reload_refused = ""
    """Why the last reload was refused; "" if it was not."""
    full_disks: FullDisks

    def __init__(
        self,
        *,
        loaded: Loaded,
        world: World,
        keyring: Keyring | None,
        log: Callable[[str, Notify], None],
    ) -> None:
        """Without a `keyring` packets and streams are not encrypted. `log` takes the name of a
        component and its notice."""
        self.loaded = loaded
        self.config = loaded.config
        self.world: World = world
        self.cluster_identity = ClusterIdentity()
        self.started_at: float = world.clock.now()
        self.loop_lag = LoopLag(world.clock)
        """`muster.node.service` runs it."""
        self.clients_refused: Callable[[], int] = lambda: 0
        """Counts the requests of clients that were refused for lack of a quorum.
        `muster.node.service` sets it."""
        self.ask_shared: AskShared = no_shared_data
        """Answers an agent's request about shared data. `muster.node.service` sets it."""
        self._keyring = keyring
        self._log = log
        self.durability_trace = DurabilityTrace(os.environ.get(TRACE_VARIABLE))
        self._stop_requested = trio.Event()
        self._stops_until = float("-inf")
        self.addressing = Addressing(
            self.config,
            world,
            notify=self.notify,
            joins=self.joins,
            others=self.others,
            discovered=self._discovered,
        )
        self.parts: Parts | None = None
        self.disk_space = DiskSpace(world, self.notify)
        self.recorder = FlightRecorder(world, self.notify, build=__version__)
        self.event_store = EventStore(world, self.notify)
        self._detector = EventDetector(
            self.event_store,
            members=self.members,
            boot_of=lambda node: self.running.channel.sealer.boot_of(node),
        )

    @property
    def name(self) -> str:
        return self.config.node.name

    @property
    def keeps_records(self) -> bool:
        """Whether this node writes a flight record. A witness does not, since its disk may be
        small."""
        return self.config.recorder.enabled and not self.config.cluster.witness

    @property
    def flight_log(self) -> FlightRecorder | None:
        """The recorder for the events of state machines; None if this node keeps no record."""
        return self.recorder if self.keeps_records else None

    @property
    def running(self) -> Parts:
        """The parts of this node. Only for components, because they exist only while the node
        runs."""
        assert self.parts is not None
        return self.parts

    def log(self, component: str, notice: Notify) -> None:
        """Log what a component of this node reports."""
        if notice.event == REFUTED:
            self.addressing.refuted()
        self._detector.notice(notice)
        self._log(component, notice)

    def notify(self, notice: Notify) -> None:
        """Log what the node itself reports."""
        self.log("node", notice)

    def emit(self, emit: Emit, *, by: str) -> None:
        """Publish a signal for which no component is responsible. Errors: UsageError if it is not
        valid, or too large."""
        wall = self.world.clock.wall()
        id_ = signals.make_id(wall, self.world.entropy.token_bytes(10))
        signal = signals.build(emit, id=id_, source=f"{self.running.me}/{by}", time=wall)
        signals.check_readable(signal)
        self.running.bus.publish(signal)

    @property
    def is_stopping(self) -> bool:
        """Whether this node was asked to end."""
        return self._stop_requested.is_set()

    # --- the node and its cluster -------------------------------------------------------------

    def keys(self) -> PacketKeys:
        """The present keys for packets."""
        return self._keyring or InsecureKeys(label=self.config.cluster.label)

    def shared_settings(self) -> dict[str, str]:
        """Settings that should be the same on all members."""
        return shared_settings(self.loaded, has_cluster=bool(self.cluster_identity.cluster))

    def members(self) -> tuple[MemberView, ...]:
        """The present gossip view."""
        failure = self.parts.components.failure if self.parts is not None else None
        return failure.swim.members() if failure is not None else ()

    def others(self) -> list[MemberView]:
        """The other members that are alive or suspect."""
        present = [m for m in self.members() if m.state in messages.PRESENT]
        return [m for m in present if m.id != self.running.me]

    def joins(self) -> tuple[Address, ...]:
        """The addresses in `cluster.join`, and the present ones of its host names."""
        discovery = self.parts.components.discovery if self.parts is not None else None
        return self.config.join_addresses if discovery is None else discovery.joins()

    def _discovered(self) -> tuple[Address, ...]:
        discovery = self.parts.components.discovery if self.parts is not None else None
        return () if discovery is None else discovery.known.given()

    def names(self) -> Mapping[NodeId, str]:
        """The names of all members, and of former members, which may still have a seat."""
        discovery = self.parts.components.discovery if self.parts is not None else None
        remembered = discovery.known.names() if discovery is not None else {}
        return {**remembered, **{member.id: member.name for member in self.members()}}

    def joined(self, cluster: ClusterId, generation: str) -> None:
        """Note that this node now belongs to `cluster`, with a seat if `generation` (of its
        journal) is not empty."""
        self.cluster_identity.cluster = cluster
        self.cluster_identity.generation = generation
        if not generation:
            self.cluster_identity.version = 0  # the others' metadata has it (see `cluster_version`)
        self.announce()

    def version_is(self, version: int) -> None:
        """Note the cluster's version, as this node's replica of the store has it."""
        if version != self.cluster_identity.version:
            self.cluster_identity.version = version
            self.announce()

    def will_stop(self) -> None:
        """Announce to the members that this node is about to stop."""
        self._stops_until = self.world.clock.now() + STOP_TIMEOUT_S
        self.announce()

    def announce(self) -> None:
        """Announce to the members what changed about this node."""
        failure = self.parts.components.failure if self.parts is not None else None
        if failure is None or self.parts is None:
            return
        gossiped = failure.swim.member(self.parts.me)
        meta = self.meta()
        if gossiped is None or gossiped.meta != meta:
            failure.post(UpdateMeta(meta))
        if gossiped is None or gossiped.address != self.parts.address:
            failure.post(AddressChanged(self.parts.address))

    def meta(self) -> messages.NodeMeta:
        """The facts about this node that gossip spreads to the members."""
        expect = 0 if self.cluster_identity.cluster else self.config.cluster.bootstrap_expect
        return messages.NodeMeta(
            protocol_min=max(MINOR_MIN, self.cluster_identity.version),
            protocol_max=MINOR_MAX,
            build=__version__,
            cluster_id=self.cluster_identity.cluster,
            bootstrap_expect=expect,
            voter=bool(self.cluster_identity.generation),
            tags=self._tags(),
            witness=self.config.cluster.witness,
        )

    def _tags(self) -> dict[str, str]:
        tags = {TAG: FULL} if self.disk_space.is_low else {}
        if self._keyring is not None:
            tags[KEYS_TAG] = ",".join(self._keyring.ids)
        if self.world.clock.now() < self._stops_until:
            tags[STOPS_TAG] = "soon"
        if votes := [kind for kind in BUILT_IN_QUESTIONS if kind in self.config.votes.commands]:
            tags[VOTES_TAG] = ",".join(votes)
        hosting = self.parts.components.hosting if self.parts is not None else None
        if hosting is not None and hosting.misses_worker:
            tags[NO_WORKER_TAG] = ""
        if hosting is not None and hosting.keeper.is_running:
            tags[KEEPER_TAG] = str(hosting.keeper.port)
        return tags

    def cluster_version(self) -> int:
        """The highest version that the voters of this cluster say is in use."""
        identity = self.cluster_identity
        return max(identity.version, announced_version(self.members(), identity.cluster))

    def speakers(self, electorate: Configuration | None) -> tuple[MemberVersion, ...]:
        """The nodes that must know a version before the cluster uses it: voters and members."""
        cluster = self.cluster_identity.cluster
        return member_versions_of(self.members(), cluster, electorate, self.names())

    def verdict(self) -> QuorumVerdict:
        """Whether this node may act now, and the reason."""
        partition = self.parts.components.partition if self.parts is not None else None
        if partition is None:
            return QuorumVerdict(
                Standing.QUORATE, 0, 0, 0, "the component `partition` is switched off"
            )
        verdict = partition.verdict()
        if verdict.standing is Standing.FOUNDING and self.cluster_identity.cluster:
            return replace(verdict, reason=NO_VOTER_REACHED)  # it does not know who votes
        return verdict

    def _hello(self, me: NodeId, boot: bytes, purpose: Purpose) -> Hello:
        return Hello(
            MAJOR_VERSION,
            max(MINOR_MIN, self.cluster_version()),  # a witness has no log with the version
            MINOR_MAX,
            me,
            self.name,
            self.cluster_identity.cluster,
            self.config.cluster.label,
            boot.hex(),
            purpose,
            self.cluster_identity.generation,
        )
