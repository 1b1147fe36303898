"""The `async with` block of `Cluster` and `AgentHarness`, under trio or asyncio."""

from __future__ import annotations

import abc
import contextlib
import functools
from collections.abc import AsyncIterator, Awaitable, Callable
from types import TracebackType
from typing import Any, Self, TypeVar, cast

import trio
import trio.testing

from muster.runtime._test_variables import CHANGED, ChangedVariables
from muster.runtime._threads import track_run_sync
from muster.testing._background import Background
from muster.testing._time import Pace, ScenarioClock, VirtualClock
from muster_protocol.errors import UsageError

T = TypeVar("T")
Method = TypeVar("Method", bound=Callable[..., Awaitable[Any]])


def _only_error(error: BaseException) -> BaseException:
    """The error without the groups of nurseries, if they have no other."""
    while isinstance(error, BaseExceptionGroup) and len(error.exceptions) == 1:
        error = error.exceptions[0]
    return error


def in_scenario(method: Method) -> Method:
    """Run this method on the scenario's trio, also if the test runs on asyncio."""

    @functools.wraps(method)
    async def run(self: Scenario, /, *args: Any, **options: Any) -> Any:
        return await self._run(functools.partial(method, self, *args, **options))

    return cast("Method", run)


class Scenario(abc.ABC):
    """A block of a test, `async with ... as ...`, in which agents run on a virtual clock."""

    clock: VirtualClock

    def __init__(self) -> None:
        self._exit = contextlib.AsyncExitStack()
        self._background: Background | None = None

    @abc.abstractmethod
    def _open(self) -> contextlib.AbstractAsyncContextManager[None]:
        """Run the agents until the end of the block."""

    def _has_jobs(self) -> bool:
        """Whether a consumer of the test works on a job."""
        return False

    @contextlib.asynccontextmanager
    async def _block(self) -> AsyncIterator[Pace]:
        clock = trio.lowlevel.current_clock()
        if not isinstance(clock, trio.testing.MockClock) or clock.autojump_threshold > 1.0:
            raise UsageError(
                f"{type(self).__name__} needs a virtual clock: use muster.testing.simulate, or "
                "pytest-trio's fixture autojump_clock"
            )
        track_run_sync()
        self._pace = Pace(clock)
        self.clock = ScenarioClock(self._pace)
        trio.lowlevel.add_instrument(self._pace)
        token = CHANGED.set(self._variables)
        try:
            async with self._open():
                yield self._pace
            return
        except BaseExceptionGroup as group:
            leaf = _only_error(group)
            if leaf is group:
                raise
        finally:
            CHANGED.reset(token)
            trio.lowlevel.remove_instrument(self._pace)
        raise leaf

    def _start_background(self) -> Background:
        self._variables = ChangedVariables()
        self._background = Background(self._block(), self._has_jobs, self._variables)
        return self._background

    async def __aenter__(self) -> Self:
        if trio.lowlevel.in_trio_run():
            self._background = None
            self._variables = ChangedVariables()
            await self._exit.enter_async_context(self._block())
            return self
        import asyncio

        background = self._start_background()
        try:
            await asyncio.wrap_future(background.started)
        except asyncio.CancelledError:
            background.stop(has_failed=True)
            raise
        return self

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> bool:
        if self._background is None:
            return bool(await self._exit.__aexit__(kind, error, traceback))
        import asyncio

        await asyncio.wrap_future(self._background.stop(has_failed=error is not None))
        return False

    async def _run(self, function: Callable[[], Awaitable[T]], *, is_poll: bool = False) -> T:
        """Await a function of trio. `is_poll`: as in `Requests`."""
        if self._background is None:
            self._variables.record()
        if self._background is None or self._background.is_current:
            return await function()
        return await self._background.run(function, is_poll=is_poll)

    @in_scenario
    async def advance(self, seconds: float) -> None:
        """Let `seconds` of simulated time pass, and run all that falls due."""
        await self.clock.sleep(seconds)
        await self.settle()

    @in_scenario
    async def settle(self) -> None:
        """Wait until the agents are idle, without letting simulated time pass."""
        await self._pace.settle()
