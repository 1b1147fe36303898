"""Runs actions with asyncio, so that they can use its libraries, such as aiohttp and asyncpg.

Agents run with trio. The first such action starts a thread with an event loop of asyncio. There is
one for the whole process, and it stays: a pool of connections belongs to its loop for good.

    attempt ─▶ run ─▶ the action, in the loop of asyncio ─▶ in_trio ─▶ its calls, in trio

Nothing here waits for the other thread by blocking its own. anyio's portals do, so an action that
blocks the loop of asyncio would stop all agents when it is cancelled.
"""

from __future__ import annotations

import contextlib
import contextvars
import functools
import logging
import sys
import threading
import types
from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING, Any, Final, TypeVar

import outcome
import sniffio
import trio

from muster.runtime._test_variables import CHANGED
from muster.runtime._threads import new_event_loop

if TYPE_CHECKING:
    import asyncio  # only processes with such actions load it

T = TypeVar("T")


class _Run:
    """One action, from its start until its end. Only trio's thread changes this."""

    def __init__(self) -> None:
        self.trio = trio.lowlevel.current_trio_token()
        self.trio_calls: set[trio.CancelScope] = set()
        """The calls `in_trio` for which it may wait. A cancellation ends its wait for them."""
        self.raise_cancelled: Callable[[], Any] = lambda: None
        """Set if trio has cancelled it."""
        self.is_cancelled = False
        self._is_tested = CHANGED.get() is not None
        self._unsettled = 0

    @property
    def is_working(self) -> bool:
        """It does not just wait for an agent."""
        return bool(self._unsettled) or not self.trio_calls

    def work_until_idle(self) -> None:
        """One of its tasks waits for trio, but another one may be ready. A virtual clock must not
        jump before the loop has run those."""
        if self._is_tested:
            self._unsettled += 1
            event_loop().call_soon_threadsafe(_WHEN_IDLE.append, self._report_idle)

    def _report_idle(self) -> None:
        """This runs in the loop's thread."""
        with contextlib.suppress(trio.RunFinishedError):
            self.trio.run_sync_soon(self._settle)

    def _settle(self) -> None:
        self._unsettled -= 1


_RUN: Final[contextvars.ContextVar[_Run]] = contextvars.ContextVar("_RUN")
"""The action to which the present task of asyncio belongs."""

_RUNNING: Final[dict[_Run, None]] = {}

_WHEN_IDLE: Final[list[Callable[[], None]]] = []
"""The loop calls each of these once, as soon as none of its tasks is ready."""


def are_busy() -> bool:
    """Whether an action is working, and does not just wait for an agent."""
    return any(run.is_working for run in list(_RUNNING))


def running(token: trio.lowlevel.TrioToken) -> list[_Run]:
    """The actions of one trio run. Tests may have several such runs, in threads."""
    return [run for run in list(_RUNNING) if run.trio is token]


@functools.cache
def event_loop() -> asyncio.AbstractEventLoop:
    """The loop of this process. Errors: RuntimeError if the host allows no more threads."""
    loop = new_event_loop(_WHEN_IDLE)
    threading.Thread(target=_run_loop, args=(loop,), name="muster-asyncio", daemon=True).start()
    return loop


def _run_loop(loop: asyncio.AbstractEventLoop) -> None:
    """asyncio leaves its loop if any task raises one of these errors, as argparse does. Whoever
    awaits that task still gets the error, and all other actions need the loop."""
    while True:
        try:
            loop.run_forever()
        except (SystemExit, KeyboardInterrupt) as error:
            logging.getLogger("muster").warning("a task of an async action has raised %r", error)


def ping() -> trio.Event:
    """An event that is set as soon as the loop answers; at once if no action has started it."""
    answered = trio.Event()
    this = trio.lowlevel.current_trio_token()
    if event_loop.cache_info().currsize:
        event_loop().call_soon_threadsafe(this.run_sync_soon, answered.set)
    else:
        answered.set()
    return answered


def at_work() -> contextvars.Context:
    """The context of the code that the loop runs now, or an empty one if that is not known.

    Only the stack shows it for plain callbacks, and for tasks before Python 3.12. If asyncio's
    private names change, the running task is asked instead.
    """
    import asyncio

    try:
        return _context_on_stack()
    except (AttributeError, LookupError):
        task = asyncio.current_task(event_loop())
        return getattr(task, "get_context", contextvars.Context)()


def _context_on_stack() -> contextvars.Context:
    import asyncio

    callback_code = asyncio.Handle._run.__code__  # noqa: SLF001 (each callback of the loop runs in it)
    for frame in sys._current_frames().values():  # noqa: SLF001 (documented, for debuggers)
        at: types.FrameType | None = frame
        while at is not None and at.f_code is not callback_code:
            at = at.f_back
        if at is not None:
            context: contextvars.Context = at.f_locals["self"]._context  # noqa: SLF001 (as above)
            return context
    raise LookupError("no thread runs a callback of asyncio")


def call_plain(function: Callable[..., T], *args: Any) -> T:
    """Call a user's plain function in trio's thread, so that it may use `asyncio.run`.

    anyio and httpx ask sniffio which event loop they run on. If it answered "trio", they would
    corrupt the task that has called the function, and trio would end the process.

    Errors: those of the function. A cancellation by asyncio becomes a RuntimeError.
    """
    library = sniffio.thread_local.name
    sniffio.thread_local.name = None
    try:
        if (changed := CHANGED.get()) is None or not changed.by_thread:  # each call comes here
            return function(*args)
        with changed.applied():
            return function(*args)
    except (Exception, SystemExit, KeyboardInterrupt):
        raise
    except BaseException as error:
        import asyncio

        if BaseExceptionGroup("", [error]).subgroup(asyncio.CancelledError) is None:
            raise
        raise RuntimeError("it was cancelled by its own code") from error
    finally:
        sniffio.thread_local.name = library


async def run(function: Callable[..., Awaitable[T]], *args: Any) -> T:
    """Await a function of asyncio from trio. It has the context variables of its caller.

    Errors: those of the function. Cancellation: the function is cancelled, too. If it ends with a
    result or an error all the same, that counts.
    """
    import asyncio

    loop = event_loop()
    this = trio.lowlevel.current_task()
    action_run = _Run()
    tasks: list[asyncio.Task[outcome.Outcome[T]]] = []

    def begin() -> None:
        _RUN.set(action_run)
        tasks.append(loop.create_task(outcome.acapture(function, *args)))
        tasks[0].add_done_callback(end)

    def end(task: asyncio.Task[outcome.Outcome[T]]) -> None:
        action_run.trio.run_sync_soon(trio.lowlevel.reschedule, this, outcome.capture(task.result))

    def cancel(raise_cancelled: Callable[[], Any]) -> trio.lowlevel.Abort:
        action_run.raise_cancelled = raise_cancelled
        action_run.is_cancelled = True
        action_run.trio_calls.clear()
        action_run.trio.run_sync_soon(lambda: None)  # a virtual clock checks after each step
        loop.call_soon_threadsafe(lambda: tasks[0].cancel())
        return trio.lowlevel.Abort.FAILED  # `end` still comes

    loop.call_soon_threadsafe(begin)
    _RUNNING[action_run] = None
    try:
        ended: outcome.Outcome[T] = await trio.lowlevel.wait_task_rescheduled(cancel)
        return ended.unwrap()
    except asyncio.CancelledError as error:
        action_run.raise_cancelled()
        raise RuntimeError("it was cancelled by its own code") from error
    finally:
        del _RUNNING[action_run]


def trio_token() -> trio.lowlevel.TrioToken:
    """For an action: the token with which its threads reach trio."""
    return trio.lowlevel.current_trio_token() if trio.lowlevel.in_trio_run() else _RUN.get().trio


async def in_trio(function: Callable[..., Awaitable[T]], *args: Any, cleans_up: bool = True) -> T:
    """Await a function of trio, from trio or from an action that runs with asyncio. Errors and
    cancellation: as `run`, but nobody waits for the end of a cancelled function. `cleans_up`: a
    cancelled action may wait for this call. If not, a virtual clock still counts it as working."""
    if trio.lowlevel.in_trio_run():
        return await function(*args)
    import asyncio

    loop = asyncio.get_running_loop()
    action_run = _RUN.get()
    scope = trio.CancelScope()
    ended: asyncio.Queue[outcome.Outcome[T]] = asyncio.Queue()

    async def work() -> None:
        if cleans_up or not action_run.is_cancelled:
            action_run.trio_calls.add(scope)
        action_run.work_until_idle()
        with scope:
            done = await outcome.acapture(function, *args)
            loop.call_soon_threadsafe(ended.put_nowait, done)
        action_run.trio_calls.discard(scope)
        action_run.work_until_idle()

    action_run.trio.run_sync_soon(trio.lowlevel.spawn_system_task, work)
    try:
        return (await ended.get()).unwrap()
    finally:
        action_run.trio.run_sync_soon(scope.cancel)
