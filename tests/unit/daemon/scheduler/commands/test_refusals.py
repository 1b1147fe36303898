"""A command ends only on a refusal that is permanent and current. The handlers, the leader and the
workers are the real ones."""

from __future__ import annotations

import json

import pytest

from muster_protocol.base.wire.membership import MemberState, NodeMeta
from muster_protocol.scheduler.starting_hosts import HOST_START_TIMEOUT_S, NO_WORKER_TAG
from testkit.program_site import Site

AWAITS_H2 = "waiting for muster-worker to start on h2"
ONLY_H2 = "--", "only", "h2"


@pytest.fixture
def site(daemon, monkeypatch):
    return Site(daemon, monkeypatch)


@pytest.mark.parametrize(
    ("hosts", "options"),
    [
        ((2,), ("--on", "h2", "--", "serve")),
        ((2,), ONLY_H2),
        ((2,), ("--replicas", "3", "--", "serve")),
        ((2,), ("--everywhere", "--on", "h2", "--", "serve")),
        ((2,), ("--everywhere", "--", "serve")),
        ((2,), ("--once", "--on", "h2", "--", "exit", "0", "1")),
        ((2,), ("--cron", "@daily", *ONLY_H2)),
        ((2,), ("--everywhere", "--once", "--", "exit", "0", "1")),
        ((0, 1, 2), ("--", "serve")),
        ((0, 1, 2), ("--everywhere", "--", "serve")),
        ((0, 1, 2), ("--everywhere", "--once", "--", "exit", "0", "1")),
    ],
)
def test_run_waits_for_a_host_that_is_starting(site, hosts, options):
    site.boot(*hosts, worker_after_s=20.0)
    outcome, took_s = site.muster("run", "--name", "web", *options)
    assert (outcome.code, 20.0 < took_s < 30.0) == (0, True), outcome.stderr
    assert "waiting for muster-worker to start on h" in outcome.stderr


@pytest.mark.parametrize("argv", [("move", "web", "--to", "h2"), ("move", "web"), ("drain", "h0")])
def test_a_move_waits_for_a_host_that_is_starting(site, argv):
    site.muster("run", "--name", "web", "--on", "h0,h2", "--prefer", "h0", "--", "serve")
    site.boot(2, worker_after_s=20.0)
    outcome, _ = site.muster(*argv)
    assert (outcome.code, AWAITS_H2 in outcome.stderr) == (0, True), outcome.stderr
    assert site.muster("where", "web")[0].out.startswith("h2")


def test_the_leader_rolls_nothing_back_for_lack_of_a_host_that_is_starting(site):
    run = "run", "--name", "web", "--replace", "--on-failure", "rollback"
    assert site.muster(*run, "--on", "h0", "--", "serve")[0].code == 0
    site.boot(2, worker_after_s=20.0)
    outcome, _ = site.muster(*run, "--on", "h2", "--", "serve")
    assert (outcome.code, outcome.out) == (0, "web runs on h2\n"), outcome.stderr


def test_a_host_that_never_gets_a_worker_is_awaited_only_for_a_while(site):
    site.boot(2)
    outcome, took_s = site.muster("run", "--name", "web", *ONLY_H2)
    assert (outcome.code, HOST_START_TIMEOUT_S < took_s < HOST_START_TIMEOUT_S + 5) == (1, True)
    assert f"{AWAITS_H2} (so far: no host can run it: there is no program" in outcome.stderr
    assert "web waits: no host can run it: there is no program `only`" in outcome.stderr


@pytest.mark.parametrize(
    ("options", "member"),
    [
        (("--on", "h0,h1"), {}),
        ((), {"meta": NodeMeta(witness=True)}),
        ((), {"state": MemberState.FAILED}),
        ((), {"since": -HOST_START_TIMEOUT_S, "meta": NodeMeta(tags={NO_WORKER_TAG: ""})}),
    ],
    ids=["excluded", "witness", "dead", "its worker was stopped"],
)
def test_a_permanent_refusal_ends_the_command_promptly(site, options, member):
    site.boot(2)
    vars(site.cluster.gossip[0]).update(member)
    outcome, took_s = site.muster("run", "--name", "web", *options, "--", "missing")
    assert (outcome.code, took_s < 5.0) == (1, True)
    assert AWAITS_H2 not in outcome.stderr


@pytest.mark.parametrize(
    ("options", "code"), [(("--", "missing"), 1), (("--everywhere", "--", "serve"), 0)]
)
def test_a_drained_host_is_not_awaited(site, options, code):
    site.muster("drain", "h2")
    site.boot(2)
    outcome, took_s = site.muster("run", "--name", "web", *options)
    assert (outcome.code, took_s < 5.0) == (code, True), outcome.stderr


def test_a_host_is_awaited_if_its_drain_ends_with_the_boot(site):
    assert site.muster("drain", "h2", "--until-boot")[0].code == 0
    site.boot(2)
    assert json.loads(site.muster("ps", "--json")[0].out)["starting_hosts"] == ["h2"]


def test_no_host_counts_as_starting_while_an_earlier_release_may_be_a_member(site):
    site.cluster.registry.version = 7
    site.boot(2)
    outcome, took_s = site.muster("run", "--name", "web", "--", "missing")
    assert (outcome.code, took_s < 5.0) == (1, True)
    assert json.loads(site.muster("ps", "--json")[0].out)["starting_hosts"] == []


@pytest.mark.slow
def test_a_host_that_appears_again_and_again_prevents_no_rollback(site):
    run = "run", "--name", "web", "--replace", "--on-failure", "rollback", "--"
    site.muster(*run, "serve")
    site.boot(2)
    site.flap()
    outcome, _ = site.muster(*run, "missing")
    assert (outcome.code, "was rolled back" in outcome.stderr) == (1, True), outcome.stderr


@pytest.mark.slow
def test_a_starting_host_does_not_make_a_refused_schedule_look_accepted(site):
    """Commands of earlier releases ask only once, and go by `is_refused`."""
    site.boot(2)
    site.flap()
    assert site.muster("run", "--name", "job", "--cron", "@daily", "--", "missing")[0].code == 1
    assert json.loads(site.muster("explain", "job", "--json")[0].out)["is_refused"]


def test_a_crash_is_reported_without_waiting_for_a_host_that_is_starting(site):
    site.boot(2)
    outcome, took_s = site.muster("run", "--name", "web", "--everywhere", "--", "exit", "3", "1")
    assert (outcome.code, took_s < 5.0) == (1, True)


def test_a_job_waits_for_a_worker_that_restarts(site):
    site.boot(2, worker_after_s=8.0)
    site.cluster.gossip[0].since = -HOST_START_TIMEOUT_S
    job = "run", "--name", "job", "--once", "--on", "h2", "--", "exit", "0", "1"
    assert site.muster(*job)[0].code == 0


def test_a_start_takes_no_refusal_from_before_the_command(site, tmp_path):
    file = tmp_path / "site.toml"
    file.write_text('[web]\ncommand = ["serve"]\n')
    site.cluster.refusals["web"] = "its front does not serve"
    assert site.muster("apply", "--yes", str(file))[0].code == 1
    site.cluster.refusals.clear()
    outcome, _ = site.muster("apply", "--yes", str(file))
    assert outcome.code == 0, outcome.stderr


def test_a_drain_takes_no_refusal_from_before_the_command(site):
    site.muster("run", "--name", "web", "--prefer", "h0", "--", "serve")
    site.programs.run(15.0)  # the hosts forget their replies
    site.cluster.refusals["web"] = "its front does not serve"
    assert site.muster("drain", "h0")[0].code == 1
    site.cluster.refusals.clear()
    outcome, _ = site.muster("drain", "h0")
    assert outcome.code == 0, outcome.stderr


def test_apply_takes_no_refusal_from_before_the_start_of_another_program(site, tmp_path):
    site.cluster.refusals["address"] = "its front does not serve"
    site.heap.at(12.0, site.cluster.refusals.clear)
    pulled = f'["pulled", "{site.heap.now + 5}"]'
    file = tmp_path / "site.toml"
    file.write_text(f'[address]\ncommand = ["serve"]\n[front]\ncommand = {pulled}\n')
    outcome, _ = site.muster("apply", "--yes", str(file))
    assert outcome.code == 0, outcome.stderr


def test_a_job_ends_with_the_refusal_of_one_host_once_the_others_have_run_it(site, monkeypatch):
    def why_not(host, _check):
        return "there is no user `app`" if host is site.cluster.hosts[1] else ""

    monkeypatch.setattr(site.cluster, "_why_not", why_not)
    job = "run", "--name", "job", "--once", "--everywhere", "--", "exit", "0", "10"
    outcome, took_s = site.muster(*job)
    assert (outcome.code, 10.0 < took_s < 20.0) == (1, True)
    assert "job waits: h1 cannot run it: there is no user `app`" in outcome.stderr


def test_the_instances_of_a_job_may_take_turns_on_a_host(site):
    job = "run", "--name", "job", "--once", "--replicas", "4", "--on", "h0", "--", "exit", "0", "8"
    assert site.muster(*job)[0].code == 0


@pytest.mark.parametrize(
    ("options", "hosts"),
    [
        (("--prefer", "h2"), "h2"),
        (("--prefer", "h2,h0"), "h2"),
        (("--prefer", "h0,h2", "--replicas", "2"), "h0, h2"),
    ],
)
def test_a_first_start_waits_for_a_preferred_host_that_is_starting(site, options, hosts):
    site.boot(2, worker_after_s=20.0)
    outcome, _ = site.muster("run", "--name", "web", *options, "--", "slow", "3", "h2")
    assert (outcome.out, AWAITS_H2 in outcome.stderr) == (f"web runs on {hosts}\n", True)


@pytest.mark.parametrize("options", [("--prefer", "h0,h2"), ("--prefer", "h2", "--on", "h0,h1")])
def test_a_start_does_not_wait_for_a_preferred_host_that_would_not_get_it(site, options):
    site.boot(2)
    outcome, took_s = site.muster("run", "--name", "web", *options, "--", "serve")
    assert (outcome.code, took_s < 5.0) == (0, True)


@pytest.mark.slow
def test_a_preferred_host_that_appears_again_and_again_is_awaited_only_for_a_while(site):
    site.boot(2)
    site.flap()
    outcome, took_s = site.muster("run", "--name", "web", "--prefer", "h2", "--", "serve")
    assert (outcome.code, took_s < HOST_START_TIMEOUT_S + 5) == (0, True), outcome.stderr


def test_a_failover_does_not_wait_for_a_preferred_host_that_is_starting(site):
    site.muster("run", "--name", "web", "--prefer", "h2", "--", "serve")
    site.cluster.gossip = [site.member(site.cluster.hosts[2], since=site.heap.now)]
    site.boot(2)
    site.programs.run(5.0)
    assert site.muster("where", "web")[0].out.startswith(("h0", "h1"))


def test_a_drain_until_the_next_boot_waits_for_a_host_that_is_starting(site):
    site.boot(2, worker_after_s=20.0)
    outcome, _ = site.muster("drain", "h2", "--until-boot")
    assert (outcome.code, AWAITS_H2 in outcome.stderr) == (0, True), outcome.stderr


def test_a_drain_until_the_next_boot_waits_until_a_new_leader_has_heard_the_host(site):
    site.muster("run", "--name", "web", "--prefer", "h2", "--", "serve")
    site.cluster.elect()
    outcome, _ = site.muster("drain", "h2", "--until-boot")
    assert (outcome.code, outcome.out) == (0, "h2 is empty\n"), outcome.stderr


def test_only_a_drain_until_the_next_boot_stops_a_spare_instance(site):
    site.muster("run", "--name", "web", "--replicas", "3", "--", "serve")
    assert "web stays on h2" in site.muster("drain", "h2")[0].stderr
    outcome, _ = site.muster("drain", "h2", "--until-boot")
    assert (outcome.code, outcome.out) == (0, "h2 is empty\n"), outcome.stderr
    assert "web has fewer instances until h2 is back" in outcome.stderr
    assert site.muster("drain", "h1", "--until-boot")[0].code == 0
    assert "web stays on h0" in site.muster("drain", "h0", "--until-boot")[0].stderr


@pytest.mark.slow
def test_a_drain_outlasts_an_objection_only_as_long_as_it_may_wait(site):
    ends_at = site.heap.now + 60.0

    async def objection(question, subject):
        return "h1 objects" if site.heap.now < ends_at else ""

    site.programs.node.voting.objection = objection
    assert site.muster("drain", "h2")[0].code == 8
    assert "nothing has changed in 10 s" in site.muster("drain", "h2", "--wait", "10")[0].stderr
    assert site.muster("drain", "h2", "--wait", "2m")[0].out == "h2 is empty\n"
