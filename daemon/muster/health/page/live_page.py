"""Serves the page. Its data is collected when a browser asks for the page."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from itertools import islice
from typing import Any, Final, Protocol

import trio

from muster.context import HostContext
from muster.control.http import Page
from muster.control.requests import Caller, Handler
from muster.health.events.records import item_of
from muster.health.page.collect import CACHE_TTL_S, EVENTS_READ, collect_view
from muster.health.page.document import POLICY, document
from muster.health.page.live_view import LiveView
from muster_protocol.control.bases import NoParams, Params
from muster_protocol.health.events import Event

NOBODY: Final = Caller(pid=0, uid=0, gid=0)
"""The page calls only methods that read, and these ignore who calls them."""


class PageContext(HostContext, Protocol):
    """The ports that the page needs, besides the handlers of requests."""

    def events(self) -> Iterator[Event]:
        """The stored events of this node, the newest first."""


class LivePage:
    """The page of one node, the same for all browsers."""

    def __init__(self, node: PageContext, handlers: Mapping[str, Handler]) -> None:
        self._node = node
        self._clock = node.clock
        self._handlers = handlers
        self._lock = trio.Lock()
        self._cached: tuple[Page, float] | None = None
        """The newest page, and when it expires."""

    async def get(self) -> Page:
        """The page. Browsers that ask while it is being made get the same one."""
        async with self._lock:
            if self._cached is None or self._clock.now() >= self._cached[1]:
                body = document(await self._current_view()).encode(errors="replace")
                page = Page(200, "text/html; charset=utf-8", body, policy=POLICY)
                self._cached = page, self._clock.now() + CACHE_TTL_S
            return self._cached[0]

    async def _current_view(self) -> LiveView:
        status = await self._ask("status", NoParams())
        events = [*map(item_of, islice(self._node.events(), EVENTS_READ))]
        wall = self._clock.wall()
        return await collect_view(
            self._ask, self._clock.move_on_after, wall=wall, status=status, events=events
        )

    async def _ask(self, method: str, params: Params) -> Any:
        return await self._handlers[method](params, NOBODY)
