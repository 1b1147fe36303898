"""Finds out which of a voter's pages are lost, for the work that goes on without them."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Final

from muster.base.net.peers import CONNECTION_ERRORS
from muster.store.disk.page_files import batches
from muster.store.paging.exchange import ask, fetch_pages
from muster_protocol.store.page_messages import LOST_SPANS, DamageWanted
from muster_protocol.store.pages import Span, pages_in, pages_within, spans_of

if TYPE_CHECKING:
    from muster.store.paging.repair import Repair
    from muster.store.paging.stored_pages import StoredPages
    from muster.store.paging.writer import PageWriter
    from muster.store.ports import Ports
    from muster_protocol.types import NodeId

VERDICT_TIMEOUT_S: Final = 20.0
POLL_INTERVAL_S: Final = 0.1
"""So long may a repair take to succeed or to get stuck, before the work goes on without it."""


class Salvage:
    """`others`: all other voters with a replica, also those that are down. Errors of all methods:
    StorageError."""

    def __init__(
        self,
        stored: StoredPages,
        writer: PageWriter,
        repair: Repair,
        ports: Ports,
        others: Callable[[], Sequence[NodeId]],
    ) -> None:
        self._stored = stored
        self._writer = writer
        self._repair = repair
        self._ports = ports
        self._clock = ports.world.clock
        self._others = others

    async def find_all_damage(self) -> None:
        """Read all pages, and let the other voters repair what they can."""
        for batch in batches(list(filter(None, self._stored.table.names))):
            await self._stored.read(batch, is_bulk=True)
        await self._await_repair()

    async def lost_spans(self) -> list[Span]:
        """The known damage of which no voter has a copy. None counts while one does not answer."""
        if not await self._await_repair():
            return []
        spans = self._damage()
        verdicts = []
        # A voter that lacks a page may have its keys in one that is changed, or split differently.
        for peer in self._others() if spans else ():
            try:
                verdicts.append(
                    LOST_SPANS.decode(await ask(self._ports, peer, DamageWanted(spans)))
                )
            except CONNECTION_ERRORS:
                return []
        table = self._stored.table
        # If one can read a part of a page, it has to lead, so that only the rest is given up.
        shared = (pages_within(table.firsts, table.names, each) for each in verdicts)
        return spans_of(table.firsts, table.names, self._stored.damaged.intersection(*shared))

    async def own_damage(self, spans: Sequence[Span]) -> list[Span]:
        """Verify the pages with these keys. Returns all damage that this voter knows of."""
        table = self._stored.table
        for batch in batches(sorted(pages_in(table.firsts, table.names, spans))):
            await self._stored.read(batch, is_bulk=True)
        return self._damage()

    def _damage(self) -> list[Span]:
        table = self._stored.table
        return spans_of(table.firsts, table.names, self._stored.damaged)

    async def _await_repair(self) -> bool:
        """Returns whether each other voter has been asked, and the repair can do no more."""
        stored = self._stored
        deadline = self._clock.now() + VERDICT_TIMEOUT_S
        while stored.is_damaged and not self._repair.obstacle:
            if self._clock.now() >= deadline:
                return False
            await self._clock.sleep(POLL_INTERVAL_S)
        have_answered = True
        for peer in self._others():  # the obstacle may be older than some of the damage
            try:
                await fetch_pages(self._ports, self._writer, peer, sorted(stored.damaged))
            except CONNECTION_ERRORS:
                have_answered = False
        return have_answered and not stored.is_malformed
