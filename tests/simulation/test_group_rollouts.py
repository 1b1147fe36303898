"""Rollouts over several hosts, and past running migrations, with the real commands and scheduler.

The hosts keep the ledger: which members work, and which migrations were cut short.
"""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from muster_protocol.programs import exchange, rollouts
from muster_protocol.programs.exchange import Described, HealthChecked, MemberPhase, MemberState
from muster_simulator.machines.volumes import VolumeHosts
from testkit import deployments

SETTLED = MemberPhase.RUNNING, MemberPhase.DONE


class SlowHosts(deployments.LedgerHosts):
    """A member's command is `x TAG SECONDS`: it is up, or has migrated, after so long. The tag
    `bad` fails then. These workers replace a member whenever the leader says so."""

    _write = VolumeHosts._write
    _launch = VolumeHosts._launch
    _deliver = VolumeHosts._deliver

    def __init__(self, seed):
        self.groups = {}
        self.steps = []
        self.fewest = 3
        super().__init__(seed)

    def _run_process(self, host, machine, process, run):
        self.heap.at(0.02, self._deliver, host, machine, HealthChecked(run.epoch, ""))
        self._follow(host, machine, run)

    def _do(self, host, machine, effect):
        if isinstance(effect, exchange.ReplaceMembers):
            self._follow(host, machine, effect.run)
        else:
            VolumeHosts._do(self, host, machine, effect)

    def _follow(self, host, machine, run):
        _, states = self.groups.get(run.epoch, (None, {}))
        digests = run.digests.members
        kept = {name: each for name, each in states.items() if each.digest == digests.get(name)}
        self.groups[run.epoch] = run, kept
        self._start_next(host, machine, run.epoch)

    def _start_next(self, host, machine, epoch):
        run, states = self.groups[epoch]
        members = []
        for task in run.task.members:
            digest = run.digests.members[task.name]
            state = MemberState(task.name, MemberPhase.WAITING, digest=digest, version=run.version)
            state = replace(state, is_migration=task.is_migration, ending="ended")
            if task.name not in states and all(each.phase in SETTLED for each in members):
                started = states[task.name] = replace(state, phase=MemberPhase.STARTING)
                self.steps += [f"begin {task.command[1]}"] * task.once
                is_done = task.once and f"end {task.command[1]}" in self.steps
                takes_s = 1.0 if is_done else float(task.command[2])
                self.heap.at(takes_s, self._up, host, machine, epoch, task, started)
            members.append(states.get(task.name, state))
        self.heap.at(0.01, self._deliver, host, machine, Described(epoch, run.version, (*members,)))
        self.fewest = min(self.fewest, len(self.working()))

    def _up(self, host, machine, epoch, task, started):
        _, states = self.groups[epoch]
        if states.get(task.name) is started and epoch in host.processes:
            phase = MemberPhase.DONE if task.once else MemberPhase.RUNNING
            phase = MemberPhase.FAILED if task.command[1] == "bad" else phase
            states[task.name] = replace(started, phase=phase)
            self.steps += [f"end {task.command[1]}"] * task.once
            self._start_next(host, machine, epoch)

    def working(self):
        """The tag of the last member, on each host where all members work."""
        groups = (self.groups.get(process.epoch) for _, process in self.running())
        return sorted(
            run.task.members[-1].command[1]
            for run, states in filter(None, groups)
            if sum(each.phase in SETTLED for each in states.values()) == len(run.task.members)
        )


class Stack(deployments.Deployments):
    def __init__(self, monkeypatch, directory, head="", seed=1):
        monkeypatch.setattr(deployments, "LedgerHosts", SlowHosts)
        super().__init__(monkeypatch, seed=seed)
        self.file = directory / "web.toml"
        self.head = head

    def apply(self, app, *, migrate="", more="", key="migration"):
        members = ['name = "db"\ncommand = "x 0 1"', f'name = "app"\ncommand = "x {app}"']
        if migrate:
            members.insert(1, f'name = "migrate"\n{key} = true\ncommand = "x {migrate}"')
        tables = "".join(f"[[web.members]]\n{member}\n" for member in members)
        self.file.write_text(f"[web]\n{self.head}\n{more}\n{tables}")
        return self.muster("apply", "--yes", str(self.file))

    def begin(self, command):
        """Run a command, and interrupt it as soon as it waits."""

        def interrupt(_seconds):
            raise KeyboardInterrupt

        with pytest.MonkeyPatch.context() as patch:
            patch.setattr("muster.scheduler.commands.waiting.time.sleep", interrupt)
            assert command().code == 130


def test_members_are_replaced_on_one_host_after_the_other(monkeypatch, tmp_path):
    stack = Stack(monkeypatch, tmp_path, "everywhere = true")
    assert stack.apply("1 2").code == 0
    stack.hosts.fewest = 3
    stack.hosts.heap.at(4.0, stack.hosts.elect)
    assert stack.apply("2 2").code == 0
    assert stack.muster("restart", "web/app").code == 0
    assert (stack.hosts.working(), stack.hosts.fewest) == (["2"] * 3, 2)


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(6))
def test_bad_releases_in_a_row_cost_one_host(monkeypatch, tmp_path, seed):
    stack = Stack(monkeypatch, tmp_path, "everywhere = true", seed)
    assert stack.apply("1 2").code == 0
    stack.hosts.fewest = 3
    for seconds in range(1, 6):
        assert stack.apply(f"bad {seconds}").code == 1
        stack.run(20.0)
    assert stack.hosts.working() == ["1"] * 2
    assert stack.apply("2 2").code == 0
    assert (stack.hosts.working(), stack.hosts.fewest) == (["2"] * 3, 2)


def test_instances_leave_excluded_hosts_one_after_the_other(monkeypatch):
    monkeypatch.setattr(deployments, "HOSTS", ("h0", "h1", "h2", "h3"))
    cluster = deployments.Deployments(monkeypatch)
    release = deployments.Release(1, replicas=2)
    assert cluster.deploy(release, "--on", "h0", "--on", "h1").code == 0
    assert cluster.deploy(release, "--on", "h2,h3", "--detach").code == 0
    for _ in range(600):
        cluster.run(0.05)
        assert cluster.serving()
        assert len(cluster.hosts.leader.director.outcome.leaving) <= 1
    assert sorted(cluster.running()) == ["h2", "h3"]


def migrating(monkeypatch, directory, takes_s=90, head="", key="migration"):
    stack = Stack(monkeypatch, directory, head)
    assert stack.apply("1 1").code == 0
    stack.begin(lambda: stack.apply("2 1", migrate=f"2 {takes_s}", key=key))
    stack.run(5.0)
    assert stack.hosts.steps == ["begin 2"]
    return stack


WHOLE = 'needs-mount = "/"'
CHANGES = {
    "release": lambda stack: stack.apply("3 1", migrate="3 1"),
    "release of all": lambda stack: stack.apply("3 1", migrate="3 1", more=WHOLE),
    "release without it": lambda stack: stack.apply("3 1", more=WHOLE),
    "secret": lambda stack: stack.apply("2 1", migrate="2 90", more='secret = "key=web.toml"'),
    "restart": lambda stack: stack.muster("restart", "web"),
    "restart of a member": lambda stack: stack.muster("restart", "web/db"),
    "rollback": lambda stack: stack.muster("rollback", "web", "--yes"),
    "move": lambda stack: stack.muster("move", "web"),
}


@pytest.mark.parametrize(
    "change", [pytest.param(n, marks=[pytest.mark.slow] * (n != "release")) for n in CHANGES]
)
def test_a_change_waits_for_a_running_migration_and_says_so(monkeypatch, tmp_path, change):
    stack = migrating(monkeypatch, tmp_path)
    stack.hosts.heap.at(20.0, stack.hosts.elect)
    began = stack.hosts.heap.now
    done = CHANGES[change](stack)
    assert (done.code, stack.hosts.steps[:2]) == (0, ["begin 2", "end 2"]), done
    assert stack.hosts.heap.now - began > 80.0
    assert "waits for its running migration migrate" in done.out + done.stderr


def test_a_release_waits_for_a_member_with_once(monkeypatch, tmp_path):
    stack = migrating(monkeypatch, tmp_path, takes_s=30, key="once")
    assert stack.apply("3 1", migrate="3 1", key="once").code == 0
    assert stack.hosts.steps == ["begin 2", "end 2", "begin 3", "end 3"]


@pytest.mark.slow
def test_a_hung_member_with_once_holds_up_no_rollback(monkeypatch, tmp_path):
    head = 'on-failure = "rollback"\nhealthy-within = "15s"'
    stack = migrating(monkeypatch, tmp_path, takes_s=10**6, head=head, key="once")
    stack.run(60.0)
    assert stack.hosts.working() == ["1"]


@pytest.mark.slow
def test_an_automatic_rollback_waits_for_a_late_migration(monkeypatch, tmp_path):
    head = 'on-failure = "rollback"\nhealthy-within = "15s"'
    stack = migrating(monkeypatch, tmp_path, head=head)
    stack.run(120.0)
    assert (stack.hosts.steps, stack.hosts.working()) == (["begin 2", "end 2"], ["1"])


@pytest.mark.slow
def test_a_hung_migration_holds_up_no_stop_and_no_release_for_ever(monkeypatch, tmp_path):
    monkeypatch.setattr(rollouts, "MIGRATION_WAIT_S_MAX", 60.0)
    stack = migrating(monkeypatch, tmp_path, takes_s=10**6)
    assert stack.muster("stop", "web").code == 0
    stack.begin(lambda: stack.muster("start", "web"))
    stack.run(10.0)
    assert stack.apply("3 1", migrate="3 1").code == 0
    assert stack.hosts.steps == ["begin 2", "begin 2", "begin 3", "end 3"]
