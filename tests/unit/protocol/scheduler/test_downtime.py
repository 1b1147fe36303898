"""A service that is down becomes an error in time, and its alerts do not come earlier for that."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from muster_protocol.health.problems import Problem
from muster_protocol.limits import EXPIRY_TIMEOUT_S
from muster_protocol.programs.exchange import InstanceState, MemberPhase, MemberState, Phase
from muster_protocol.programs.ingress import IngressReport, NameReport, Settings, declaration
from muster_protocol.programs.reasons import Code, cause_of
from muster_protocol.programs.records import (
    AgentCode,
    Allocation,
    Health,
    InstanceEnd,
    Program,
    Route,
    Task,
)
from muster_protocol.programs.terms import Terms
from muster_protocol.programs.wording import say
from muster_protocol.scheduler.downtime import (
    BLOCKED_GRACE_S,
    GRACE_S,
    PROBED_GRACE_S,
    RETURN_GRACE_S,
    URGENT_S,
    Downtime,
    programs_with_errors,
)
from muster_protocol.scheduler.lease_status import without_stale_reports
from muster_protocol.scheduler.overview import (
    InstanceView,
    LeaseView,
    Overview,
    RolloutView,
    RouteView,
)
from muster_protocol.scheduler.route_problems import route_problems
from muster_protocol.types import Severity

NOON = 1_800_014_400.0
SERVICE = Program(task=Task(command=("wiki",), health=Health(target="a:1")))
KEYED = Program(task=Task(agent=AgentCode(module="cart", keyed=True)))
ROUTE = RouteView(Route(name="wiki.test", port=80), "wiki", "", 80, ("1" * 32,))


def held(phase=Phase.RUNNING, slot="0", **state):
    reported = InstanceState("wiki", slot, 7, phase, **{"age_s": 0.0, **state})
    return InstanceView("wiki", slot, 7, Allocation(session="a"), reported)


def free(slot="1", **allocation):
    return InstanceView("wiki", slot, 0, Allocation(**allocation))


def view(*instances, program=SERVICE, **fields):
    return Overview(True, programs={"wiki": program}, instances=instances, **fields)


def first_error(overview, problems=()):
    """After how many seconds of this view there is an error, and its text; None if never."""
    downtime = Downtime()
    for now in range(100):
        for each in downtime.escalated(problems, overview, now=now, wall=NOON + now):
            if each.severity is Severity.ERROR:
                return now, each.text.partition(" down: ")[2]
    return None


BLOCKED = "it does not answer: its action add has run for 6 s"
UNREACHABLE = IngressReport(names={"wiki.test": NameReport(unreachable="no answer")})


@pytest.mark.parametrize(
    ("overview", "after_s", "reason"),
    [
        (view(free()), GRACE_S, "it waits for a host"),
        (view(), GRACE_S, "no host runs it"),
        (view(held(Phase.STARTING), free()), GRACE_S, "it is still starting"),
        (view(held(Phase.STOPPING)), GRACE_S, "it is stopping"),
        (view(held(problem="500")), PROBED_GRACE_S, "its health check fails: 500"),
        (
            view(held(members=(MemberState("db", MemberPhase.WAITING),))),
            GRACE_S,
            "its member db is not up",
        ),
        (view(held(problem=BLOCKED), program=KEYED), BLOCKED_GRACE_S, BLOCKED),
        (view(held(), free(), program=KEYED), GRACE_S, "it waits for a host"),
        (view(held(), routes=(replace(ROUTE, nodes=()),)), GRACE_S, "wiki.test has no backend"),
        (view(held(), routes=(ROUTE,), ingress=UNREACHABLE), PROBED_GRACE_S, "no answer"),
    ],
)
def test_each_kind_of_outage_becomes_an_error(overview, after_s, reason):
    assert first_error(overview) == (after_s, reason)


@pytest.mark.parametrize("restarts_at", [1, 10])
def test_the_restart_after_a_failed_health_check_gets_no_longer_grace(restarts_at):
    downtime = Downtime()

    def has_error(now):
        instance = held(problem="500") if now < restarts_at else held(Phase.STARTING)
        return bool(downtime.escalated((), view(instance), now=now, wall=NOON + now))

    assert [now for now in range(20) if not has_error(now)] == list(range(int(PROBED_GRACE_S)))


FIRST = {"wiki": RolloutView(1, "trial")}


@pytest.mark.parametrize(
    "overview",
    [
        view(held(), free(), held(slot="2", problem="500"), routes=(ROUTE,)),
        view(free(), program=replace(SERVICE, is_wanted=False)),
        view(free(), program=Program(task=Task(command=("wiki",), once=True))),
        view(held(Phase.STARTING, problem="loading (3 s)"), rollouts=FIRST),
    ],
    ids=["another instance serves", "stopped", "a job", "being installed"],
)
def test_it_is_no_outage(overview):
    assert first_error(overview) is None


def test_the_grace_of_a_route_begins_after_its_first_version_is_installed():
    settings = Settings(listen="::1")
    ingress = declaration(settings, address="", user="", volume="/v", acme_root=b"", on=())
    serving = InstanceView("ingress", "0", 5, Allocation(session="a"))
    known = {}

    def severity(problem, after_s):
        instance = held(Phase.STARTING, problem=problem, age_s=after_s)
        overview = view(instance, serving, routes=(replace(ROUTE, nodes=()),), rollouts=FIRST)
        overview.programs["ingress"] = ingress
        known.update({x.key: x for x in route_problems(overview, dict(known), wall=NOON + after_s)})
        return known["route:wiki"].severity

    assert [severity("loading (3 s)", at) for at in (0, 60)] == [Severity.INFO, Severity.INFO]
    assert [severity("refused", at) for at in (70, 80)] == [Severity.INFO, Severity.ERROR]


@pytest.mark.parametrize("instance", [free(), held(Phase.STARTING, problem="refused")])
def test_a_first_or_restored_version_that_is_not_being_installed_is_down(instance):
    assert first_error(view(instance, rollouts=FIRST))[0] == GRACE_S


@pytest.mark.parametrize(
    "instance",
    [free(ended=InstanceEnd(node="n", epoch=6, wall=NOON - 20)), held(Phase.STARTING, age_s=20.0)],
)
def test_a_new_leader_does_not_begin_the_grace_period_again(instance):
    assert first_error(view(instance))[0] == 0


def after_failover(lost_s, **program):
    """The leader has given up the host `lost_s` ago, and another one runs the instance."""
    lost = say(Code.HOST_LOST)
    ended = InstanceEnd(node="n", epoch=6, wall=NOON - lost_s, why=str(lost), cause=cause_of(lost))
    instance = held(Phase.STARTING)
    instance = replace(instance, allocation=replace(instance.allocation, ended=ended))
    return view(instance, program=replace(SERVICE, **program))


@pytest.mark.parametrize("lost_s", [0, 4, 10])
@pytest.mark.parametrize("declared_wall", [0.0, NOON], ids=["no release", "a release"])
def test_an_outage_counts_from_the_silence_of_a_lost_host(lost_s, declared_wall):
    """A host that was only cut off may be back by then, so nothing else is wrong."""
    after_s, _ = first_error(after_failover(lost_s, declared_wall=declared_wall))
    assert after_s == max(0, GRACE_S - EXPIRY_TIMEOUT_S - lost_s)


@pytest.mark.parametrize("lost_s", [60, -60], ids=["long ago", "by a wrong clock"])
def test_another_loss_of_a_host_does_not_shorten_the_grace(lost_s):
    assert first_error(after_failover(lost_s))[0] == GRACE_S


def test_a_release_just_after_a_failover_gets_the_whole_grace():
    """Seen: each shard that stopped for the new version made the status DEGRADED at once."""
    (moved,) = after_failover(8).instances
    stopping = replace(moved, state=held(Phase.STOPPING).state)
    assert first_error(view(stopping))[0] == GRACE_S
    serving = replace(moved, state=held().state)
    assert first_error(view(serving, free(), program=KEYED))[0] == GRACE_S
    assert first_error(view(moved, held(slot="1"), program=KEYED))[0] == 0


def test_an_outage_counts_from_the_silence_of_a_host_with_a_long_failover_time():
    """Seen: the grace began when the lease was overdue, and the host returned before its end."""
    downtime = Downtime()
    lease = LeaseView("1" * 32, "a", Terms(number=1), unanswered_s=16.0)
    silent = without_stale_reports(view(held(), leases=(lease,)))
    downtime.escalated([], silent, now=16.0, wall=NOON)
    found = downtime.escalated([], view(held(Phase.STARTING)), now=20.0, wall=NOON + 4)
    assert [each.severity for each in found] == [Severity.ERROR]


def test_only_a_new_leader_shortens_the_grace_of_a_program_that_has_failed():
    failed = view(free(slot="0", failures=1, ended=InstanceEnd(node="n", epoch=6, wall=NOON + 1)))
    assert first_error(failed)[0] == RETURN_GRACE_S
    downtime = Downtime()
    for now, overview in ((0.0, view(held())), (1.0, failed), (GRACE_S, failed)):
        assert downtime.escalated([], overview, now=now, wall=NOON + now) == []


@pytest.mark.parametrize(
    ("state", "ended_s", "is_move"),
    [(None, 86_400, False), (held(Phase.STOPPING).state, 20, False), (None, 1, True)],
    ids=["it failed yesterday", "it stops", "it was moved since"],
)
def test_an_earlier_failure_does_not_shorten_the_grace_of_a_move(state, ended_s, is_move):
    """Seen: a drain just after a change of leader made the status DEGRADED after 3.5 s."""
    ended = InstanceEnd(node="n", epoch=6, wall=NOON - ended_s, was_interrupted=is_move)
    moving = InstanceView("wiki", "0", 7, Allocation(session="a", failures=1, ended=ended), state)
    assert first_error(view(moving))[0] == GRACE_S


def test_an_outage_may_have_lasted_while_there_was_no_quorum():
    downtime = Downtime(was_blind=True)
    assert downtime.is_urgent(0.0)
    assert downtime.escalated([], view(free()), now=0.0, wall=NOON) == []
    assert downtime.escalated([], view(free()), now=RETURN_GRACE_S, wall=NOON)
    downtime.escalated([], view(held()), now=3.0, wall=NOON)
    for now in (4.0, 4.0 + RETURN_GRACE_S):  # the next outage has the usual grace
        assert downtime.escalated([], view(free()), now=now, wall=NOON) == []


@pytest.mark.parametrize(("reported_at", "grace_s"), [(1, 0), (5, 0), (60, GRACE_S)])
def test_a_database_that_stopped_without_a_quorum_gets_no_new_grace(reported_at, grace_s):
    downtime = Downtime(was_blind=True)
    downtime.escalated([], view(held()), now=0, wall=NOON)  # the stored report names a primary
    assert downtime.is_urgent(reported_at) == (not grace_s)
    new = Problem("database:db", "", Severity.INFO, "the database db has no primary", "", NOON)
    for now in range(reported_at, reported_at + 20):
        (problem,) = downtime.escalated([new], view(held()), now=now, wall=NOON)
        assert (problem.severity is Severity.ERROR) == (now >= reported_at + grace_s)
        assert (problem.alert_severity or problem.severity) is Severity.INFO
        assert downtime.is_urgent(now)
    assert downtime.escalated([], view(held()), now=100, wall=NOON) == []
    assert not downtime.is_urgent(100)


def test_shards_that_move_one_after_the_other_are_no_outage():
    downtime = Downtime()
    for now in range(64):
        overview = view(held(slot="x"), free(slot=str(now)), program=KEYED)
        assert downtime.escalated([], overview, now=now, wall=NOON) == []


@pytest.mark.parametrize("severity", [Severity.INFO, Severity.WARNING, Severity.ERROR])
def test_alerts_get_the_problem_as_it_was(severity):
    known = Problem("program:wiki", "", severity, "wiki: no host can run it", "", NOON)
    overview = view(held(Phase.STARTING, age_s=60.0))
    (listed,) = Downtime().escalated([known], overview, now=0.0, wall=NOON)
    assert (listed.severity, listed.text) == (Severity.ERROR, known.text)
    assert listed.for_alerts() == known


def test_an_outage_that_another_error_reports_is_listed_once():
    known = Problem("route:wiki", "", Severity.ERROR, "wiki.test has no backend", "", NOON)
    overview = view(held(Phase.STARTING, age_s=60.0))
    assert Downtime().escalated([known], overview, now=0.0, wall=NOON) == [known]


def test_the_leader_reads_more_often_only_during_a_recent_outage():
    downtime = Downtime()
    downtime.escalated([], view(free()), now=0.0, wall=NOON)
    assert (downtime.is_urgent(1.0), downtime.is_urgent(URGENT_S)) == (True, False)
    downtime.escalated([], view(held()), now=2.0, wall=NOON)
    assert not downtime.is_urgent(3.0)


@pytest.mark.parametrize(
    ("session", "unanswered_s", "is_urgent"),
    [("a", 1.0, False), ("a", 3.0, True), ("idle", 4.0, False), ("a", URGENT_S, False)],
)
def test_the_leader_reads_more_often_while_a_failover_may_come(session, unanswered_s, is_urgent):
    downtime = Downtime()
    lease = LeaseView("1" * 32, session, Terms(), unanswered_s)
    assert downtime.escalated([], view(held(), leases=(lease,)), now=0.0, wall=NOON) == []
    assert (downtime.is_urgent(1.0), downtime.is_urgent(EXPIRY_TIMEOUT_S)) == (is_urgent, False)


def test_an_outage_that_the_last_leader_has_reported_gets_no_second_grace():
    errors = [
        Problem(key, "", Severity.ERROR, "", "", NOON) for key in ("program:wiki", "database:db")
    ]
    downtime = Downtime(reported=programs_with_errors(errors))
    assert downtime.is_urgent(0.0)
    found = [Problem(f"database:{name}", "", Severity.INFO, "", "", NOON) for name in ("db", "new")]
    listed = downtime.escalated(found, view(held(Phase.STARTING)), now=0.0, wall=NOON)
    assert programs_with_errors(listed) == {"wiki", "db"}
    downtime.escalated([], view(held()), now=1.0, wall=NOON)
    assert not downtime.escalated([], view(held(Phase.STARTING)), now=2.0, wall=NOON)
