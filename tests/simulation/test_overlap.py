"""Releases with `start-first`: the real commands, scheduler and groups, in virtual time."""

from __future__ import annotations

import random

import pytest

from testkit import overlap_site
from testkit.overlap_site import BAD, FILE, ROLLBACK, VOLUME

make_site = pytest.fixture(overlap_site.make_site)


def test_a_release_migrates_switches_and_then_replaces_the_worker(make_site):
    site = make_site(VOLUME + ROLLBACK)
    epoch = site.epoch()
    done = site.apply(2)
    assert done.code == 0, done
    assert "visitors notice no pause" in done.out
    assert "a failure would not roll the data back" in done.out
    answers, ledger = site.observe()
    assert answers == ["1", "2"]
    assert ledger == [
        *("start migrate 2", "end migrate 2", "start app 2"),
        *("end worker 1", "start worker 2", "end app 1"),
    ]
    assert site.epoch() == epoch


@pytest.mark.slow
@pytest.mark.parametrize(
    ("member", "behaviour"),
    [("migrate", "crashes 1"), ("migrate", "hangs 0"), ("app", "crashes 1"), ("app", "hangs 0")],
)
def test_a_failure_before_the_switch_changes_nothing(make_site, member, behaviour):
    site = make_site(VOLUME)
    done = site.apply(2, **{member: behaviour})
    assert done.code == 1
    assert f" {member}" in done.stderr
    assert "was rolled back to version 1" in done.stderr
    site.assert_only(1)
    answers, ledger = site.observe()
    assert answers == ["1"]
    assert all(line.endswith(" 2") for line in ledger)


@pytest.mark.slow
@pytest.mark.parametrize(("start_s", "code"), [(15, 0), (15.5, 0), (17.5, 0), (20, 1)])
def test_a_version_gets_the_traffic_if_it_is_healthy_by_its_deadline(make_site, start_s, code):
    """The migration takes 2 s of the 20 s."""
    site = make_site()
    done = site.apply(2, app=f"good {start_s}")
    site.run(30.0)
    assert (done.code, site.observe()[0]) == (code, ["1"] if code else ["1", "2"]), done.stderr


@pytest.mark.slow
@pytest.mark.parametrize(("head", "last"), [(ROLLBACK, 1), ("", 2)])
def test_a_failure_after_the_switch_follows_on_failure_and_keeps_the_data(make_site, head, last):
    site = make_site(VOLUME + head)
    epoch = site.epoch()
    done = site.apply(2, worker="crashes 1")
    assert done.code == 1
    assert ("the traffic has switched to this version" in done.stderr) == (last == 2)
    answers, ledger = site.observe()
    assert answers == ["1", "2", "1"][: 4 - last]
    assert "start migrate 1" not in ledger
    assert site.epoch() == epoch


@pytest.mark.parametrize("restart", ["alone", "group"])
def test_an_old_member_that_crashes_restarts_with_its_own_version(make_site, restart):
    site = make_site(template=FILE.replace('"alone"', f'"{restart}"', 1))
    site.begin(2, "start migrate 2", migrate="good 15")
    site.kill("app")
    site.run(8.0)
    assert site.observe()[0] == ["1", None, "1"]
    site.assert_only(2)


def test_a_scheduled_run_has_the_old_code_until_the_switch(make_site):
    site = make_site()
    site.begin(2, "start migrate 2", migrate="good 10")
    assert site.muster("start", "web/nightly").code == 0
    site.assert_only(2)
    assert site.muster("start", "web/nightly").code == 0
    site.run(5.0)
    runs = [line for line in site.observe()[1] if line.startswith("start nightly")]
    assert runs == ["start nightly 1", "start nightly 2"]


@pytest.mark.slow
def test_a_second_release_waits_for_the_migration_and_for_open_requests(make_site):
    site = make_site()
    site.hosts.drain_s = 45.0  # longer than the deadline
    site.begin(2, "start migrate 2", migrate="good 10")
    assert site.apply(3).code == 0
    assert "app 1" in site.hosts.containers()
    done = site.apply(4)
    assert done.code == 0, done
    assert "waiting until app@old has finished its requests" in done.stderr
    answers, ledger = site.observe()
    assert answers == ["1", "3", "4"]
    assert ledger.index("end migrate 2") < ledger.index("start migrate 3")
    assert ledger.index("end app 1") < ledger.index("start migrate 4")


@pytest.mark.slow
def test_two_members_switch_together_or_not_at_all(make_site):
    slow = 'command = "x {tag} good 9"\nhealth = "127.0.0.1:80"\nstart-first = true'
    site = make_site(VOLUME, template=FILE.replace('command = "x 0 good 0"', slow))
    assert site.apply(2, app="relapses 1").code == 1
    assert site.apply(3).code == 0
    assert site.observe()[0] == ["1", "3"]


@pytest.mark.slow
def test_replicas_switch_one_after_the_other_and_migrate_once(make_site):
    site = make_site("replicas = 3")
    assert site.apply(2, app="crashes 1").code == 1
    assert site.apply(3).code == 0
    site.run(10.0)
    assert set(site.hosts.answers) == {"1", "3"}
    starts = [line for line in site.observe()[1] if line.startswith("start") and "db" not in line]
    each_host = ["start app 3", "start worker 3"]
    assert starts == ["start migrate 2", "start app 2", "start migrate 3", *each_host * 3]


def fail_over_slowly(site, step):
    """Returns when version 2, which needs 15 s for its start, has reached this step elsewhere."""
    assert site.apply(2, app="good 15").code == 0
    site.run(10.0)
    site.observe()
    hosts = site.hosts
    hosts.reboot(site.home(), 10_000.0)
    hosts.heap.run_until(hosts.heap.now + 120.0, lambda: step in hosts.ledger)
    assert step in site.observe()[1]


@pytest.mark.parametrize("step", ["start db 0", "start migrate 2", "start app 2"])
def test_a_bad_release_does_not_prolong_a_failover(make_site, step):
    site = make_site(VOLUME)
    fail_over_slowly(site, step)
    done = site.apply(3, app="hangs 0")
    assert done.code == 1
    assert "rolled back" in done.stderr
    answers, ledger = site.observe()
    assert answers == [None, "2"]
    assert "end app 2" not in ledger
    site.assert_only(2)


@pytest.mark.parametrize("command", ["bad release", "drain", "restart"])
def test_no_command_cuts_the_migration_of_a_group_that_has_not_reported_yet(make_site, command):
    site = make_site(VOLUME)
    site.run(10.0)
    site.observe()
    hosts = site.hosts
    hosts.reboot(site.home(), 10_000.0)
    hosts.heap.run_until(hosts.heap.now + 120.0, lambda: "start migrate 1" in hosts.ledger)
    site.observe()
    if command == "bad release":
        assert site.apply(2, app="hangs 0").code == 1
        assert "end app 1" not in hosts.ledger
    else:
        site.muster(command, hosts.names[site.home().node] if command == "drain" else "web")
    site.assert_only(1)
    assert "end migrate 1" in hosts.ledger
    assert "cut migrate 1" not in hosts.ledger


def test_a_restart_lets_a_fix_pass_a_good_version_that_is_starting(make_site):
    site = make_site(VOLUME)
    fail_over_slowly(site, "start app 2")
    site.begin(3, "")
    site.run(2.0)
    assert "muster restart web" in site.ask("programs.list").programs[0].copies[0].note
    assert site.muster("restart", "web").code == 0
    assert site.observe()[0] == [None, "3"]


def test_a_fix_does_not_wait_for_a_good_version_that_crashes_in_its_failover(make_site):
    site = make_site(VOLUME)
    fail_over_slowly(site, "start db 0")
    site.hosts.crashing = "2"
    assert site.apply(3).code == 0
    assert site.observe()[1].count("start app 2") <= 2
    site.assert_only(3)


STEPS = ("", "start migrate 2", "start app 2", "end worker 1", "start worker 2", "end app 1")
BLAMED_THE_NEXT_RELEASE = 47, 133, 210


@pytest.mark.slow
@pytest.mark.parametrize("seed", [*range(40), *BLAMED_THE_NEXT_RELEASE])
def test_exactly_one_version_serves_whatever_dies_during_a_release(make_site, seed):
    rng = random.Random(seed)
    site = make_site(VOLUME + rng.choice(("", ROLLBACK)), seed)
    hosts = site.hosts
    hosts.drain_s = rng.choice((0.5, 8.0))
    behaviours = rng.choice(BAD)
    site.begin(2, rng.choice(STEPS[: 2 if behaviours else None]), **behaviours)
    faults = rng.sample(("leader", "leader", "worker", "host", "release"), rng.randint(1, 3))
    last = 1 if behaviours else 2
    home = site.home()
    for fault in faults:
        site.run(rng.uniform(0.0, 4.0))
        if fault == "leader":
            hosts.elect()
        elif fault == "worker":
            hosts.kill_worker(home)
        elif fault == "host":
            hosts.reboot(home, 40.0)
        else:
            site.begin(last := 3, "")
    site.run(80.0)
    site.assert_only(last)
    answers, ledger = site.observe()
    assert not hosts.stored().allocations["web", "0"].record.origin.kept_on
    assert not behaviours or "2" not in answers
    if {"worker", "host"}.isdisjoint(faults):
        assert None not in answers
        assert "cut migrate 2" not in ledger or behaviours == {"migrate": "hangs 0"}
