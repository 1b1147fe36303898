"""A queue with its callers: those who wait, and how their calls end."""

from __future__ import annotations

from typing import Any

import pytest
import trio

import muster
from muster.testing import AgentHarness, simulate
from muster_protocol.errors import UsageError


class Mails(muster.Queue):
    tries = 2
    backoff = muster.Backoff(first_s=5.0)


async def _ended(queue: Any, job: dict[str, Any], **how: Any) -> bool:
    """End an attempt."""
    [has_ended] = await queue.call("end", ended=[{"id": job["id"], "tries": job["tries"]} | how])
    return has_ended


def test_a_consumer_waits_for_a_job_and_somebody_for_its_result() -> None:
    async def scenario() -> None:
        results = []

        async def work() -> None:
            [job] = await queue.call("take", within_s=20.0, worker="w")
            assert job.pop("token")
            del job["trace_id"]
            assert job == {"id": "1", "tries": 1, "data": 7, "kind": "", "lease_s": 30.0}
            assert await _ended(queue, job, result=job["data"] * 2)

        async def wait() -> None:
            results.append(await queue.call("result", id="1", within_s=20.0))

        async with AgentHarness(Mails()) as queue, trio.open_nursery() as nursery:
            nursery.start_soon(work)
            await queue.advance(10.0)
            assert await queue.call("put", data=7, id="1") == "1"
            nursery.start_soon(wait)
        assert [(result["state"], result["data"]) for result in results] == [("done", 14)]

    simulate(scenario)


def test_a_cancelled_take_gives_its_job_back_without_using_up_a_try() -> None:
    async def scenario() -> None:
        async with AgentHarness(Mails()) as queue:
            await queue.call("put", id="1")
            await queue.call("put", id="2")
            await queue.call("take", tag="other")
            for tag in "abc":  # more often than the queue tries a job
                [job] = await queue.call("take", tag=tag)
                assert job["id"] == "2"
                await queue.call("cancel_takes", tags=[tag, "unknown"])
            counts = (await queue.call("show"))["counts"]
            assert (counts["running"], counts["waiting"]) == (1, 1)

    simulate(scenario)


def test_a_cancelled_take_that_still_waits_gets_no_job() -> None:
    async def scenario() -> None:
        async def take() -> None:
            assert await queue.call("take", within_s=20.0, tag="a") == []

        async with AgentHarness(Mails()) as queue, trio.open_nursery() as nursery:
            nursery.start_soon(take)
            await queue.advance(1.0)
            await queue.call("cancel_takes", tags=["a"])
            await queue.call("put")
            assert len(await queue.call("take")) == 1

    simulate(scenario)


def test_a_job_that_fails_is_tried_again_and_then_waits_for_a_person() -> None:
    async def scenario() -> None:
        async with AgentHarness(Mails()) as queue:
            await queue.call("put", data="x", id="1")
            [job] = await queue.call("take")
            await _ended(queue, job, why="no such address")
            assert await queue.call("take", within_s=4.0) == []
            [job] = await queue.call("take", within_s=4.0)
            assert job["tries"] == 2
            await queue.advance(31.0)  # now its consumer dies
            assert queue.agent.own_trouble == "a job has failed for good (muster queue Mails)"
            row = await queue.call("result", id="1", within_s=9.0)
            assert (row["state"], row["why"]) == (
                "failed",
                "its consumer was unresponsive for 30 s",
            )
            assert await queue.call("again") == 1
            assert queue.agent.own_trouble == ""
            [job] = await queue.call("take")
            assert job["tries"] == 3
            assert await queue.call("drop", ids=["1"]) == 1
            assert not await _ended(queue, job)
            with pytest.raises(muster.Refused, match="does not know the job 1"):
                await queue.call("result", id="1")

    simulate(scenario)


def test_a_planned_job_is_due_after_its_time() -> None:
    async def scenario() -> None:
        async with AgentHarness(Mails()) as queue:
            await queue.call("put", id="later", in_s=3600.0)
            await queue.call("put", id="later")  # this changes nothing
            wall = queue.clock.wall()
            view = await queue.call("show")
            assert view["counts"]["planned"] == 1
            assert view["jobs"][0]["wall"] == pytest.approx(wall + 3600.0)
            assert await queue.call("take", within_s=25.0) == []
            await queue.advance(3560.0)
            [job] = await queue.call("take", within_s=25.0)
            assert job["id"] == "later"
            assert queue.clock.wall() == pytest.approx(wall + 3600.0)

    simulate(scenario)


def test_a_consumer_keeps_its_job_until_it_is_unresponsive() -> None:
    async def scenario() -> None:
        async with AgentHarness(Mails()) as queue:
            await queue.call("put", id="1")
            [job] = await queue.call("take")
            for _ in range(4):
                await queue.advance(20.0)
                assert await queue.call("keep", jobs=[("1", 1)]) == []
            await queue.advance(31.0)
            [again] = await queue.call("take")
            assert again["tries"] == 2
            assert await queue.call("keep", jobs=[("1", 1)]) == ["1"]
            assert not await _ended(queue, job)
            assert await _ended(queue, again)
            assert await _ended(queue, again)  # the answer got lost

    simulate(scenario)


def test_a_job_that_waits_or_runs_for_too_long_is_a_problem() -> None:
    class Slow(muster.Queue):
        lease_s = 1e6

    async def scenario() -> None:
        async with AgentHarness(Slow()) as queue:
            await queue.call("put", id="planned", kind="video", in_s=7200.0)
            await queue.call("put", id="hangs")
            await queue.call("take")
            await queue.advance(3599.0)
            assert queue.agent.own_trouble == ""
            await queue.advance(4500.0)
            running = "a job has run for over 1 h: restart its consumer, or raise warn_running_s"
            assert queue.agent.own_trouble == f"{running} (muster queue Slow)"
            await queue.advance(2.0)
            assert queue.agent.own_trouble == (
                "a job of the kind 'video' has waited for over 15 min: start a consumer, or raise "
                f"warn_waiting_s; {running} (muster queue Slow)"
            )
            Slow.warn_waiting_s = Slow.warn_running_s = None
            assert queue.agent.own_trouble == ""

    simulate(scenario)


def test_an_attempt_fails_at_its_time_limit_although_it_is_renewed() -> None:
    class Limited(muster.Queue):
        tries = 1
        time_limit_s = 50.0

    async def scenario() -> None:
        async with AgentHarness(Limited()) as queue:
            await queue.call("put", id="1")
            await queue.call("take")
            began = queue.clock.now()
            await queue.advance(25.0)
            assert await queue.call("keep", jobs=[("1", 1)]) == []
            row = await queue.call("result", id="1", within_s=28.0)
            assert row["why"] == "it ran for longer than its time limit of 50 s"
            assert queue.clock.now() - began == pytest.approx(50.0)
            assert await queue.call("keep", jobs=[("1", 1)]) == ["1"]

    simulate(scenario)


def test_a_full_queue_refuses_jobs_and_reports_a_problem_before() -> None:
    class Small(muster.Queue):
        jobs_max = 10

    async def scenario() -> None:
        async with AgentHarness(Small()) as queue:
            for _ in range(10):
                await queue.call("put")
            assert (
                queue.agent.own_trouble == "its space for jobs is 100 % full (muster queue Small)"
            )
            with pytest.raises(muster.Refused, match="the queue is full: it has 10 jobs"):
                await queue.call("put")
            [job] = await queue.call("take")
            await _ended(queue, job)
            assert await queue.call("put") not in (job["id"], "")

    simulate(scenario)


def test_a_queue_decides_about_any_number_of_jobs() -> None:
    class Once(muster.Queue):
        tries = 1

    async def scenario() -> None:
        async with AgentHarness(Once()) as queue:
            ids: list[str] = []
            while len(ids) < 100:
                ids += await queue.call("put_all", data=[*range(len(ids), 100)])
            assert len({*ids}) == 100
            while jobs := await queue.call("take", count=100):
                for job in jobs:
                    await _ended(queue, job, why="no")
            assert await queue.call("again") == 100
            await queue.settle()
            assert (await queue.call("show"))["counts"]["waiting"] == 100
            assert await queue.call("drop", ids=ids) == 100
            await queue.settle()
            assert not any((await queue.call("show"))["counts"].values())

    simulate(scenario)


def test_a_queue_refuses_rules_that_make_no_sense() -> None:
    class Huge(muster.Queue):
        jobs_max = 1_000_000

    class Never(muster.Queue):
        tries = 0

    class Hasty(muster.Queue):
        time_limit_s = 0

    class Wordy(muster.Queue):
        warn_waiting_s = "1h"

    for wrong in (Huge, Never, Hasty, Wordy):
        with pytest.raises(UsageError, match=f"queue {wrong.__name__}: "):
            wrong()


def test_a_queue_works_without_a_runtime() -> None:
    queue = Mails()
    assert queue.put("x") == "1"
    [job] = queue.take()
    assert (job.id, job.tries) == ("1", 1)


def test_settings_that_have_no_effect_or_a_wrong_type_are_named(caplog) -> None:
    type("Mails", (muster.Queue,), {"retries": 1})()
    assert caplog.messages == ["queue Mails: retries has no effect; did you mean tries?"]
    with pytest.raises(muster.UsageError, match="backoff is a muster"):
        type("Mails", (muster.Queue,), {"backoff": 5})()
