"""What a component gets of its node: the clock, settings, identity, members, bus and streams.

No component holds the node. It takes a `NodeContext`, or a `HostContext` if it also uses the disk
or packets. If it needs a reply of another component, it extends the protocol by a *port*: a
method that returns that component, typed as narrowly as is useful. `agents/ports.py` is a short
example. `node/ports.py` implements all of these protocols, and is the only place that connects two
components.

Call a port at each use, and do not keep its result: a restart replaces the component. The result is
None while the component is switched off, or has not started yet.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Protocol

from muster_protocol.types import NO_CLUSTER, Address, ClusterId, NodeId

if TYPE_CHECKING:
    from collections.abc import Mapping

    from muster.base.config.schema import Config
    from muster.base.disk_space import DiskSpace
    from muster.base.flight.tape import FlightLog
    from muster.base.net.mesh import Mesh
    from muster.base.net.packets import PacketChannel
    from muster.base.net.peers import PeerStreams
    from muster.base.world import Clock, Entropy, World
    from muster.runtime.bus import Bus
    from muster_protocol.base.crypto.sealing import PacketKeys
    from muster_protocol.base.wire.membership import MembershipMessage
    from muster_protocol.effects import Emit, Notify
    from muster_protocol.membership.member import MemberView
    from muster_protocol.store.quorum import QuorumVerdict


@dataclass(slots=True)
class ClusterIdentity:
    """The cluster to which a node belongs. Components read it; only the node changes it."""

    cluster: ClusterId = NO_CLUSTER
    generation: str = ""
    """The generation of this node's journal; "" if it has no seat."""
    ancestors: tuple[ClusterId, ...] = ()
    """Clusters that this one was recovered from."""
    version: int = 0
    """The cluster version (`store.versions`); 0 on a node that has no data."""


class NodeContext(Protocol):
    """What every component may use."""

    clock: Clock
    entropy: Entropy
    me: NodeId
    name: str
    cluster_identity: ClusterIdentity
    bus: Bus
    streams: PeerStreams

    @property
    def config(self) -> Config:
        """The present settings. A reload replaces them."""

    def members(self) -> tuple[MemberView, ...]:
        """All members that gossip knows, including this node and failed ones."""

    def others(self) -> list[MemberView]:
        """The other members that are alive or suspect."""

    def names(self) -> Mapping[NodeId, str]:
        """The names of all members, and of former members, which may still have a seat."""

    def verdict(self) -> QuorumVerdict:
        """Whether this node has a quorum, and the reason."""

    def cluster_version(self) -> int:
        """The cluster version: new log entries and stored fields wait for it."""

    def log(self, component: str, notice: Notify, /) -> None:
        """Log a notice under the name of a component."""


class HostContext(NodeContext, Protocol):
    """Adds the host's disk, threads and sockets, and the cluster's keys."""

    world: World
    boot: bytes
    """A random id of this run of the daemon."""
    channel: PacketChannel[MembershipMessage]
    mesh: Mesh
    disk_space: DiskSpace
    flight_log: FlightLog | None
    """None if this node writes no flight record."""

    @property
    def address(self) -> Address:
        """Where the members reach this node. It may change."""

    def joins(self) -> tuple[Address, ...]:
        """The addresses in `cluster.join`, and the present ones of its host names."""

    def keys(self) -> PacketKeys:
        """The present keys for packets and secret files."""

    def emit(self, emit: Emit, *, by: str) -> None:
        """Publish a signal that is no effect of a component's action. Errors: UsageError if it is
        not valid, or too large."""
