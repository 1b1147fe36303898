"""`cluster.variable(...).value`: a replica that follows the variable, and outlasts its outage."""

from __future__ import annotations

import gc
import subprocess
import sys
import threading
import time
from typing import Any

import anyio
import pytest

import muster
from muster_protocol.control.programs import CallResult
from muster_protocol.control.shared import SharedItem
from testkit.fake_daemon import HANG_UP, FakeDaemon, Stream

NONE = SharedItem(type="", parts={})


def item(text: str) -> SharedItem:
    return SharedItem(type="value", parts={"": text})


def wait_for(variable: Any, value: Any) -> None:
    until = time.monotonic() + 20.0
    while variable.value != value:
        assert time.monotonic() < until, f"it stays {variable.value}"
        time.sleep(0.01)


@pytest.mark.slow
def test_a_variable_follows_changes_and_keeps_its_last_value(daemon: FakeDaemon) -> None:
    daemon.answers("shared.read", Stream([item("16")]), HANG_UP, Stream([item('{"a":1}')]), HANG_UP)
    with muster.Client(str(daemon.path)) as cluster:
        assert cluster.variable("threads").value == 16
        wait_for(cluster.variable("threads"), {"a": 1})
        asked = len(daemon.requests)
        while len(daemon.requests) < asked + 2:
            time.sleep(0.01)
        assert cluster.variable("threads").value == {"a": 1}
    assert {params.key for params in daemon.params("shared.read")} == {"variable/threads"}


@pytest.mark.parametrize("backend", ["asyncio", "trio"])
def test_the_attribute_is_the_same_for_programs_with_an_event_loop(
    daemon: FakeDaemon, backend: str
) -> None:
    daemon.answers("shared.read", Stream([item("16")]))

    async def read() -> Any:
        async with muster.connect(str(daemon.path)) as cluster:
            assert cluster.variable("threads") is cluster.variable("threads")
            return cluster.variable("threads").value

    assert anyio.run(read, backend=backend) == 16


@pytest.mark.parametrize("first", [NONE, item("no JSON")])
def test_a_host_without_a_value_asks_the_variable_once(
    daemon: FakeDaemon, first: SharedItem
) -> None:
    daemon.answers("shared.read", Stream([first]))
    daemon.answers("programs.call", CallResult(value=8))
    with muster.Client(str(daemon.path)) as cluster:
        threads = cluster.variable("threads")
        assert [threads.value, threads.value] == [8, 8]
        assert [params.action for params in daemon.params("programs.call")] == ["Get"]
        daemon.answers("shared.read", Stream([item("9")]))
        wait_for(threads, 9)


@pytest.mark.slow
def test_nothing_follows_a_variable_that_nobody_has(daemon: FakeDaemon) -> None:
    daemon.answers("shared.read", Stream([item("16")]))
    before = {*threading.enumerate()}
    threads = muster.Client(str(daemon.path)).variable("threads")
    assert threads.value == 16
    (follower,) = (each for each in {*threading.enumerate()} - before if "_follow" in each.name)
    del threads
    gc.collect()  # the client, which has it too, refers to itself
    follower.join(20.0)
    assert not follower.is_alive()


FORKS = """
import os, sys, time
import muster
threads = muster.Client(sys.argv[1]).variable("threads")
assert threads.value == 1
if not (child := os.fork()):
    while threads.value != 2:
        time.sleep(0.01)
    os._exit(0)
assert os.waitpid(child, 0)[1] == 0
"""


def test_a_forked_process_follows_the_variable_itself(daemon: FakeDaemon) -> None:
    daemon.answers("shared.read", Stream([item("1")]), Stream([item("2")]))
    subprocess.run([sys.executable, "-c", FORKS, str(daemon.path)], check=True, timeout=30)
