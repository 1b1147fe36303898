"""Which hosts without an open session are about to return, and whether the site has had an outage.

The end of a session frees its instances, but the host is often back at once: its worker was killed,
it has rebooted, or the network has returned. A failover would then discard the newest writes of a
volume, and put all services on the host that reports first. So an instance waits for its last host:

    any instance    5 s     while a new session of that host opens, or after an outage of the site
    a volume        30 s    while a new session opens, or the host's daemon answers

A dead host shows neither sign, so its failover does not wait. These waits only delay a start, and
never prolong a lease.

**An outage ends all leases,** whether the power or the network has failed. So one lease that has
held throughout proves that there was none. The leader's own time with a quorum proves nothing,
because it also begins when its daemon restarts.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Iterator
from typing import Final, NamedTuple

from muster_protocol.base.wire.keepers import CensusQuery, CensusReport, KeeperQuery
from muster_protocol.programs.reasons import Code, code_of
from muster_protocol.programs.records import Allocation
from muster_protocol.programs.terms import KeeperAddress
from muster_protocol.scheduler.stored import StoredPrograms
from muster_protocol.scheduler.survey import Survey
from muster_protocol.types import NodeId

INSTANCE_WAIT_S: Final = 5.0
"""A session opens within a second, but hosts need some seconds to find a new leader."""

VOLUME_WAIT_S: Final = 30.0
"""A new worker first removes what the last one has left, such as containers."""

PROBE_AFTER_S: Final = 1.5
"""A worker with instances renews once a second. After this silence, the leader probes its host."""

PROBE_INTERVAL_S: Final = 0.5
REPLY_LASTS_S: Final = 2.0
"""Shorter than the fastest failover, so the last reply of a dead host never delays one."""

LEASE_PROVEN_AFTER_S: Final = 2.0
"""After an outage of the network, the last renewal of an ended session may still arrive. Within
this time, its worker asks for a new one."""


class _Lease(NamedTuple):
    """`opened`: the store's revision. `heard_at`: when this leader first knew of it."""

    opened: int
    heard_at: float


class ReturningHosts:
    """What one leader knows about them, in one term."""

    def __init__(self, survey: Survey, *, now: float) -> None:
        self._survey = survey
        self._began = now
        self._now = now
        self._first_revision: int | None = None
        """The store's revision at the first decision of this term."""
        self._leases: dict[str, _Lease] = {}
        """The sessions that renew with this leader, unless their host asks for a new one."""
        self.newest_lease = 0
        """The revision at which the newest of them was opened."""
        self._opening: set[NodeId] = set()
        self._clones: set[str] = set()
        """The nodes for which a clone answers. It does not have the newest data."""
        self._watched: dict[NodeId, None] = {}
        """The hosts that have the newest data of a volume, and no worker that renews."""
        self._awaited_since: dict[str, float] = {}
        """When each of them first showed a sign, after its volume had become free."""
        self._rounds: dict[int, float] = {}
        """When each recent probe left."""
        self._replied_at: dict[str, float] = {}
        """When the newest probe left to which a host has replied."""

    def update(self, stored: StoredPrograms, *, now: float) -> None:
        """Call this before each decision, with all records."""
        self._now = now
        if self._first_revision is None:
            self._first_revision = stored.revision
        sessions = self._survey.sessions
        workers = self._survey.open_workers(stored)
        present = {worker.node for worker in workers.values()}
        asking = {
            worker.node
            for session, worker in sessions.workers.items()
            if worker.renew.is_new and sessions.may_answer(session)
        }
        self._opening = asking - present
        self._leases = {
            session: self._leases.get(session) or _Lease(stored.sessions[session].created, now)
            for session, worker in workers.items()
            if worker.node not in asking
        }
        self.newest_lease = max((each.opened for each in self._leases.values()), default=0)
        self._clones = {worker.node for worker in sessions.workers.values() if worker.renew.is_copy}
        self._watched = {}
        awaited_since: dict[str, float] = {}
        for allocation in _of_volumes(stored):
            node = NodeId(allocation.node)
            if allocation.session in stored.sessions:
                is_heard = allocation.session in workers
                if not is_heard or sessions.unanswered_s(allocation.session, now) > PROBE_AFTER_S:
                    self._watched[node] = None
            elif node not in present and not _was_evicted(allocation):
                self._watched[node] = None
                if node in self._awaited_since or self._shows_sign(node):
                    awaited_since[node] = self._awaited_since.get(node, now)
        self._awaited_since = awaited_since

    def _shows_sign(self, node: str) -> bool:
        has_replied = self._now < self._replied_at.get(node, -math.inf) + REPLY_LASTS_S
        return (has_replied or node in self._opening) and node not in self._clones

    # --- the facts for a decision -------------------------------------------------------------

    def with_volumes(self) -> list[str]:
        """The hosts for which a volume should wait, rather than start from an older replica."""
        return [
            node
            for node, since in self._awaited_since.items()
            if self._now < since + VOLUME_WAIT_S and self._shows_sign(node)
        ]

    def is_awaited(self, allocation: Allocation, wall: float) -> bool:
        """Whether a free instance should wait for its last host, which has no open session."""
        ended = allocation.ended
        if ended is None or code_of(ended.reason) is not Code.HOST_LOST:
            return False
        if allocation.node in self._opening and 0 <= wall - ended.wall < INSTANCE_WAIT_S:
            return True
        is_new_leader = self._now < self._began + INSTANCE_WAIT_S
        return is_new_leader and not self.has_lease_since(self._first_revision or 0, for_s=0.0)

    def has_lease_since(self, revision: int, *, for_s: float = LEASE_PROVEN_AFTER_S) -> bool:
        """Whether some host has held its lease ever since the store had this revision. `for_s`: how
        long this leader must have known that lease."""
        known = (each for each in self._leases.values() if self._now >= each.heard_at + for_s)
        return any(each.opened <= revision for each in known)

    # --- probes -------------------------------------------------------------------------------

    def probes(
        self, me: NodeId, cluster: str, fresh_id: Callable[[], int], *, now: float
    ) -> Iterable[tuple[KeeperAddress, KeeperQuery]]:
        """The queries to send now. A census changes nothing, and without an address it reaches a
        keeper only through the daemon of its host."""
        self._rounds = {n: at for n, at in self._rounds.items() if now < at + REPLY_LASTS_S}
        last_at = max(self._rounds.values(), default=-math.inf)
        if not self._watched or now < last_at + PROBE_INTERVAL_S:
            return ()
        query = CensusQuery(me, fresh_id(), cluster)
        self._rounds[query.round] = now
        return [(KeeperAddress(node), query) for node in self._watched]

    def reported(self, report: CensusReport) -> None:
        if (sent_at := self._rounds.get(report.round)) is not None:
            self._replied_at[report.keeper] = max(sent_at, self._replied_at.get(report.keeper, 0.0))


def _of_volumes(stored: StoredPrograms) -> Iterator[Allocation]:
    """The allocations of the programs that have run with a volume, and should run."""
    for name in stored.data:
        program = stored.programs.get(name)
        entry = stored.allocations.get((name, "0"))
        if program is not None and program.record.is_wanted and entry is not None:
            yield entry.record


def _was_evicted(allocation: Allocation) -> bool:
    """The daemon of such a host may answer, but the cluster has already waited for it in vain."""
    ended = None if allocation.session else allocation.ended
    return ended is not None and code_of(ended.reason) is Code.EVICTED
