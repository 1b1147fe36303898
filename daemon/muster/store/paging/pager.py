"""Joins the parts that page one voter's data."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from typing import TYPE_CHECKING

import trio

from muster.store.paging.admission import Admission
from muster.store.paging.applier import Applier
from muster.store.paging.exchange import PIN_S, PageServer
from muster.store.paging.loader import PageLoader
from muster.store.paging.repair import Repair
from muster.store.paging.salvage import Salvage
from muster.store.paging.stored_pages import StoredPages
from muster.store.paging.writer import PageWriter

if TYPE_CHECKING:
    from muster.store.disk.journal import Journal
    from muster.store.ports import Ports
    from muster.store.replica import Replica
    from muster_protocol.types import NodeId


class Pager:
    """Start `run`. `Applier`, `Repair` and `Salvage` document the callbacks."""

    def __init__(
        self,
        ports: Ports,
        replica: Replica,
        journal: Journal,
        *,
        on_progress: Callable[[], None],
        peers: Callable[[], Sequence[NodeId]],
        others: Callable[[], Sequence[NodeId]],
        hand_over: Callable[[], None],
        replace_state: Callable[[NodeId], Awaitable[None]],
    ) -> None:
        self._clock = ports.world.clock
        stored = StoredPages(ports.world, replica, journal.generation)
        stored.adopt_table()
        self.stored = stored
        self.loader = PageLoader(stored)
        self.writer = PageWriter(stored, ports.notify)
        self.server = PageServer(stored, journal)
        self.applier = Applier(
            stored,
            self.loader,
            self.writer,
            started_at_index=journal.last_index_at_start,
            on_progress=on_progress,
            on_stall=hand_over,
        )
        self.repair = Repair(
            stored,
            self.writer,
            ports,
            peers=peers,
            hand_over=hand_over,
            replace_state=replace_state,
        )
        self.salvage = Salvage(stored, self.writer, self.repair, ports, others)
        self.admission = Admission(stored, self.loader, self.writer, on_stall=hand_over)
        self.fetching_bytes = 0
        """The size of the pages that the present catch-up has to fetch."""
        self.lacking_bytes = 0
        """The size of the pages that this voter has declined to fetch, for lack of space."""
        replica.may_apply = self.applier.may_apply

    async def run(self) -> None:
        """Run until cancelled. Errors: StorageError, ReleaseTooOld."""
        try:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self.loader.run)
                nursery.start_soon(self.writer.run)
                nursery.start_soon(self.applier.run)
                nursery.start_soon(self.repair.run)
                nursery.start_soon(self.repair.run_scrubs)
                nursery.start_soon(self.repair.run_file_checks)
                while True:
                    await self._clock.sleep(PIN_S / 2)  # transfers and backups end without a word
                    self.server.drop_idle_pins()
                    self.writer.retire(set())
        finally:
            await self.stored.aclose()
