"""Group commit: writes the journal's records to the disk, many with one sync.

One sync is in flight at a time. Records that come meanwhile wait for the next one. A sync begins in
the call that made its records, so no task has to wake for it. The only task here waits for its end.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable
from typing import TYPE_CHECKING, Final

import trio

from muster.base.histogram import Histogram
from muster_protocol.errors import DiskFull, StorageError

if TYPE_CHECKING:
    from muster.base.disk_space import DiskSpace
    from muster.base.world import World
    from muster.store.disk.journal import Journal

MARK_AFTER_S: Final = 1.0
"""After this time without a commit, a sync marker (`segments.MARK`) closes the newest one. The
marker distinguishes corruption from a torn write. This is rare enough to cost nothing, and soon
enough that the newest commit is seldom without its marker."""


class GroupCommit:
    """Syncs one journal while `run` runs."""

    def __init__(
        self,
        journal: Journal,
        *,
        world: World,
        disk_space: DiskSpace,
        on_durable: Callable[[], None],
    ) -> None:
        """It calls `on_durable` after each commit."""
        self._journal = journal
        self._clock = world.clock
        self._syncer = world.syncer
        self._disk_space = disk_space
        self._on_durable = on_durable
        self._may_begin = False
        """`run` runs, and the thread has no work. After a fatal error, it stays False."""
        self._ended_at = 0.0
        self._needs_mark = trio.Event()
        self.seconds = Histogram()
        """How long commits took, until the event loop knew that the data was synced."""
        self.began_at = 0.0
        """When the disk got the present commit or mark; 0 if it has taken all."""

    def begin(self) -> None:
        """Begin to sync the journal's new records. If the disk is busy, they follow after that."""
        if self._may_begin and (work := self._journal.begin_commit()) is not None:
            self._syncer.begin(work, kind="fsync")
            self._may_begin = False
            self.began_at = self._clock.now()

    async def run(self) -> None:
        """Run until cancelled. Errors: StorageError; those of `on_durable`."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._mark_when_idle)
            try:
                self._may_begin = True
                while True:
                    self.begin()
                    await self._end_work()
            finally:
                self._may_begin = False
                with contextlib.suppress(DiskFull):  # nothing depends on these records yet
                    await self._syncer.finish()  # the voter closes the file next

    async def _end_work(self) -> None:
        """Wait for the end of a commit or a mark. Errors: as `run`."""
        full_since: float | None = None
        while (full := await self._wait()) is not None and self._journal.is_committing:
            # Wait for free space, and retry. For clients, this is the same as a slow disk.
            is_first = full_since is None
            full_since = full_since or self.began_at
            self.began_at = 0.0
            await self._disk_space.wait(full, is_first=is_first)
            self._may_begin = True
            self.begin()
        self._may_begin = True
        began_at, self.began_at = self.began_at, 0.0
        if self._journal.is_committing:  # otherwise it was a mark
            self._journal.end_commit()
            self._ended_at = self._clock.now()
            self.seconds.observe(self._ended_at - (full_since or began_at))
            self._needs_mark.set()
            self._on_durable()

    async def _wait(self) -> DiskFull | None:
        """Wait for the disk. Returns the error if it is full. Errors: StorageError."""
        try:
            await self._syncer.wait()
        except StorageError as error:
            self._journal.failed(error)
            if isinstance(error, DiskFull):
                return error
            raise
        return None

    async def _mark_when_idle(self) -> None:
        """Write the mark after `MARK_AFTER_S` without records. Under load, this task wakes once in
        that time."""
        while True:
            await self._needs_mark.wait()
            while (idle_at := self._ended_at + MARK_AFTER_S) > self._clock.now():
                await self._clock.sleep_until(idle_at)
            self._needs_mark = trio.Event()
            if self._may_begin and (work := self._journal.begin_mark()) is not None:
                self._syncer.begin(work, kind="mark")
                self._may_begin = False
                self.began_at = self._clock.now()  # if it hangs, no commit can begin
