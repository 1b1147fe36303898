"""When a recovered or restored cluster may run the programs of its former one.

Its store may lack the newest sessions and terms, so it can prove nothing about them. The former
keepers may also outlive their daemons, and go on granting leases. So `muster resume` is the
operator's word for the hosts that nobody has reached. The leader still waits:

- for `EXTENDED_TIMEOUT_S`, after which no ordinary lease of a former leader is left;
- for each worker of another cluster that any keeper has heard. It asks the keepers of its own
  members, and those that the former sessions name.

**Silence alone frees no such host**, because the leader may be the one that is cut off. The store
remembers it until its worker asks this cluster for a lease, a majority of its former keepers has
replied without hearing it for the timeout of its lease, or an operator confirms that it is off.

The operator's word may be wrong. So the leader goes on asking after the hold, until it knows the
fate of each former session, and reports the workers that it finds.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable
from typing import Final

from muster_protocol.base import features
from muster_protocol.base.wire.keepers import CensusReport
from muster_protocol.programs.failover import EXTENDED_TIMEOUT_S
from muster_protocol.programs.keeper import ALIVE_S, CENSUS_NODES_MAX
from muster_protocol.programs.records import (
    CLUSTER,
    FENCES,
    FORMER_HOSTS,
    FORMER_SESSIONS,
    record_bytes,
)
from muster_protocol.programs.terms import KeeperAddress, Terms, majority_of
from muster_protocol.scheduler.changes import PlannedChange
from muster_protocol.scheduler.stored import StoredPrograms
from muster_protocol.scheduler.worker_sessions import ReportedWorker
from muster_protocol.store.commands import Delete, Operation, Put
from muster_protocol.types import NodeId

CENSUS_INTERVAL_S: Final = 1.0
LATER_INTERVAL_S: Final = 4.0
"""The time between two rounds during the hold, and after it. A report covers `ALIVE_S`."""

ROUNDS_MAX: Final = 3
"""So many rounds may still get replies."""

QUIET_ROUNDS: Final = 10
"""A leader asks so often before it ends the hold. Rounds are counted, not seconds, because a leader
that waits for its disk asks nobody."""


class FormerCluster:
    """What one leader knows about it."""

    def __init__(self, cluster_version: Callable[[], int], *, now: float) -> None:
        self.hosts: dict[NodeId, None] = {}
        """Those whose former worker was heard, and may still run."""
        self.due_at = -math.inf
        self._cluster_version = cluster_version
        self._since = now
        self._rounds: list[dict[int, NodeId]] = []
        """For each query of a round, the keeper that was asked."""
        self._asked = 0
        self._heard_in: dict[NodeId, int] = {}
        self._heard_at: dict[NodeId, float] = {}
        """The round in which each host was last heard, and the time."""
        self._replying: dict[NodeId, tuple[float, float]] = {}
        """For each keeper, the first and the last time of its replies without a gap."""
        self._rejoined: dict[str, None] = {}
        """The nodes whose worker has given up its former session."""

    @property
    def heard(self) -> tuple[NodeId, ...]:
        """The hosts whose former worker was heard in the newest rounds."""
        return tuple(node for node, n in self._heard_in.items() if self._asked - n < ROUNDS_MAX)

    def begin_round(
        self,
        stored: StoredPrograms,
        members: Iterable[NodeId],
        fresh_id: Callable[[], int],
        *,
        now: float,
    ) -> list[tuple[KeeperAddress, int]]:
        """The keepers to ask now, each with the id of its query. A keeper with a new node id
        replies for the one whose address it has taken."""
        if now < self.due_at or not (stored.is_held or stored.former_sessions or self.hosts):
            return []
        self.due_at = now + (CENSUS_INTERVAL_S if stored.is_held else LATER_INTERVAL_S)
        self._asked += 1
        sessions = [*stored.former_sessions.values()]
        sessions += stored.sessions.values() if stored.is_held else ()
        former = {keeper: None for each in sessions for keeper in each.record.terms.keepers}
        queries = [(keeper, fresh_id()) for keeper in (*former, *map(KeeperAddress, members))]
        self._rounds = [*self._rounds, {n: keeper.node for keeper, n in queries}][-ROUNDS_MAX:]
        return queries

    def reported(self, report: CensusReport, *, now: float) -> None:
        keeper = next((each[report.round] for each in self._rounds if report.round in each), None)
        if keeper is None:
            return
        for node in report.nodes:
            self.hosts[node] = None
            self._heard_at[node] = now
            self._heard_in[node] = self._asked
            self._rejoined.pop(node, None)
        first, last = self._replying.get(keeper, (now, now))
        is_complete = len(report.nodes) < CENSUS_NODES_MAX and now - last < ALIVE_S
        self._replying[keeper] = first if is_complete else now, now

    def decide(
        self, stored: StoredPrograms, workers: Iterable[ReportedWorker], *, now: float
    ) -> list[PlannedChange]:
        """The next changes, during the hold and after it."""
        if not (stored.is_held or stored.former_sessions or stored.former_hosts or self.hosts):
            return []
        self._note_rejoined(stored, workers)
        operations = self._remember(stored)
        if stored.is_held:
            operations += self._during_hold(stored, now)
        else:
            operations += [
                Delete(FORMER_SESSIONS + session)
                for session, entry in stored.former_sessions.items()
                if self._has_ended(NodeId(entry.record.node), stored)
            ]
        return [PlannedChange(operation) for operation in operations]

    def _note_rejoined(self, stored: StoredPrograms, workers: Iterable[ReportedWorker]) -> None:
        """A host that has rejoined may have another node id. Its worker names the session."""
        for worker in workers:
            if worker.renew.is_new or not stored.is_held:
                replaced = (stored.former_sessions.get(each) for each in worker.renew.replaces)
                nodes = (worker.node, *(each.record.node for each in replaced if each))
                self._rejoined |= dict.fromkeys(nodes)

    def _remember(self, stored: StoredPrograms) -> list[Operation]:
        """Make `hosts` and the store agree."""
        known = (*map(NodeId, stored.former_hosts), *self.hosts)
        self.hosts = {node: None for node in known if not self._has_ended(node, stored)}
        operations: list[Operation] = [
            Delete(FORMER_HOSTS + node) for node in stored.former_hosts if node not in self.hosts
        ]
        if features.FORMER_WORKERS.in_cluster(self._cluster_version()):
            new = (node for node in self.hosts if node not in stored.former_hosts)
            operations += [Put(FORMER_HOSTS + node, record_bytes(stored.home)) for node in new]
        return operations + [Delete(FENCES + node) for node in self.heard if _is_off(node, stored)]

    def _during_hold(self, stored: StoredPrograms, now: float) -> list[Operation]:
        operations: list[Operation] = [
            Put(FORMER_SESSIONS + session, record_bytes(entry.record))
            for session, entry in stored.sessions.items()
            if entry.record.terms.keepers and session not in stored.former_sessions
        ]
        has_asked = self._asked >= QUIET_ROUNDS or not stored.former_sessions
        is_over = now - self._since >= EXTENDED_TIMEOUT_S and has_asked and not self.hosts
        if stored.may_resume and not stored.sessions and is_over:
            operations.append(Put(CLUSTER, stored.cluster.encode()))
        return operations

    def _has_ended(self, node: NodeId, stored: StoredPrograms) -> bool:
        """Whether nothing of the former cluster runs on this host."""
        if node in self.heard:
            return False
        if node in self._rejoined or _is_off(node, stored):
            return True
        # The store may lack this host's session. The others then have the best guess of its terms.
        records = [entry.record for entry in stored.former_sessions.values()]
        records = [each for each in records if each.node == node] or records
        return bool(records) and all(self._is_silent(node, each.terms) for each in records)

    def _is_silent(self, node: NodeId, terms: Terms) -> bool:
        heard_at = self._heard_at.get(node, self._since)
        spans = (self._replying.get(each.node, (0.0, 0.0)) for each in terms.keepers)
        silent = sum(last - max(first, heard_at) >= terms.timeout_s for first, last in spans)
        return silent >= majority_of(terms.keepers)


def _is_off(node: NodeId, stored: StoredPrograms) -> bool:
    """An operator's confirmation names this cluster, because the former session may be unknown."""
    fence = stored.fences.get(node)
    return fence is not None and fence.record.session == stored.cluster
