"""Members with a schedule, with the real commands, handlers, scheduler and worker's machine."""

from __future__ import annotations

import random

import pytest
from msgspec.structs import replace

from muster.health.alerts.program_ends import read_program
from muster_protocol.programs import exchange
from muster_protocol.programs.member_jobs import jobs_of, started_names
from muster_protocol.scheduler import member_runs
from muster_protocol.scheduler.overview import OverviewRequest, job_successes
from muster_protocol.scheduler.problems import problems_of_programs
from muster_simulator.machines.volumes import VolumeHosts
from testkit import deployments

pytestmark = pytest.mark.slow

FILE = """
[web]
email-to = "ops@example.org"
[[web.members]]
name = "db"
command = "db {db}"
[[web.members]]
name = "dump"
command = "dump"
zone = "UTC"
{dump}
[[web.members]]
name = "app"
command = "app {app}"
"""
YEARLY = 'cron = "@yearly"\n'
MINUTELY = 'cron = "* * * * *"\n'


class JobHosts(deployments.LedgerHosts):
    """Each run takes `takes_s`, and exits with `code`."""

    _write = VolumeHosts._write
    _launch = VolumeHosts._launch
    _deliver = VolumeHosts._deliver
    takes_s = 5.0
    code = 0
    failed_member = ""

    def __init__(self, seed):
        self.starts = []
        self.orders = {}
        self.reports = {}
        self.published = []
        super().__init__(seed)

    def _commit(self, leader, steps):
        signals = (each for step in steps for each in step.signals)
        self.published += [each.type for each in signals if each.data["name"] == "web/dump"]
        super()._commit(leader, steps)

    def _run_process(self, host, machine, process, run):
        self.home = host
        self.reports[run.epoch] = exchange.MemberRun("dump")
        self.heap.at(0.02, self._deliver, host, machine, exchange.HealthChecked(run.epoch, ""))
        self._follow(host, machine, run)

    def _do(self, host, machine, effect):
        if isinstance(effect, exchange.ReplaceMembers):
            self._follow(host, machine, effect.run)
        else:
            VolumeHosts._do(self, host, machine, effect)

    def _follow(self, host, machine, run):
        self.orders[run.epoch] = run
        if order := run.runs.get("dump"):
            report = exchange.MemberRun("dump", order.run)
            if order.is_stopping:
                self.reports[run.epoch] = replace(report, code=-15, was_interrupted=True)
            elif order.run > self.reports[run.epoch].run:
                self.starts.append((self.heap.now, order.run))
                self.reports[run.epoch] = report
                self.heap.at(self.takes_s, self._finish, host, machine, run.epoch, report)
        self.heap.at(0.01, self._describe, host, machine, run.epoch)

    def _finish(self, host, machine, epoch, report):
        if self.reports[epoch] == report:
            self.reports[epoch] = replace(report, code=self.code, took_s=self.takes_s)
            self._describe(host, machine, epoch)

    def _describe(self, host, machine, epoch):
        run = self.orders[epoch]
        phases = {self.failed_member: exchange.MemberPhase.FAILED}
        members = tuple(
            exchange.MemberState(
                name,
                phases.get(name, exchange.MemberPhase.RUNNING),
                version=run.version,
                digest=run.digests.members[name],
            )
            for name in started_names(run.task)
        )
        runs = (self.reports[epoch],) if jobs_of(run.task) else ()
        self._deliver(host, machine, exchange.Described(epoch, run.version, members, runs=runs))


class Stack(deployments.Deployments):
    def __init__(self, monkeypatch, directory, dump, seed=1):
        monkeypatch.setattr(deployments, "LedgerHosts", JobHosts)
        super().__init__(monkeypatch, seed=seed)
        self.file = directory / "web.toml"
        self.dump = dump
        self.apply()

    def do(self, *argv):
        done = self.muster(*argv)
        assert done.code == 0, done
        self.run(2.0)
        return done

    def apply(self, db=0, app=0):
        self.file.write_text(FILE.format(db=db, app=app, dump=self.dump))
        return self.do("apply", "--yes", str(self.file))

    @property
    def job(self):
        return self.ask("programs.list").programs[0].jobs[0].copies[0]

    def overview(self):
        leader = self.hosts.leader
        now = self.hosts.heap.now
        return leader.director.overview(OverviewRequest(), leader.stored, self.hosts.names, now=now)

    def problems(self):
        problems = problems_of_programs(self.overview(), wall=self.hosts.heap.now)
        return {each.key: each.text for each in problems}


def test_a_member_keeps_the_time_of_its_last_success(monkeypatch, tmp_path):
    stack = Stack(monkeypatch, tmp_path, YEARLY)
    times = []
    for stack.hosts.code in (0, 1):
        stack.do("start", "web/dump")
        stack.run(10.0)
        times.append(job_successes(stack.overview(), stack.hosts.names)["web/dump", ""])
    assert times[0] == times[1] > 0


@pytest.mark.parametrize("seed", range(3))
def test_each_planned_run_starts_once_through_elections_and_failovers(monkeypatch, tmp_path, seed):
    rng = random.Random(seed)
    stack = Stack(monkeypatch, tmp_path, MINUTELY, seed)
    hosts = stack.hosts
    for minute in range(1, 9):
        stack.run(60 * minute + rng.choice((-5.0, 0.0, 3.0)) - hosts.heap.now)
        if rng.random() < 0.5:
            hosts.heap.at(rng.uniform(0.0, 0.5), hosts.elect)
        else:
            hosts.kill_worker(hosts.home, 20.0)
    stack.run(40.0)
    minutes = [at // 60 for at, _ in hosts.starts]
    assert len(set(minutes)) == len(minutes) == len({run for _, run in hosts.starts})
    assert hosts.published.count("cluster.agent.failed") >= 8 - len(minutes), (
        "none is lost silently"
    )
    assert len(minutes) >= 4


@pytest.mark.parametrize("retry", [False, True])
def test_an_interrupted_run_has_failed_unless_it_is_retried(monkeypatch, tmp_path, retry):
    stack = Stack(monkeypatch, tmp_path, YEARLY + "retry = true" * retry)
    stack.do("start", "web/dump")
    stack.hosts.kill_worker(stack.hosts.home, 100.0)
    stack.run(40.0)
    assert len(stack.hosts.starts) == 1 + retry
    assert ("program:web/dump" in stack.problems()) is not retry


def test_a_failed_run_is_a_problem_of_its_own_until_one_succeeds(monkeypatch, tmp_path):
    stack = Stack(monkeypatch, tmp_path, MINUTELY)
    stack.hosts.code = 3
    stack.run(65.0)
    assert stack.problems() == {"program:web/dump": "the last run of web/dump has failed"}
    assert "exit code 3" in stack.do("ps").out
    assert read_program(stack.hosts.registry.read, "web/dump").email_to == ("ops@example.org",)
    stack.hosts.code = 0
    stack.run(60.0)
    assert stack.problems() == {}
    stack.do("rm", "web")
    assert not stack.hosts.stored().jobs


@pytest.mark.parametrize("rule", ["skip", "wait"])
def test_runs_never_overlap(monkeypatch, tmp_path, rule):
    stack = Stack(monkeypatch, tmp_path, f'{MINUTELY}if-running = "{rule}"')
    stack.hosts.takes_s = 80.0
    stack.run(190.0 - stack.hosts.heap.now)
    second = 180 if rule == "skip" else 140
    assert [at for at, _ in stack.hosts.starts] == pytest.approx([60, second], abs=4)
    assert ("cluster.agent.missed" in stack.hosts.published) is (rule == "skip")


@pytest.mark.parametrize(
    ("off", "on", "name", "runs"),
    [
        ("hold", "resume", "web/dump", 0),
        ("stop", "start", "web/dump", 1),
        ("stop", "start", "web", 0),
    ],
)
def test_a_schedule_that_is_off_misses_nothing(monkeypatch, tmp_path, off, on, name, runs):
    stack = Stack(monkeypatch, tmp_path, MINUTELY)
    stack.do("start", "web/dump")
    stack.do(off, name)
    stack.run(130.0)
    assert stack.job.ended.was_interrupted is (off == "stop")
    stack.do(on, name)
    assert stack.hosts.published == ["cluster.agent.started"] * (1 + runs)
    assert stack.problems() == {}


@pytest.mark.parametrize("change", ["app", "db", "move", "restart", "drain"])
def test_a_planned_stop_waits_for_a_run_that_it_would_break(monkeypatch, tmp_path, change):
    stack = Stack(monkeypatch, tmp_path, YEARLY)
    stack.hosts.takes_s = 100.0
    stack.do("start", "web/dump")
    if change in ("app", "db"):
        stack.apply(**{change: 1})
    else:
        stack.do(change, stack.job.node if change == "drain" else "web")
    if change == "app":
        assert stack.job.state == "running"
    else:
        assert (stack.job.ended.code, stack.job.ended.was_interrupted) == (0, False)


@pytest.mark.parametrize("change", ["db", "drain"])
@pytest.mark.parametrize("option", ["", "retry = true", 'time-limit = "1h"'])
def test_a_long_run_without_a_limit_is_stopped_for_a_change(monkeypatch, tmp_path, change, option):
    monkeypatch.setattr(member_runs, "PREEMPT_AFTER_S", 20.0)
    stack = Stack(monkeypatch, tmp_path, YEARLY + option)
    stack.hosts.takes_s = 100.0
    stack.do("start", "web/dump")
    stack.run(30.0)
    assert stack.job.state == "running", "nothing waits for it yet"
    stack.hosts.takes_s = 1.0
    if change == "db":
        stack.apply(db=1)
    else:
        stack.do("drain", stack.job.node)
    stack.run(10.0)
    assert len(stack.hosts.starts) == 1 + ("retry" in option)
    assert stack.job.ended.why == ("" if option else member_runs.PREEMPTED)
    assert ("program:web/dump" in stack.problems()) is (not option)


@pytest.mark.parametrize(("before", "runs"), [("dump", 0), ("app", 1)])
def test_a_job_after_a_failed_migration_does_not_run(monkeypatch, tmp_path, before, runs):
    stack = Stack(monkeypatch, tmp_path, YEARLY)
    migration = 'name = "migrate"\ncommand = "migrate"\nmigration = true\n[[web.members]]\n'
    line = f'name = "{before}"'
    stack.file.write_text(stack.file.read_text().replace(line, migration + line))
    stack.hosts.failed_member = "migrate"
    assert stack.muster("apply", "--yes", str(stack.file)).code
    stack.muster("start", "web/dump")
    stack.run(10.0)
    assert len(stack.hosts.starts) == runs


def test_runs_that_follow_each_other_without_a_gap_let_a_drain_through(monkeypatch, tmp_path):
    stack = Stack(monkeypatch, tmp_path, f'{MINUTELY}if-running = "wait"')
    stack.hosts.takes_s = 80.0
    stack.run(70.0)
    home = stack.hosts.home
    stack.do("drain", stack.job.node)
    assert stack.hosts.home is not home
    assert "cluster.agent.failed" not in stack.hosts.published


def test_a_late_report_of_a_short_run_does_not_skip_the_next(monkeypatch, tmp_path):
    stack = Stack(monkeypatch, tmp_path, MINUTELY)
    stack.run(116.0 - stack.hosts.heap.now)
    stack.hosts.takes_s = 3.0
    stack.do("start", "web/dump")
    stack.hosts.depose()
    stack.hosts.heap.at(3.0, stack.hosts.elect)
    stack.run(30.0)
    assert stack.hosts.published == ["cluster.agent.started"] * 3
