"""With `start-first`: the version to which a failure or a rollback returns, and its migration."""

from __future__ import annotations

import contextlib

import pytest
import trio

from testkit import overlap_site
from testkit.overlap_site import FILE, ROLLBACK, SINGLE, VOLUME

make_site = pytest.fixture(overlap_site.make_site)


def test_after_a_rollback_the_old_migration_cannot_block_a_failover(make_site):
    site = make_site(VOLUME)
    assert site.apply(2).code == 0
    assert site.muster("rollback", "web", "--yes").code == 0
    answers, ledger = site.observe()
    assert answers == ["1", "2", "1"]
    assert "start migrate 1" not in ledger
    site.hosts.rejecting = "1"
    site.settings["db"] = "0 good 0.1"  # a release with the same migration
    assert site.apply(1).code == 0
    site.hosts.reboot(site.home(), 200.0)
    site.run(30.0)
    site.assert_only(1)
    assert "end migrate 1" in site.observe()[1]
    assert "may be older than the data" in site.muster("restart", "web/migrate").stderr


@pytest.mark.slow
@pytest.mark.parametrize("first_worker", ["good 0", "crashes 1"])
def test_a_bad_release_returns_to_the_version_that_serves_even_without_a_verdict(
    make_site, first_worker
):
    site = make_site(VOLUME)
    site.begin(2, "start worker 2", worker=first_worker)
    site.run(2.0 if first_worker == "good 0" else 100.0)
    assert site.apply(3, app="crashes 1").code == 1
    site.run(60.0)
    assert site.observe()[0] == ["1", "2"]


@pytest.mark.slow
def test_a_hung_migration_ends_although_no_version_has_passed_with_these_data(make_site):
    site = make_site(VOLUME)
    site.settings["db"] = "0 good 1"
    assert site.apply(2, worker="crashes 1").code == 1
    site.observe()
    assert site.apply(3, migrate="good 60").code == 1
    site.run(100.0)
    answers, ledger = site.observe()
    assert (answers, "cut migrate 3" in ledger) == (["2"], True)
    assert site.ask("programs.history", name="web").previous == 1


@pytest.mark.slow
def test_a_rollback_does_not_wait_for_the_open_requests_of_the_good_version(make_site):
    site = make_site(VOLUME)
    site.hosts.drain_s = 55.0
    assert site.apply(2).code == site.muster("rollback", "web", "--yes").code == 0
    assert site.hosts.containers()[:3] == ["app 1", "app 1", "app 2"]
    assert site.apply(3).code == 0
    site.hosts.drain_s = 0.0
    site.run(60.0)
    site.assert_only(3)
    assert site.observe()[0] == ["1", "2", "1", "3"]


def test_a_migration_with_a_new_secret_runs_after_a_rollback(make_site, tmp_path):
    (tmp_path / "url").write_text("a database")
    with_secret = FILE.replace("migration = true", 'migration = true\nsecret = "url=url"')
    site = make_site(VOLUME, template=with_secret)
    assert site.apply(2, app="crashes 1").code == 1
    (tmp_path / "url").write_text("an empty database")
    assert site.apply(1).code == 0
    assert "start migrate 1" in site.observe()[1]


@pytest.mark.slow
def test_a_dead_host_does_not_send_a_bad_release_back_two_versions(make_site):
    site = make_site("replicas = 3")
    hosts = site.hosts
    node = hosts.stored().allocations["web", "2"].record.node
    hosts.reboot(next(x for x in hosts.hosts if x.node == node), 10_000.0)
    site.run(60.0)
    site.begin(2, "start worker 2")
    hosts.heap.run_until(hosts.heap.now + 60, lambda: hosts.containers().count("worker 2") == 2)
    site.observe()
    assert site.apply(3, app="crashes 1").code == 1
    site.run(60.0)
    assert site.observe()[0] == ["2"]


@pytest.mark.slow
@pytest.mark.parametrize("head", ["", ROLLBACK])
def test_a_rollback_that_fails_returns_to_the_version_that_serves(make_site, head):
    site = make_site(VOLUME + head)
    site.begin(2, "start worker 2", worker="crashes 1")
    site.hosts.crashing = "1"
    site.run(30.0)
    if not head:
        done = site.muster("rollback", "web", "--yes")
        assert (done.code, "rolled back to version 2" in done.stderr) == (1, True), done
    site.run(200.0)
    answers, ledger = site.observe()
    assert (answers, ledger.count("start app 1")) == (["1", "2"], 1)
    site.hosts.reboot(site.home(), 1000.0)
    site.run(120.0)
    assert site.hosts.answers[-1] == "2"


@pytest.mark.slow
@pytest.mark.parametrize("target", ["web/migrate", "web/app", "web"])
def test_a_version_that_serves_after_a_failed_trial_can_restart(make_site, target):
    site = make_site(VOLUME)
    assert site.apply(2, worker="crashes 1").code == 1
    site.observe()
    assert site.muster("restart", target).code == 1  # the worker still crashes
    assert f"start {target.partition('/')[2] or 'app'} 2" in site.observe()[1]
    assert "app 1" not in site.hosts.containers()


@pytest.mark.parametrize("is_reverted", [False, True])
def test_a_rollback_to_a_version_whose_migration_has_failed_migrates(make_site, is_reverted):
    site = make_site(VOLUME)
    site.hosts.rejecting = "2"
    assert site.apply(2).code == 1
    if is_reverted:
        assert site.apply(1, worker="good 0.5").code == 0
    site.observe()
    assert site.muster("rollback", "web", "--to", "2", "--yes").code == 1
    assert site.observe() == (["1"], ["start migrate 2", "end migrate 2"])


def test_a_name_stays_claimed_while_its_version_may_return(make_site, tmp_path):
    site = make_site(template=FILE.replace('"web.test:80"', '["web.test:80", "a.test:80"]'))
    site.template = FILE
    site.begin(2, "start migrate 2", migrate="crashes 10")
    other = tmp_path / "other.toml"
    other.write_text('[other]\nimage = "localhost/x"\nroute = "a.test:80"\nstopped = true\n')
    done = site.muster("apply", "--yes", str(other))
    assert (done.code, "a.test" in done.stderr) == (2, True), done


@pytest.mark.slow
@pytest.mark.parametrize("is_switched", [False, True])
def test_a_backup_from_the_middle_of_a_release_starts(make_site, is_switched):
    site = make_site(VOLUME)
    if is_switched:
        assert site.apply(2, worker="crashes 1").code == 1
    else:
        site.begin(2, "start app 2", app="good 15")
    site.options = ("--data",)
    backup = site.back_up()
    site.hosts.rejecting = "1"
    site.restore(backup)
    site.run(60.0)
    assert site.hosts.answers[-1] in ({"2"} if is_switched else {"1", "2"})


def declared(site):
    return site.hosts.stored().programs["web"].record


@pytest.mark.slow
def test_a_bad_release_does_not_return_to_a_label_that_no_host_has(make_site):
    site = make_site()
    site.settings["head"] = 'label = "disk=typo"'
    assert site.apply(1).code == 1
    site.settings["head"] = ""
    assert site.apply(2, app="crashes 1").code == 1
    site.hosts.reboot(site.home(), 1000.0)
    site.run(120.0)
    assert (declared(site).labels, site.hosts.answers[-1]) == ({}, "1")


def test_a_server_that_crashes_just_after_the_switch_fails_its_trial(make_site):
    site = make_site(ROLLBACK)
    assert site.apply(2, app="relapses 2").code == 1
    site.assert_only(1)


def test_a_restart_does_not_cancel_the_rollback_of_a_failing_version(make_site):
    site = make_site(ROLLBACK)
    site.begin(2, "start worker 2", worker="crashes 1")
    site.run(5.0)
    assert site.muster("restart", "web/worker").code == 1
    site.assert_only(1)


@pytest.mark.slow
@pytest.mark.parametrize("head", ["", ROLLBACK])
def test_a_fix_that_fails_does_not_bring_back_a_version_that_is_down(make_site, head):
    site = make_site(head)
    site.begin(2, "start worker 2", app="relapses 2")
    site.hosts.crashing = "2"
    site.run(8.0)
    site.settings["head"] = ROLLBACK
    assert site.apply(3, app="crashes 1").code == 1
    site.assert_only(1)


@pytest.mark.slow
def test_a_bad_release_does_not_return_to_a_version_that_a_rollback_is_leaving(make_site):
    site = make_site(ROLLBACK)
    site.begin(2, "start worker 2", worker="crashes 1")
    site.hosts.heap.run_until(site.hosts.heap.now + 60, lambda: declared(site).number == 1)
    assert site.apply(3, migrate="crashes 1").code == 1
    site.assert_only(1)


def test_a_failed_migration_counts_in_a_release_with_a_new_volume(make_site):
    site = make_site()
    assert site.apply(2, app="crashes 1").code == 1
    site.settings["head"] = VOLUME
    site.hosts.rejecting = "1"
    assert site.apply(1).code == 1


@pytest.mark.slow
@pytest.mark.parametrize("was_rolled_back", [False, True])
def test_a_failed_migration_counts_in_a_release_with_a_new_artifact(
    make_site, tmp_path, monkeypatch, was_rolled_back
):
    @contextlib.contextmanager
    def uploaded(_context, name, blobs):
        for blob in blobs:
            trio.run(site.daemon.record_blob, name, blob.digest, blob.size)
        yield

    monkeypatch.setattr("muster.scheduler.commands.uploads.uploaded", uploaded)
    site = make_site()
    code = tmp_path / "code.py"
    code.write_text("good")
    site.settings["head"] = 'artifact = { code = "code.py" }'
    assert site.apply(1).code == 0
    if was_rolled_back:
        assert site.apply(2, app="crashes 1").code == 1
    code.write_text("with a migration that fails")
    site.hosts.rejecting = "1"
    assert site.apply(1).code == 1


@pytest.mark.slow
def test_the_history_keeps_the_last_healthy_version(make_site):
    site = make_site()
    for tag in range(2, 8):
        assert site.apply(tag, worker="crashes 1").code == 1
    assert site.ask("programs.history", name="web").previous == 1


@pytest.mark.slow
def test_a_return_reaches_the_failed_candidate_although_a_worker_is_ill(make_site):
    site = make_site("replicas = 1")
    site.settings["head"] = "replicas = 3"
    assert site.apply(2, worker="crashes 1").code == 1
    site.settings["head"] = "replicas = 1"
    assert site.apply(3, app="hangs 0").code == 1
    assert "app 3" not in site.hosts.containers()


@pytest.mark.slow
def test_a_hung_migration_ends_although_another_replica_has_an_ill_worker(make_site):
    site = make_site("replicas = 1")
    site.settings["head"] = "replicas = 3"
    assert site.apply(2, worker="crashes 1").code == 1
    site.begin(3, "start migrate 3", migrate="hangs 0")
    node = site.hosts.stored().allocations["web", "2"].record.node
    site.hosts.reboot(next(each for each in site.hosts.hosts if each.node == node), 5.0)
    site.run(300.0)
    assert "migrate 3" not in site.hosts.containers()


@pytest.mark.slow
@pytest.mark.parametrize("head", ["", VOLUME, VOLUME + ROLLBACK])
@pytest.mark.parametrize("member", ["worker", "db"])
def test_a_bad_release_is_rolled_back_after_a_restart_that_did_not_help(make_site, head, member):
    site = make_site(head)
    site.run(30.0)
    site.make_worker_crash()
    assert site.muster("restart", f"web/{member}").code == 1
    site.run(10.0)
    site.observe()
    assert site.apply(2, app="crashes 1").code == 1
    site.run(30.0)
    answers = site.observe()[0]
    number = declared(site).number
    site.hosts.reboot(site.home(), 1000.0)
    site.run(200.0)
    assert (answers, number, site.hosts.answers[-1]) == (["1"], 1, "1")


@pytest.mark.slow
@pytest.mark.parametrize(
    "template", [SINGLE, FILE.replace('restart = "alone"\nstop', "stop")], ids=["single", "group"]
)
@pytest.mark.parametrize("head", ["", ROLLBACK])
def test_a_fix_that_fails_does_not_bring_back_a_version_whose_group_has_ended(
    make_site, template, head
):
    site = make_site(template=template)
    site.begin(2, "end app 1", app="relapses 2", worker="good 0")
    site.hosts.crashing = "2"
    site.run(30.0)
    site.settings["head"] = head
    done = site.apply(3, app="crashes 1")
    site.run(120.0)
    assert (done.code, site.hosts.answers[-1]) == (1, "1")


@pytest.mark.slow
def test_a_failed_restart_does_not_cost_the_target_of_a_rollback(make_site):
    site = make_site(template=SINGLE)
    assert site.apply(2).code == 0
    site.hosts.crashing = "2"  # its database is away for a moment
    assert site.muster("restart", "web").code == 1
    site.hosts.crashing = ""
    site.run(300.0)
    assert site.hosts.answers[-1] == "2"
    assert site.apply(3).code == 0
    done = site.muster("rollback", "web", "--yes")
    site.run(10.0)
    assert site.hosts.answers[-1] == "2", done


@pytest.mark.slow
@pytest.mark.parametrize("head", ["", VOLUME, "replicas = 3"])
@pytest.mark.parametrize("bad", [{"app": "hangs 0"}, {"migrate": "crashes 10"}])
def test_a_backup_from_a_bad_release_restores_the_good_version(make_site, head, bad):
    site = make_site(head)
    site.run(30.0)
    site.begin(2, f"start {next(iter(bad))} 2", **bad)
    site.options = ("--data",) if head == VOLUME else ()
    done = site.restore(site.back_up())
    site.run(200.0)
    assert site.hosts.answers[-1] == "1", done
