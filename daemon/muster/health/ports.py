"""The ports that the health monitor, the alerts and their handlers need.

They watch all other components, so this is the widest context. Each port shows only what they
read. `muster.context` explains ports.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Protocol

from muster.store.access import StoreAccess
from muster_protocol.programs.conditions import Condition

if TYPE_CHECKING:
    from collections.abc import AsyncGenerator, Mapping, Sequence

    from muster.base.histogram import Histogram
    from muster.membership.topology import Topology
    from muster.runtime.looplag import LoopLag
    from muster.runtime.supervisor import Supervisor
    from muster_protocol.access.table import Entry
    from muster_protocol.agents.recent_calls import RecentCalls
    from muster_protocol.health.cluster_health import ClusterHealth, Problems
    from muster_protocol.health.problems import Problem
    from muster_protocol.membership.peers import KnownPeers, SourceState
    from muster_protocol.membership.swim import Swim
    from muster_protocol.programs.exchange import InstanceState, WorkerRenewal
    from muster_protocol.programs.failover import FailoverTime
    from muster_protocol.scheduler.overview import Overview, OverviewRequest
    from muster_protocol.signals.relay import Relay
    from muster_protocol.types import NodeId
    from muster_protocol.worker.messages import LogLine, LogsWanted


class Discovery(Protocol):
    """The component `discovery`."""

    @property
    def known(self) -> KnownPeers: ...

    def source_states(self) -> Mapping[str, SourceState]: ...


class SharedReplica(Protocol):
    """The component `shared`, which has this host's replica of the shared data."""

    def lags(self) -> dict[NodeId, float]: ...

    def capacities(self) -> dict[str, tuple[float, float]]: ...

    def conflicts_for(self, seconds: float) -> int: ...


class Scheduler(Protocol):
    """The component `balancing`, which places programs while its node leads."""

    async def overview(self, ask: OverviewRequest) -> Overview: ...


class WorkerLink(Protocol):
    """The component `hosting`, which is connected to this host's worker."""

    renewal: WorkerRenewal | None
    fell_back_at: float

    @property
    def failover(self) -> FailoverTime | None: ...

    @property
    def states(self) -> tuple[InstanceState, ...]: ...

    @property
    def is_leased(self) -> bool: ...

    @property
    def misses_worker(self) -> bool: ...

    def logs(self, node: NodeId, wanted: LogsWanted) -> AsyncGenerator[LogLine]: ...


class Caller(Protocol):
    """The component `calling`, which routes calls to agents."""

    call_seconds: Histogram

    def busy(self) -> tuple[str, float]: ...


class Monitor(Protocol):
    """The component `health`."""

    cluster: ClusterHealth
    published: Problems


class AlertChannels(Protocol):
    """The component `alerts`: which channels fail, and which programs have their own."""

    failing: dict[str, Mapping[str, Any]]
    program_channels: dict[str, str]


class Faults(Protocol):
    """What the node itself has found wrong."""

    program_conditions: Mapping[str, Condition]
    """On the leader: the condition of each service, as the health monitor has last read it."""
    job_successes: Mapping[tuple[str, str], float]
    """On the leader: `overview.job_successes`, from the same reading."""

    @property
    def refused_reload(self) -> str:
        """Why the last reload was refused; "" if it was not."""

    @property
    def blob_problems(self) -> Sequence[Problem]:
        """On the leader: the blobs with too few copies."""

    @property
    def dns_fault(self) -> str:
        """Why this node answers no DNS queries; "" if it does."""

    @property
    def expiring_tokens(self) -> Sequence[Entry]:
        """The tokens that clients use on this node, and that expire soon or have expired."""

    @property
    def is_address_lost(self) -> bool:
        """Whether the host has lost the address that the members know."""

    @property
    def is_address_doubted(self) -> bool:
        """Whether the members seem not to reach that address."""

    def why_read_only(self) -> str:
        """Why the cluster takes no writes; "" if it does."""

    def full_members(self) -> Mapping[NodeId, str]:
        """The names of the members whose state disks are full, by id."""


class HealthContext(StoreAccess, Faults, Protocol):
    """For the components `health` and `alerts`, and for the list of problems."""

    loop_lag: LoopLag
    started_at: float

    @property
    def supervisor(self) -> Supervisor: ...

    @property
    def config_path(self) -> str | None: ...

    def swim(self) -> Swim | None: ...

    def relay(self) -> Relay | None: ...

    def discovery(self) -> Discovery | None: ...

    def topology(self) -> Topology | None: ...

    def shared_data(self) -> SharedReplica | None: ...

    def scheduler(self) -> Scheduler | None: ...

    def worker_link(self) -> WorkerLink | None: ...

    def caller(self) -> Caller | None: ...

    def recent_calls(self) -> Mapping[str, RecentCalls]: ...

    def health_monitor(self) -> Monitor | None: ...

    def alert_sender(self) -> AlertChannels | None: ...
