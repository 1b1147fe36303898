"""Writes new pages to the disk, deletes those that nothing needs, and returns their space.

The *migration* is no more than the first of these writes. A table from an earlier cluster version
has all its pages open. The writer closes them a few at a time, and the next Raft snapshot names
them. Until then, a start finds the old snapshot, and begins again.
"""

from __future__ import annotations

import functools
import itertools
import math
from collections.abc import Callable, Mapping, Sequence
from typing import TYPE_CHECKING, Final

import trio

from muster.base.disk_space import ENOUGH_BYTES
from muster.store.disk.page_files import disk_bytes
from muster_protocol.base import features
from muster_protocol.effects import Notify
from muster_protocol.errors import DiskFull, StorageCorrupt
from muster_protocol.limits import STORE_BYTES_MAX
from muster_protocol.store.pages import PageName, size_of_pages
from muster_protocol.types import Severity

if TYPE_CHECKING:
    from muster.store.paging.stored_pages import StoredPages

DELETE_PAGES_MAX: Final = 512
"""Pages in one deletion. That is more than one write has, so deletions keep up."""

RETRY_INTERVAL_S: Final = 2.0
"""How long to wait for space, or for the database to be rebuilt."""

QUIET_S: Final = 10.0
"""The file shrinks when nothing was deleted for so long. Until then, new pages reuse the space."""

UNMIGRATED_BYTES_MAX: Final = STORE_BYTES_MAX + STORE_BYTES_MAX // 8
"""The data that a voter can keep in memory: a full store of earlier versions, with its reserve."""


class PageWriter:
    """Start `run`, and call `wake` after applying."""

    def __init__(self, stored: StoredPages, notify: Callable[[Notify], None]) -> None:
        self._stored = stored
        self._policy = stored.policy
        self._clock = stored.world.clock
        self._notify = notify
        self._idle = trio.lowlevel.ParkingLot()
        self._must_list = bool(stored.of_snapshot)
        self._retired: set[PageName] = set()
        """The table does not have these pages, but a snapshot or a pin does."""
        self._garbage: set[PageName] = set()
        self._shrink_at = math.inf
        self._freed_bytes = 0
        """The size of the deleted pages whose space is still in the file, and unused."""
        self._keep_until = -math.inf
        """Until then, the garbage is deleted only as fast as new pages take its space."""
        self._size_when_kept = 0
        self.is_disk_full = False
        self._lacks_space = False

    @property
    def is_unmigrated(self) -> bool:
        """Whether the migration waits for space."""
        return self._lacks_space and self._must_migrate

    @property
    def has_begun(self) -> bool:
        """Whether the table may have pages on the disk."""
        return self._stored.table.open_bytes_max < math.inf

    @property
    def waiting_bytes(self) -> int:
        """The size of the data that should be on the disk by now."""
        table = self._stored.table
        return table.cache.unwritten_bytes if self.has_begun else table.size - UNMIGRATED_BYTES_MAX

    def wake(self) -> None:
        """Begin to work, if there is a reason."""
        if self._has_work:
            self._idle.unpark_all()

    @property
    def _has_work(self) -> bool:
        is_due = self._stored.table.cache.unwritten_bytes >= self._policy.write_bytes
        return is_due or self._must_migrate or self._must_list or self._must_delete

    @property
    def _must_delete(self) -> bool:
        if not self._garbage:
            return False
        needs_space = self._freed_bytes < self._policy.obsolete_bytes or self.is_disk_full
        return needs_space or self._clock.now() >= self._keep_until

    @property
    def _must_migrate(self) -> bool:
        table = self._stored.table
        if table.open_bytes_max <= self._policy.open_bytes or not (table.size or self.has_begun):
            return False
        return features.PAGES.in_cluster(self._stored.replica.registry.version)

    async def run(self) -> None:
        """Work until cancelled. Errors: StorageError, except for a full disk and for damage."""
        while True:
            while not self._has_work and self._clock.now() < self._wake_at:
                with self._clock.move_on_at(self._wake_at):
                    await self._idle.park()
            try:
                async with self._stored.writing:
                    await self._step()
                self.is_disk_full = False
            except (DiskFull, StorageCorrupt) as error:
                if isinstance(error, DiskFull) and not self.is_disk_full:
                    self.is_disk_full = True
                    fields = {"reason": str(error)}
                    self._notify(Notify("store.pages.postponed", Severity.WARNING, fields))
                await self._clock.sleep(RETRY_INTERVAL_S)  # the pages stay in memory meanwhile

    @property
    def _wake_at(self) -> float:
        return self._keep_until if self._garbage else self._shrink_at

    async def _step(self) -> None:
        stored = self._stored
        if self._must_list:
            await self._list()
        if self._must_delete:
            await self._delete_some()
        if stored.table.cache.unwritten_bytes >= self._policy.write_bytes:
            await self._write_oldest()
        elif self._must_migrate:
            await self._migrate_some()
        elif self._clock.now() >= self._shrink_at and not self._garbage:
            self._freed_bytes = 0
            spare_bytes = min(2 * self._policy.obsolete_bytes, stored.table.size)
            if await stored.run(stored.world.files.free_bytes) < ENOUGH_BYTES + spare_bytes:
                spare_bytes = 0  # the store may be read-only for lack of just this space
            if not await stored.run(functools.partial(stored.database.shrink, spare_bytes)):
                self._shrink_at = math.inf

    # --- writing ------------------------------------------------------------------------------

    async def _write_oldest(self) -> None:
        cache = self._stored.table.cache
        if pages := cache.next_to_write(self._policy.write_bytes):
            await self._write(pages)
            cache.written(pages)
            cache.trim(self._policy.cached_bytes)

    async def _write(self, pages: Mapping[PageName, bytes]) -> None:
        self._garbage.difference_update(pages)  # a page can get an earlier content again
        await self._stored.write(pages)
        self._freed_bytes = max(0, self._freed_bytes - size_of_pages(pages))
        if self._stored.table.size >= self._size_when_kept + self._policy.write_bytes:
            self._keep_garbage()

    async def flush(self) -> None:
        """Make all pages durable that are sealed by now. Errors: StorageError."""
        stored = self._stored
        newest = next(reversed(stored.table.cache.unwritten), None)
        while newest in stored.table.cache.unwritten:
            async with stored.writing:
                await self._write_oldest()

    async def add(self, pages: Mapping[PageName, bytes]) -> None:
        """Make another voter's pages durable. Errors: StorageError."""
        async with self._stored.writing:
            await self._write(pages)

    # --- migrating ----------------------------------------------------------------------------

    async def _migrate_some(self) -> None:
        stored = self._stored
        table = stored.table
        if not self.has_begun:
            needed = disk_bytes(table.size) + ENOUGH_BYTES
            self._lacks_space = await stored.run(stored.world.files.free_bytes) < needed
            if self._lacks_space:
                raise DiskFull(f"{stored.path} needs {needed // 2**20} MiB of free space")
            self._must_list = True  # an earlier attempt may have left pages
        lower = min(table.open_bytes_max, table.open_bytes) - self._policy.write_bytes
        table.open_bytes_max = max(self._policy.open_bytes, lower)
        table.settle()

    async def finish_migration(self) -> None:
        """Finish a migration that has begun, before a snapshot. Errors: StorageError."""
        while self.has_begun and self._must_migrate:
            async with self._stored.writing:
                await self._step()

    # --- deleting -----------------------------------------------------------------------------

    async def _delete_some(self) -> None:
        """SQLite searches all unused blocks for each one that it returns, which would take many
        minutes after a large deletion. So the file shrinks while the pages are deleted."""
        stored = self._stored
        shrink = functools.partial(stored.database.shrink, 3 * self._policy.obsolete_bytes)
        if self.is_disk_full or not await stored.run(shrink):
            names = list(itertools.islice(self._garbage, DELETE_PAGES_MAX))
            await stored.run(functools.partial(stored.database.delete, names))
            self._garbage.difference_update(names)
            self._freed_bytes = min(self._freed_bytes, self._policy.obsolete_bytes)
            self._freed_bytes += size_of_pages(names)
        if self._garbage and not self._must_delete:
            free_bytes = await stored.run(stored.world.files.free_bytes)
            if free_bytes < ENOUGH_BYTES + disk_bytes(self._policy.obsolete_bytes):
                self._keep_until = -math.inf
        self._shrink_at = self._clock.now() + QUIET_S

    def _keep_garbage(self) -> None:
        """A restore follows `muster rm`. To shrink the file just before it grows again would take
        a tenth of that restore's time. So the garbage waits a moment, and while the table grows."""
        self._keep_until = self._clock.now() + QUIET_S
        self._size_when_kept = self._stored.table.size

    def table_replaced(self) -> None:
        """Compare the database with the table of an installed snapshot."""
        self._lacks_space = False
        self._must_list = True
        self.wake()

    async def lacks(self, names: Sequence[PageName]) -> list[PageName]:
        """Those of these pinned pages that the disk does not have. Errors: StorageError."""
        async with self._stored.writing:
            present = await self._list()
        return [name for name in names if name not in present or name in self._stored.damaged]

    async def _list(self) -> set[PageName]:
        stored = self._stored
        table = stored.table
        present = await stored.run(lambda: set(stored.database.names()))
        self._must_list = table is not stored.table
        needed = itertools.chain(stored.table.names, stored.of_snapshot)
        stored.report_damage(itertools.filterfalse(present.__contains__, needed))
        self._garbage = set()
        self._retired = set()
        self.retire(present.difference(stored.table.names))
        self._shrink_at = self._clock.now() + QUIET_S if present else math.inf
        return present

    def retire(self, names: set[PageName]) -> None:
        """Delete these pages, and those of earlier calls, as far as nothing needs them."""
        stored = self._stored
        self._retired |= names
        if not self._retired:
            return
        self._retired.difference_update(stored.table.names)
        unwritten = stored.table.cache.unwritten
        unneeded = self._retired.difference(stored.of_snapshot, unwritten, *stored.pins.values())
        self._retired -= unneeded
        if unneeded and not self._garbage:
            self._keep_garbage()
        self._size_when_kept = min(self._size_when_kept, stored.table.size)
        self._garbage |= unneeded
        self._idle.unpark_all()  # it may have to wake at another time
