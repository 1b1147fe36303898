"""Deployments of a group, with the real commands, handlers, scheduler and worker's machine."""

from __future__ import annotations

import json
import random
from collections import Counter

import pytest

from muster_protocol.base import features
from muster_protocol.programs import exchange
from muster_protocol.programs.exchange import Described, HealthChecked, MemberPhase, MemberState
from muster_protocol.programs.reasons import Code
from muster_protocol.programs.wording import say
from muster_simulator.machines.volumes import VolumeHosts
from testkit import deployments

NAMES = ("db", "app", "proxy")
ROLLBACK = 'on-failure = "rollback"\n'
MAILER = '[[web.members]]\nname = "mailer"\ncommand = "x hangs"\nrestart = "alone"\n'
VOLUME = 'data = "/srv/web"\n'


class GroupHosts(deployments.LedgerHosts):
    """A member's command is `x TAG`. The tags `hangs`, `fails` and `refused` do not work."""

    _write = VolumeHosts._write
    _launch = VolumeHosts._launch
    _deliver = VolumeHosts._deliver

    def __init__(self, seed):
        self.started = Counter()
        self.order = None
        self.states = {}
        super().__init__(seed)
        self.registry.version = features.MEMBERS.cluster_version

    def _run_process(self, host, machine, process, run):
        self.states = {}
        self.heap.at(0.02, self._deliver, host, machine, HealthChecked(run.epoch, ""))
        self._follow(host, machine, run)

    def _do(self, host, machine, effect):
        if isinstance(effect, exchange.ReplaceMembers):
            self._follow(host, machine, effect.run)
        elif isinstance(effect, exchange.TryFit) and "refused" in tags_of(effect.check).values():
            self.heap.at(0.01, self._deliver, host, machine, effect.check.reply("no such image"))
        else:
            VolumeHosts._do(self, host, machine, effect)

    def _follow(self, host, machine, run):
        self.order = run
        phases = {"hangs": MemberPhase.STARTING, "fails": MemberPhase.FAILED}
        for name, tag in tags_of(run).items():
            digest = run.digests.members[name]
            if name not in self.states or self.states[name].digest != digest:
                self.started[name] += 1
                phase = phases.get(tag, MemberPhase.RUNNING)
                self.states[name] = MemberState(
                    name, phase, digest=digest, version=run.version, ending="ended"
                )
        described = Described(run.epoch, run.version, tuple(self.states.values()))
        self.heap.at(0.01, self._deliver, host, machine, described)


def tags_of(order):
    return {each.name: each.command[1] for each in order.task.members}


class Stack(deployments.Deployments):
    def __init__(self, monkeypatch, directory, head="", seed=1):
        monkeypatch.setattr(deployments, "LedgerHosts", GroupHosts)
        super().__init__(monkeypatch, seed=seed)
        self.file = directory / "web.toml"
        self.head = head
        assert self.apply().code == 0
        self.run(100.0)  # longer than the deadline, which must not count from the group's start
        self.started()

    def apply(self, **tags):
        tables = (f'[[web.members]]\nname = "{n}"\ncommand = "x {tags.get(n, 0)}"\n' for n in NAMES)
        self.file.write_text(f'[web]\nhealthy-within = "15s"\n{self.head}{"".join(tables)}')
        return self.muster("apply", "--yes", str(self.file))

    def started(self):
        """How often each member has started since the last call."""
        started = self.hosts.started
        self.hosts.started = Counter()
        return started


@pytest.mark.parametrize("seed", range(4))
@pytest.mark.slow
def test_only_changed_members_start_whatever_came_before(monkeypatch, tmp_path, seed):
    rng = random.Random(seed)
    stack = Stack(monkeypatch, tmp_path, ROLLBACK, seed)
    epoch = stack.hosts.order.epoch
    good = dict.fromkeys(NAMES, "0")
    for step in range(1, 15):
        if rng.random() < 0.4:
            stack.hosts.heap.at(rng.uniform(0.0, 3.0), stack.hosts.elect)
        names = rng.sample(NAMES, rng.randint(1, 2))
        tag = rng.choice((str(step), str(step), "hangs", "fails", "refused", "restart"))
        if tag == "restart":
            done = stack.muster("restart", *(f"web/{name}" for name in names))
        else:
            done = stack.apply(**good | dict.fromkeys(names, tag))
        if tag.isdecimal():
            good |= dict.fromkeys(names, tag)
        starts = {"hangs": 2, "fails": 2, "refused": 0}.get(tag, 1)
        assert done.code == (starts != 1), (tag, done)
        assert stack.started() == Counter(names * starts), (tag, done)
        assert (stack.hosts.order.epoch, tags_of(stack.hosts.order)) == (epoch, good)
        stack.run(rng.choice((0.0, 20.0)))
    stack.muster("rm", "web")
    stack.run(3.0)
    assert not stack.hosts.stored().updates


@pytest.mark.slow
def test_a_manual_rollback_is_in_place_and_a_restart_is_not(monkeypatch, tmp_path):
    stack = Stack(monkeypatch, tmp_path)
    assert "change web (this affects only app):" in stack.apply(app=1).out
    assert stack.muster("restart", "web/db").code == 0
    assert stack.muster("rollback", "web", "--yes").code == 0
    assert stack.started() == {"app": 2, "db": 1}
    assert stack.muster("restart", "web").code == 0
    assert stack.started() == Counter(NAMES)


@pytest.mark.slow
def test_a_rollback_with_data_stops_all_but_a_later_restart_is_not_gated(monkeypatch, tmp_path):
    stack = Stack(monkeypatch, tmp_path, VOLUME + ROLLBACK)
    done = stack.apply(app=1)
    assert "change web (it restarts):" in done.out
    assert "web has no health check" in done.stderr
    assert stack.started() == Counter(NAMES)
    assert stack.hosts.order.data.is_trial
    assert stack.muster("restart", "web/app").code == 0
    assert stack.started() == {"app": 1}
    assert not stack.hosts.order.data.is_trial


@pytest.mark.slow
def test_old_code_never_returns_to_data_that_a_replaced_member_has_had(monkeypatch, tmp_path):
    stack = Stack(monkeypatch, tmp_path, VOLUME)
    assert stack.apply(app="hangs").code == 1
    assert stack.started() == {"app": 1}
    stack.head += ROLLBACK
    done = stack.apply(app="fails")
    assert "gets no automatic rollback" in done.stderr
    assert "there is no rollback" in done.stderr
    assert tags_of(stack.hosts.order)["app"] == "fails"


@pytest.mark.slow
def test_an_updated_group_moves_with_its_new_version(monkeypatch, tmp_path):
    stack = Stack(monkeypatch, tmp_path, VOLUME)
    assert stack.apply(app=1).code == 0
    assert stack.muster("move", "web").code == 0
    assert stack.started() == {"db": 1, "app": 2, "proxy": 1}
    assert tags_of(stack.hosts.order)["app"] == "1"
    assert not stack.hosts.stored().updates


def test_an_earlier_cluster_version_restarts_the_whole_group(monkeypatch, tmp_path):
    async def no_upgrade(_node, _version):
        """As with `auto_upgrade = false`."""

    stack = Stack(monkeypatch, tmp_path)
    stack.hosts.registry.version = features.MEMBERS.cluster_version - 1
    monkeypatch.setattr(
        stack.daemon.node, "cluster_version", lambda: features.MEMBERS.cluster_version - 1
    )
    for module in ("scheduler.handlers.declarations", "store.handlers.stored_records"):
        monkeypatch.setattr(f"muster.{module}.until_cluster_version", no_upgrade)
    assert "(it restarts)" in stack.apply(app=1).out
    assert stack.started() == Counter(NAMES)
    assert "version 6" in stack.muster("restart", "web/app").stderr


@pytest.mark.slow
def test_a_side_member_fails_a_trial_but_holds_up_no_drain(monkeypatch, tmp_path):
    stack = Stack(monkeypatch, tmp_path)
    stack.hosts.registry.version = features.MEMBERS.cluster_version
    stack.file.write_text(stack.file.read_text() + MAILER)
    assert stack.muster("apply", "--yes", str(stack.file)).code == 1
    before = stack.hosts.order
    assert before.digests.side == (), "not all daemons know the field yet"
    stack.hosts.registry.version = features.SIDE_MEMBERS.cluster_version
    (row,) = json.loads(stack.muster("ps", "--json").stdout)["programs"]
    assert stack.muster("drain", row["copies"][0]["node"]).code == 0
    assert stack.hosts.order.epoch > before.epoch
    assert stack.hosts.order.digests.side == ("mailer",)


@pytest.mark.slow
def test_a_looping_side_member_fails_a_trial_in_a_minute_without_a_good_version(
    monkeypatch, tmp_path
):
    def run_process(hosts, host, machine, process, run):
        start(hosts, host, machine, process, run)
        looping = HealthChecked(run.epoch, say(Code.MEMBER_RESTARTS, ending="ended"), True)
        hosts.heap.at(0.03, hosts._deliver, host, machine, looping)

    stack = Stack(monkeypatch, tmp_path)
    stack.muster("rm", "web")
    stack.run(5.0)
    start = GroupHosts._run_process
    monkeypatch.setattr(GroupHosts, "_run_process", run_process)
    stack.file.write_text(stack.file.read_text().replace('healthy-within = "15s"', "") + MAILER)
    assert "not healthy within 60 s" in stack.muster("apply", "--yes", str(stack.file)).stderr


@pytest.mark.slow
def test_a_volume_marks_versions_only_once_all_hosts_would_keep_that(monkeypatch, tmp_path):
    stack = Stack(monkeypatch, tmp_path, f'{VOLUME}data-engine = "btrfs"\ndata-size = "1G"\n')
    for is_known in (False, True):
        stack.hosts.registry.version = features.SNAPSHOT_FILES.cluster_version - (not is_known)
        assert stack.apply(app=is_known).code == 0
        assert stack.hosts.order.marks_versions is is_known
