"""Finds damaged pages, and repairs them from the other voters.

The voter keeps its journal and its vote, and serves the pages that are intact. It tries three
things, each only if it is needed:

1. If SQLite's own structure is damaged, it copies the intact pages to a new database.
2. It asks the others for the pages that it lacks. So two damaged voters can repair each other.
3. If nobody has them any more, it takes a newer Raft snapshot from another voter.
"""

from __future__ import annotations

import contextlib
import functools
import itertools
import math
from collections.abc import Awaitable, Callable, Sequence
from typing import TYPE_CHECKING, Final

import trio

from muster.base.disk_space import ENOUGH_BYTES
from muster.base.files import TEMPORARY
from muster.base.net.peers import CONNECTION_ERRORS
from muster.base.polling import until_poll
from muster.store.disk import page_files
from muster.store.paging.exchange import fetch_pages
from muster_protocol.effects import Notify
from muster_protocol.errors import DiskFull, StorageCorrupt
from muster_protocol.store.pages import has_its_sum
from muster_protocol.types import NodeId, Severity

if TYPE_CHECKING:
    from muster.store.paging.stored_pages import StoredPages
    from muster.store.paging.writer import PageWriter
    from muster.store.ports import Ports

RETRY_MIN_S: Final = 0.5
RETRY_MAX_S: Final = 15.0
"""For so long, the status may still name an obstacle that has gone."""

FILE_POLL_INTERVAL_S: Final = 5.0

SCRUB_PAGES: Final = 32
SCRUB_PAUSE_S: Final = 0.05
"""A scrub reads about 10 MiB a second, with a tenth of a core."""

FIRST_SCRUB_S: Final = 3_600.0
"""The first scrub comes early, because a host may be restarted every day."""


class Repair:
    """Start `run`, `run_scrubs` and `run_file_checks`."""

    def __init__(
        self,
        stored: StoredPages,
        writer: PageWriter,
        ports: Ports,
        *,
        peers: Callable[[], Sequence[NodeId]],
        hand_over: Callable[[], None],
        replace_state: Callable[[NodeId], Awaitable[None]],
    ) -> None:
        """`replace_state(peer)` installs a new snapshot of that peer."""
        self._stored = stored
        self._writer = writer
        self._ports = ports
        self._clock = ports.world.clock
        self._files = ports.world.files
        self._peers = peers
        self._hand_over = hand_over
        self._replace_state = replace_state
        self._scrub_wanted = trio.Event()
        self._share_damage: set[NodeId] = set()
        """The peers whose states have a damaged page of this attempt, too."""
        self.obstacle = ""
        """Why the last attempt has failed; "" once the repair makes progress again."""
        self.repairs = 0

    async def run(self) -> None:
        """Repair all damage that is found, until cancelled. Errors: StorageError."""
        stored = self._stored
        while True:
            await stored.until_damaged()
            fields = {"path": stored.path}
            self._ports.notify(Notify("store.pages.damaged", Severity.ERROR, fields))
            delay_s = RETRY_MIN_S
            while not await self._attempt():
                await self._clock.sleep(delay_s)  # until another voter is back, or there is space
                delay_s = min(2 * delay_s, RETRY_MAX_S)
            former = stored.name + page_files.DAMAGED
            await stored.run(functools.partial(page_files.remove_database, self._files, former))
            self.obstacle = ""
            self.repairs += 1
            self._ports.notify(Notify("store.pages.repaired", Severity.WARNING, fields))
            self._scrub_wanted.set()  # damage seldom comes alone

    async def _attempt(self) -> bool:
        stored = self._stored
        try:
            if stored.is_malformed:
                await self._rebuild()
            stored.forget_harmless_damage()
            self._share_damage.clear()
            wanted = set(stored.damaged)  # damage that is found meanwhile waits for the next round
            for remedy, peer in itertools.product((self._fetch, self._replace), self._peers()):
                if wanted & stored.damaged and not stored.is_malformed:
                    with contextlib.suppress(*CONNECTION_ERRORS):  # the next peer may answer
                        await remedy(peer)
                    stored.forget_harmless_damage()
        except (DiskFull, StorageCorrupt) as error:
            self.obstacle = str(error)
            return False
        is_stuck = wanted and wanted <= stored.damaged and not stored.is_malformed
        self.obstacle = "no other voter can send it" if is_stuck else ""
        return not stored.is_damaged

    async def _fetch(self, peer: NodeId) -> None:
        stored = self._stored
        for batch in page_files.batches(sorted(stored.damaged)):
            if (await fetch_pages(self._ports, self._writer, peer, batch)).shares_damage:
                self._share_damage.add(peer)
            written = [name for name in batch if name not in stored.damaged]
            if written:
                self.obstacle = ""
            await stored.read(written, is_bulk=True)
            if stored.damaged.intersection(written):
                stored.report_malformed()  # a damaged index can lose rows without any error
                return

    async def _replace(self, peer: NodeId) -> None:
        if peer not in self._share_damage:  # or all voters would pause their logs again and again
            self._hand_over()
            await self._replace_state(peer)

    async def _rebuild(self) -> None:
        """Errors: StorageError."""
        stored = self._stored
        self._hand_over()  # nothing is written meanwhile
        needed = page_files.disk_bytes(stored.table.size) + ENOUGH_BYTES
        if await stored.run(self._files.free_bytes) < needed:
            raise DiskFull(f"a new database needs {needed // 2**20} MiB of free space")
        self.obstacle = ""
        temporary = stored.name + TEMPORARY
        copy = self._files.database(temporary)

        def replace() -> None:
            copy.write({})  # so that it exists, even if no page was intact
            copy.close()
            with stored.database.released():
                page_files.put_in_place(self._files, stored.name)

        def discard() -> None:
            copy.close()
            page_files.remove_database(self._files, temporary)

        async with stored.writing:
            lists = (stored.table.names, stored.of_snapshot, *stored.pins.values())
            names = list(filter(None, dict.fromkeys(itertools.chain(*lists))))
            try:
                for batch in page_files.batches(names):
                    pages = await stored.read(batch, is_bulk=True)
                    await stored.run(functools.partial(copy.write, pages))
                await stored.run(replace)
            except (DiskFull, StorageCorrupt):
                await stored.run(discard)
                raise
            stored.is_malformed = False

    async def run_file_checks(self) -> None:
        """Notice a deleted database, also if nothing reads or writes it. Runs until cancelled.
        Errors: StorageError."""
        stored = self._stored
        while True:
            await until_poll(self._clock, FILE_POLL_INTERVAL_S)
            if stored.of_snapshot:
                async with stored.writing:  # a rebuild renames the file
                    if stored.name not in await stored.run(self._files.names):
                        stored.report_malformed()

    # --- scrubbing ----------------------------------------------------------------------------

    async def run_scrubs(self) -> None:
        """Verify all pages regularly, until cancelled. Errors: StorageError."""
        interval_s = self._stored.policy.scrub_interval_s
        for delay_s in itertools.chain([FIRST_SCRUB_S], itertools.repeat(math.inf)):
            with self._clock.move_on_after(min(delay_s, interval_s)):
                await self._scrub_wanted.wait()
            self._scrub_wanted = trio.Event()
            first: str | None = ""
            while first is not None:
                first = await self._scrub_from(first)
                await self._clock.sleep(SCRUB_PAUSE_S)  # leaves the disk to the others

    async def _scrub_from(self, first: str) -> str | None:
        """Verify the next pages, and merge the small ones. Returns where to go on."""
        stored = self._stored
        table = stored.table
        positions, following = table.pages_from(first, SCRUB_PAGES)
        if names := [name for position in positions if (name := table.names[position])]:
            on_disk = [name for name in names if name not in table.cache.unwritten]
            pages = await stored.read(on_disk, is_bulk=True)
            stored.report_damage(name for name in pages if not has_its_sum(name, pages[name]))
            table.cache.admit(pages)
            table.merge_small(positions)
            table.settle()
            table.cache.trim(stored.policy.cached_bytes)
            self._writer.wake()
        return following
