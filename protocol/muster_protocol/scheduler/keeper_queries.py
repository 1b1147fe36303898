"""When the leader asks the keepers, and what. While all workers renew, it asks nothing."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Mapping
from typing import Final

import msgspec

from muster_protocol.base.wire.keepers import (
    CensusQuery,
    CensusReport,
    Eviction,
    KeeperQuery,
    KeeperReport,
    SilenceQuery,
)
from muster_protocol.programs.records import StoredRecord, WorkerSession
from muster_protocol.programs.terms import KeeperAddress
from muster_protocol.scheduler.evictions import Evictions
from muster_protocol.scheduler.former_cluster import FormerCluster
from muster_protocol.scheduler.returning_hosts import ReturningHosts
from muster_protocol.scheduler.stored import StoredPrograms
from muster_protocol.scheduler.worker_sessions import WorkerSessions
from muster_protocol.types import NodeId

TIMER_SLACK_S: Final = 0.001
"""A query that is due within this time leaves now, because the times are rounded."""

Queries = list[tuple[KeeperAddress, KeeperQuery]]


class KeeperQueries(msgspec.Struct):
    """The queries of one leader, in one term."""

    sessions: WorkerSessions
    evictions: Evictions
    former: FormerCluster
    returning: ReturningHosts
    deadline: float = math.inf
    """When to call `due` again, at the latest."""
    _open: Mapping[str, StoredRecord[WorkerSession]] = {}
    """The stored sessions at the last call."""

    def due(
        self,
        stored: StoredPrograms,
        me: NodeId,
        members: Iterable[NodeId],
        fresh_id: Callable[[], int],
        *,
        now: float,
    ) -> Queries:
        """The queries to send now. Call this after each decision. `fresh_id`: a random number."""
        self.deadline = math.inf
        census = self.former.begin_round(stored, members, fresh_id, now=now)
        queries: Queries = [(keeper, CensusQuery(me, n, stored.cluster)) for keeper, n in census]
        if not stored.is_held:
            queries += self._about_closed(stored, me)
            queries += self._about_sessions(stored, me, fresh_id, now)
            queries += self.returning.probes(me, stored.cluster, fresh_id, now=now)
        return queries

    def _about_closed(self, stored: StoredPrograms, me: NodeId) -> Queries:
        """Announce the sessions whose end is committed. It is enough that one keeper hears it."""
        before, self._open = self._open, stored.sessions
        return [
            (keeper, SilenceQuery(me, 0, session, is_closed=True))
            for session, entry in before.items()
            if session not in stored.sessions
            for keeper in entry.record.terms.keepers
        ]

    def _about_sessions(
        self, stored: StoredPrograms, me: NodeId, fresh_id: Callable[[], int], now: float
    ) -> Queries:
        queries: Queries = []
        reports = self.sessions.reports
        for session, entry in stored.sessions.items():
            terms = entry.record.terms
            if not terms.keepers or not self.sessions.may_answer(session):
                continue
            eviction = Eviction()
            at = self.sessions.query_at(session, terms, now)
            if self.evictions.under_way(session, stored):
                eviction = entry.record.eviction
                at = reports.of(session).due_at
            if now + TIMER_SLACK_S >= at:
                is_unheard = session not in self.sessions.workers
                query = SilenceQuery(me, fresh_id(), session, eviction, wants_renewal=is_unheard)
                reports.begin_round(session, terms, query.round, now=now)
                queries += [(keeper, query) for keeper in terms.keepers]
                at = reports.of(session).due_at
            self.deadline = min(self.deadline, at)
        return queries

    def reported(self, report: KeeperReport, *, now: float) -> bool:
        """Take an authentic report. Returns whether the leader should decide now."""
        if isinstance(report, CensusReport):
            self.former.reported(report, now=now)
            self.returning.reported(report)
            return False
        return self.sessions.reports.reported(report, now=now)
