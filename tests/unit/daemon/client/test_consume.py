"""`with job:` and `queue.consume`, with the real client and the real queue."""

from __future__ import annotations

import asyncio
import contextlib
import random
from collections.abc import Callable
from itertools import islice
from typing import Any

import pytest

import muster
from muster.testing import Cluster, simulate
from testkit.queues import Consumer, Idle, QueueHost, loop


class Once(muster.Queue):
    tries = 1


class Scene:
    """A queue with these jobs, and a consumer."""

    def __init__(self, jobs: Any, kind: type[muster.Queue] = muster.Queue) -> None:
        self.host = QueueHost(kind)
        self.client = Consumer(self.host)
        self.queue = self.client.queue("mails")
        self.ids = self.queue.put_all(jobs)

    def states(self) -> list[str]:
        """A job that waits for its retry is "planned"."""
        self.client.turn()
        rows = {row.id: row for row in self.queue.view(limit=1_000).jobs}
        return [rows[id_].state for id_ in self.ids]


STATES = {"ok": "done", "result": "done", "done, raises": "done"}
FAILURES = ("raises", "exits", "fails")


def handle(job: muster.Job) -> Any:
    if job.data == "fails":
        job.failed("no address")
    if job.data == "done, raises":
        job.done()
    if job.data.endswith("raises"):
        raise ValueError("the mail server is down")
    if job.data == "exits":
        raise SystemExit(1)
    return 7 if job.data == "result" else None


def in_a_block(job: muster.Job) -> None:
    with job:
        handle(job)


@pytest.mark.parametrize("seed", range(10))
@pytest.mark.parametrize(
    "way", ["consume", "for", "map", "enumerate", "generator", "islice", "next"]
)
def test_a_job_is_done_exactly_if_its_code_has_succeeded(
    way: str, seed: int, caplog: pytest.LogCaptureFixture
) -> None:
    rng = random.Random(seed)
    plan = rng.choices([*STATES, *FAILURES], [20, 1, 1, 1, 1, 1], k=80)
    scene = Scene(plan)
    prefetch = rng.choice([0, 3, 30])
    jobs = scene.queue.work(prefetch=prefetch)
    numbered = enumerate(jobs)
    generator = loop(jobs)
    run = {
        "consume": lambda: scene.queue.consume(handle, prefetch=prefetch),
        "for": lambda: [in_a_block(job) for job in jobs],
        "map": lambda: [None for _ in map(in_a_block, jobs)],
        "enumerate": lambda: [in_a_block(job) for _, job in numbered],
        "generator": lambda: [in_a_block(job) for job in generator],
        "islice": lambda: [in_a_block(job) for job in islice(jobs, 5)],
        "next": lambda: in_a_block(next(scene.queue.work())),
    }[way]
    with contextlib.suppress(Idle):
        while True:
            with contextlib.suppress(ValueError, SystemExit):
                run()
            scene.client.turn()
    assert scene.states() == [STATES.get(each, "planned") for each in plan]
    assert not [record for record in caplog.records if record.levelname == "WARNING"]


@pytest.mark.parametrize("count", range(1, 9))
def test_a_break_in_the_block_and_until_leave_the_job_done(count: int) -> None:
    expected = ["done"] * count + ["waiting"] * (9 - count)
    scene = Scene(range(1, 10))
    for job in scene.queue.work():
        with job:
            if job.data == count:
                break
    assert scene.states() == expected
    scene = Scene(range(9))
    seen = list[muster.Job]()
    scene.queue.consume(seen.append, until=lambda: len(seen) == count)
    assert scene.states() == expected


def test_short_jobs_share_calls_even_if_the_queue_is_far_away() -> None:
    scene = Scene(["ok"] * 620)
    calls = []
    scene.client.on_answer = lambda action: (calls.append(action), scene.host.advance(0.1))
    with pytest.raises(Idle):
        scene.queue.consume(handle)
    assert len(calls) < 30
    assert scene.queue.view().counts["done"] == 620


@pytest.mark.parametrize("result", [object(), bytes(99_000)], ids=["object", "large"])
def test_a_result_that_cannot_be_stored_fails_its_job(result: object) -> None:
    scene = Scene([0, 1], Once)
    with pytest.raises(Idle):
        scene.queue.consume(lambda job: job.data or result)
    assert scene.states() == ["failed", "done"]


def test_a_lost_job_is_logged_and_the_next_one_runs(caplog: pytest.LogCaptureFixture) -> None:
    scene = Scene([99.0, 0.0], Once)
    with pytest.raises(Idle):
        scene.queue.consume(lambda job: scene.host.advance(job.data))
    assert scene.states() == ["failed", "done"]
    assert "may run again" in caplog.text


async def async_handler(_job: object) -> None:
    pass


@pytest.mark.parametrize(
    "options",
    [{"handler": each} for each in ("slow", loop, async_handler)]
    + [{"until": True}, {"prefetch": 31}],
)
def test_a_wrong_argument_takes_no_job(options: dict[str, Any]) -> None:
    scene = Scene(["ok"])
    with pytest.raises(muster.UsageError):
        scene.queue.consume(**{"handler": handle} | options)
    assert scene.states() == ["waiting"]


def loop_over_map(jobs: Any) -> None:
    for _ in map(handle, jobs):
        pass


@pytest.mark.parametrize(
    ("run", "warnings"),
    [
        (lambda jobs: [handle(job) for job in jobs], 0),
        (lambda jobs: [handle(job) for _, job in enumerate(jobs)], 0),
        (lambda jobs: [next(jobs), next(jobs)], 0),
        (loop_over_map, 1),
        (lambda jobs: list(map(handle, jobs)), 1),
    ],
)
def test_a_wrapper_that_may_hide_exceptions_gets_one_warning(
    run: Callable[[Any], object], warnings: int, caplog: pytest.LogCaptureFixture
) -> None:
    jobs = Scene(["ok", "raises"] * 20).queue.work(prefetch=0)
    for _ in range(20):
        with contextlib.suppress(ValueError):
            run(jobs)
    assert len(caplog.messages) == caplog.text.count("use `with job:`") == warnings


def test_a_kept_wrapper_gets_the_warning_in_another_loop(caplog: pytest.LogCaptureFixture) -> None:
    numbered = enumerate(Scene(["raises", "ok"]).queue.work())
    with contextlib.suppress(ValueError):
        for _, job in numbered:
            handle(job)
    for _ in numbered:
        break
    assert "counts as done" in caplog.text


def test_a_simulated_cluster_stores_results_and_tracebacks() -> None:
    seen = []

    async def divide(job: muster.AsyncJob) -> float:
        seen.append(job.data)
        return 1 / job.data

    async def scenario() -> None:
        async with Cluster(Once) as cluster:
            queue = cluster.queue("once")
            ids = await queue.put_all([0, 4, 0, 5])
            await queue.consume(divide, until=lambda: len(seen) == 2)
            with pytest.raises(ZeroDivisionError):
                async with await anext(queue.work()) as job:
                    await divide(job)
            async for job in queue.work():
                async with job:
                    break
            assert [await queue.result(id_) for id_ in ids[1::2]] == [0.25, None]
            for id_ in ids[::2]:
                with pytest.raises(muster.Refused, match="ZeroDivisionError") as raised:
                    await queue.result(id_)
                assert "return 1 / job.data" in str(raised.value.__cause__)

    simulate(scenario)


def test_a_handler_that_awaits_a_cancelled_future_fails_only_its_job() -> None:
    """Nobody has cancelled the consumer, so it goes on. Its own cancellation still ends it."""

    async def send(job: muster.AsyncJob) -> None:
        future = asyncio.get_running_loop().create_future()
        (future if job.data == "lost" else asyncio.current_task()).cancel()
        await future

    async def scenario() -> None:
        async with Cluster(Once) as cluster:
            queue = cluster.queue("once")
            first, _ = await queue.put_all(["lost", "shutdown"])
            consumer = asyncio.create_task(queue.consume(send))
            await asyncio.wait([consumer])
            assert (consumer.cancelled(), consumer.cancelling()) == (True, 1)
            with pytest.raises(muster.Refused, match="cancelled by its own code"):
                await queue.result(first)

    asyncio.run(scenario())
