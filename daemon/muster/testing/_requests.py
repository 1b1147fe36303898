"""The requests of `cluster.states` and `cluster.programs` in a simulated cluster.

The typed methods are those of the real client, and the daemon's own code answers them.
"""

from __future__ import annotations

import functools
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from typing import Any

import msgspec

from muster.agents.caller import AgentCaller
from muster.agents.store_client import StoreClient
from muster.agents.stored import migration, query, reloads, sizes, tasks, transfer
from muster.agents.stored.access import AgentStore
from muster.testing._background import Background
from muster.testing.lone_node import LoneNode
from muster_protocol.agents.link import CALL_S
from muster_protocol.control.bases import DoneResult
from muster_protocol.control.methods import METHODS
from muster_protocol.control.programs import RemovedResult
from muster_protocol.control.queries import Scan
from muster_protocol.errors import UsageError

Ask = Callable[[str, dict[str, Any]], Awaitable[Any]]
"""Answers a request, given its method and parameters. A stream comes as a list."""


class LoneDaemon:
    """Answers requests. `set_wanted` starts or stops a program; with None, it forgets the class."""

    def __init__(
        self,
        node: LoneNode,
        caller: AgentCaller,
        set_wanted: Callable[[str, bool | None], Awaitable[None]],
    ) -> None:
        self._clock = node.clock
        self._registry = node.store().applied
        self._set_wanted = set_wanted
        store = self._store = AgentStore(StoreClient(node).submit)
        self._handlers: dict[str, Callable[[Any], Awaitable[Any]]] = {
            "programs.agents": functools.partial(sizes.agents, store),
            "programs.start": functools.partial(self._switch, True),
            "programs.stop": functools.partial(self._switch, False),
            "programs.remove": self._remove,
            "states.usage": lambda _: sizes.usage(store),
            "states.export": self._export,
            "states.query": self._query,
            "states.import": lambda params: transfer.import_pieces(
                store,
                params,
                node.clock,
                cluster_version=node.cluster_version(),
                reload=functools.partial(reloads.reload, node, caller.call),
            ),
            "states.migrate": lambda params: migration.migrate(store, params, node, caller.call),
        }

    async def ask(self, method: str, fields: dict[str, Any]) -> Any:
        """Errors: those of the request; UsageError if it needs a real cluster."""
        if method not in self._handlers:
            raise UsageError(f"a simulated cluster does not answer {method}: use muster dev")
        given = {name: value for name, value in fields.items() if name != "timeout_s"}
        try:
            params = msgspec.convert(given, METHODS[method].params)
        except msgspec.ValidationError as error:
            raise UsageError(f"{method}: {error}") from error
        return await self._handlers[method](params)

    async def _export(self, params: Any) -> list[Any]:
        return [piece async for piece in transfer.export(self._store, params.name)]

    async def _query(self, params: Any) -> list[Any]:
        code = await query.code_of_whole_class(self._store, params.name)
        table = self._registry.paged.capture()
        return [*Scan(params, table, revision=self._registry.revision, code=code).pages()]

    async def _switch(self, is_wanted: bool, params: Any) -> DoneResult:
        if is_wanted:
            await tasks.end_import(self._store, params.name)
        await self._set_wanted(params.name, is_wanted)
        return DoneResult(message=f"{params.name} {'starts' if is_wanted else 'stops'}")

    async def _remove(self, params: Any) -> RemovedResult:
        await self._set_wanted(params.name, None)
        await tasks.begin_removal(self._store, params.name)
        await tasks.finish(self._store, params.name, self._clock, within_s=CALL_S)
        return RemovedResult(message=f"{params.name} is removed")


class AsyncRequests:
    """The transport of the typed methods for tests with `await`."""

    def __init__(self, ask: Ask) -> None:
        self._ask = ask

    async def call(self, method: str, /, **fields: Any) -> Any:
        return await self._ask(method, fields)

    async def _items(self, method: str, /, **fields: Any) -> AsyncIterator[Any]:
        for item in await self._ask(method, fields):
            yield item


class BlockingRequests:
    """The transport of the typed methods for tests without `await`."""

    def __init__(self, ask: Ask, background: Background) -> None:
        self._ask = ask
        self._background = background

    def call(self, method: str, /, **fields: Any) -> Any:
        return self._background.call(functools.partial(self._ask, method, fields))

    def _items(self, method: str, /, **fields: Any) -> Iterator[Any]:
        return iter(self.call(method, **fields))
