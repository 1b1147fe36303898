"""The leader finishes or undoes a conversion of the ingress, whatever becomes of the command."""

from __future__ import annotations

import random
from types import SimpleNamespace

import pytest
from msgspec.structs import replace

from muster.client.errors import Conflict
from muster_protocol.base import features
from muster_protocol.control.programs import PutParams
from muster_protocol.errors import UsageError
from muster_protocol.programs import fronts
from muster_protocol.programs.conversions import CONVERSION
from muster_protocol.programs.exchange import HealthChecked
from muster_protocol.programs.ingress import ADDRESS, FRONT, NAME, is_issuer
from muster_protocol.programs.listings import Receipt
from muster_protocol.programs.reasons import Code, Plain
from muster_protocol.programs.records import Program, Task
from muster_protocol.programs.wording import say
from muster_protocol.scheduler.conversions import START_TIMEOUT_S
from muster_protocol.scheduler.overview import OverviewRequest
from muster_simulator.machines.programs import ProgramCluster
from muster_simulator.machines.volumes import VolumeHosts
from testkit.interruptions import Killed, Operator, killed_at_each_step
from testkit.program_cluster import ObedientCluster, ProgramsDaemon

SINGLE = "ingress", "enable", "--address", "192.0.2.80/24", "--internal", "*", "--replace"
EVERYWHERE = *SINGLE, "--everywhere"
AS_SINGLE = ["single"]
AS_FRONTS = ["address", "front", "front", "front", "issuer"]
SETTLED_S = 30.0


def role_of(name, task):
    roles = {FRONT: "front", ADDRESS: "address"}
    return roles.get(name) or ("issuer" if is_issuer(task) else "single")


class Hosts(VolumeHosts, ProgramCluster):
    """A front needs the ports of the single ingress, and the address needs a front. `faults`: for
    a role, whether the hosts refuse it, pull for ever, or run it until it crashes."""

    submit = ObedientCluster.submit

    def __init__(self):
        self.lines = {}
        self.faults = {}
        self.roles = {}
        """By epoch."""
        sure = {"drift": 0.0, "worst_delay_s": 0.02, "lost": 0.0, "late": 0.0}
        super().__init__(random.Random(1), hosts=3, **sure)
        self.failing = 0.0
        self.elect()

    def roles_on(self, *hosts):
        return sorted(self.roles[epoch] for host in hosts for epoch in host.processes)

    def _why_not(self, host, check):
        role = role_of(check.name, check.task)
        here = self.roles_on(host)
        if role == "front" and "single" in here:
            return Plain("another server has port 80")
        if role == "address" and "front" not in here:
            return Plain("no front answers")
        reasons = {"refused": Plain("it lacks caddy"), "pulls": say(Code.PULLING)}
        return reasons.get(self.faults.get(role), "")

    def _launch(self, host, machine, effect):
        self.roles[effect.run.epoch] = role_of(effect.run.name, effect.run.task)
        super()._launch(host, machine, effect)
        host.processes[effect.run.epoch].ignores_term = False

    def _run_process(self, host, machine, process, run):
        role = self.roles[run.epoch]
        if self.faults.get(role) == "crashes" or {"front", "single"} <= {*self.roles_on(host)}:
            self.heap.at(1.0, self._exit, host, machine, process, 3)
        else:
            self.heap.at(0.5, self._deliver, host, machine, HealthChecked(run.epoch, ""))
            if role in ("single", "front"):
                self._ask_for_backends(host, Receipt(run.epoch))

    def _ask_for_backends(self, host, receipt):
        """The leader restarts an ingress that does not."""
        if receipt.holder in host.processes:
            leader = self.leader
            ask = OverviewRequest(routes=True, receipt=receipt)
            listed = leader.director.overview(ask, leader.stored, self.names, now=self.heap.now)
            self.heap.at(1.0, self._ask_for_backends, host, Receipt(receipt.holder, listed.stamp))


class Site:
    def __init__(self, monkeypatch, first=SINGLE, **faults):
        self.hosts = Hosts()
        self.daemon = ProgramsDaemon(self.hosts)
        self.operator = Operator(self.daemon, monkeypatch)
        monkeypatch.setattr(self.operator.client, "stream", lambda *_, **__: [])
        outcome = self.operator.muster(*first)
        assert outcome.code == 0, outcome.stderr
        self.daemon.run(10.0)
        self.hosts.faults = faults

    def declarations(self):
        return len(self.operator.ask("programs.history", name=NAME).declarations)

    def outcome(self):
        """Returns the running and the declared programs, and the state of the conversion."""
        rows = self.operator.ask("programs.list").programs
        declared = {role_of(row.name, row.program.task) for row in rows}
        conversion = rows[0].conversion
        return self.hosts.roles_on(*self.hosts.hosts), declared, conversion and conversion.state


CASES = {
    "adds": (SINGLE, EVERYWHERE, {}),
    "front-refused": (SINGLE, EVERYWHERE, {"front": "refused"}),
    "front-crashes": (SINGLE, EVERYWHERE, {"front": "crashes"}),
    "issuer-refused": (SINGLE, EVERYWHERE, {"issuer": "refused"}),
    "issuer-crashes": (SINGLE, EVERYWHERE, {"issuer": "crashes"}),
    "address-refused": (SINGLE, EVERYWHERE, {"address": "refused"}),
    "drops": (EVERYWHERE, SINGLE, {}),
    "single-crashes": (EVERYWHERE, SINGLE, {"single": "crashes"}),
}
each_case = pytest.mark.parametrize(("first", "then", "faults"), CASES.values(), ids=CASES)


def running(command, state=None):
    roles = AS_SINGLE if command == SINGLE else AS_FRONTS
    return roles, set(roles), state


def expected(first, then, faults):
    return running(first, "undone") if faults else running(then)


@pytest.mark.thorough
@each_case
def test_a_conversion_has_the_same_outcome_wherever_the_command_is_killed(
    monkeypatch, first, then, faults
):
    begun = []
    for site in killed_at_each_step(lambda: Site(monkeypatch, first, **faults), *then):
        begun.append(site.declarations() > 1)
        site.daemon.run(SETTLED_S)
        assert site.outcome() == (expected(first, then, faults) if begun[-1] else running(first))
    assert begun == sorted(begun)
    assert len(set(begun)) == 2


@pytest.mark.thorough
@each_case
def test_a_conversion_has_the_same_outcome_whenever_the_leader_dies(
    monkeypatch, first, then, faults
):
    site = Site(monkeypatch, first, **faults)
    site.operator.muster(*then)
    for step in range(2, site.operator.steps, 4):
        site = Site(monkeypatch, first, **faults)
        outcome = site.operator.with_new_leader_at(step, *then)
        assert outcome.code == bool(faults), (step, outcome.stderr)
        site.daemon.run(15.0)
        assert site.outcome() == expected(first, then, faults), step


@each_case
def test_a_conversion_ends_although_each_step_has_another_leader(monkeypatch, first, then, faults):
    site = Site(monkeypatch, first, **faults)
    site.operator.depose_at_each_change(CONVERSION)
    outcome = site.operator.muster(*then)
    assert outcome.code == bool(faults), outcome.stderr
    for role, fault in faults.items():
        name = {"front": FRONT, "address": ADDRESS}.get(role, NAME)
        what = "has failed on" if fault == "crashes" else "does not start"
        assert f"{name} {what}" in outcome.stderr
        assert ("exit code 3" if fault == "crashes" else "it lacks caddy") in outcome.stderr
        assert "the ingress is as it was" in outcome.stderr
    site.daemon.run(15.0)
    assert site.outcome() == expected(first, then, faults)


def begin(site, command):
    """Kill the command as soon as its conversion is stored."""

    def kill(_step):
        if site.hosts.stored().conversion is not None:
            raise Killed

    with pytest.raises(Killed):
        site.operator.muster(*command, at_step=kill)


def test_the_single_ingress_never_stops_if_no_host_takes_a_front(monkeypatch):
    site = Site(monkeypatch, front="refused")
    assert site.operator.muster(*EVERYWHERE).code == 1
    assert list(site.hosts.roles.values()) == ["single"]


def test_the_single_ingress_is_declared_only_when_slow_fronts_have_ended(monkeypatch):
    """Otherwise a long `--drain` would use up the time that it has for its start."""
    site = Site(monkeypatch, EVERYWHERE)
    for _, process in site.hosts.running():
        process.ignores_term = site.hosts.roles[process.epoch] == "front"
    begin(site, SINGLE)
    site.daemon.run(30.0)
    assert site.outcome()[1:] == (set(AS_FRONTS), "converting")
    outcome = site.operator.muster(*SINGLE)
    assert outcome.code == 0, outcome.stderr
    assert site.outcome() == running(SINGLE)


def test_an_ingress_converts_on_its_only_host(monkeypatch):
    site = Site(monkeypatch, (*SINGLE, "--on", "h1"))
    outcome = site.operator.muster(*EVERYWHERE, "--on", "h1")
    assert outcome.code == 0, outcome.stderr
    assert site.outcome()[0] == ["address", "front", "issuer"]


def test_a_repeated_command_follows_the_conversion_of_a_killed_one(monkeypatch):
    site = Site(monkeypatch)
    begin(site, EVERYWHERE)
    with pytest.raises(Conflict, match="under way"):
        site.operator.ask("ingress.convert", declarations=[])
    assert site.operator.muster(*EVERYWHERE).code == 0
    assert site.declarations() == 2


@pytest.mark.slow
def test_a_conversion_works_after_one_that_was_undone(monkeypatch):
    site = Site(monkeypatch, issuer="crashes")
    assert site.operator.muster(*EVERYWHERE).code == 1
    site.hosts.faults = {}
    assert site.operator.muster(*EVERYWHERE).code == 0
    site.daemon.run(15.0)
    assert site.outcome() == running(EVERYWHERE)


@pytest.mark.parametrize("after_s", [0.0, 0.5, 3.0])
@pytest.mark.parametrize("verb", ["stop", "remove"])
def test_the_leader_does_not_bring_back_what_a_user_ends_meanwhile(monkeypatch, verb, after_s):
    site = Site(monkeypatch)
    begin(site, EVERYWHERE)
    site.daemon.run(after_s)
    site.operator.ask(f"programs.{verb}", name=NAME)
    site.daemon.run(SETTLED_S)
    assert site.hosts.roles_on(*site.hosts.hosts) == []
    assert site.hosts.stored().conversion is None


@pytest.mark.slow
def test_a_program_that_waits_for_anything_else_is_undone_in_the_end(monkeypatch):
    site = Site(monkeypatch, address="pulls")
    begin(site, EVERYWHERE)
    site.daemon.run(START_TIMEOUT_S - 10.0)
    assert site.outcome()[2] == "converting"
    site.daemon.run(SETTLED_S)
    assert site.outcome() == running(SINGLE, "undone")


@pytest.mark.slow
@pytest.mark.parametrize("fault", ["", "refused", "crashes"])
def test_in_an_earlier_cluster_the_command_converts_the_ingress(monkeypatch, fault):
    site = Site(monkeypatch, front=fault)
    site.daemon.node.cluster_version = lambda: features.CONVERSIONS.cluster_version - 1
    site.daemon.node.store().configuration = None
    site.daemon.node.speakers = lambda _: [SimpleNamespace(newest=None)]
    site.hosts.registry.version = site.daemon.node.cluster_version()
    outcome = site.operator.muster(*EVERYWHERE)
    assert outcome.code == (1 if fault else 0), outcome.stderr
    site.daemon.run(SETTLED_S)
    assert site.outcome() == running(SINGLE if fault else EVERYWHERE)
    assert site.hosts.stored().conversion is None
    assert site.operator.muster(*SINGLE).code == 0
    site.daemon.run(SETTLED_S)
    assert site.outcome() == running(SINGLE)


def test_a_request_that_would_serve_nothing_is_refused(monkeypatch):
    site = Site(monkeypatch)
    single = site.hosts.stored().programs[NAME].record
    whole = fronts.declarations(replace(single, version=1))
    other = Program(task=Task(command=("serve",)))
    for wanted in ({NAME: single}, {NAME: whole[NAME]}, {**whole, "web": other}, {}):
        parts = [PutParams(name=x, program=wanted[x], replace=True) for x in wanted]
        with pytest.raises(UsageError, match="do not convert"):
            site.operator.ask("ingress.convert", declarations=parts)
