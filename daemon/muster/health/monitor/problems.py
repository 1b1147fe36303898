"""The one list of what is wrong, `problems_of`. Status, doctor, alerts, page, `top`, metrics and
exit codes are views of it.

Each fact is evaluated in one place:

- `node_problems`: by the node that has them. It reports them to all others.
- `cluster_problems`: by each node, for itself.
- `leader_problems` and those of programs: by the leader. A node that has just led goes on with
  those of programs for `HANDOVER_S`, so that they do not end between two leaders.
- Vital signs: `muster_protocol.health.evaluation`, on each host.
"""

from __future__ import annotations

import math
from collections.abc import Iterator
from typing import TYPE_CHECKING, Final

import trio

from muster.health.monitor.bottlenecks import BottleneckProblems
from muster.health.monitor.capacity import CapacityProblems
from muster.health.monitor.cluster_problems import cluster_problems, leader_problems, why_no_quorum
from muster.health.monitor.keepers import KeeperProblems
from muster.health.monitor.node_problems import make_problem, node_problems
from muster_protocol.base import features
from muster_protocol.base.wire.membership import MemberState
from muster_protocol.health.problem_list import merged
from muster_protocol.health.problems import Problem
from muster_protocol.programs.records import DECODERS, DRAINS
from muster_protocol.scheduler.databases import database_problems
from muster_protocol.scheduler.downtime import (
    GRACE_S,
    Downtime,
    programs_with_errors,
    programs_with_warnings,
)
from muster_protocol.scheduler.drains import why_undone
from muster_protocol.scheduler.lease_status import lease_problems, without_stale_reports
from muster_protocol.scheduler.missed_targets import missed_targets
from muster_protocol.scheduler.overview import (
    Overview,
    OverviewRequest,
    job_successes,
    program_conditions,
)
from muster_protocol.scheduler.problems import problems_of_programs
from muster_protocol.scheduler.route_problems import route_problems
from muster_protocol.scheduler.stored import items
from muster_protocol.store.quorum import Standing
from muster_protocol.types import NodeId, Severity

if TYPE_CHECKING:
    from muster.health.ports import HealthContext

HANDOVER_S: Final = 30.0
"""The next leader reads its problems within 10 s, and its report must arrive."""

OUTAGE_INTERVAL_S: Final = 1.0


def problems_of(node: HealthContext) -> list[Problem]:
    """All that is wrong in the cluster, as this node knows it, the most severe first."""
    health = node.health_monitor()
    reason = why_no_quorum(node)
    observed = [*([reason] if reason else []), *own_problems(node), *cluster_problems(node, reason)]
    if health is None:
        return merged(observed, ())
    return merged(observed, health.cluster.problems().values(), before=health.published)


def own_problems(node: HealthContext) -> list[Problem]:
    """Those that this node sees now, and has to report to the others."""
    return [*node_problems(node), *leader_problems(node)]


def _gist(problem: Problem) -> tuple[str, Severity, str]:
    """A change of this is reported at once. A silent host must not seem to hold a program that has
    started elsewhere."""
    return problem.key, problem.severity, problem.text if problem.key == "lease" else ""


class SlowProblems:
    """Finds the problems for which a node has to ask or to compute: those of programs, and what
    writes, calls and signals wait for."""

    def __init__(self, node: HealthContext) -> None:
        self._node = node
        self._bottlenecks = BottleneckProblems(node)
        self._capacity = CapacityProblems(node)
        self._keepers = KeeperProblems()
        self._programs: tuple[Problem, ...] = ()
        self._others: tuple[Problem, ...] = ()
        self._led_at = -math.inf
        self._downtime = Downtime(was_blind=True)
        self._reported: frozenset[str] = frozenset()
        self._warned: frozenset[str] = frozenset()
        self._warned_at = -math.inf
        self._is_urgent = trio.Event()
        self._is_urgent.set()

    def all_problems(self) -> list[Problem]:
        """`problems_of` this node. It remembers the outages among them, in case it leads next."""
        problems = problems_of(self._node)
        before, self._reported = self._reported, programs_with_errors(problems)
        if self._reported - before:
            self._is_urgent.set()
        before, self._warned = self._warned, programs_with_warnings(problems)
        if self._warned - before:
            self._warned_at = self._node.clock.now()
            self._is_urgent.set()
        return problems

    async def read(self) -> tuple[Problem, ...]:
        """The present ones."""
        await self._read_programs()
        self._others = tuple(self._bottlenecks.read())
        return (*self._programs, *self._others)

    async def follow_outages(self) -> tuple[Problem, ...]:
        """During an outage or without a quorum, read more often. Returns all present problems when
        one has begun, ended or changed its severity."""
        while True:
            await self._is_urgent.wait()
            await self._node.clock.sleep(OUTAGE_INTERVAL_S)
            before = {_gist(each) for each in self._programs}
            await self._read_programs()
            if before != {_gist(each) for each in self._programs}:
                return (*self._programs, *self._others)

    async def _read_programs(self) -> None:
        clock = self._node.clock
        scheduler = self._node.scheduler()
        store = self._node.store()
        now = clock.now()
        standing = self._node.verdict().standing
        if scheduler is not None and store and store.leads():
            overview = await scheduler.overview(OverviewRequest())
            if overview.is_leader:
                self._programs = tuple(self._of_overview(without_stale_reports(overview)))
                self._led_at = now
        else:
            self._node.program_conditions = {}
            self._node.job_successes = {}
            self._keepers = KeeperProblems()
            if standing is not Standing.ELECTING:
                self._downtime = Downtime(
                    was_blind=standing is not Standing.QUORATE, reported=self._reported
                )
            is_reported = now - self._led_at > HANDOVER_S  # by the next leader
            self._programs = () if is_reported else self._programs
        is_urgent = self._downtime.is_urgent(now) or now - self._warned_at < 2 * GRACE_S
        if is_urgent or any(each.key == "lease" for each in self._programs):
            self._is_urgent.set()
        elif self._is_urgent.is_set():
            self._is_urgent = trio.Event()

    def _of_overview(self, overview: Overview) -> list[Problem]:
        clock = self._node.clock
        wall = clock.wall()
        members = self._node.members()
        failed = [m.name for m in members if m.state is MemberState.FAILED]
        stopped = [m.name for m in members if m.state is MemberState.STOPPED]
        names = self._node.names()
        self._node.program_conditions = program_conditions(overview, wall)
        self._node.job_successes = job_successes(overview, names)
        problems = (
            *problems_of_programs(overview, wall=wall, failed=failed, stopped=stopped, names=names),
            *missed_targets(overview, self._known(), wall=wall),
            *route_problems(overview, self._known(), wall=wall),
            *self._of_traffic(overview),
            *database_problems(overview, names, self._known(), wall=wall),
            *self._capacity.read(overview),
            *self._of_leases(overview),
            *self._drained(overview),
            *self._undone_drains(overview),
            *self._node.blob_problems,
        )
        return self._downtime.escalated(problems, overview, now=clock.now(), wall=wall)

    def _of_traffic(self, overview: Overview) -> Iterator[Problem]:
        """A route without a backend has a problem of its own."""
        if (health := self._node.health_monitor()) is not None:
            clock = self._node.clock
            routes = [(each.route.prefix, each.program) for each in overview.routes if each.nodes]
            traffic = health.cluster.traffic
            yield from traffic.problems(routes, self._known(), now=clock.now(), wall=clock.wall())

    def _of_leases(self, overview: Overview) -> Iterator[Problem]:
        node = self._node
        store = node.store()
        if store is None or not features.KEEPERS.in_cluster(node.cluster_version()):
            return
        now = node.clock.now()
        wall = node.clock.wall()
        present = [node.me, *(member.id for member in node.others())]
        full = node.full_members().values()
        yield from lease_problems(overview, node.names(), present, full=full, wall=wall)
        voters = store.evidence().voters
        yield from self._keepers.read(overview.leases, node.members(), voters, now=now, wall=wall)

    def _known(self) -> dict[str, Problem]:
        """The problems so far, by key. A new leader goes on from those of its predecessor."""
        health = self._node.health_monitor()
        if health is None or self._node.clock.now() - self._led_at <= HANDOVER_S:
            return {each.key: each for each in self._programs}
        return {each.key: each for each in health.published.values()}

    def _undone_drains(self, overview: Overview) -> Iterator[Problem]:
        for drain in (each for each in overview.drains if each.is_undone):
            name = self._node.names().get(drain.node, drain.node[:8])
            text = why_undone(name, drain.databases)
            fix = f"see muster postgres status; muster undrain {name} clears this"
            yield make_problem(
                self._node, "undrained", text, fix, host=name, severity=Severity.INFO
            )

    def _drained(self, overview: Overview) -> Iterator[Problem]:
        """The hosts that get no programs: who wants that, and how it ends."""
        store = self._node.store()
        names = self._node.names()
        if store is None or store.voter is None:
            return
        for entry in items(store.voter.replica.registry.read, DRAINS):
            node = NodeId(entry.key.removeprefix(DRAINS))
            drain = DECODERS[DRAINS].decode(entry.value)
            if not any(host.node == node and host.is_drained for host in overview.hosts):
                continue
            name = names.get(node, node[:8])
            text = f"{name} gets no programs: an operator has drained it"
            fix = ""
            if drain.until:
                text = f"{name} gets no programs: the cluster has drained it, since it was not well"
                fix = "it ends by itself once the host is well; at once: "
            elif drain.boot:
                fix = "it ends when the host starts again; at once: "
            fix += f"muster undrain {name}"
            yield make_problem(self._node, "drained", text, fix, host=name, severity=Severity.INFO)
