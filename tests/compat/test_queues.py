"""A queue moves between this release and 0.3.0, while consumers hold its jobs."""

from __future__ import annotations

import ast
import contextlib
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

import muster
from testkit import queues
from testkit.queues import Consumer, QueueHost, loop
from testkit.releases import environment

PREVIOUS = """
import ast, runpy, sys
import muster

host = runpy.run_path(sys.argv[1])["QueueHost"](muster.Queue)
for line in sys.stdin:
    host.saved, host.now, action, params = ast.literal_eval(line)
    host.fail_over()
    print(repr((host.call(action, params), host.saved)), flush=True)
"""
"""Runs with that release: each line is a call, with the store before and after it."""


@contextlib.contextmanager
def moved_to(before_roles: Path, host: QueueHost) -> Iterator[list[tuple[str, str]]]:
    """The queue runs with that release during the block. Yields each action with its refusal."""
    calls = []
    with subprocess.Popen(
        [sys.executable, "-P", "-c", PREVIOUS, queues.__file__],
        env=environment(before_roles), stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True,
    ) as old:  # fmt: skip

        def call_previous(action: str, params: dict[str, Any]) -> Any:
            line = repr((host.saved, host.now, action, queues.as_sent(params)))
            print(line, file=old.stdin, flush=True)
            answer, host.saved = ast.literal_eval(old.stdout.readline())
            calls.append((action, answer[0]))
            return answer

        host.call = call_previous
        yield calls
    del host.call
    host.fail_over()


@pytest.mark.slow
def test_a_batch_outlives_a_move_to_release_0_3_which_gives_none(before_roles: Path) -> None:
    host = QueueHost(muster.Queue)
    queue = Consumer(host).queue("mails")
    queue.put_all(range(30))
    jobs = loop(queue.work())
    begun = [next(jobs).data for _ in range(4)]
    assert queue.view().counts["running"] == 4
    with moved_to(before_roles, host) as calls:
        next(jobs).done()
        begun += [4, *(next(jobs).data for _ in range(6))]
        assert [each for each in calls if each[1]] == [("take", "usage")] * 2  # tag, prefetch
        assert (queue.view().counts["running"], queue.view().counts["done"]) == (1, 10)
    begun += [next(jobs).data for _ in range(6)]
    assert begun == [*range(17)]
    assert queue.view().counts["running"] > 1


def test_release_0_3_takes_back_prefetched_jobs(before_roles: Path) -> None:
    host = QueueHost(muster.Queue)
    queue = (client := Consumer(host)).queue("mails")
    queue.put_all(range(7))
    jobs = loop(queue.work())
    assert [next(jobs).data for _ in range(5)] == [*range(5)]
    with moved_to(before_roles, host):
        host.now += 1.0
        client.turn()
    states = {row.data: row.state for row in queue.view().jobs if row.state != "done"}
    assert states == {4: "running", 5: "waiting", 6: "waiting"}
    assert [next(jobs).data for _ in range(2)] == [5, 6]


def test_attempts_outlive_moves_to_release_0_3_and_back(before_roles: Path) -> None:
    host = QueueHost(muster.Queue)
    queue = (client := Consumer(host)).queue("mails")
    for name in "abcdef":
        queue.put(name, id=name)
    a, b, c = (next(queue.work()) for _ in range(3))
    with moved_to(before_roles, host) as calls:
        d, e = (next(queue.work()) for _ in range(2))
        host.now += 11.0
        client.turn()
        assert calls[-2:] == [("keep", "usage"), ("keep", "")]
        a.done("by the previous")
        e.failed("no")
        queue.put("g", id="g", in_s=60.0)
        c.give_back()
        again = next(queue.work())
    counts = {"done": 1, "running": 3, "waiting": 1, "planned": 2, "failed": 0}
    assert queue.view().counts == counts
    host.advance(11.0)
    client.turn()
    assert not any(job.is_lost for job in (a, b, c, d, e, again))
    for job in (b, d, again):
        job.done(job.tries)
    assert [queue.result(name) for name in "abcd"] == ["by the previous", 1, 2, 1]
    with pytest.raises(muster.LeaseLost):
        c.done()
