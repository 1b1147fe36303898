"""The ports that the scheduler's components need. `muster.context` explains ports."""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Protocol

from muster.context import HostContext
from muster.store.access import StoreAccess
from muster_protocol.programs.exchange import Poke, RenewalReply

if TYPE_CHECKING:
    from collections.abc import Mapping

    from muster.membership.topology import Topology
    from muster_protocol.agents.recent_calls import RecentCalls
    from muster_protocol.base.wire.keepers import KeeperQuery, KeeperReport
    from muster_protocol.programs.exchange import WorkerRenewal
    from muster_protocol.programs.terms import KeeperAddress
    from muster_protocol.scheduler.changes import ClusterSignal
    from muster_protocol.scheduler.observer import Observer
    from muster_protocol.scheduler.overview import Overview, OverviewRequest
    from muster_protocol.types import NodeId


SendToWorker = Callable[[RenewalReply | Poke], object]
"""Sends a message to a worker. It never waits, and the message may get lost."""


class LeaderContext(StoreAccess, Protocol):
    """For the component `balancing`."""

    def alert_program(self, signal: ClusterSignal) -> None:
        """Pass a signal about a program to the sender of alerts."""

    def full_members(self) -> Mapping[NodeId, str]:
        """The names of the members whose state disks are full, by id."""

    def observer(self) -> Observer | None:
        """The heartbeats that the component `hosting` has heard."""

    def ask_keeper(self, keeper: KeeperAddress, query: KeeperQuery) -> None:
        """Send a query to a keeper. It never waits, and the query may get lost."""


class Scheduler(Protocol):
    """The component `balancing`, for the worker of the same host."""

    def receive_renewal(self, node: NodeId, renew: WorkerRenewal, send: SendToWorker) -> None:
        """Take a worker's renewal. Only the leader answers it, with `send`."""

    def lacks_renewal(self, session: str) -> bool:
        """Whether this node leads, and has had no renewal of this session in its term."""

    def receive_report(self, report: KeeperReport) -> None:
        """Take a keeper's reply to a query of this node."""

    def wake(self) -> None:
        """Decide now, if this node leads."""

    async def overview(self, ask: OverviewRequest) -> Overview:
        """The view of all programs, if this node leads."""


class WorkerLinkContext(StoreAccess, Protocol):
    """For the component `hosting`."""

    def scheduler(self) -> Scheduler | None:
        """The component `balancing`."""

    def is_clone(self) -> bool:
        """Whether this node has yielded to another one with its id."""

    def topology(self) -> Topology | None:
        """The network distances between the members."""

    def recent_calls(self) -> Mapping[str, RecentCalls]:
        """The calls to the agents of each program on this host."""


class LeaderView(Protocol):
    """Asks the leader, wherever it is."""

    async def overview(self, *, deadline: float) -> Overview:
        """The leader's view of all programs. Errors: Refused."""


class MoveHistoryContext(HostContext, Protocol):
    """For the component `migration`."""

    def worker_link(self) -> LeaderView | None:
        """The component `hosting`."""
