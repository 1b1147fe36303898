"""Tracks the work that an `async` action hands to threads.

Python cannot stop a thread, so it runs on when the task that awaits it is cancelled. asyncio, anyio
and trio do not report when such a thread ends. This module wraps their public functions for threads
to find that out. Outside an action, the wrappers only pass the call on.
"""

from __future__ import annotations

import contextvars
import functools
from collections.abc import Awaitable, Callable
from concurrent.futures import Executor, Future
from typing import TYPE_CHECKING, Any, Final

import trio

if TYPE_CHECKING:
    import asyncio


class Threads:
    """The unfinished jobs that one attempt of an action has handed to threads."""

    def __init__(self) -> None:
        self._running: set[Future[Any]] = set()
        self._awaited: set[Future[Any]] = set()

    def add(self, job: Future[Any]) -> None:
        self._awaited.add(job)
        self._running.add(job)
        job.add_done_callback(self._running.discard)

    def stop_waiting(self, job: Future[Any]) -> None:
        """Nobody awaits this job any longer. If it has not begun, it never will."""
        job.cancel()
        self._awaited.discard(job)

    def running(self) -> set[Future[Any]]:
        return self._running.copy()

    def abandoned(self) -> set[Future[Any]]:
        """The jobs that still run although their `await` was cancelled."""
        return self.running() - self._awaited


THREADS: Final[contextvars.ContextVar[Threads]] = contextvars.ContextVar("THREADS")
"""The threads of the attempt to which the current task belongs."""


def _run_job(job: Future[None], function: Callable[..., Any], *args: Any) -> Any:
    if not job.set_running_or_notify_cancel():
        return None
    try:
        return function(*args)
    finally:
        job.set_result(None)


def new_event_loop() -> asyncio.AbstractEventLoop:
    """An event loop that tracks `run_in_executor`, and thereby `asyncio.to_thread`."""
    import asyncio

    class TrackingLoop(asyncio.SelectorEventLoop):
        def run_in_executor(  # type: ignore[override] # mypy cannot match variadic types here
            self, executor: Executor | None, func: Callable[..., Any], *args: Any
        ) -> asyncio.Future[Any]:
            if (threads := THREADS.get(None)) is None:
                return super().run_in_executor(executor, func, *args)
            if executor is None:
                job = Future[Any]()
                result = super().run_in_executor(None, _run_job, job, func, *args)
            else:  # a process pool could not pickle the arguments of `_run_job`
                job = executor.submit(func, *args)
                result = asyncio.wrap_future(job, loop=self)
            threads.add(job)
            result.add_done_callback(lambda _: threads.stop_waiting(job))
            return result

    return TrackingLoop()


@functools.cache
def track_run_sync() -> None:
    """Wrap `to_thread.run_sync` of anyio and trio. Call this before the user's code is imported."""
    import anyio.to_thread

    anyio.to_thread.run_sync = _tracked(anyio.to_thread.run_sync, "func")
    trio.to_thread.run_sync = _tracked(trio.to_thread.run_sync, "sync_fn")


def _tracked(run_sync: Callable[..., Awaitable[Any]], first_parameter: str) -> Any:
    @functools.wraps(run_sync)
    async def run_tracked(*args: Any, **options: Any) -> Any:
        if (threads := THREADS.get(None)) is None:
            return await run_sync(*args, **options)
        if first_parameter in options:
            args = (options.pop(first_parameter), *args)
        job = Future[None]()
        threads.add(job)
        try:
            return await run_sync(_run_job, job, *args, **options)
        finally:
            threads.stop_waiting(job)

    return run_tracked
