"""The resources that the agents of one process share.

The first agent that starts has them loaded, and the last one that ends has them closed. A task of
its own does both, so an agent can stop while others wait for the load.
"""

from __future__ import annotations

import contextlib
import functools
import traceback
from collections.abc import AsyncIterator, Callable
from typing import Any

import trio

from muster.agents.process.loading import advice
from muster.runtime.agent import Agent
from muster.runtime.asyncio_actions import call_plain
from muster.runtime.resources import ResourceFailed, loaded, resources_of, with_values
from muster_protocol.programs.reasons import Code, TaggedError
from muster_protocol.programs.records import AgentCode
from muster_protocol.programs.wording import say


class Load:
    """The resources of a class, from their load until they are closed."""

    def __init__(self, kind: type[Agent]) -> None:
        self.users = 0
        self.values: dict[str, Any] = {}
        self.error: ResourceFailed | None = None
        self.has_ended = trio.Event()
        self.is_unused = trio.Event()
        self.is_closed = trio.Event()
        self.kind = kind

    async def maker(self, code: AgentCode) -> Callable[[], Agent]:
        """Wait for the load. Returns what makes agents with the resources. Errors: LocalError."""
        await self.has_ended.wait()
        if (error := self.error) is not None:
            text = f"{error}{advice(error.__cause__ or error, code)}"
            raise TaggedError(say(Code.LOAD_FAILED, error=text))
        return functools.partial(with_values, self.kind, self.values)


class SharedResources:
    """Counts the agents that use the resources."""

    def __init__(self, nursery: trio.Nursery, on_loading: Callable[[bool], None]) -> None:
        """`on_loading`: gets whether a load is under way."""
        self._nursery = nursery
        self._on_loading = on_loading
        self._load: Load | None = None
        self._one_load = trio.Lock()
        """A model may fit only once, so the next load waits until the last one is closed."""

    @contextlib.asynccontextmanager
    async def used(self, kind: type[Agent]) -> AsyncIterator[Load]:
        """Keep the resources of the process's class loaded during this block."""
        if self._load is None:
            self._load = Load(kind)
            self._nursery.start_soon(self._hold, self._load)
        load = self._load
        load.users += 1
        try:
            yield load
        finally:
            load.users -= 1
            if not load.users:
                self._load = None
                load.is_unused.set()
                await load.is_closed.wait()

    async def _hold(self, load: Load) -> None:
        async with self._one_load, contextlib.AsyncExitStack() as stack:
            if resources_of(load.kind):
                await self._fill(load, stack)
            load.has_ended.set()
            await load.is_unused.wait()
        load.is_closed.set()

    async def _fill(self, load: Load, stack: contextlib.AsyncExitStack) -> None:
        self._on_loading(True)
        try:
            load.values = await stack.enter_async_context(loaded(call_plain(load.kind)))
        except ResourceFailed as error:
            load.error = error
            _print_cause(error)
        finally:
            self._on_loading(False)


def _print_cause(failed: ResourceFailed) -> None:
    """Print the traceback, from the user's method on."""
    error = failed.__cause__ or failed
    start = error.__traceback__
    ours = "muster.", "trio.", "outcome.", "contextlib"
    while start is not None and start.tb_frame.f_globals.get("__name__", "").startswith(ours):
        start = start.tb_next
    traceback.print_exception(type(error), error, start)
