"""The exit codes of commands, and the choice of the last good version: random sequences of
commands, and chosen ones. The judge is what the simulated hosts really run."""

from __future__ import annotations

import random

import pytest
from msgspec.structs import replace

from muster.client.errors import OutcomeUnknown
from muster.control.cli.context import Context
from muster_protocol.programs.exchange import Fit, SentReplica, TryFit
from muster_protocol.programs.images import HostImage
from muster_simulator.machines.rollouts_swarm import BEHAVIOURS, WORKING
from testkit.deployments import HOSTS, Deployments, Release

pytestmark = pytest.mark.slow

ROLLBACK = ("--on-failure", "rollback")
DATA = ("--data", "/srv/web")
VOLUME = (*ROLLBACK, *DATA)
TYPO = "disk=sdd"


def running_first(monkeypatch, *options, replicas=1, seed=1):
    """A cluster in which code 1 is healthy."""
    site = Deployments(monkeypatch, *options, seed=seed)
    outcome = site.deploy(Release(1, replicas=replicas))
    assert outcome.code == 0, outcome.stderr
    return site


# --- random commands ------------------------------------------------------------------------------


class Operator:
    """Gives random commands, and checks each against a model that knows no verdict of muster's."""

    def __init__(self, monkeypatch, seed):
        self.rng = random.Random(seed)
        options = ((), ROLLBACK, VOLUME)[seed % 3]
        self.has_volume = options == VOLUME
        self.last = Release(1, replicas=1 if self.has_volume else 3)
        self.site = running_first(monkeypatch, *options, replicas=self.last.replicas, seed=seed)
        self.round = []
        self.behaviours = {1: "good"}
        self.backup = self.site.back_up()

    def step(self):
        """Give the next command of a shuffled round. A round has each command by itself, and
        also right after a trial has begun."""
        if not self.round:
            commands = [self.deploy, self.repeat, self.mistype, self.scale, self.drain]
            commands += [self.roll_back, self.back_up, self.restore]
            self.round = [(each, in_trial) for each in commands for in_trial in (False, True)]
            self.round += [(self.deploy, False), (self.roll_back, False)] * 2
            self.rng.shuffle(self.round)
        command, in_trial = self.round.pop()
        if in_trial:
            self.begin_trial()
        command()
        self.site.run(self.rng.choice((0.0, 1.0, 8.0, 12.0, 30.0)))
        for code, writers in self.site.hosts.starts:
            spoilers = [by for by in writers if self.behaviours[by] not in WORKING]
            assert not spoilers, f"code {code} has met the data of a version that never worked"

    def _log(self, what, outcome):
        print(f"{self.site.hosts.heap.now:.0f} s: {what}: exit code {outcome.code}")
        print(outcome.stderr, end="")
        return outcome.code

    def _check_runs(self, release):
        assert release.works, "exit code 0 for a version that cannot work"
        assert set(self.site.running().values()) == {release.code}
        assert len(self.site.serving()) >= release.replicas  # surplus ones may still be stopping

    def _declare(self, release, *, waits):
        self.last = release
        outcome = self.site.deploy(release, *(() if waits else ("--detach",)))
        code = self._log(f"{release}, {waits=}", outcome)
        assert code == (1 if waits and not release.works else 0)
        if waits and code == 0:
            self._check_runs(release)

    def _next_release(self, *behaviours):
        code = len(self.behaviours) + 1
        self.behaviours[code] = self.rng.choice(behaviours)
        return Release(code, self.behaviours[code], 1 if self.has_volume else 3)

    def begin_trial(self):
        self.last = self._next_release("hangs", "hangs", "crashes", "slow")
        print(f"trial of {self.last}")
        self.site.begin(self.last)
        self.site.run(self.rng.choice((0.0, 2.0, 5.0)))

    def deploy(self):
        self._declare(self._next_release(*BEHAVIOURS, *WORKING), waits=self.rng.random() < 0.7)

    def repeat(self):
        self._declare(self.last, waits=True)

    def mistype(self):
        self._declare(replace(self.site.declared(), label=TYPO), waits=self.rng.random() < 0.7)

    def scale(self):
        if self.has_volume:
            return
        present = self.site.declared()
        has_spare = present.replicas == 3 and len(self.site.serving()) >= 2
        self._declare(replace(present, replicas=self.rng.choice((1, 1, 2, 3))), waits=True)
        self.site.run(15.0)
        assert self.site.serving() or not has_spare, "scaling has stopped all healthy instances"

    def drain(self):
        host = self.rng.choice(list(self.site.running()) or HOSTS)
        has_bad_version = any(self.behaviours[n] == "hangs" for n in self.site.running().values())
        outcome = self.site.muster("drain", host)
        if self._log(f"drain {host}", outcome) == 0:
            assert host not in self.site.running()
        if has_bad_version:
            assert "no other host has the data" not in outcome.stderr
        assert self.site.muster("undrain", host).code == 0

    def roll_back(self):
        were_healthy = set(self.site.hosts.healthy_codes)
        outcome = self.site.muster("rollback", "web", "--yes")
        self._log("rollback", outcome)
        if "there is no earlier version" not in outcome.stderr:
            assert outcome.code == 0
            assert self.site.declared().code in were_healthy
            self._check_runs(self.site.declared())

    def back_up(self):
        print(f"backup of {self.site.declared()} with {self.site.running()}")
        self.backup = self.site.back_up()
        if self.rng.random() < 0.5:
            self.restore()

    def restore(self):
        if self._log("restore", self.site.restore(self.backup)) == 0:
            assert self.site.declared().works
            assert self.site.declared().code in self.site.serving()
        else:
            assert "rollback" not in self.site.options
            assert not self.site.declared().works


@pytest.mark.parametrize("seed", range(9))
def test_random_commands_report_what_runs_and_return_only_to_healthy_versions(monkeypatch, seed):
    operator = Operator(monkeypatch, seed)
    for _ in range(20):
        operator.step()


# --- repeated commands ----------------------------------------------------------------------------


@pytest.mark.parametrize(("behaviour", "code"), [("hangs", 1), ("slow", 0)])
@pytest.mark.parametrize("command", ["run", "apply", "start"])
def test_a_repeat_reports_the_open_trial(monkeypatch, tmp_path, command, behaviour, code):
    site = running_first(monkeypatch, *ROLLBACK)
    site.begin(Release(2, behaviour))
    file = tmp_path / "web.toml"
    file.write_text(
        f'[web]\ncommand = "x 2 {behaviour}"\non-failure = "rollback"\n'
        'health = "127.0.0.1:1"\nhealthy-within = "15s"\n'
    )
    if command == "run":
        outcome = site.deploy(Release(2, behaviour))
    else:
        outcome = site.muster(command, str(file) if command == "apply" else "web")
    assert (outcome.code, "was rolled back" in outcome.stderr) == (code, bool(code))
    assert site.serving() == [1 if code else 2]


def test_a_remote_command_that_repeats_its_request_reports_the_trial(monkeypatch):
    site = running_first(monkeypatch, *ROLLBACK)
    outcomes = []

    def call(method, **params):
        result = site.ask(method, **params)
        if method == "programs.put":
            outcomes.append(result.outcome)
            if len(outcomes) == 1:
                raise OutcomeUnknown("the host has died")
        return result

    monkeypatch.setattr(Context.client, "call", call)
    monkeypatch.setattr("muster.client.target.Target.has_failover", True)
    monkeypatch.setattr("muster.control.cli.failover._await_host", lambda *_: None)
    assert site.deploy(Release(2, "hangs")).code == 1
    assert outcomes == ["changed", "unchanged"]


def test_a_restart_reports_the_trial_of_an_image_that_was_pulled_by_hand(monkeypatch):
    site = running_first(monkeypatch, "--image", "registry.example.org/shop")
    pulled = HostImage("2", "sha256:2", is_moved=True)
    site.hosts.look_up = lambda _, each: None if each.source == "digest" else pulled
    outcome = site.muster("restart", "web")
    assert (outcome.code, site.serving()) == (0, [1]), outcome.stderr
    assert "sha256:2" in site.muster("history", "web").out


# --- the last good version ------------------------------------------------------------------------


@pytest.mark.parametrize("unproven", [1, 7])
def test_a_rollback_skips_versions_that_were_replaced_before_their_verdict(monkeypatch, unproven):
    site = running_first(monkeypatch)
    for code in range(2, 2 + unproven):
        site.begin(Release(code, "hangs"))
    assert site.deploy(Release(20)).code == 0
    assert site.muster("rollback", "web").code == 0
    assert site.serving() == [1]


@pytest.mark.parametrize("code", [1, 2])
@pytest.mark.parametrize("options", [(), ROLLBACK, VOLUME, (*ROLLBACK, "--everywhere")])
def test_a_label_that_no_host_has_fails_and_never_becomes_good(monkeypatch, options, code):
    site = running_first(monkeypatch, *options)
    for _ in range(2):
        outcome = site.deploy(Release(code, label=TYPO))
        assert (outcome.code, f"lacks the label {TYPO}" in outcome.stderr) == (1, True)
    assert len(site.hosts.starts) == (3 if "--everywhere" in options else 1)
    assert "no host but" not in site.ask("programs.explain", name="web").note
    site.options = options or ROLLBACK
    assert site.deploy(Release(3, "crashes")).code == 1
    assert (site.declared(), set(site.serving())) == (Release(1), {1})


@pytest.mark.parametrize("host", HOSTS)
@pytest.mark.parametrize(("options", "replicas", "code"), [(DATA, 1, 1), ((), 3, 1), ((), 3, 2)])
def test_a_change_of_hosts_passes_once_it_has_moved(monkeypatch, options, replicas, code, host):
    site = running_first(monkeypatch, *options, replicas=replicas)
    assert site.deploy(Release(code), "--on", host).code == 0
    assert site.running()[host] == code


def test_a_mistyped_label_stops_no_instance_of_a_program_that_runs_everywhere(monkeypatch):
    site = running_first(monkeypatch, "--everywhere")
    for _ in range(2):
        outcome = site.deploy(Release(1, label=TYPO))
        assert (outcome.code, f"lacks the label {TYPO}" in outcome.stderr) == (1, True)
    site.hosts.elect()
    site.run(30.0)
    assert site.serving() == [1, 1, 1]
    assert site.muster("drain", "h0").code == 0
    assert site.deploy(Release(1), "--on", "h1").code == 0
    site.run(10.0)
    assert (site.running(), len(site.hosts.starts)) == ({"h1": 1}, 3)


def test_an_earlier_crash_does_not_fail_a_change_of_options(monkeypatch):
    site = running_first(monkeypatch, *ROLLBACK)
    ((host, process),) = site.hosts.running()
    site.hosts._exit(host, host.machine, process, 1)
    site.run(5.0)
    assert site.deploy(Release(1, replicas=2)).code == 0
    assert site.serving() == [1, 1]


def test_a_rollback_keeps_a_directory_that_was_appended(monkeypatch):
    site = running_first(monkeypatch, *DATA)
    assert site.deploy(Release(2), "--data", "/srv/more").code == 0
    outcome = site.muster("rollback", "web", "--yes")
    assert outcome.out == "web returns to version 1, and its volume keeps /srv/more\n"
    assert site.ask("programs.data").programs[0].directories == ["/srv/web", "/srv/more"]
    assert site.serving() == [1]


def test_a_rollback_to_a_version_without_the_volume_names_the_command_for_that(monkeypatch):
    site = running_first(monkeypatch)
    assert site.deploy(Release(2), *DATA).code == 0
    assert "muster run --replace --data /srv/web" in site.muster("rollback", "web", "--yes").stderr
    assert site.serving() == [2]


# --- scaling, draining and restoring during a trial -----------------------------------------------


@pytest.mark.parametrize("behaviour", ["crashes", "hangs"])
def test_scaling_down_a_paused_rollout_keeps_a_healthy_instance(monkeypatch, behaviour):
    site = running_first(monkeypatch, replicas=3)
    assert site.deploy(Release(2, behaviour, replicas=3)).code == 1
    assert site.deploy(Release(2, behaviour)).code == 1
    site.run(20.0)
    site.hosts.elect()
    site.run(20.0)
    assert site.serving() == [1]
    assert site.deploy(Release(3)).code == 0
    assert list(site.running().values()) == [3]


def test_the_rollback_of_a_smaller_version_leaves_the_healthy_instance_alone(monkeypatch):
    site = running_first(monkeypatch, *ROLLBACK, replicas=3)
    first_epochs = set(site.hosts.healthy)
    assert site.deploy(Release(2, "hangs")).code == 1
    assert site.serving() == [1, 1, 1]
    assert first_epochs & {process.epoch for _, process in site.hosts.running()}


def test_a_rollout_says_that_the_hosts_for_its_snapshot_are_drained(monkeypatch):
    site = Deployments(monkeypatch, *VOLUME)
    site.run(5.0)
    for host in HOSTS[1:]:
        assert site.muster("drain", host).code == 0
    assert site.deploy(Release(1)).code == 0
    outcome = site.deploy(Release(2))
    assert (outcome.code, site.serving()) == (1, [1])
    assert "for the rollback (h1, h2: the host is drained)" in outcome.stderr


@pytest.mark.parametrize(("pause_s", "is_off"), [(0.0, False), (30.0, False), (30.0, True)])
def test_a_volume_leaves_a_drained_host_although_its_replica_is_on_one(
    monkeypatch, pause_s, is_off
):
    site = running_first(monkeypatch, *VOLUME)
    hosts = site.hosts
    (home,) = site.running()
    (free,) = (hosts.names[x.node] for x in hosts.hosts if "web" not in hosts.disks[x.node])
    (replica,) = set(HOSTS) - {home, free}
    assert site.muster("drain", replica).code == 0
    if is_off:
        hosts.end_worker(next(x for x in hosts.hosts if hosts.names[x.node] == replica))
    site.run(pause_s)
    assert sum("web" in disk for disk in hosts.disks.values()) == 2, "a reboot needs no transfer"
    outcome = site.muster("drain", home)
    assert (outcome.code, list(site.running())) == (0, [free]), outcome.stderr


@pytest.mark.parametrize(("full_hosts", "code"), [(1, 2), (2, 1)])
def test_a_rollout_needs_only_one_custodian_with_free_space(monkeypatch, full_hosts, code):
    site = running_first(monkeypatch, *VOLUME)
    hosts = site.hosts
    full = [each.node for each in hosts.hosts if not each.processes][:full_hosts]
    take = hosts._take

    def take_unless_full(sender, node, snapshot):
        if node not in full:
            return take(sender, node, snapshot)
        before = sender.replicas.get(node, SentReplica(node))
        sender.replicas[node] = replace(before, why_not="its disk is full")
        hosts._report(sender.host)
        return False

    hosts._take = take_unless_full
    site.run(30.0)
    outcome = site.deploy(Release(2))
    assert site.serving() == [code]
    assert (outcome.code == 0) if code == 2 else ("its disk is full" in outcome.stderr)


def test_a_slow_copy_to_a_second_custodian_does_not_keep_the_program_down(monkeypatch):
    site = running_first(monkeypatch, *VOLUME)
    site.begin(Release(2, "hangs"))
    site.run(3.0)
    site.hosts._hand_over = lambda *_: None
    outcome = site.deploy(Release(3, "crashes"))
    assert (outcome.code, "version 3 of web has failed" in outcome.stderr) == (1, True)
    assert site.hosts.starts[-2:] == [(3, {1}), (1, {1})]


@pytest.mark.parametrize("host", HOSTS)
@pytest.mark.parametrize(("behaviour", "code"), [("hangs", 1), ("slow", 2)])
def test_a_drain_waits_for_the_verdict_on_a_volume(monkeypatch, behaviour, code, host):
    site = running_first(monkeypatch, *VOLUME)
    site.begin(Release(2, behaviour))
    site.run(2.0 if behaviour == "hangs" else 0.0)
    outcome = site.muster("drain", host)
    assert (outcome.code, "web is on trial" in outcome.stderr) == (0, True), outcome.stderr
    assert (site.serving(), host in site.running()) == ([code], False)


@pytest.mark.parametrize(
    ("options", "replicas", "wait_s"), [(VOLUME, 1, 0.0), (VOLUME, 1, 5.0), ((), 2, 30.0)]
)
def test_a_restore_brings_back_the_good_version(monkeypatch, options, replicas, wait_s):
    site = running_first(monkeypatch, *options, replicas=replicas)
    site.begin(Release(2, "hangs", replicas))
    site.run(wait_s)
    backup = site.back_up()
    assert "unfinished rollouts: web" in backup.contents.summary()
    outcome = site.restore(backup)
    assert (outcome.code, "version 1 comes back" in outcome.stderr) == (0, True)
    assert site.hosts.starts[-1] == (1, {1} if options else set())
    again = site.muster("restore", "backup")
    assert (again.code, "is restored already" in again.stderr) == (0, True)
    assert "later data were kept" in again.stderr
    assert "to go back to the backup" in again.stderr


@pytest.mark.parametrize("options", [(), VOLUME])
def test_a_restore_names_the_way_out_if_the_registry_has_lost_a_digest(monkeypatch, options):
    site = running_first(monkeypatch, *options, "--image", "registry.example.org/shop")
    hosts = site.hosts
    perform = hosts._do

    def without_old_image(host, machine, effect):
        if isinstance(effect, TryFit) and effect.check.task.container.digest != "sha256:2":
            fit = Fit("web", effect.check.version, "cannot pull", asked=effect.check.asked)
            hosts.heap.at(0.01, hosts._deliver, host, machine, fit)
        else:
            perform(host, machine, effect)

    site.run(30.0)
    backup = site.back_up()
    hosts._do = without_old_image
    hosts.look_up = lambda _, each: HostImage("2", "sha256:2") if each.source == "pull" else None
    outcome = site.restore(backup)
    assert (outcome.code, "--pull" in outcome.stderr) == (1, True)
    assert site.deploy(Release(1), "--pull").code == 0
    assert hosts.starts[-1] == (1, {1} if options else set())


@pytest.mark.parametrize("seed", range(4))
def test_a_backup_never_takes_the_volume_of_a_trial_that_has_just_begun(monkeypatch, seed):
    site = running_first(monkeypatch, *VOLUME, seed=seed)
    for code in (2, 3):
        site.begin(Release(code, "hangs"))
        assert site.back_up().volumes["web"].home not in site.running()


def test_a_restore_keeps_a_version_that_passed_its_trial_during_the_backup(monkeypatch):
    site = running_first(monkeypatch, *VOLUME)
    site.begin(Release(2, "slow"))
    outcome = site.restore(site.back_up(takes_s=30.0))
    assert (outcome.code, "may have migrated" in outcome.stderr) == (0, True)
    assert site.serving() == [2]


@pytest.mark.parametrize("behaviour", ["crashes", "hangs"])
def test_a_restore_ends_when_a_version_that_had_failed_fails_again(monkeypatch, behaviour):
    site = running_first(monkeypatch, *DATA)
    assert site.deploy(Release(2, behaviour)).code == 1
    outcome = site.restore(site.back_up())
    assert (outcome.code, "version 2 had failed; it stays" in outcome.stderr) == (1, True)
