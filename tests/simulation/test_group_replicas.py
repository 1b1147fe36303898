"""Groups with `replicas`, with the real commands, scheduler and worker's machine.

The hosts keep the ledger: where migrations and jobs run, and which version each member has.
"""

from __future__ import annotations

import random
from collections import Counter

import pytest
from msgspec.structs import replace

from muster_protocol.base import features
from muster_protocol.programs import exchange
from muster_protocol.programs.exchange import (
    Described,
    HealthChecked,
    MemberPhase,
    MemberRun,
    MemberState,
)
from muster_protocol.programs.member_jobs import jobs_of
from muster_protocol.store.versions import MemberVersion
from muster_simulator.machines.volumes import VolumeHosts
from testkit import deployments

SETTLED = MemberPhase.RUNNING, MemberPhase.DONE

GROUP = """\
[web]
healthy-within = "30s"
{head}
[[web.members]]
name = "migrate"
migration = true
command = "x {tag} {migrate}"
[[web.members]]
name = "app"
replicas = {apps}
route = "shop.test:8000"
command = "x {tag} {app}"
[[web.members]]
name = "worker"
replicas = {workers}
restart = "alone"
command = "x {tag} 1"
[[web.members]]
name = "nightly"
cron = "0 3 * * *"
command = "x {tag} 2"
"""


class GroupHosts(deployments.LedgerHosts):
    """A member's command is `x TAG SECONDS`: it is up, or has ended, after so long. With a negative
    time, it fails then."""

    _write = VolumeHosts._write
    _launch = VolumeHosts._launch
    _deliver = VolumeHosts._deliver

    def __init__(self, seed):
        self.groups = {}
        self.migrated = set()
        self.started = Counter()
        self.runs = {}
        """The slot of each run of the nightly job."""
        self.fewest = 0
        super().__init__(seed)

    def _run_process(self, host, machine, process, run):
        self._follow(host, machine, run)

    def _do(self, host, machine, effect):
        if isinstance(effect, exchange.ReplaceMembers):
            self._follow(host, machine, effect.run)
        else:
            VolumeHosts._do(self, host, machine, effect)

    def _follow(self, host, machine, run):
        before, states = self.groups.get(run.epoch, (run, {}))
        kept = {
            name: each
            for name, each in states.items()
            if each.digest == run.digests.members.get(name)
            if each.phase is not MemberPhase.FAILED or run.version == before.version
        }
        self.groups[run.epoch] = run, kept
        self.runs |= {order.run: run.slot for order in run.runs.values()}
        self._start_next(host, machine, run.epoch)

    def _start_next(self, host, machine, epoch):
        run, states = self.groups[epoch]
        members = []
        for task in (each for each in run.task.members if each.schedule is None):
            digest = run.digests.members[task.name]
            state = MemberState(task.name, MemberPhase.WAITING, digest=digest, version=run.version)
            state = replace(state, is_migration=task.is_migration, ending="ended")
            if task.name not in states and all(each.phase in SETTLED for each in members):
                self._check_start(run, task)
                started = states[task.name] = replace(state, phase=MemberPhase.STARTING)
                takes_s = abs(float(task.command[2]))
                self.heap.at(takes_s, self._up, host, machine, epoch, task, started)
            members.append(states.get(task.name, state))
        runs = tuple(
            MemberRun(name, run.runs[name].run, code=0) if name in run.runs else MemberRun(name)
            for name in jobs_of(run.task)
        )
        described = Described(epoch, run.version, tuple(members), runs=runs)
        self.heap.at(0.0, self._deliver, host, machine, described)
        if all(each.phase in SETTLED for each in members):
            self.heap.at(0.01, self._deliver, host, machine, HealthChecked(epoch, ""))
        self.fewest = min(self.fewest, len(self.tags("app")))

    def _check_start(self, run, task):
        self.started[task.name, run.slot] += 1
        if task.name == "migrate":
            assert not self.tags("migrate", MemberPhase.STARTING), "two migrations at once"
        elif task.command[1] != "0":
            assert task.command[1] in self.migrated, f"{run.slot} runs ahead of its migration"

    def _up(self, host, machine, epoch, task, started):
        _, states = self.groups[epoch]
        if states.get(task.name) is started and epoch in host.processes:
            phase = MemberPhase.DONE if task.once else MemberPhase.RUNNING
            phase = MemberPhase.FAILED if float(task.command[2]) < 0 else phase
            states[task.name] = replace(started, phase=phase, serves=phase is MemberPhase.RUNNING)
            if phase is MemberPhase.DONE:
                self.migrated.add(task.command[1])
            self._start_next(host, machine, epoch)

    def tags(self, member, phase=MemberPhase.RUNNING):
        """The tag of a member in each slot where it has this phase."""
        groups = filter(None, (self.groups.get(process.epoch) for _, process in self.running()))
        return {
            run.slot: task.command[1]
            for run, states in groups
            for task in run.task.members
            if task.name == member and member in states and states[member].phase is phase
        }

    def host_of(self, slot):
        node = self.stored().allocations["web", slot].record.node
        return next(host for host in self.hosts if host.node == node)


class Stack(deployments.Deployments):
    def __init__(self, monkeypatch, directory, head="", seed=1):
        monkeypatch.setattr(deployments, "LedgerHosts", GroupHosts)
        super().__init__(monkeypatch, seed=seed)
        self.file = directory / "web.toml"
        self.head = head
        self.run(1.0)

    def apply(self, tag, *, migrate=4, app=2, apps=3, workers=1, more=""):
        times = {"tag": tag, "migrate": migrate, "app": app}
        text = GROUP.format(head=f"{self.head}\n{more}", apps=apps, workers=workers, **times)
        self.file.write_text(text)
        return self.muster("apply", "--yes", str(self.file))

    def begin(self, tag, **options):
        """Apply, and interrupt the command as soon as it waits."""

        def interrupt(_seconds):
            raise KeyboardInterrupt

        with pytest.MonkeyPatch.context() as patch:
            patch.setattr("muster.scheduler.commands.waiting.time.sleep", interrupt)
            assert self.apply(tag, **options).code == 130

    def deployed(self, **options):
        """Deploy the tag 1, and begin to count."""
        done = self.apply(1, **options)
        assert done.code == 0, done
        self.hosts.fewest = len(self.hosts.tags("app"))
        self.hosts.started.clear()
        return self

    def until(self, condition, within_s=120.0):
        heap = self.hosts.heap
        heap.run_until(heap.now + within_s, condition)
        assert condition(), self.muster("ps", "web").out

    def apps(self):
        return "".join(self.hosts.tags("app").get(slot, "-") for slot in "012")


def test_a_release_migrates_once_and_then_updates_one_slot_after_the_other(monkeypatch, tmp_path):
    stack = Stack(monkeypatch, tmp_path).deployed()
    assert (stack.apps(), stack.hosts.tags("worker")) == ("111", {"0": "1"})
    stack.hosts.heap.at(3.0, stack.hosts.elect)
    assert stack.apply(2).code == 0
    assert (stack.apps(), stack.hosts.fewest) == ("222", 2)
    assert list(stack.hosts.started.elements()) == [
        *(("migrate", "0"), ("app", "0"), ("worker", "0"), ("app", "1"), ("app", "2"))
    ]
    lines = stack.muster("ps", "web").out.splitlines()
    assert "migrate, app, worker, nightly" in lines[1]
    assert lines[2].endswith(" app")


@pytest.mark.slow
def test_scaling_starts_only_the_new_members(monkeypatch, tmp_path):
    stack = Stack(monkeypatch, tmp_path).deployed(apps=1)
    for apps, workers in ((2, 1), (3, 2), (3, 3), (2, 1), (1, 1)):
        done = stack.apply(1, apps=apps, workers=workers)
        assert done.code == 0, done
        assert "it restarts" not in done.out
        stack.run(5.0)
        assert (len(stack.hosts.tags("app")), len(stack.hosts.tags("worker"))) == (apps, workers)
    assert "  member app: replicas: 2 -> 1\n" in done.out
    assert stack.hosts.started == {(name, slot): 1 for name in ("app", "worker") for slot in "12"}


@pytest.mark.slow
def test_a_restart_of_a_member_and_a_run_concern_only_their_slots(monkeypatch, tmp_path):
    stack = Stack(monkeypatch, tmp_path).deployed(workers=2)
    assert stack.muster("restart", "web/worker").code == 0
    assert stack.muster("restart", "web/app").code == 0
    assert stack.muster("start", "web/nightly").code == 0
    stack.run(5.0)
    expected = [("worker", "0"), ("worker", "1"), *(("app", slot) for slot in "012")]
    assert list(stack.hosts.started.elements()) == expected
    assert (list(stack.hosts.runs.values()), stack.hosts.fewest) == (["0"], 2)


@pytest.mark.slow
@pytest.mark.parametrize("fault", [{"migrate": -3}, {"app": -1}, {"app": 10**6}], ids=str)
def test_a_failed_release_leaves_the_others_alone_even_without_slot_0(monkeypatch, tmp_path, fault):
    stack = Stack(monkeypatch, tmp_path).deployed()
    assert stack.apply(2, **fault).code == 1
    stack.hosts.reboot(stack.hosts.host_of("0"), 90.0)
    stack.run(80.0)
    assert (stack.apps(), stack.hosts.fewest) == ("-11", 2)
    stack.run(30.0)
    assert stack.apply(3).code == 0
    assert (stack.apps(), stack.hosts.fewest) == ("333", 2)


@pytest.mark.slow
def test_a_rollback_restarts_only_slot_0(monkeypatch, tmp_path):
    stack = Stack(monkeypatch, tmp_path, 'on-failure = "rollback"').deployed()
    assert stack.apply(2, migrate=-3).code == 1
    stack.run(20.0)
    assert (stack.apps(), {slot for _, slot in stack.hosts.started}) == ("111", {"0"})


@pytest.mark.slow
def test_slot_0_takes_the_host_of_the_last_slot_if_none_is_free(monkeypatch, tmp_path):
    stack = Stack(monkeypatch, tmp_path).deployed()
    last = stack.hosts.host_of("2")
    stack.hosts.reboot(stack.hosts.host_of("0"), 200.0)
    stack.run(60.0)
    assert (stack.apps(), stack.hosts.host_of("0")) == ("11-", last)
    assert stack.apply(2).code == 0
    assert (stack.apps(), stack.hosts.fewest) == ("22-", 1)
    stack.until(lambda: stack.apps() == "222", 200.0)


@pytest.mark.slow
def test_the_others_follow_a_migration_whose_host_has_died(monkeypatch, tmp_path):
    stack = Stack(monkeypatch, tmp_path).deployed()
    monkeypatch.setattr("muster_protocol.scheduler.plan.Plan._displace", lambda _: None)
    stack.begin(2, app=10)
    stack.until(lambda: stack.hosts.stored().rollout("web").is_migrated and stack.apps() == "-11")
    stack.hosts.reboot(stack.hosts.host_of("0"), 1000.0)
    stack.hosts.elect()
    stack.until(lambda: stack.apps() == "-22")


@pytest.mark.slow
def test_a_lost_slot_waits_for_the_migration_and_does_not_hold_it_up(monkeypatch, tmp_path):
    stack = Stack(monkeypatch, tmp_path).deployed()
    assert stack.apply(2, migrate=-3).code == 1
    stack.hosts.reboot(stack.hosts.host_of("1"), 5.0)
    stack.run(60.0)
    assert stack.apps() == "--1"
    assert "once instance 0 has migrated" in stack.muster("ps", "web").out
    assert stack.apply(3).code == 0
    assert stack.apps() == "333"


@pytest.mark.slow
@pytest.mark.parametrize("slot", "012")
def test_a_release_overtakes_an_order_that_is_on_its_way(monkeypatch, tmp_path, slot):
    stack = Stack(monkeypatch, tmp_path).deployed()
    stack.begin(2)
    stack.until(lambda: ("web", slot) in stack.hosts.stored().updates)
    host = stack.hosts.host_of(slot)
    host.is_cut = True
    stack.begin(3)
    host.is_cut = False
    stack.until(lambda: stack.apps() == "333")
    assert stack.hosts.fewest == 2


def test_an_earlier_cluster_refuses_the_counts(monkeypatch, tmp_path):
    stack = Stack(monkeypatch, tmp_path)
    older = stack.hosts.registry.version = features.GROUP_REPLICAS.cluster_version - 1
    node = stack.daemon.node
    node.cluster_version = lambda: older
    node.store().configuration = None
    node.speakers = lambda _: [MemberVersion("h1", older)]
    done = stack.apply(1)
    assert done.code != 0
    assert "needs cluster version 8, but the cluster uses 7" in done.stderr
    assert stack.apply(1, apps=1).code == 0


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(12))
def test_releases_in_a_row_take_down_one_instance_at_a_time(monkeypatch, tmp_path, seed):
    rng = random.Random(seed)
    stack = Stack(monkeypatch, tmp_path, seed=seed).deployed()
    for tag in range(2, 9):
        stack.begin(tag, **rng.choice([{}, {}, {"migrate": -2}, {"app": -1}]))
        if rng.random() < 0.5:
            stack.hosts.heap.at(rng.uniform(0.0, 20.0), stack.hosts.elect)
        stack.run(rng.uniform(0.0, 35.0))
    assert stack.apply(9).code == 0
    assert (stack.apps(), stack.hosts.fewest) == ("999", 2)


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(12))
def test_no_fault_lets_a_slot_overtake_its_migration(monkeypatch, tmp_path, seed):
    """`GroupHosts` checks each start."""
    rng = random.Random(seed)
    head = rng.choice(("", 'on-failure = "rollback"'))
    stack = Stack(monkeypatch, tmp_path, head, seed)
    hosts = stack.hosts
    for tag in range(1, 9):
        stack.begin(
            tag,
            apps=rng.choice((2, 3, 3)),
            workers=rng.randint(1, 2),
            more=rng.choice(("", "", 'needs-mount = "/"')),  # this restarts whole instances
            **rng.choice([{}, {}, {"migrate": 15}, {"migrate": -2}, {"app": -1}]),
        )
        for _ in range(rng.randint(1, 3)):
            stack.run(rng.uniform(0.0, 15.0))
            if rng.random() < 0.5:
                hosts.elect()
            elif (host := rng.choice(hosts.hosts)).machine is not None:
                hosts.reboot(host, rng.choice((2.0, 20.0, 60.0)))
    stack.run(70.0)
    done = stack.apply(9, workers=2)
    assert done.code == 0, done
    assert (stack.apps(), hosts.tags("worker")) == ("999", {"0": "9", "1": "9"})
