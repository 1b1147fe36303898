"""Serves the page on loopback, where every user of the host can read it without a token."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from itertools import islice, takewhile
from typing import Any, Final, Protocol

import trio

from muster.context import HostContext
from muster.control.http import Page
from muster.control.requests import Caller, Handler
from muster.health.events.records import item_of
from muster.health.page.cache import PageCache
from muster.health.page.collect import DAY_EVENTS, EVENTS_READ
from muster_protocol.access.rights import rights_of
from muster_protocol.control.bases import Params
from muster_protocol.control.methods import EventItem
from muster_protocol.control.visibility import visible
from muster_protocol.health.events import Event

NOBODY: Final = Caller(pid=0, uid=0, gid=0, rights=rights_of(["view"]))
"""A viewer without a token sees no more than one with the lowest role."""


class PageContext(HostContext, Protocol):
    """The ports that the page needs, besides the handlers of requests."""

    def events(self) -> Iterator[Event]:
        """The stored events of this node, the newest first."""


class LivePage:
    """The pages of one node, the same for all browsers. It is their `Source`."""

    def __init__(self, node: PageContext, handlers: Mapping[str, Handler]) -> None:
        self._node = node
        self._handlers = handlers
        self._cache = PageCache(node.clock)

    async def get(self, query: str) -> Page:
        return await self._cache.get(self, query)

    async def ask(self, method: str, params: Params) -> Any:
        return visible(await self._handlers[method](params, NOBODY), NOBODY.rights)

    async def events(self, *, losses_since: float) -> list[EventItem]:
        stored = self._node.events()
        found = list(islice(stored, EVENTS_READ))
        older = takewhile(lambda event: event.wall >= losses_since, stored)
        while batch := list(islice(older, EVENTS_READ)):
            found += [event for event in batch if event.kind in DAY_EVENTS]
            await trio.lowlevel.checkpoint()
        return [item for item in map(item_of, found) if visible(item, NOBODY.rights)]

    async def output(self, _name: str) -> str:
        return "Every user of this host can read this page, so it shows no output."
