"""The reply to `muster status`: a verdict, and the list of what is wrong.

`HEALTHY`: the node has a quorum and knows the leader, and the list has no error. `DEGRADED`: it
works, and an operator should look at it. `NOT QUORATE`: it refuses strong writes and linearizable
reads. `FOUNDING`: there is no cluster yet.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING, Final

from msgspec.structs import replace

from muster.health.monitor.own_lease import ignored_time, lease_state
from muster.health.monitor.problems import problems_of
from muster.membership.member_problems import is_off
from muster.runtime.host import HostState
from muster.version import __version__
from muster_protocol.base.wire.membership import MemberState
from muster_protocol.control.failover import LeaseState
from muster_protocol.control.methods import Problem, StatusResult
from muster_protocol.control.programs import FailoverRow
from muster_protocol.health.problems import HOST_DOWN_KEYS, REPLAY
from muster_protocol.store.quorum import Standing
from muster_protocol.types import Severity

if TYPE_CHECKING:
    from muster.health.handlers.ports import HealthHandlerContext
    from muster.store.voter import Voter
    from muster_protocol.health.problems import Problem as HealthProblem

VERDICTS: Final = {
    Standing.FOUNDING: "FOUNDING",
    Standing.MINORITY: "NOT QUORATE",
    Standing.ELECTING: "NOT QUORATE",
}

ALL_VERDICTS: Final = ("HEALTHY", "DEGRADED", "NOT QUORATE", "FOUNDING")


def status_of(node: HealthHandlerContext) -> StatusResult:
    """The reply to `muster status`."""
    store = node.store()
    verdict = node.verdict()
    problems = problems_of(node)
    has_no_error = not problems or problems[0].severity is not Severity.ERROR
    standing = verdict.standing if store is not None else Standing.QUORATE
    if any(problem.key == REPLAY for problem in problems):
        standing = Standing.ELECTING  # for users, the election ends when the node can serve
    label = VERDICTS.get(standing, "HEALTHY" if has_no_error else "DEGRADED")
    if standing is Standing.FOUNDING and node.cluster_identity.cluster:
        label = "NOT QUORATE"
    members = node.members()
    names = node.names()
    leader = store.leader() if store is not None else None
    voter = store.voter if store is not None else None
    keys = _keys(voter, node.clock.now())
    supervised = node.supervisor.statistics()
    return StatusResult(
        verdict=label,
        reason=verdict.reason if has_no_error else problems[0].text,
        problems=_problem_rows(node, problems),
        node=node.me,
        name=node.name,
        cluster=node.cluster_identity.cluster,
        label=node.config.cluster.label,
        address=str(node.address),
        uptime_s=node.clock.now() - node.started_at,
        build=__version__,
        members_alive=sum(member.state is MemberState.ALIVE for member in members),
        members_total=sum(member.state is not MemberState.LEFT for member in members),
        voters_reachable=verdict.reachable,
        voters_total=verdict.voters,
        is_voter=store is not None and store.is_voter,
        role=store.role if store is not None else "member",
        leader=leader or "",
        leader_name=names.get(leader, "") if leader else "",
        term=store.term if store is not None else 0,
        commit_index=voter.journal.commit_index if voter is not None else 0,
        applied_index=voter.applied_index if voter is not None else 0,
        standing=standing.value,
        agents_running=sum(child.state is HostState.RUNNING for child in supervised),
        agents_total=len(supervised),
        keys=keys or 0,
        keys_known=keys is not None,
        members_off=sum(map(is_off, members)),
        failover=_failover(node),
        lease=str(lease_state(node) or ""),
    )


def _failover(node: HealthHandlerContext) -> FailoverRow | None:
    hosting = node.worker_link()
    if hosting is None or hosting.failover is None:
        return None
    row = FailoverRow.of(hosting.failover)
    if ignored := ignored_time(node):
        fallback, reason = ignored
        row = replace(row, fallback=fallback.value, why=reason)
    is_paused = lease_state(node) is LeaseState.PAUSED
    return replace(row, setting=node.config.cluster.failover, is_paused=is_paused)


def _problem_rows(node: HealthHandlerContext, problems: Sequence[HealthProblem]) -> list[Problem]:
    """These problems as rows of the control protocol."""
    addresses = {member.name: str(member.address) for member in node.members()}
    return [
        Problem(
            what=problem.text,
            next=problem.next,
            address=addresses.get(problem.node, "") if problem.key in HOST_DOWN_KEYS else "",
            key=problem.key,
            node=problem.node,
            severity=problem.severity,
        )
        for problem in problems
    ]


def _keys(voter: Voter | None, now: float) -> int | None:
    if voter is None or voter.core.guard.complete_at(now) is None or voter.entries_to_replay:
        return None
    return len(voter.replica.registry)
