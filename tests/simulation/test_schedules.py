"""What operators learn of scheduled jobs: the runs that hosts have missed, and the last success."""

from __future__ import annotations

import pytest

from muster_protocol.base import features
from muster_protocol.programs.records import Program, Task
from muster_protocol.scheduler.overview import job_successes
from muster_protocol.scheduler.problems import problems_of_programs
from testkit.program_cluster import ObedientCluster, ProgramsDaemon

EVERYWHERE = {"cron": "*/2 * * * *", "everywhere": True}


class Hosts(ObedientCluster):
    def __init__(self):
        self.missed = []
        super().__init__()

    def _check_runs(self, _before, _after, _steps):
        """That checker knows only schedules that run each minute, and are never held."""

    def _commit(self, leader, steps):
        signals = (each for step in steps for each in step.signals)
        missed = (each.data for each in signals if each.type == "cluster.agent.missed")
        self.missed += [(each["node"], each["runs"]) for each in missed]
        super()._commit(leader, steps)


async def declare(daemon, code=0, **fields):
    program = Program(task=Task(command=("exit", str(code), "1")), **fields)
    await daemon.ask("programs.put", name="job", program=program, replace=True)


async def successes(daemon):
    return job_successes(await daemon.overview(deadline=0.0), daemon.cluster.names)


def run_until(daemon, wall):
    daemon.run(wall - daemon.cluster.heap.now)


@pytest.mark.slow
@pytest.mark.parametrize("is_orderly", [False, True])
@pytest.mark.parametrize("away", [1, pytest.param(3, marks=pytest.mark.slow)])
async def test_the_runs_that_a_host_has_missed_are_reported(monkeypatch, away, is_orderly):
    hosts = Hosts()
    daemon = ProgramsDaemon(hosts)
    await declare(daemon, **EVERYWHERE)
    run_until(daemon, 130.0)
    absent = hosts.hosts[-away:]
    start = hosts.start_worker
    monkeypatch.setattr(hosts, "start_worker", lambda _host: None)
    for host in absent:
        (hosts.stop_worker if is_orderly else hosts.kill_worker)(host)
    daemon.run(2.0)
    if away == 3:
        hosts.depose()
    run_until(daemon, 370.0)
    if away == 3:
        hosts.elect()
    daemon.run(20.0)
    overview = await daemon.overview(deadline=0.0)
    assert not [each for each in problems_of_programs(overview, wall=390.0) if "job" in each.key]
    for host in absent:
        start(host)
    run_until(daemon, 470.0)
    reported = list(hosts.missed)
    assert dict(reported) == {hosts.names[host.node]: 2 for host in absent}
    assert [len(hosts.lines[host.node]) for host in absent] == [1] * away
    run_until(daemon, 490.0)
    assert [len(hosts.lines[host.node]) for host in absent] == [2] * away
    assert hosts.missed == reported


@pytest.mark.parametrize(
    "command", [("hosts.drain", {"node": "h2"}), ("programs.hold", {"name": "job"})]
)
async def test_a_run_that_nobody_wanted_is_not_missed(command):
    hosts = Hosts()
    daemon = ProgramsDaemon(hosts)
    await declare(daemon, **EVERYWHERE)
    daemon.run(5.0)
    await daemon.ask(command[0], **command[1])
    hosts.kill_worker(hosts.hosts[2], 130.0)
    daemon.run(180.0)
    assert hosts.missed == []


async def test_the_last_success_outlasts_failures_and_leaders():
    daemon = ProgramsDaemon()
    await declare(daemon, cron="* * * * *")
    daemon.run(5.0)
    assert await successes(daemon) == {("job", ""): 0.0}
    run_until(daemon, 70.0)
    await declare(daemon, 1, cron="* * * * *")
    run_until(daemon, 190.0)
    daemon.cluster.elect()
    daemon.run(5.0)
    assert 60.0 < (await successes(daemon))["job", ""] < 70.0


async def test_each_host_has_its_own_last_success_also_in_an_older_cluster():
    daemon = ProgramsDaemon()
    daemon.cluster.registry.version = features.JOB_SUCCESSES.cluster_version - 1
    await declare(daemon, **EVERYWHERE)
    run_until(daemon, 130.0)
    found = await successes(daemon)
    assert {key for key, wall in found.items() if wall > 120} == {("job", f"h{n}") for n in "012"}
    allocations = daemon.cluster.stored().allocations.values()
    assert not any(each.record.succeeded_wall for each in allocations)
