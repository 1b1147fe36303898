"""The last step of a process of agents before it ended: a crash record, and a watchdog.

The process notes which agent is at work, in memory that it shares with the worker. So the worker
knows which agent has crashed the process, and starts the others again at once. The process also
notes the action, if the agent would repeat that by itself: its next start has to wait with it.

**Code that never returns** would stop all agents of the process for ever. So such a process ends
after some time, and leaves the lines of code where it was. `faulthandler` does both in a thread
that needs no lock of the interpreter: a loop in C code may never release it. Until then, the worker
sees in the memory that the event loop stands still (`at_work`).

Code that blocks the loop of asyncio stops only the actions in there. They would all wait for ever,
so the process ends in the same way.
"""

from __future__ import annotations

import faulthandler
import itertools
import mmap
import os
import re
import struct
import sys
from pathlib import Path
from typing import Final

import msgspec
import trio

from muster.agents.process.lifecycle import ACTION, EPOCH, NAME
from muster.base.linux import memfd_create
from muster.runtime import asyncio_actions

WATCHDOG_INTERVAL_S: Final = 5.0
"""How often a process that works resets its watchdog."""

PING_TIMEOUT_S: Final = 1.0
"""After this time without a reply, the loop of asyncio is blocked."""

TEXT_BYTES_MAX: Final = 64 * 1024

_STEP: Final = struct.Struct("=Q128s")
_PROGRESS: Final = struct.Struct("=Q64s")
"""The turns of the event loop until now, and the name of the action at work. This stands behind the
text, where a worker or a process of an earlier release has nothing."""
_FRAME: Final = re.compile(r'  File "(.*)", line (\d+) in (.*)')
_OURS: Final = re.compile(
    r"/muster/(runtime|agents/process|user_agents)/|/trio/|/asyncio/events\.py"
)
"""Frames that are not the user's. `user_agents`: a process of an earlier release. Not all of
`/muster/agents/`: the worker unpacks the users' code in a directory of that name."""


class LastStep(msgspec.Struct, frozen=True):
    """`epoch`: of the agent that was at work; 0 if none was. `stack`: the lines of its own code
    that did not return, the innermost call first; empty if the process has ended otherwise.
    `action`: as `StartAgent.ended_in`."""

    epoch: int
    stack: tuple[str, ...] = ()
    action: str = ""

    @property
    def why(self) -> str:
        """The action that did not return, for operators; "" if there is none."""
        frame = _FRAME.fullmatch(self.stack[-1]) if self.stack else None
        if frame is None:
            return ""
        file, line, function = frame.groups()
        place = f"{function} ({Path(file).name}, line {line})"
        return f"{place} did not return in time, and held up others"


def make_memory() -> int:
    """A descriptor of memory for the last step of one process. Errors: OSError."""
    descriptor = memfd_create("last-step")
    os.truncate(descriptor, _STEP.size)
    os.lseek(descriptor, _STEP.size, os.SEEK_SET)  # the stack is written there
    return descriptor


def read(descriptor: int) -> LastStep:
    """The last step of a process that has ended. Its user may have written anything there."""
    data = os.pread(descriptor, TEXT_BYTES_MAX, 0).ljust(_STEP.size, b"\0")
    text = data[_STEP.size :].decode(errors="replace")
    epoch, action = _STEP.unpack_from(data)
    *others, of_main_thread = text.split("(most recent call first):\n")
    of_asyncio = [stack for stack in others if " in run_forever\n" in stack]
    stacks = [
        [line for line in stack.split("\n") if _FRAME.fullmatch(line)]
        for stack in (of_main_thread, *of_asyncio)
    ]
    user_stacks = [tuple(itertools.takewhile(_is_user_frame, stack)) for stack in stacks]
    innermost = tuple(stacks[0][:1])
    action_id = action.rstrip(b"\0").decode(errors="replace")
    return LastStep(epoch, next(filter(None, user_stacks), innermost), action_id)


def _is_user_frame(line: str) -> bool:
    return not _OURS.search(line)


def at_work(descriptor: int) -> tuple[int, int, str]:
    """The epoch of the agent at work in a process that runs, the turns of its event loop until now,
    and the name of the action, if there is one. An earlier release counts no turns."""
    epoch = int.from_bytes(os.pread(descriptor, 8, 0), sys.byteorder)
    progress = os.pread(descriptor, _PROGRESS.size, TEXT_BYTES_MAX)
    turns, name = _PROGRESS.unpack(progress.ljust(_PROGRESS.size, b"\0"))
    return epoch, turns, name.rstrip(b"\0").decode(errors="replace")


class StepWriter(trio.abc.Instrument):
    """Notes the agent at work and its action, in its process."""

    def __init__(self, descriptor: int) -> None:
        self._descriptor = descriptor
        os.truncate(descriptor, TEXT_BYTES_MAX + _PROGRESS.size)
        shared = memoryview(mmap.mmap(descriptor, _STEP.size))
        self._shared = shared.cast("Q")
        self._shared_action = shared[8:]
        progress = memoryview(mmap.mmap(descriptor, _PROGRESS.size, offset=TEXT_BYTES_MAX))
        self._shared_turns = progress.cast("Q")
        self._shared_name = progress[8:]
        self._epoch = 0
        self._turns = 0
        self._action = ""
        self._name = ""
        self._is_suspended = False
        self._is_frozen = False
        """The note stays as it is: an action blocks the loop of asyncio."""

    def note(self, action: str, name: str) -> None:
        """The agent at work begins the action `name`. `action`: as in `LastStep`; "" for one that
        it does not repeat by itself."""
        if self._is_frozen:
            return
        if action != self._action:
            self._action = action
            self._shared_action[:] = struct.pack("128s", action.encode())
        if name != self._name:
            self._name = name
            self._shared_name[:] = struct.pack("64s", name.encode())

    def before_task_step(self, task: trio.lowlevel.Task) -> None:
        if self._is_frozen:
            return
        epoch = task.context.get(EPOCH, 0)
        if epoch != self._epoch:  # this runs several times in each call of an agent
            self._epoch = epoch
            self._shared[0] = epoch
        self.note(task.context.get(ACTION, ""), task.context.get(NAME, ""))

    def before_io_wait(self, _timeout: float) -> None:
        self._epoch = 0
        self._shared[0] = 0
        self._turns += 1
        self._shared_turns[0] = self._turns

    def suspend_watchdog(self, *, is_suspended: bool) -> None:
        """Stop the watchdog now, or let it go on within `WATCHDOG_INTERVAL_S`."""
        self._is_suspended = is_suspended
        if is_suspended:
            faulthandler.cancel_dump_traceback_later()

    async def run(self, longest_s: float) -> None:
        """End this process if its event loop stands still for more than `longest_s`. Runs until
        cancelled."""
        busy_s = longest_s + WATCHDOG_INTERVAL_S
        try:
            while True:
                if not self._is_suspended:
                    faulthandler.dump_traceback_later(busy_s, exit=True, file=self._descriptor)
                await trio.sleep(WATCHDOG_INTERVAL_S)
                await self._watch_asyncio()
        finally:
            faulthandler.cancel_dump_traceback_later()

    async def _watch_asyncio(self) -> None:
        """Return when the loop of asyncio answers. Until then, note the action that blocks it, as
        if that blocked all."""
        answered = asyncio_actions.ping()
        with trio.move_on_after(PING_TIMEOUT_S):
            await answered.wait()
        if answered.is_set():
            return
        context = asyncio_actions.at_work()
        self.note(context.get(ACTION, ""), context.get(NAME, ""))
        self._epoch = context.get(EPOCH, 0)
        self._shared[0] = self._epoch
        self._is_frozen = True
        trio.lowlevel.remove_instrument(self)
        await answered.wait()
        trio.lowlevel.add_instrument(self)
        self._is_frozen = False
