"""With `start-first`: the plan of a release, and other commands that arrive during it."""

from __future__ import annotations

import pytest

from testkit import overlap_site
from testkit.overlap_site import FILE, ROLLBACK, SINGLE, VOLUME

make_site = pytest.fixture(overlap_site.make_site)


def test_a_release_that_changes_the_database_pauses_and_says_so(make_site):
    site = make_site()
    site.settings["db"] = "0 good 1"
    done = site.apply(2)
    assert done.code == 0
    assert "visitors notice a pause, because the old version of db stops before" in done.out
    assert site.observe()[0] == ["1", None, "2"]


def test_the_plan_suggests_start_first_which_costs_one_pause(make_site):
    site = make_site(VOLUME + ROLLBACK, first="false")
    plan = site.plan(2)
    assert "visitors notice a pause, because `on-failure rollback` stops the whole group" in plan
    assert "a failure would roll the data back" in plan
    assert "`start-first` on app would avoid the pause" in plan
    site.settings["first"] = "true"
    assert site.apply(2).code == site.apply(3).code == 0
    assert site.observe()[0] == ["1", None, "2", "3"]


@pytest.mark.slow
def test_the_plan_promises_a_snapshot_only_if_one_is_kept(make_site):
    site = make_site(VOLUME)
    site.settings["db"] = "0 good 1"
    assert site.apply(2, worker="crashes 1").code == 1
    site.hosts.crashing = "1"
    assert site.muster("rollback", "web", "--yes").code == 1
    site.settings |= {"db": "0 good 2", "head": VOLUME + ROLLBACK}
    done = site.apply(3, app="crashes 1")
    assert ("would roll the data back" in done.out) == ("return to the snapshot" in done.stderr)


@pytest.mark.slow
def test_the_plan_compares_with_the_version_that_runs(make_site):
    site = make_site()
    site.settings["db"] = "0 good 1"
    site.hosts.refusal = "an image is missing"
    assert site.apply(2).code == 1
    assert "a pause, because the old version of db stops" in site.plan(3)


def test_the_plan_promises_no_old_version_if_none_has_served(make_site):
    site = make_site()
    assert site.muster("rm", "web").code == 0
    assert site.apply(2, migrate="crashes 1").code == 1
    assert "visitors notice" not in site.plan(3)


@pytest.mark.slow
def test_a_version_that_is_no_longer_refused_fails_with_its_new_reason(make_site):
    site = make_site()
    assert site.muster("rm", "web").code == 0
    site.hosts.refusal = "an image is missing"
    assert "an image is missing" in site.apply(2, migrate="crashes 1").stderr
    site.hosts.refusal = ""
    done = site.apply(2, migrate="crashes 1")
    assert (done.code, "an image is missing" in done.stderr) == (1, False), done


@pytest.mark.slow
def test_the_restart_of_a_member_overlaps(make_site):
    site = make_site(VOLUME + ROLLBACK)
    assert site.muster("restart", "web/app").code == 0
    assert site.observe() == (["1"], ["start app 1", "end app 1"])


def test_the_restart_of_a_single_container_overlaps(make_site):
    site = make_site(template=SINGLE)
    assert site.muster("restart", "web").code == 0
    site.run(10.0)
    assert site.observe() == (["1"], ["start app 1", "end app 1"])


@pytest.mark.slow
@pytest.mark.parametrize("app", ["good 6", "crashes 6"])
@pytest.mark.parametrize("step", ["start migrate 2", "start app 2"])
@pytest.mark.parametrize("command", ["move", "stop", "restart", "member", "rollback"])
def test_another_command_during_a_release_leaves_one_version(make_site, command, step, app):
    site = make_site(VOLUME)
    site.run(30.0)  # another host gets the volume
    site.begin(2, step, migrate="good 6", app=app)
    other = next(name for node, name in site.hosts.names.items() if node != site.home().node)
    lines = {
        "move": [f"move web --to {other}"],
        "stop": ["stop web", "start web"],
        "restart": ["restart web"],
        "member": ["restart web/worker"],
        "rollback": ["rollback web --yes"],
    }
    for line in lines[command]:
        done = site.muster(*line.split())
        assert done.code == 0 or (done.code, app) == (1, "crashes 6"), done
    site.run(50.0)
    site.assert_only(2 if app == "good 6" and command != "rollback" else 1)
    assert command not in ("member", "rollback") or None not in site.hosts.answers


def home_name(site):
    return site.hosts.names[site.home().node]


def test_a_drain_waits_for_the_migration_of_a_release_that_is_rolled_back(make_site):
    site = make_site(VOLUME)
    site.run(30.0)
    site.begin(2, "start migrate 2", migrate="good 15")
    site.run(2.0)
    site.ask("programs.rollback", name="web")
    site.run(2.0)
    assert site.muster("drain", home_name(site)).code == 0
    assert "cut migrate 2" not in site.observe()[1]


def test_a_drain_waits_for_a_migration_that_has_only_just_started(make_site):
    site = make_site(VOLUME)
    site.run(30.0)  # longer than healthy-within
    site.begin(2, "start migrate 2", migrate="good 8")
    assert site.muster("drain", home_name(site)).code == 0
    assert "cut migrate 2" not in site.observe()[1]


@pytest.mark.slow
def test_a_drain_during_a_bad_release_does_not_start_it_alone(make_site):
    site = make_site()
    site.begin(2, "start app 2", app="hangs 0")
    site.observe()
    assert site.muster("drain", home_name(site)).code == 0
    site.run(60.0)
    answers, ledger = site.observe()
    assert (answers[-1], "start app 2" in ledger) == ("1", False)


@pytest.mark.slow
@pytest.mark.parametrize("head", ["", VOLUME])
@pytest.mark.parametrize("commands", ["restart", "stop start"])
def test_a_restart_during_a_bad_release_ends_with_the_good_version(make_site, head, commands):
    site = make_site(head)
    site.begin(2, "start app 2", app="crashes 10")
    for command in commands.split():
        site.muster(command, "web")
    site.run(200.0)
    assert site.hosts.answers[-1] == "1"


@pytest.mark.slow
def test_the_plan_does_not_name_a_member_that_has_restarted_already(make_site):
    site = make_site(first="false")
    site.make_worker_crash()
    assert site.muster("restart", "web/db").code == 1
    site.write(1, worker="good 0.5")
    plan = site.muster("apply", "--dry-run", str(site.file)).out
    assert "db" not in plan, plan


@pytest.mark.slow
def test_a_restart_of_a_gated_container_keeps_its_snapshot(make_site):
    site = make_site(VOLUME + ROLLBACK, template=SINGLE)
    site.run(30.0)
    assert site.muster("stop", "web").code == 0
    site.begin(2, "start app 2", app="hangs 0")
    assert site.hosts.stored().is_gated(("web", "0"))
    site.observe()
    site.ask("programs.restart", name="web")
    heap = site.hosts.heap
    heap.run_until(heap.now + 60.0, lambda: "start app 2" in site.hosts.ledger)
    assert site.hosts.stored().is_gated(("web", "0"))


def test_a_mistyped_label_is_named_although_the_program_has_crashed(make_site):
    site = make_site(first="false", template=SINGLE.replace("start-first = true", ""))
    site.hosts.crashing = "1"
    site.kill("app")
    site.run(8.0)
    site.hosts.crashing = ""
    site.settings["head"] = 'label = "disk=typo"'
    site.apply(1)
    site.run(60.0)
    done = site.apply(1)
    assert (done.code, "typo" in done.stderr) == (1, True), done


@pytest.mark.slow
@pytest.mark.parametrize("head", ["", "replicas = 2"])
@pytest.mark.parametrize("event", ["leader", "reboot", "stop", "nothing"])
def test_a_drain_that_waits_for_a_switch_ends(make_site, head, event):
    site = make_site(head)
    site.run(30.0)
    site.begin(2, "start app 2", app="hangs 0")
    hosts = site.hosts
    node = hosts.stored().allocations["web", "0"].record.node
    host = next(each for each in hosts.hosts if each.node == node)
    actions = {
        "leader": hosts.elect,
        "reboot": lambda: hosts.reboot(host, 5.0),
        "stop": lambda: site.ask("programs.stop", name="web"),
        "nothing": lambda: None,
    }
    for step in range(1, 30):
        if not hosts.stored().drains:
            site.killed_at(step, "drain", hosts.names[node])
    assert hosts.stored().drains
    site.observe()
    actions[event]()
    site.run(15.0 if event == "stop" else 120.0)
    assert all(each.host is not host for each in hosts.instances.values())
    assert event == "stop" or hosts.answers[-1] == "1"
    assert event in ("stop", "reboot") or "start app 2" not in hosts.ledger


@pytest.mark.slow
@pytest.mark.parametrize("first", ["true", "false"])
def test_the_command_waits_for_a_worker_that_finishes_a_long_job(make_site, first):
    patient = FILE.replace('name = "worker"', 'name = "worker"\nstop-after = "10m"')
    site = make_site(first=first, template=patient)
    site.hosts.job_s = 200.0
    done = site.apply(2)
    assert done.code == 0, done.stderr
    site.assert_only(2)
