"""All views give the same answer to "does it serve?", for each kind, phase and reason."""

from __future__ import annotations

import msgspec
import pytest
from msgspec.structs import replace

from muster.health.handlers.metrics import FAMILIES
from muster.health.page.collect import PageView
from muster.health.page.outages import outage_of
from muster.health.page.program_page import program_headline
from muster.health.page.program_tables import instance_state, kind_of
from muster.scheduler.commands import program_views
from muster.scheduler.handlers.program_rows import ProgramRows
from muster_protocol.control import verdicts
from muster_protocol.control.programs import ProgramsResult
from muster_protocol.programs.exchange import InstanceState, MemberPhase, MemberState, Phase
from muster_protocol.programs.reasons import Code, cause_of
from muster_protocol.programs.records import (
    INGRESS_COMMAND,
    AgentCode,
    Allocation,
    Container,
    Health,
    InstanceEnd,
    Program,
    Route,
    StoredRecord,
    Task,
)
from muster_protocol.programs.wording import say
from muster_protocol.scheduler.backends import route_views
from muster_protocol.scheduler.downtime import GRACE_S, Downtime
from muster_protocol.scheduler.names import named_programs
from muster_protocol.scheduler.overview import InstanceView, Overview, RouteView, program_conditions
from muster_protocol.scheduler.problems import problems_of_programs
from muster_protocol.scheduler.rollout import _is_healthy
from muster_protocol.scheduler.route_problems import route_problems
from muster_protocol.scheduler.stored import StoredPrograms
from muster_protocol.types import Severity
from testkit.fake_node import FakeNode

NOON = 1_800_014_400.0
NODE = "1" * 32
CHECK = Health(target="a:1")
APP = Task(name="app", command=("app",), health=CHECK, restart="no")
KINDS = {
    "command": Task(command=("wiki",), health=CHECK),
    "unit": Task(unit="wiki.service", health=CHECK),
    "container": Task(container=Container(image="wiki", network="host"), health=CHECK),
    "ingress": Task(command=INGRESS_COMMAND, health=CHECK),
    "address": Task(where=("true",), address="192.0.2.1/24"),
    "agent": Task(agent=AgentCode(module="wiki")),
    "keyed": Task(agent=AgentCode(module="wiki", keyed=True)),
    "group": Task(members=(APP, Task(name="cache", command=("cache",)))),
}
BLOCKED = say(Code.BLOCKED, what="action add", seconds=6)


def report(phase="running", problem="", **members):
    """`members`: their phases, or "hung" for one whose health check fails."""
    states = tuple(
        MemberState(name, MemberPhase.RUNNING, True, problem="timeout", version=1)
        if word == "hung"
        else MemberState(name, MemberPhase(word), serves=word == "running", version=1)
        for name, word in members.items()
    )
    fields = {"problem": str(problem), "problem_cause": cause_of(problem), "members": states}
    return InstanceState("wiki", "0", 7, Phase(phase), 100.0, version=1, **fields)


def instance_of(state, node=NODE):
    allocation = Allocation(session="a" if state else "", node=node, version=1, ports=("80:80",))
    return InstanceView("wiki", "0", 7 if state else 0, allocation, state)


class StoppedClock:
    def wall(self):
        return NOON


def rows_of(overview):
    """The result of `programs.list`, as a client decodes it."""
    ports = {"names": lambda: {NODE: "n1"}, "members": list, "cluster_version": lambda: 8}
    node = FakeNode(clock=StoppedClock(), **ports)
    encoded = msgspec.msgpack.encode(ProgramRows(node, overview).result())
    return msgspec.msgpack.decode(encoded, type=ProgramsResult)


OF_ALL_KINDS = [
    (None, "down", False),
    (report("starting"), "starting", False),
    (report("starting", "refused"), "starting", False),
    (report("starting", say(Code.LOADING, detail="3 s")), "starting", False),
    (report("running"), "serving", True),
    (report("stopping"), "down", False),
    (report("ended"), "down", False),
]
TABLE = [
    *((kind, *row) for kind in KINDS for row in OF_ALL_KINDS),
    *(
        (kind, report(problem="status 500"), "impaired", True)
        for kind in ("command", "unit", "container", "ingress")
    ),
    ("address", report(problem="another machine has it"), "impaired", True),
    ("agent", report(problem=BLOCKED), "impaired", True),
    ("keyed", report(problem=BLOCKED), "impaired", True),
    ("agent", report(problem="a planned action has failed"), "serving", True),
    ("agent", report(problem=say(Code.LOST_CHANGE, warning="lost")), "serving", True),
    ("group", report(app="running", cache="running"), "serving", True),
    ("group", report(app="running", cache="done"), "serving", True),
    ("group", report(app="failed", cache="running"), "partly impaired", False),
    ("group", report(app="waiting", cache="running"), "partly impaired", False),
    ("group", report(app="starting", cache="running"), "partly impaired", False),
    ("group", report(app="stopping", cache="running"), "partly impaired", False),
    ("group", report(problem="app: timeout", app="hung", cache="running"), "partly impaired", True),
    ("group", report(app="running", cache="failed"), "partly impaired", True),
    ("group", report(app="failed", cache="done"), "impaired", False),
    ("group", report(problem="app: from an older worker"), "partly impaired", True),
]


@pytest.mark.parametrize(("kind", "state", "expected", "is_backend"), TABLE)
def test_all_views_agree(kind, state, expected, is_backend):
    word = expected.removeprefix("partly ")
    serves = word == "serving"
    is_up = word in ("serving", "impaired")
    route = Route(name="wiki.test", port=80, member="app" if kind == "group" else "")
    program = Program(task=KINDS[kind], routes=(route,))
    instance = instance_of(state)
    overview = Overview(True, programs={"wiki": program}, instances=(instance,))
    result = rows_of(overview)
    (row,) = result.programs
    (shown,) = row.copies

    assert msgspec.to_builtins(shown)["condition"]["kind"] == word, "--json"
    assert ("'running'" in repr(program_views.programs(result)[0].rows)) == serves, "ps"

    outage = outage_of(PageView(wall=NOON, status=None, programs=result), row)
    words = None if serves else "is down" if word == expected else "is partly down"
    assert (outage and outage.words) == words, "the page"

    downtime = Downtime()
    for now in (0.0, GRACE_S):
        found = problems_of_programs(overview, wall=NOON)
        problems = downtime.escalated(found, overview, now=now, wall=NOON)
    assert any(each.severity is Severity.ERROR for each in problems) != serves, "status, alerts"
    texts = [each.text for each in downtime.escalated([], overview, now=GRACE_S, wall=NOON)]
    assert [text.partition(":")[0] for text in texts] == ([] if serves else [f"wiki {words}"])

    (family,) = [each for each in FAMILIES if each.name == "muster_program_condition"]
    samples = family.read(FakeNode(program_conditions=program_conditions(overview, NOON)))
    assert [labels for labels, value in samples if value] == [("wiki", word)], "metrics"

    assert bool(named_programs(overview.programs, [instance])["wiki"].nodes) == is_up, "DNS"
    stored = StoredPrograms(programs={"wiki": StoredRecord(1, program)})
    assert bool(route_views(stored, [instance], (), {})[0].nodes) == is_backend, "routes"

    is_flawless = serves and not state.problem
    assert _is_healthy(program, instance.allocation, state) == is_flawless, "rollouts"
    for each in (shown, replace(shown, condition=None)):  # an older daemon sends none
        assert verdicts.is_up(row, each) == (is_up and not state.awaits_members), "verdicts"


def test_dns_prefers_a_whole_group_to_one_that_lacks_a_member():
    whole = instance_of(report(app="running", cache="running"))
    broken = instance_of(report(app="failed", cache="running"), "2" * 32)
    names = named_programs({"wiki": Program(task=KINDS["group"])}, [broken, whole])
    assert names["wiki"].nodes == (NODE,)


def test_dns_keeps_a_group_that_lacks_only_a_side_member():
    task = Task(members=(APP, Task(name="mailer", command=("x",), restarts_alone=True)))
    whole = instance_of(report(app="running", mailer="running"))
    other = instance_of(report(app="running", mailer="waiting"), "2" * 32)
    assert len(named_programs({"wiki": Program(task=task)}, [other, whole])["wiki"].nodes) == 2


@pytest.mark.parametrize(
    ("program", "kind"),
    [
        (Program(task=KINDS["command"]), "service"),
        (Program(task=KINDS["container"]), "service"),
        (Program(task=Task(unit="dump.service", once=True), cron="0 3 * * *", zone="UTC"), "job"),
    ],
)
def test_the_page_names_kinds_as_the_glossary_does(program, kind):
    assert kind_of(rows_of(Overview(True, programs={"wiki": program})).programs[0]) == kind


@pytest.mark.parametrize(
    ("code", "reason", "has_failed"),
    [
        (0, "", False),
        (3, "", True),
        (None, say(Code.HOST_LOST), True),
        (None, say(Code.RESULT_UNKNOWN), False),
    ],
)
def test_page_and_status_agree_on_the_last_run_of_a_schedule(code, reason, has_failed):
    program = Program(task=Task(command=("dump",), once=True), cron="0 3 * * *", zone="UTC")
    ended = InstanceEnd(node=NODE, epoch=6, code=code, wall=NOON, was_interrupted=code is None)
    ended = replace(ended, why=str(reason), cause=cause_of(reason))
    allocation = Allocation(version=1, ended=ended, due_wall=NOON)
    instance = InstanceView("wiki", "0", 0, allocation, note=str(say(Code.NOT_DUE)))
    overview = Overview(True, programs={"wiki": program}, instances=(instance,))
    result = rows_of(overview)
    (row,) = result.programs
    tone, _ = program_headline(PageView(wall=NOON, status=None, programs=result), row)
    assert tone == ("bad" if has_failed else "good")
    assert ("last run failed" in instance_state(row, row.copies[0])) == has_failed
    assert bool(problems_of_programs(overview, wall=NOON)) == has_failed


def test_the_problem_of_several_routes_names_them_all_and_begins_with_the_outage():
    ingress = replace(instance_of(report()), name="ingress")
    programs = {"wiki": Program(task=KINDS["command"]), "ingress": Program(task=KINDS["ingress"])}
    routes = [RouteView(Route(name=name, port=80), "wiki", "", 80, ()) for name in "abc"]
    instances = (ingress, instance_of(report("starting")))
    overview = Overview(True, programs=programs, instances=instances, routes=routes)
    problem = next(route_problems(overview, {}, wall=NOON))
    assert problem.text.endswith("this affects 3 routes of wiki: a, b, c")
    assert problem.since == NOON - 100
