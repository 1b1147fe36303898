"""Makes the pages of one viewer on request, and keeps them for a few seconds."""

from __future__ import annotations

from collections import defaultdict
from typing import Final
from urllib.parse import parse_qsl

import trio

from muster.base.world import Clock
from muster.control.http import Page
from muster.health.page.collect import PageView, Source, collect_details, collect_view
from muster.health.page.document import POLICY, document, missing_document, program_document

CACHE_TTL_S: Final = 4.0
"""How long a page is cached. An open page asks every 5 s, and the topology costs a handshake with
each member."""


class _Edition:
    """The pages that are made from one view, by program. The overview has the name ""."""

    def __init__(self, view: PageView, expires: float) -> None:
        self.view = view
        self.expires = expires
        self.pages: dict[str, Page] = {}
        self.locks = defaultdict[str, trio.Lock](trio.Lock)


class PageCache:
    """Browsers that ask while a page is being made get the same one. A name that is no program
    costs no further request, and no memory."""

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._lock = trio.Lock()
        self._edition: _Edition | None = None

    async def get(self, source: Source, query: str) -> Page:
        """The page for the query string of a URL. Errors: those of `collect_view`."""
        name = dict(parse_qsl(query)).get("program", "")
        edition = await self._current(source)
        view = edition.view
        row = next((row for row in view.rows if row.name == name), None)
        if name and row is None:
            return _page(503 if view.programs is None else 404, missing_document(view))
        async with edition.locks[name]:
            if name not in edition.pages:
                if row is None:
                    text = document(view)
                else:
                    details = await collect_details(source, self._clock, view, name)
                    text = program_document(view, row, details)
                edition.pages[name] = _page(200, text)
            return edition.pages[name]

    async def _current(self, source: Source) -> _Edition:
        async with self._lock:
            if self._edition is None or self._clock.now() >= self._edition.expires:
                view = await collect_view(source, self._clock)
                self._edition = _Edition(view, self._clock.now() + CACHE_TTL_S)
            return self._edition


def _page(status: int, text: str) -> Page:
    return Page(status, "text/html; charset=utf-8", text.encode(errors="replace"), policy=POLICY)
