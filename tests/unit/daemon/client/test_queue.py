"""Consumers of a queue: `cluster.queue(...)`, beside a small queue that forgets nothing."""

from __future__ import annotations

import subprocess
import sys
import time
from collections.abc import Callable
from typing import Any

import anyio
import msgspec
import pytest

import muster
from muster.client import job_leases
from muster.client.typed import queue as queues
from muster_protocol.agents.jobs import EndedJob, JobRow, TakenJob
from muster_protocol.control.connection import Code, Request
from muster_protocol.control.programs import CallResult
from testkit.fake_daemon import FakeDaemon, refusal

BACKENDS = ("asyncio", "trio")


class Mails:
    """A queue in the fake daemon. It gives each job once, in order, and knows no tokens."""

    def __init__(self, daemon: FakeDaemon, *datas: Any) -> None:
        self.waiting = [TakenJob(str(number), 1, data) for number, data in enumerate(datas)]
        self.ended: list[EndedJob] = []
        self.kept: list[list[Any]] = []
        self.lost: set[str] = set()
        self.calls: list[str] = []
        self.refusals: list[Any] = []
        daemon.answers("programs.call", self.answer)

    def answer(self, request: Request) -> Any:
        self.calls.append(request.params["action"])
        if self.refusals:
            return self.refusals.pop()
        if "tokens" in request.params["params"]:
            return CallResult(refusal="usage", why="unknown parameter 'tokens'")
        action = getattr(self, request.params["action"])
        return CallResult(value=msgspec.to_builtins(action(**request.params.get("params", {}))))

    def take(self, ended: list[Any], within_s: float, **_: Any) -> list[TakenJob]:
        self.end(ended)
        if not self.waiting:
            time.sleep(min(within_s, 0.01))
        taken = self.waiting[:1]
        self.waiting = self.waiting[1:]
        return taken

    def end(self, ended: list[Any]) -> list[bool]:
        self.ended += (jobs := msgspec.convert(ended, list[EndedJob]))
        return [job.id not in self.lost for job in jobs]

    def keep(self, jobs: list[Any]) -> list[str]:
        self.kept += jobs
        return [job for job, _ in jobs if job in self.lost]


def wait_for(condition: Callable[[], Any]) -> None:
    until = time.monotonic() + 20.0
    while not condition():
        assert time.monotonic() < until
        time.sleep(0.01)


@pytest.mark.parametrize("backend", BACKENDS)
def test_the_next_turn_of_the_loop_says_that_the_job_is_done(
    daemon: FakeDaemon, backend: str
) -> None:
    mails = Mails(daemon, "anna", "bob", "carl", "dora")

    async def work() -> list[tuple[str, Any]]:
        seen = []
        async with muster.connect(str(daemon.path)) as cluster:
            jobs = cluster.queue("mails").work()
            async for job in jobs:
                seen.append((job.id, job.data))
                if job.data == "bob":
                    await job.done({"sent": True})
                if job.data == "carl":
                    await job.failed(ValueError("no address"), again_in_s=60)
                if job.data == "dora":
                    jobs.stop()
        return seen

    names = ["anna", "bob", "carl", "dora"]
    assert anyio.run(work, backend=backend) == [(str(at), name) for at, name in enumerate(names)]
    assert mails.ended == [
        EndedJob("0", 1),
        EndedJob("1", 1, result={"sent": True}),
        EndedJob("2", 1, why="ValueError: no address", again_in_s=60),
        EndedJob("3", 1),
    ]
    assert mails.calls == ["take", "take", "end", "take", "end", "take", "end"]


@pytest.mark.parametrize("backend", BACKENDS)
def test_a_loop_that_ends_early_gives_its_job_back(daemon: FakeDaemon, backend: str) -> None:
    mails = Mails(daemon, "anna", "bob", "carl")

    async def crash(queue: queues.AsyncQueue) -> None:
        async for job in queue.work():
            raise ZeroDivisionError(job.data)

    async def work() -> None:
        async with muster.connect(str(daemon.path)) as cluster:
            queue = cluster.queue("mails")
            async for _ in queue.work():
                break
            with pytest.raises(ZeroDivisionError):
                await crash(queue)
            async for job in queue.work():
                await job.done()
                break
            await anyio.to_thread.run_sync(wait_for, lambda: len(mails.ended) == 3)

    anyio.run(work, backend=backend)
    ends = {end.id: end.why for end in mails.ended}
    assert ends == {"0": job_leases.LEFT, "1": job_leases.LEFT, "2": ""}


@pytest.mark.parametrize("backend", BACKENDS)
def test_a_job_from_anext_outlives_its_iterator(daemon: FakeDaemon, backend: str) -> None:
    mails = Mails(daemon, "anna", "bob", "carl")

    async def work() -> None:
        async with muster.connect(str(daemon.path)) as cluster:
            queue = cluster.queue("mails")
            held = [await anext(queue.work()), await anext(aiter(queue.work()))]
            await anext(queue.work())
            await anyio.to_thread.run_sync(wait_for, lambda: mails.ended)
            for job in held:
                await job.done()

    anyio.run(work, backend=backend)
    assert [(end.id, end.why) for end in mails.ended] == [
        ("2", job_leases.LEFT),
        ("0", ""),
        ("1", ""),
    ]


def test_many_jobs_are_put_as_fast_as_the_queue_takes_them(daemon: FakeDaemon) -> None:
    jobs = [[str(number) for number in some] for some in (range(15), range(15, 17), range(17, 20))]
    daemon.answers("programs.call", *(CallResult(value=some) for some in jobs))
    with muster.Client(str(daemon.path)) as cluster:
        assert cluster.queue("mails").put_all(range(20)) == [str(number) for number in range(20)]
    asked = [params.params["data"] for params in daemon.params("programs.call")]
    assert asked == [[*range(20)], [*range(15, 20)], [*range(17, 20)]]


CRASHES = """
import sys
import muster
for job in muster.Client(sys.argv[1]).queue("mails").work():
    1 / 0
"""


def test_a_program_that_crashes_gives_its_job_back(daemon: FakeDaemon) -> None:
    mails = Mails(daemon, "anna", "bob")
    command = [sys.executable, "-c", CRASHES, str(daemon.path)]
    assert b"ZeroDivision" in subprocess.run(command, stderr=subprocess.PIPE, check=False).stderr
    assert mails.ended == [EndedJob("0", 1, why=job_leases.LEFT)]


class Batches(Mails):
    """It has tokens, and lets consumers prefetch."""

    def take(self, ended: list[Any], prefetch: int = 0, **_: Any) -> list[TakenJob]:
        self.end(ended)
        taken = self.waiting[: 1 + prefetch]
        self.waiting = self.waiting[1 + prefetch :]
        return [msgspec.structs.replace(job, token=job.id) for job in taken]

    def outcomes(self) -> dict[int, str]:
        return {int(end.id): "back" if end.is_unbegun else end.why for end in self.ended}


@pytest.mark.parametrize("backend", BACKENDS)
def test_a_cancellation_between_two_jobs_of_a_batch_fails_neither(
    daemon: FakeDaemon, backend: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(queues, "BATCH_S", 60.0)  # a busy machine must not change the batches
    monkeypatch.setattr(job_leases, "PREFETCH_HOLD_S", 60.0)
    mails = Batches(daemon, *range(7))

    async def work() -> None:
        async with muster.connect(str(daemon.path)) as cluster:
            with anyio.CancelScope() as scope:
                async for job in cluster.queue("mails").work():
                    if job.data == 4:
                        scope.cancel()
            await anyio.to_thread.run_sync(wait_for, lambda: len(mails.ended) == 7)

    anyio.run(work, backend=backend)
    assert mails.outcomes() == {**dict.fromkeys(range(5), ""), 5: "back", 6: "back"}


IN_A_CHILD = """
import multiprocessing, sys
import muster

def work():
    for job in client.queue("mails").work():
        if job.data == 4:
            break

client = muster.Client(sys.argv[1])
child = multiprocessing.get_context("fork").Process(target=work)
child.start()
child.join()
"""


def test_a_child_of_multiprocessing_ends_its_batch_before_it_exits(daemon: FakeDaemon) -> None:
    mails = Batches(daemon, *range(7))
    subprocess.run([sys.executable, "-c", IN_A_CHILD, str(daemon.path)], check=True)
    outcomes = mails.outcomes()
    assert [outcomes.pop(number) for number in range(5)] == ["", "", "", "", job_leases.LEFT]
    assert [*outcomes.values()] == ["back"] * (2 - len(mails.waiting))


def test_a_consumer_waits_for_the_queue_and_the_cluster(
    daemon: FakeDaemon, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("muster.client.typed.blocking.queue.RETRY_INTERVAL_S", 0.01)
    mails = Mails(daemon, "anna")
    mails.refusals = [
        refusal(Code.NOT_QUORATE),
        refusal(Code.TIMED_OUT),
        CallResult(refusal="unknown-outcome", why="its host died"),
        CallResult(refusal="overload", why="too many events wait for this agent"),
    ]
    with muster.Client(str(daemon.path)) as cluster:
        assert next(cluster.queue("mails").work()).data == "anna"
        wait_for(lambda: mails.ended)  # or the end of the dropped job may get the next refusal
        mails.refusals = [refusal(Code.NOT_FOUND, "there is no agent 'mail'")]
        with pytest.raises(muster.NotFound):
            next(cluster.queue("mail").work())
    with pytest.raises(muster.Unreachable):
        next(muster.Client(f"{daemon.path}.not").queue("mails").work())


def test_a_thread_renews_the_lease_until_the_queue_has_another_consumer(
    daemon: FakeDaemon, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(job_leases, "POLL_INTERVAL_S", 0.01)
    monkeypatch.setattr(job_leases, "RENEWALS", 1e6)
    mails = Mails(daemon, "anna")
    with muster.Client(str(daemon.path)) as cluster:
        job = next(work := cluster.queue("mails").work())
        wait_for(lambda: len(mails.kept) > 2)
        assert mails.kept[0] == ["0", 1]
        assert not job.is_lost
        mails.lost.add("0")
        wait_for(lambda: job.is_lost)
        with pytest.raises(muster.LeaseLost, match="another consumer has it"):
            job.done()
        work.stop()
        assert [*work] == []


def test_a_result_comes_when_the_job_has_ended(
    daemon: FakeDaemon, monkeypatch: pytest.MonkeyPatch
) -> None:
    rows = [
        JobRow("7", "running", 1.0),
        JobRow("7", "done", 1.0, data=3),
        JobRow("7", "failed", 1.0, why="no such address"),
        JobRow("7", "waiting", 1.0),
    ]
    daemon.answers("programs.call", *(CallResult(value=msgspec.to_builtins(row)) for row in rows))
    with muster.Client(str(daemon.path)) as cluster:
        mails = cluster.queue("mails")
        assert mails.result("7") == 3
        with pytest.raises(muster.Refused, match="no such address"):
            mails.result("7")
        with pytest.raises(muster.TimedOut, match="it is waiting"):
            mails.result("7", timeout_s=0.0)


@pytest.mark.parametrize("backend", BACKENDS)
def test_consume_survives_an_error_and_ends_at_a_cancellation(
    daemon: FakeDaemon, backend: str
) -> None:
    mails = Mails(daemon, 0, 2, None, 4)

    async def work() -> None:
        async def divide(job: muster.AsyncJob) -> float:
            if job.data is None:
                scope.cancel()
                await anyio.sleep_forever()
            return 1 / job.data

        async with muster.connect(str(daemon.path)) as cluster:
            with anyio.CancelScope() as scope:
                await cluster.queue("mails").consume(divide)
            await anyio.to_thread.run_sync(wait_for, lambda: len(mails.ended) >= 3)

    anyio.run(work, backend=backend)
    failed, done, cancelled = mails.ended[:3]
    assert "return 1 / job.data" in failed.traceback
    assert done == EndedJob("1", 1, result=0.5)
    assert cancelled.why.startswith("Cancelled")
    assert len(mails.waiting) == 1
