"""The hosts whose daemon answers, and whose worker is expected to report soon.

A refusal by all other hosts is only temporary while such a host may run the program. No host says
whether it will ever get a worker, so the leader expects one for a limited time: after the host's
daemon has appeared, and after its last worker has ended. This delays verdicts, and the first start
of an instance that prefers such a host, but never a failover. A drained host is not expected,
because it would take nothing.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable
from typing import Final

from muster_protocol.base import features
from muster_protocol.base.wire.membership import MemberState
from muster_protocol.membership.member import MemberView
from muster_protocol.scheduler.stored import StoredPrograms
from muster_protocol.scheduler.survey import Survey
from muster_protocol.types import NodeId

NO_WORKER_TAG: Final = "no-worker"
"""In a member's metadata: its host has run programs before, but its worker does not run now."""

HOST_START_TIMEOUT_S: Final = 60.0
"""A new worker first removes what the last one has left, and waits for the end of its lease."""


class StartingHosts:
    """A leader tracks the starting hosts with this, for one term."""

    def __init__(
        self,
        survey: Survey,
        members: Callable[[], Iterable[MemberView]],
        cluster_version: Callable[[], int],
    ) -> None:
        self._survey = survey
        self._members = members
        self._cluster_version = cluster_version
        self._had_worker_at: dict[NodeId, float] = {}

    def find(self, stored: StoredPrograms, *, now: float) -> tuple[str, ...]:
        """Their names. Call this for each decision, so that it notices a worker's restart."""
        # While the programs are on hold, workers report, but no session opens.
        reported = self._survey.sessions.workers
        workers = reported if stored.is_held else self._survey.open_workers(stored)
        present = {worker.node: now for worker in workers.values()}
        self._had_worker_at |= present
        if not features.STARTING_HOSTS.in_cluster(self._cluster_version()):
            return ()
        # Only its worker can tell whether a drain until the next boot has ended.
        drained = {node for node, drain in stored.drains.items() if not drain.record.boot}
        absent = (x for x in self._members() if x.id not in present and x.id not in drained)
        return tuple(sorted(member.name for member in absent if self._is_starting(member, now)))

    def _is_starting(self, member: MemberView, now: float) -> bool:
        if member.state is not MemberState.ALIVE or member.meta.witness:
            return False
        since = member.since
        if NO_WORKER_TAG not in member.meta.tags:  # otherwise its worker was stopped for good
            since = max(since, self._had_worker_at.get(member.id, -math.inf))
        return now < since + HOST_START_TIMEOUT_S
