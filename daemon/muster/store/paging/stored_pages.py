"""A voter's database as its tasks share it: which pages must stay, and which are damaged.

The event loop never calls the database. Loads, bulk reads and writes each have a thread of their
own, so a stalled disk takes none from the rest of the daemon.
"""

from __future__ import annotations

import contextlib
import functools
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from typing import TYPE_CHECKING, Final, TypeVar

import trio

from muster.base.disk_space import RETRY_INTERVAL_S
from muster.base.world import PAGE_LOADS, PAGE_SCANS, PAGE_WRITES
from muster.store.disk import page_files
from muster.store.paging import policy
from muster_protocol.errors import DiskFull, Refused, StorageCorrupt, StorageError
from muster_protocol.store.paged_table import PagedTable
from muster_protocol.store.pages import PageName, intact

if TYPE_CHECKING:
    from muster.base.world import World
    from muster.store.replica import Replica

T = TypeVar("T")

CLOSE_WITHIN_S: Final = 0.1
"""The time for the thread to begin closing. A database that stays open loses nothing."""


class StoredPages:
    """The pages on one voter's disk."""

    def __init__(self, world: World, replica: Replica, generation: str) -> None:
        self.world = world
        self.replica = replica
        self.policy = policy.PAGING
        self.name = page_files.database_name(generation)
        self.path = world.files.describe(self.name)
        self.database = world.files.database(self.name)
        self.writing = trio.Lock()
        """Held for each change of the database, together with the decision that leads to it."""
        self.of_snapshot: list[PageName] = []
        """A start needs these pages. The list is replaced, and never changed."""
        self.pins: dict[object, Sequence[PageName]] = {}
        """The pages that backups and transfers still need, by their owners."""
        self.damaged: set[PageName] = set()
        self.is_malformed = False
        """Whether the database's own structure is damaged, so that it must be rebuilt."""
        self._awaiting_damage = trio.lowlevel.ParkingLot()
        self._is_prepared = False
        self._is_used = False
        self._begun_at: dict[object, float] = {}

    @property
    def table(self) -> PagedTable:
        """The present table. An installed snapshot replaces it."""
        return self.replica.registry.paged

    def adopt_table(self) -> None:
        """Take charge of a table that has just been loaded from the newest snapshot."""
        table = self.table
        table.cache.read = functools.partial(page_files.read_all, self.database, self.path)
        self.of_snapshot = list(filter(None, table.names))
        if self.of_snapshot:
            table.open_bytes_max = self.policy.open_bytes

    @contextlib.contextmanager
    def pinned(self, names: Sequence[PageName]) -> Iterator[None]:
        """Keep these pages on the disk during a block."""
        owner = object()
        self.pins[owner] = names
        try:
            yield
        finally:
            del self.pins[owner]

    # --- the disk -----------------------------------------------------------------------------

    async def read(self, names: Sequence[PageName], *, is_bulk: bool) -> dict[PageName, bytes]:
        """Those of these pages that are intact. The others are damaged, or were deleted meanwhile.
        Errors: StorageError."""
        read = functools.partial(self.database.read, names, is_bulk=is_bulk)
        while True:
            try:
                pages = intact(await self.run(read, PAGE_SCANS if is_bulk else PAGE_LOADS))
            except StorageCorrupt:
                read = functools.partial(page_files.read_each, self.database, names)
            except DiskFull:  # it cannot even be opened, until there is space
                await self.world.clock.sleep(RETRY_INTERVAL_S)
            else:
                self.report_damage(name for name in names if name not in pages)
                return pages

    async def write(self, pages: Mapping[PageName, bytes]) -> None:
        """Make pages durable. The caller holds `writing`. Errors: StorageError."""
        if not self._is_prepared:
            await self.run(lambda: page_files.prepare(self.world.files))
            self._is_prepared = True
        await self.run(lambda: self.database.write(pages))
        self.damaged.difference_update(pages)

    async def run(self, work: Callable[[], T], kind: str = PAGE_WRITES) -> T:
        """Run work on the database in its thread. Errors: StorageError."""
        self._is_used = True
        offload = self.world.offload
        if kind != PAGE_SCANS:
            self._begun_at[work] = self.world.clock.now()
        try:
            return await offload.run(work, kind=kind)
        except page_files.PagesDamaged as error:
            self.report_damage(error.names)
            raise
        except StorageCorrupt:
            self.report_malformed()
            raise
        except DiskFull:
            self._is_prepared = False
            reserve = page_files.PAGES_RESERVE_NAME
            await offload.run(lambda: self.world.files.remove(reserve), kind=kind)
            raise
        finally:
            self._begun_at.pop(work, None)

    @property
    def stalled_s(self) -> float:
        """For how long the oldest load or write has been under way."""
        now = self.world.clock.now()
        return now - min(self._begun_at.values(), default=now)

    async def run_for_client(self, work: Callable[[], T]) -> T:
        """Run work that may read many pages, in a thread. Errors: Refused."""
        try:
            return await self.run(work, PAGE_SCANS)
        except StorageError as error:
            raise Refused("down", str(error)) from error

    async def aclose(self) -> None:
        """Close the database, also if this task is cancelled."""
        if self._is_used:
            with self.world.clock.move_on_after(CLOSE_WITHIN_S) as scope:
                scope.shield = True
                await self.world.offload.run(self.database.close, kind=PAGE_WRITES)

    # --- damage -------------------------------------------------------------------------------

    @property
    def is_damaged(self) -> bool:
        """Whether a repair is needed, or under way."""
        return self.is_malformed or bool(self.damaged)

    def report_damage(self, names: Iterable[PageName]) -> None:
        """These pages could not be read. Only those count that this voter needs from its disk."""
        if suspects := set(names) - self.damaged:
            self.damaged |= self._needed(suspects)
            self._awaiting_damage.unpark_all()

    def report_malformed(self) -> None:
        """The database has to be rebuilt."""
        self.is_malformed = True
        self._awaiting_damage.unpark_all()

    def forget_harmless_damage(self) -> None:
        """Forget the damaged pages that a later snapshot has left behind."""
        self.damaged = self._needed(self.damaged)

    def _needed(self, names: set[PageName]) -> set[PageName]:
        needed = names.intersection(self.table.names) | names.intersection(self.of_snapshot)
        return needed.difference(self.table.cache.unwritten, [b""])

    async def until_damaged(self) -> None:
        """Wait until there is something to repair."""
        while not self.is_damaged:
            await self._awaiting_damage.park()
