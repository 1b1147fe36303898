"""What a process leaves behind for the worker."""

from __future__ import annotations

import os
import subprocess
import sys
from collections.abc import Iterator

import pytest

from muster.agents.process import last_step

HANGS = """
import sys, trio
from muster.agents.process import last_step
from muster.agents.process.lifecycle import ACTION, EPOCH

last_step.WATCHDOG_INTERVAL_S = 0.2

def spin():
    sum(range(10**15))  # this never releases the interpreter's lock

async def agent():
    EPOCH.set(7)
    ACTION.set("a call")
    await trio.sleep(0)
    spin()

async def main():
    writer = last_step.StepWriter(int(sys.argv[1]))
    trio.lowlevel.add_instrument(writer)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(writer.run, 0.2)
        await trio.sleep(0.01)
        nursery.start_soon(agent)

trio.run(main)
"""


BLOCKS = """
import asyncio, sys, time, trio
from muster.runtime import asyncio_actions
from muster.agents.process import last_step
from muster.agents.process.lifecycle import ACTION, EPOCH

last_step.WATCHDOG_INTERVAL_S = last_step.PING_TIMEOUT_S = 0.2

async def block():
    time.sleep(60.0)

async def act():
    await asyncio.gather(block())

async def agent():
    EPOCH.set(7)
    ACTION.set("a call")
    await asyncio_actions.run(act)

async def others():
    while True:
        writer.note("", "Count")
        await trio.sleep(0.01)

async def main():
    global writer
    writer = last_step.StepWriter(int(sys.argv[1]))
    trio.lowlevel.add_instrument(writer)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(writer.run, 0.8)
        nursery.start_soon(agent)
        nursery.start_soon(others)

trio.run(main)
"""


@pytest.fixture
def memory() -> Iterator[int]:
    descriptor = last_step.make_memory()
    yield descriptor
    os.close(descriptor)


@pytest.mark.slow
def test_a_process_whose_code_never_returns_ends_and_names_it(memory: int) -> None:
    command = [sys.executable, "-c", HANGS, str(memory)]
    assert subprocess.run(command, pass_fds=[memory], timeout=60).returncode == 1
    step = last_step.read(memory)
    assert (step.epoch, step.action) == (7, "a call")
    assert step.why.startswith("agent (<string>, line 15) did not return")


@pytest.mark.thorough
def test_a_process_whose_asyncio_is_blocked_ends_and_names_the_action(memory: int) -> None:
    command = [sys.executable, "-c", BLOCKS, str(memory)]
    assert subprocess.run(command, pass_fds=[memory], timeout=60).returncode == 1
    step = last_step.read(memory)
    assert (step.epoch, step.action) == (7, "a call")
    assert step.why.startswith("block (<string>, line 10) did not return")


def test_whatever_a_user_writes_there_can_be_read(memory: int) -> None:
    os.pwrite(memory, b"\xff" * 100_000, 0)
    assert last_step.read(memory).why == ""
    os.truncate(memory, 0)
    assert last_step.read(memory) == last_step.LastStep(0)


def test_the_worker_sees_which_action_holds_up_its_process(memory: int) -> None:
    writer = last_step.StepWriter(memory)
    writer.before_io_wait(0.0)
    writer.note("", "Hang")
    assert last_step.at_work(memory) == (0, 1, "Hang")
    assert last_step.read(memory) == last_step.LastStep(0)


def test_the_stack_of_a_hang_ends_at_the_first_frame_of_muster():
    """The worker unpacks the user's code below a folder `muster/agents`, too."""
    own = '  File "/run/muster/agents/ab12/cart.py", line 9 in add'
    ours = f'  File "{last_step.__file__}", line 1 in run'
    memory = last_step.make_memory()
    try:
        text = "\n".join(["Timeout (most recent call first):", own, ours, own])
        os.pwrite(memory, text.encode() + b"\n", last_step._STEP.size)
        assert last_step.read(memory).stack == (own,)
    finally:
        os.close(memory)
