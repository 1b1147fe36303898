"""A command and a client get the same verdict on a deployment, also if the command is killed."""

from __future__ import annotations

import itertools
from types import SimpleNamespace

import pytest

from muster.scheduler.commands.progress import activity_of
from muster_protocol.control.programs import InstanceRow, ProgramRow
from muster_protocol.control.verdicts import is_under_way, verdict_of
from muster_protocol.programs.postgres.declaration import PRIMARY_LOCK
from muster_protocol.programs.reasons import Cause, Code
from muster_protocol.programs.records import Program, Task
from testkit.deployments import Deployments, Release
from testkit.interruptions import killed_at_each_step

WEB = Program(task=Task(command=("serve",)))
CASES = [
    ("good", "pause", "up", [2]),
    ("crashes", "pause", "failed", []),
    ("crashes", "rollback", "rolled-back", [1]),
]


def deployed(monkeypatch):
    site = Deployments(monkeypatch)
    assert site.deploy(Release(1)).code == 0
    return site


def replacing(behaviour, action):
    options = "--replace", "--health", "127.0.0.1:1", "--on-failure", action
    return "run", "--name", "web", *options, "--", "x", "2", behaviour


def verdict(site):
    return site.client.programs.list("web").programs[0].verdict


@pytest.mark.slow
@pytest.mark.parametrize(("behaviour", "action", "wanted", "serving"), CASES)
def test_a_deployment_has_the_same_verdict_wherever_the_command_is_killed(
    monkeypatch, behaviour, action, wanted, serving
):
    def make():
        return SimpleNamespace(operator=deployed(monkeypatch))

    outcomes = []
    for site in killed_at_each_step(make, *replacing(behaviour, action)):
        site.operator.run(20.0)
        outcomes.append((verdict(site.operator), site.operator.serving()))
    assert [key for key, _ in itertools.groupby(outcomes)] == [("up", [1]), (wanted, serving)]


@pytest.mark.slow
@pytest.mark.parametrize(("behaviour", "action", "wanted", "serving"), CASES)
def test_a_command_ends_with_the_verdict_that_a_client_reads_whenever_the_leader_dies(
    monkeypatch, behaviour, action, wanted, serving
):
    for step in range(1, 20, 2):
        site = deployed(monkeypatch)
        outcome = site.with_new_leader_at(step, *replacing(behaviour, action))
        assert (outcome.code, verdict(site), site.serving()) == (wanted != "up", wanted, serving)


def test_a_verdict_is_pending_during_the_trial_and_empty_after_a_stop(monkeypatch):
    site = deployed(monkeypatch)
    site.begin(Release(2))
    assert verdict(site) == "pending"
    site.client.programs.stop("web")
    assert verdict(site) == ""


UP = InstanceRow(copy="0", state="running", node="n1", age_s=60.0, version=WEB.version)
YOUNG = InstanceRow(copy="1", state="running", node="n2", age_s=1.0, version=WEB.version)
OUTDATED = InstanceRow(copy="1", state="running", node="n2", age_s=60.0, version=WEB.version - 1)
REFUSED = InstanceRow(copy="1", state="waiting", note="no user", is_refused=True)
CRASHED = InstanceRow(copy="1", state="waiting", failures=1, version=WEB.version)


@pytest.mark.parametrize(
    ("instances", "wanted"),
    [
        ([], "pending"),
        ([YOUNG], "pending"),
        ([UP, OUTDATED], "pending"),
        ([UP, YOUNG], "partial"),
        ([UP], "up"),
        ([UP, REFUSED], "up"),
        ([REFUSED], "refused"),
        ([UP, CRASHED], "failed"),
    ],
)
def test_without_a_trial_the_instances_decide(instances, wanted):
    assert verdict_of(ProgramRow(name="web", state="", copies=instances, program=WEB)) == wanted


def test_a_command_shows_progress_for_all_that_keeps_a_refusal_open():
    address = Program(task=Task(address="192.0.2.9/24", where=("flock", PRIMARY_LOCK)))
    states = "waiting", "starting", "running", "stopping"
    for program, state, code in itertools.product((WEB, address), states, (None, *Code)):
        note = {"note": "a note", "cause": Cause(code.value)} if code else {}
        instance = InstanceRow(copy="0", state=state, version=program.version, **note)
        row = ProgramRow(name="web", state=state, copies=[instance], program=program)
        activity = activity_of(row, instance)
        is_shown = activity is not None and not activity.is_routine
        assert is_under_way(row, instance) == is_shown, (state, code)
