"""Runs a scenario in a thread of its own, for a test that is blocking or runs on asyncio.

Each request of the test becomes a task there. trio cannot see what the test does between its
requests, so `Requests` decides when the clock may jump:

* Without an open request, it stands still.
* After a reply, it waits a moment for the next request of that caller.
* While a consumer works on a job, and the test only waits for queues, it runs in real time.
  Otherwise the job's lease and the wait for its result would end at once.
"""

from __future__ import annotations

import contextlib
import contextvars
import functools
import math
import threading
import time
from collections.abc import Awaitable, Callable
from concurrent.futures import Future, InvalidStateError
from contextlib import AbstractAsyncContextManager
from typing import Any, Final, TypeVar

import outcome
import sniffio
import trio
import trio.testing

from muster.runtime._test_variables import ChangedVariables
from muster.testing._time import Pace, Speed
from muster_protocol.errors import UsageError

T = TypeVar("T")

NEXT_REQUEST_S: Final = 0.1
"""How long the clock waits for a request that probably comes."""


class Requests:
    """The open requests of a test. A *poll* is one that waits for a job or its result."""

    def __init__(self, has_jobs: Callable[[], bool]) -> None:
        """`has_jobs`: whether a consumer of the test works on a job."""
        self._has_jobs = has_jobs
        self._calls = 0
        self._polls = 0
        self._was_poll = False
        self._expected = 0
        """How many callers have had a reply, and have made no request since."""
        self._expected_until = 0.0
        self.holds = 0
        """How many requests wait for those that other tasks of asyncio are about to make."""

    def begin(self, *, is_poll: bool) -> None:
        self._expected = max(0, self._expected - 1)
        self._polls += is_poll
        self._calls += not is_poll
        if is_poll and not self._was_poll:  # the test may just have started a consumer's thread
            self._expect()

    def end(self, *, is_poll: bool) -> None:
        self._polls -= is_poll
        self._calls -= not is_poll
        self._was_poll = is_poll
        self._expect()

    def _expect(self) -> None:
        if time.monotonic() >= self._expected_until:
            self._expected = 0
        self._expected += 1
        self._expected_until = time.monotonic() + NEXT_REQUEST_S

    def speed(self) -> Speed:
        """How the clock may go on now."""
        if self.holds or not (self._calls or self._polls):
            return Speed(math.inf)
        if not self._calls and self._has_jobs():
            return Speed(math.inf, rate=1.0)
        return Speed(max(0.0, self._expected_until - time.monotonic()) if self._expected else 0.0)


class Background:
    """The thread of one scenario."""

    def __init__(
        self,
        block: AbstractAsyncContextManager[Pace],
        has_jobs: Callable[[], bool],
        variables: ChangedVariables,
    ) -> None:
        """Start the thread, which enters `block` with the caller's context variables."""
        self._variables = variables
        self._block = block
        self._requests = Requests(has_jobs)
        self._open: set[Future[Any]] = set()
        self.started = self._new_future()
        self._ended = Future[None]()
        self._ended.set_running_or_notify_cancel()
        self._stopping = trio.Event()
        self._scope = trio.CancelScope()
        self._token: Future[trio.lowlevel.TrioToken] = Future()
        context = contextvars.copy_context()
        context.run(sniffio.current_async_library_cvar.set, None)  # anyio names the test's loop
        run = functools.partial(context.run, self._run)
        self._thread = threading.Thread(target=run, name="muster-scenario", daemon=True)
        self._thread.start()

    @property
    def is_current(self) -> bool:
        """Whether the calling code runs in this thread."""
        return threading.current_thread() is self._thread

    def call(self, function: Callable[[], Awaitable[T]], *, is_poll: bool = False) -> T:
        """Run a function of trio in the scenario, and block until its end."""
        result = self._submit(function, is_poll)
        try:
            return result.result()
        finally:
            result.cancel()  # after Ctrl-C

    async def run(self, function: Callable[[], Awaitable[T]], *, is_poll: bool = False) -> T:
        """Run a function of trio from asyncio. Cancellation: the function is cancelled, too."""
        import asyncio

        # The tasks that are ready now make their requests at the same virtual time.
        self._soon(self._hold, 1)
        asyncio.get_running_loop().call_soon(self._soon, self._hold, -1)
        return await asyncio.wrap_future(self._submit(function, is_poll))

    def stop(self, *, has_failed: bool) -> Future[None]:
        """Leave the block; after a failure of the test, without its checks. The future has the
        scenario's error, if there was one."""
        self._soon(self._scope.cancel if has_failed else self._stopping.set)
        return self._ended

    def _hold(self, change: int) -> None:
        self._requests.holds += change

    def _soon(self, function: Callable[..., object], *args: Any) -> None:
        with contextlib.suppress(trio.RunFinishedError):  # `_run` then fails all requests
            self._token.result().run_sync_soon(function, *args)

    def _new_future(self) -> Future[Any]:
        future = Future[Any]()
        self._open.add(future)
        future.add_done_callback(self._open.discard)
        return future

    def _submit(self, function: Callable[[], Awaitable[T]], is_poll: bool) -> Future[T]:
        self._variables.record()
        result = self._new_future()
        if self._ended.done():
            self._fail_open_requests()
        self._soon(self._begin, functools.partial(self._serve, function, result, is_poll))
        return result

    def _begin(self, serve: Callable[[], Awaitable[None]]) -> None:
        with contextlib.suppress(RuntimeError):  # the nursery has closed, so `_run` fails it
            self._nursery.start_soon(serve)

    async def _serve(
        self, function: Callable[[], Awaitable[T]], result: Future[T], is_poll: bool
    ) -> None:
        self._requests.begin(is_poll=is_poll)
        with trio.CancelScope() as scope:
            result.add_done_callback(lambda _: self._soon(scope.cancel))
            try:
                _resolve(result, outcome.Value(await function()))
            except Exception as error:  # noqa: BLE001 (the test gets it)
                _resolve(result, outcome.Error(error))
        self._requests.end(is_poll=is_poll)

    def _run(self) -> None:
        clock = trio.testing.MockClock(autojump_threshold=0)
        _resolve(self._ended, outcome.capture(lambda: trio.run(self._main, clock=clock)))
        self._fail_open_requests()

    async def _main(self) -> None:
        self._token.set_result(trio.lowlevel.current_trio_token())
        with self._scope:
            async with self._block as pace, trio.open_nursery() as self._nursery:
                pace.speed = self._requests.speed
                _resolve(self.started, outcome.Value(None))
                try:
                    await self._stopping.wait()
                finally:
                    pace.speed = Speed  # the agents may need time to end
                self._nursery.cancel_scope.cancel()

    def _fail_open_requests(self) -> None:
        error = self._ended.exception() or UsageError("the `with` block of this scenario has ended")
        for result in self._open.copy():
            _resolve(result, outcome.Error(error))


def _resolve(future: Future[T], ended: outcome.Outcome[T]) -> None:
    with contextlib.suppress(InvalidStateError):  # the test has cancelled it
        if isinstance(ended, outcome.Error):
            future.set_exception(ended.error)
        else:
            future.set_result(ended.unwrap())
