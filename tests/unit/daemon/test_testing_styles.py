"""`muster.testing` under asyncio and in blocking tests. See also tests/contract."""

import asyncio
import shlex
import subprocess
import sys
import threading
import time
import warnings
from collections.abc import AsyncIterator
from concurrent.futures import ThreadPoolExecutor

import pytest

import muster
from muster.testing import WALL_EPOCH_S, AgentHarness, Cluster, UnsavedDataWarning, simulate
from testkit.contract_agents import Single, State

UNDER_PYTEST_ASYNCIO = """
import asyncio
import pytest, pytest_asyncio
from muster.testing import Cluster
from testkit.contract_agents import Single

@pytest_asyncio.fixture
async def cluster():
    async with Cluster(Single) as cluster:
        yield cluster

@pytest.mark.asyncio
@pytest.mark.parametrize("calls", [1, 20])
async def test_it(cluster, calls):
    single = cluster.agent("single", timeout_s=120)
    await asyncio.gather(*(single.call(Single.add_later, 3600.0 + n) for n in range(calls)))
    await cluster.kill_host()
    await cluster.advance(86_400.0)
    assert cluster.state("single").total == calls
"""


@pytest.mark.slow
def test_a_fixture_and_its_tests_run_under_pytest_asyncio(tmp_path, request):
    (tmp_path / "test_it.py").write_text(UNDER_PYTEST_ASYNCIO)
    options = ["-o", "pythonpath=" + shlex.quote(f"{request.config.rootpath}/tests")]
    command = [sys.executable, "-m", "pytest", "--disable-plugin-autoload", "-p", "asyncio"]
    done = subprocess.run(
        [*command, *options], cwd=tmp_path, capture_output=True, text=True, check=False
    )
    assert "2 passed" in done.stdout, done.stdout + done.stderr


def test_the_clock_moves_only_as_far_as_the_test_asks():
    with Cluster(Single) as cluster:
        single = cluster.agent("single")
        single.call(Single.add_later, 60.0)
        with pytest.raises(muster.Refused, match="ActionTimedOut"):
            single.call(Single.oversleep)
        time.sleep(0.15)  # the test is busy, and the agents are idle
        assert cluster.clock.wall() == WALL_EPOCH_S
        cluster.advance(59.999)
        assert cluster.state("single") == State(0)
        cluster.advance(0.002)
        assert cluster.state("single") == State(1)


@pytest.mark.slow
def test_a_job_takes_real_time_while_the_test_waits_for_its_result():
    async def send(job):
        await asyncio.sleep(0.2)
        return job.tries

    async def scenario():
        async with Cluster(mails=muster.Queue) as cluster:
            mails = cluster.queue("mails")
            job_id = await mails.put("anna", in_s=100.0)
            consumer = asyncio.create_task(mails.consume(send))
            assert await mails.result(job_id, timeout_s=3600.0) == 1
            consumer.cancel()

    asyncio.run(scenario())


@pytest.mark.slow
def test_threads_share_a_blocking_cluster_beside_another_one():
    def add_all(_):
        with Cluster(Single) as cluster, ThreadPoolExecutor(8) as threads:
            cluster.kill_host_at_save(3)
            list(threads.map(lambda _: cluster.agent("single").call(Single.add), range(40)))
            return cluster.state("single").total, cluster.deaths

    with ThreadPoolExecutor(2) as clusters:
        assert list(clusters.map(add_all, range(2))) == [(40, 1), (40, 1)]


def test_a_blocking_cluster_reports_errors_and_leaves_no_thread():
    class Broken(muster.Agent):
        @muster.resource
        def model(self) -> str:
            raise FileNotFoundError("weights")

    with pytest.raises(muster.LocalError, match="weights"), Cluster(Broken):
        pass
    with pytest.raises(muster.UsageError, match="no host has died"), Cluster(Single) as cluster:
        cluster.kill_host_during("add")
    with pytest.raises(ZeroDivisionError), Cluster(Single) as cluster:
        cluster.kill_host_during("add") or 1 / 0  # the test's own error is not hidden
    with pytest.raises(muster.UsageError, match=r"block .* has ended"):
        cluster.agent("single").call(Single.add)
    for thread in threading.enumerate():
        if thread.name == "muster-scenario":
            thread.join(60.0)
            assert not thread.is_alive()


def test_a_harness_works_under_asyncio_with_real_timeouts():
    class Counts(Single):
        @muster.action
        async def count(self) -> AsyncIterator[int]:
            yield 1

    async def scenario():
        async with AgentHarness(Counts()) as harness:
            await harness.call(Single.add_later, 60.0)
            await harness.advance(60.0)
            assert harness.agent.state == State(1)
            assert [item async for item in harness.stream(Counts.count)] == [1]
            with pytest.raises(muster.MusterError, match="took longer"):
                await harness.call(Single.oversleep)
            await harness.call(Single.add, 0)

    with pytest.raises(ZeroDivisionError):
        asyncio.run(scenario())


CACHE = {"anna": []}


class Forgetful(muster.Agent):
    seen = []  # noqa: RUF012 (the mistake under test)
    names = ("constant",)

    @muster.action
    def see(self, name: str) -> None:
        self.seen.append(name)
        CACHE["anna"].append(name)


@pytest.mark.parametrize("action", ["always", "error"])
def test_data_that_a_real_failover_would_lose_gives_a_warning_and_no_error(action):
    async def scenario():
        async with Cluster(Forgetful) as cluster:
            await cluster.agent("forgetful").call(Forgetful.see, "tea")
            for _ in range(2):  # nothing changes on the second host
                await cluster.kill_host()
                await cluster.advance(60.0)

    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter(action, UnsavedDataWarning)
        simulate(scenario)
    names = [str(each.message).split()[0] for each in caught]
    assert names == ["Forgetful.seen", f"{__name__}.CACHE"]
