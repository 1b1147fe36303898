"""A queue whose hosts, consumers, clock and store fail."""

from __future__ import annotations

import itertools
from typing import Any, ClassVar

import pytest
import trio

import muster
from muster.agents.process.open_calls import CALLS_MAX
from muster.testing import Cluster, simulate
from muster_protocol.store.commands import Rejected

JOBS = 4


class Mails(muster.Queue):
    lease_s = 20.0


class Consumers:
    """Some consumers, and what each attempt of a job was."""

    def __init__(self, cluster: Cluster) -> None:
        self.queue = cluster.agent("mails")
        self.refusals = 0
        self.begun: list[tuple[int, int]] = []
        self.done: list[int] = []
        """Both by the data of the jobs, which count from 0."""

    async def put(self) -> None:
        self.ids = [await self.call("put", data=number) for number in range(JOBS)]

    async def call(self, action: str, **params: Any) -> Any:
        """Call the queue. Do so again after a refusal."""
        while True:
            try:
                return await self.queue.call(action, **params)
            except muster.Refused:
                self.refusals += 1

    async def work(self, number: int) -> None:
        ended: list[Any] = []
        while len(self.done) < JOBS:
            jobs = await self.call("take", within_s=5.0, worker=str(number), ended=ended)
            ended = []
            for job in jobs:
                self.begun.append((job["data"], job["tries"]))
                await trio.sleep(0.5)
                ended.append({"id": job["id"], "tries": job["tries"], "result": job["data"] + 1})
                self.done.append(job["data"])
        await self.call("end", ended=ended)


@pytest.mark.slow
@pytest.mark.parametrize("is_saved", [False, True])
def test_a_host_that_dies_at_any_save_loses_no_job_and_begins_none_twice(is_saved: bool) -> None:
    async def scenario(save: int) -> None:
        async with Cluster(Mails) as cluster, trio.open_nursery() as nursery:
            consumers = Consumers(cluster)
            cluster.kill_host_at_save(save, is_saved=is_saved)
            nursery.start_soon(consumers.work, 0)
            nursery.start_soon(consumers.work, 1)
            await consumers.put()
            for number, id_ in enumerate(consumers.ids):
                row = await consumers.queue.call("result", id=id_, within_s=20.0)
                assert (row["state"], row["data"]) == ("done", number + 1)
            assert sorted(consumers.begun) == [(number, 1) for number in range(JOBS)]
            assert cluster.deaths == 1

    for save in range(1, 2 * JOBS):
        simulate(lambda save=save: scenario(save))


def test_jobs_of_dead_consumers_are_done_by_others() -> None:
    async def scenario() -> None:
        async with Cluster(Mails) as cluster, trio.open_nursery() as nursery:
            consumers = Consumers(cluster)
            await consumers.put()
            for _ in range(2):  # these die with their jobs
                [job] = await consumers.queue.call("take")
                consumers.begun.append((job["data"], job["tries"]))
            nursery.start_soon(consumers.work, 0)
            await cluster.advance(15.0)
            assert sorted(consumers.done) == [2, 3]
            await cluster.kill_host()  # each lease begins anew on the next host
            await cluster.advance(35.0)
            assert sorted(consumers.done) == [0, 1, 2, 3]
            assert sorted(consumers.begun) == [
                (0, 1),
                (0, 2),
                (1, 1),
                (1, 2),
                (2, 1),
                (3, 1),
            ]

    simulate(scenario)


def test_a_consumer_that_has_left_gets_no_job() -> None:
    async def scenario() -> None:
        async with Cluster(Mails) as cluster:
            queue = cluster.agent("mails")
            with trio.move_on_after(5.0):
                await queue.call("take", within_s=20.0)
            await queue.call("put")
            [job] = await queue.call("take")
            assert job["tries"] == 1

    simulate(scenario)


def test_a_save_that_the_store_refuses_changes_nothing() -> None:
    """A caller that hears of it repeats the call. Then each job begins once."""

    async def scenario(number: int) -> None:
        async with Cluster(Mails) as cluster, trio.open_nursery() as nursery:
            _refuse(cluster, number)
            consumers = Consumers(cluster)
            nursery.start_soon(consumers.work, 0)
            nursery.start_soon(consumers.work, 1)
            await consumers.put()
            await cluster.advance(30.0)
            assert sorted(consumers.begun) == [(number, 1) for number in range(JOBS)]
            assert consumers.refusals

    for number in range(2, 2 * JOBS):  # the first save locks out an earlier holder
        simulate(lambda number=number: scenario(number))


def _refuse(cluster: Cluster, number: int) -> None:
    """Let the store refuse this save."""
    store = cluster._store
    begin = store.begin_commands
    numbers = itertools.count(1)

    def begin_or_refuse(commands: Any, settle: Any, **more: Any) -> None:
        for command in commands:
            if next(numbers) == number:
                settle(command, Rejected(store.revision(), "it is full", is_full=True))
            else:
                begin([command], settle, **more)

    store.begin_commands = begin_or_refuse


@pytest.mark.parametrize("by_s", [-86_400.0, 86_400.0])
def test_a_planned_job_is_due_after_the_same_time_if_the_clock_is_set(by_s: float) -> None:
    async def scenario() -> None:
        async with Cluster(Mails) as cluster:
            queue = cluster.agent("mails")
            await queue.call("put", id="1", in_s=600.0)
            cluster.clock._origin -= by_s
            await queue.call("put", id="2", in_s=1.0)
            await cluster.kill_host()
            await cluster.advance(580.0)
            assert [job["id"] for job in await queue.call("take", count=2)] == ["2"]
            await queue.call("drop", ids=["2"])
            assert [job["id"] for job in await queue.call("take", within_s=25.0)] == ["1"]
            assert cluster.clock.now() == pytest.approx(600.0, abs=1.0)

    simulate(scenario)


def test_a_queue_gets_jobs_from_signals_and_at_fixed_times() -> None:
    class Reports(muster.Queue):
        schedules = (muster.Every(3600.0, muster.Queue.put, {"data": "hourly"}),)
        routes: ClassVar = {"shop.order.placed": muster.Queue.put}

    async def scenario() -> None:
        async with Cluster(Reports) as cluster:
            await cluster.send(muster.Emit("shop.order.placed", {"data": "order"}))
            await cluster.advance(3600.0)
            await cluster.kill_host()
            await cluster.advance(3600.0)
            jobs = await cluster.agent("reports").call("take", count=9)
            assert [job["data"] for job in jobs] == ["order", "hourly", "hourly"]

    simulate(scenario)


class Notes(muster.Agent):
    @muster.action
    def note(self, text: str) -> int:
        self.entries[text] = text
        return len(self.entries)


def test_a_queue_that_cannot_read_its_jobs_does_not_run(
    capsys: pytest.CaptureFixture[str],
) -> None:
    """It would begin as an empty one, and nobody would miss the jobs."""

    async def scenario() -> None:
        async with Cluster(mails=Notes) as cluster:
            assert await cluster.agent("mails").call(Notes.note, text="a") == 1
            await cluster.replace(mails=Mails)
            with pytest.raises(muster.TimedOut):
                await cluster.agent("mails").call("put")
            await cluster.replace(mails=Notes)
            assert await cluster.agent("mails").call(Notes.note, text="b") == 2

    simulate(scenario)
    assert "this release cannot read the saved jobs" in capsys.readouterr().err


@pytest.mark.slow
@pytest.mark.parametrize(("action", "params"), [("take", {}), ("result", {"id": "later"})])
def test_callers_that_have_left_do_not_keep_their_calls_open(action: str, params: Any) -> None:
    """A retry would wait for such a call for ever, and enough of them would block the queue."""

    async def scenario() -> None:
        async with Cluster(Mails) as cluster:
            queue = cluster.agent("mails")
            await queue.call("put", id="later", in_s=1e6)
            for _ in range(CALLS_MAX + 1):
                with trio.move_on_after(1.0):
                    await queue.call(action, within_s=5.0, **params)
            await queue.call("put", data="anna")
            [job] = await queue.call("take")
            assert (job["data"], job["tries"]) == ("anna", 1)

    simulate(scenario)
