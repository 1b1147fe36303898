"""Tracks the work that an `async` action hands to threads, and gives each agent enough threads.

Python cannot stop a thread, so it runs on when the task that awaits it is cancelled. asyncio, anyio
and trio do not report when such a thread ends. This module wraps their public functions for threads
to find that out. Outside an action, the wrappers only pass the call on.

The libraries limit their threads for the whole process: asyncio to the number of cores plus four,
anyio and trio to 40. The wrappers apply these limits to each agent instead, and raise them to the
agent's number of slots. An executor, a limiter or a default that the user has set stays in force.
"""

from __future__ import annotations

import collections
import contextvars
import functools
import os
import selectors
import threading
import weakref
from collections.abc import Awaitable, Callable
from concurrent.futures import Executor, Future
from typing import TYPE_CHECKING, Any, Final

import trio

if TYPE_CHECKING:
    import asyncio


ASYNCIO_THREADS: Final = min(32, (os.cpu_count() or 1) + 4)
LIMITER_THREADS: Final = 40
"""The default limits of asyncio, and of anyio and trio."""

BUSY_TURNS_MAX: Final = 1000
"""A loop counts as idle after so many turns, because a task may poll with `asyncio.sleep(0)`."""


class ThreadPool(Executor):
    """The threads of one agent. Idle threads go back to trio's cache, which all agents share, and
    which ends them after some seconds. So thousands of keyed agents keep none."""

    def __init__(self, slots: int) -> None:
        self.slots = slots
        self._lock = threading.Lock()
        self._waiting: collections.deque[tuple[Future[Any], Callable[[], Any]]] = (
            collections.deque()
        )
        self._threads = 0

    def submit(self, fn: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Future[Any]:
        """Run a job for asyncio. Errors: RuntimeError if the host allows not even one thread."""
        job = Future[Any]()
        with self._lock:
            if self._threads < max(self.slots, ASYNCIO_THREADS):
                try:
                    trio.lowlevel.start_thread_soon(self._work, lambda _: None, "muster-action")
                    self._threads += 1
                except RuntimeError:
                    if not self._threads:  # otherwise the job waits for one of them
                        raise
            self._waiting.append((job, functools.partial(fn, *args, **kwargs)))
        return job

    def _work(self) -> None:
        while True:
            with self._lock:
                if not self._waiting:
                    self._threads -= 1
                    return
                job, function = self._waiting.popleft()
            if job.set_running_or_notify_cancel():
                try:
                    job.set_result(function())
                except BaseException as error:  # noqa: BLE001 (the task that awaits it gets it)
                    job.set_exception(error)


class Threads:
    """The unfinished jobs that one attempt of an action has handed to threads."""

    def __init__(self, find_pool: Callable[[], ThreadPool]) -> None:
        self._find_pool = find_pool
        self._running: set[Future[Any]] = set()
        self._awaited: set[Future[Any]] = set()

    @functools.cached_property
    def pool(self) -> ThreadPool:
        """The pool of the action's agent. Most actions need none."""
        return self._find_pool()

    def add(self, job: Future[Any]) -> None:
        self._awaited.add(job)
        self._running.add(job)
        job.add_done_callback(self._running.discard)

    def stop_waiting(self, job: Future[Any]) -> None:
        """Nobody awaits this job any longer. If it has not begun, it never will."""
        job.cancel()
        self._awaited.discard(job)

    @property
    def are_awaited(self) -> bool:
        return bool(self._awaited)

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


def new_event_loop(when_idle: list[Callable[[], None]]) -> asyncio.AbstractEventLoop:
    """An event loop that tracks `run_in_executor`, and thereby `asyncio.to_thread`. Before it
    waits, it takes the functions out of `when_idle`, and calls them."""
    import asyncio

    class Selector(selectors.DefaultSelector):
        busy_turns = 0

        def select(self, timeout: float | None = None) -> list[tuple[selectors.SelectorKey, int]]:
            if when_idle:
                self.busy_turns += 1
                if timeout != 0 or self.busy_turns > BUSY_TURNS_MAX:
                    self.busy_turns = 0
                    while when_idle:
                        when_idle.pop()()
            return super().select(timeout)

    class TrackingLoop(asyncio.SelectorEventLoop):
        has_own_default = False

        def set_default_executor(self, executor: Any) -> None:
            super().set_default_executor(executor)
            self.has_own_default = True

        def run_in_executor(  # type: ignore[override] # mypy cannot match variadic types here
            self, executor: Executor | None, func: Callable[..., Any], *args: Any
        ) -> asyncio.Future[Any]:
            if (threads := THREADS.get(None)) is None:
                return super().run_in_executor(executor, func, *args)
            if executor is None and not self.has_own_default:
                executor = threads.pool
            if executor is None:
                job = Future[Any]()
                result = super().run_in_executor(None, _run_job, job, func, *args)
            else:  # a process pool could not pickle the arguments of `_run_job`
                job = executor.submit(func, *args)
                result = asyncio.wrap_future(job, loop=self)
            threads.add(job)
            result.add_done_callback(lambda _: threads.stop_waiting(job))
            return result

    return TrackingLoop(Selector())


@functools.cache
def track_run_sync() -> None:
    """Wrap `to_thread.run_sync` of anyio and trio. Call this before the user's code is imported."""
    import anyio.to_thread

    anyio.to_thread.run_sync = _tracked(anyio, "func")
    trio.to_thread.run_sync = _tracked(trio, "sync_fn")


def _tracked(library: Any, first_parameter: str) -> Any:
    run_sync: Callable[..., Awaitable[Any]] = library.to_thread.run_sync
    # A limiter belongs to one event loop, and an action may start further loops in its threads.
    limiters = library.lowlevel.RunVar("limiters")

    def limiter_of(pool: ThreadPool) -> Any:
        if library.to_thread.current_default_thread_limiter().total_tokens != LIMITER_THREADS:
            return None  # the user has chosen a limit
        if (by_pool := limiters.get(None)) is None:
            limiters.set(by_pool := weakref.WeakKeyDictionary[ThreadPool, Any]())
        if pool not in by_pool:
            by_pool[pool] = library.CapacityLimiter(max(pool.slots, LIMITER_THREADS))
        return by_pool[pool]

    @functools.wraps(run_sync)
    async def run_tracked(*args: Any, **options: Any) -> Any:
        if (threads := THREADS.get(None)) is None:
            return await run_sync(*args, **options)
        if first_parameter in options:
            args = (options.pop(first_parameter), *args)
        if options.get("limiter") is None:
            options["limiter"] = limiter_of(threads.pool)
        job = Future[None]()
        threads.add(job)
        try:
            return await run_sync(_run_job, job, *args, **options)
        finally:
            threads.stop_waiting(job)

    return run_tracked
