"""How the daemon sees a consumer, and when it renews its leases."""

from __future__ import annotations

import contextlib
import os
import signal
import subprocess
from collections.abc import Callable, Iterator
from io import FileIO
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
import trio

from hostkit.control_groups import delegated
from muster.agents import vouching
from muster.agents.vouching import Consumer, LocalLeaseRenewer
from muster.client.target import Target
from muster.client.vouching import Vouching
from muster.node.commands.local_cluster import wait_for
from muster.testing import simulate
from muster.testing.harness import VirtualClock
from muster_protocol.agents.jobs import EndedJob
from muster_protocol.agents.link import CallOutcome
from muster_protocol.control.queues import BEGUN, FINISHED, PREFETCHED, HeldJob
from muster_protocol.errors import Refused

MAIL, VIDEO = HeldJob("mails", "1", 1, "a", 30.0), HeldJob("videos", "1", 2, "b", 30.0)


@pytest.fixture
def process() -> Iterator[subprocess.Popen[bytes]]:
    with subprocess.Popen(["sleep", "600"]) as process:
        yield process
        process.kill()


@pytest.fixture
def consumer(process: subprocess.Popen[bytes]) -> Iterator[Consumer]:
    names = (f"/proc/{process.pid}/status", f"/proc/{process.pid}/cgroup", os.devnull)
    with contextlib.ExitStack() as stack:
        yield Consumer([stack.enter_context(FileIO(name)) for name in names])


def becomes(consumer: Consumer, can_run: bool) -> None:
    wait_for(lambda: consumer.can_run() is can_run, 10.0, "no change")


def test_a_process_that_is_stopped_or_dead_cannot_run(process: Any, consumer: Consumer) -> None:
    assert consumer.can_run()
    for number, can_run in (
        (signal.SIGSTOP, False),
        (signal.SIGCONT, True),
        (signal.SIGKILL, False),
    ):
        process.send_signal(number)
        becomes(consumer, can_run)
    process.wait()
    assert not consumer.can_run()


def test_a_process_in_a_frozen_cgroup_cannot_run(process: Any, consumer: Consumer) -> None:
    with delegated() as group:
        (group / "below").mkdir()
        (group / "below" / "cgroup.procs").write_text(str(process.pid))
        for is_frozen in (True, False):
            (group / "cgroup.freeze").write_text(str(int(is_frozen)))
            becomes(consumer, not is_frozen)


def test_the_freezer_of_version_1_counts_and_an_unseen_cgroup_too(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(vouching, "CGROUPS", tmp_path)
    for state in ("THAWED", "FROZEN"):
        (tmp_path / "freezer" / state).mkdir(parents=True)
        (tmp_path / "freezer" / state / "freezer.state").write_text(state)
        assert vouching._is_thawed(f"6:freezer:/{state}\n0::/\n") is (state == "THAWED")
    assert not vouching._is_thawed("0::/../other\n")


def test_a_consumer_without_files_is_refused() -> None:
    with pytest.raises(Refused, match="cannot see this process"):
        Consumer(())


@pytest.mark.parametrize("has_memfd", [True, False])
def test_a_list_of_jobs_that_is_being_rewritten_counts_as_empty(
    consumer: Consumer, has_memfd: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    if not has_memfd:  # as in conda's Python
        monkeypatch.delattr(os, "memfd_create", raising=False)
    client = Vouching(Target("no socket"))
    client._is_connected = lambda: True
    with contextlib.closing(client):
        for jobs in ([MAIL, VIDEO], [VIDEO]):
            client.publish(jobs)
            consumer._jobs = client._jobs
            assert consumer.jobs() == jobs
        os.pwrite(client._jobs.fileno(), b"\xc1", 4)
        assert consumer.jobs() == []


def test_leases_are_renewed_while_the_process_can_run_and_another_queue_is_away() -> None:
    seen = SimpleNamespace(jobs=lambda: [VIDEO, MAIL], can_run=lambda: True)
    renewed: list[float] = []

    async def scenario() -> None:
        clock = VirtualClock()

        async def keep(queue: str, _action: str, params: dict[str, Any]) -> CallOutcome:
            if queue == "videos":
                await clock.sleep(40.0)
                raise Refused("timed-out", "it is away")
            if "tokens" in params:  # as the previous release
                return CallOutcome(refusal="usage")
            assert params == {"jobs": [("1", 1)]}
            renewed.append(clock.now())
            return CallOutcome(value=[])

        async def at_once(work: Callable[[], bool], **_: Any) -> bool:
            return work()

        async with trio.open_nursery() as nursery:
            offload = SimpleNamespace(run=at_once)
            nursery.start_soon(LocalLeaseRenewer(seen, keep, clock=clock, offload=offload).run)
            await clock.sleep(30.5)
            seen.can_run = lambda: False
            await clock.sleep(30.0)
            seen.can_run = lambda: True
            await clock.sleep(1.0)
            seen.jobs = list
            await clock.sleep(30.0)
            nursery.cancel_scope.cancel()

    simulate(scenario)
    assert renewed == [8.0, 17.0, 26.0, 61.0]


def test_the_jobs_beside_a_slow_one_are_ended_once_by_their_last_stage(consumer: Consumer) -> None:
    client, ends = Vouching(Target("no socket")), []
    client._is_connected = lambda: True
    stages = [BEGUN, PREFETCHED, PREFETCHED, PREFETCHED]

    async def scenario() -> None:
        clock = VirtualClock()

        async def call(_queue: str, action: str, params: dict[str, Any]) -> CallOutcome:
            assert action == "end"
            ends.append((clock.now(), params["ended"]))
            return CallOutcome(refusal="overload" if len(ends) == 1 else "")

        async def at_once(work: Callable[[], bool], **_: Any) -> bool:
            return work()

        async with trio.open_nursery() as nursery:
            offload = SimpleNamespace(run=at_once)
            nursery.start_soon(LocalLeaseRenewer(consumer, call, clock=clock, offload=offload).run)
            await clock.sleep(0.1)
            client.mark("a", FINISHED)
            client.mark("b", BEGUN)
            await clock.sleep(5.0)
            nursery.cancel_scope.cancel()

    with contextlib.closing(client):
        pairs = zip("abcd", stages, strict=True)
        client.publish([HeldJob("mails", name, 1, name, 30.0, 1, stage) for name, stage in pairs])
        consumer._jobs = client._jobs
        simulate(scenario)
    back = [EndedJob(name, 1, is_back=True, token=name, is_unbegun=True) for name in "cd"]
    assert ends == [(1.0, back), (2.0, [EndedJob("a", 1, token="a"), *back])]
