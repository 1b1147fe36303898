"""Applies the committed batches that had to wait: for a page, or for the disk to catch up.

Raft itself never waits for that. The engine hands each committed batch to the replica, which keeps
a backlog. So a voter whose database stalls still votes, and acknowledges entries. But a leader
answers nothing while it cannot apply, so it hands over.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator
from typing import TYPE_CHECKING, Final

import trio

from muster.store.raft.core import APPLY_BYTES_MAX
from muster_protocol.store.pages import NotLoaded, PageName
from muster_protocol.store.tables import paged_keys

if TYPE_CHECKING:
    from muster.store.paging.loader import PageLoader
    from muster.store.paging.stored_pages import StoredPages
    from muster.store.paging.writer import PageWriter

STALL_S: Final = 2.0
"""A leader that applies nothing of its backlog for so long hands over."""

LAG_S: Final = 4.0
"""It also hands over if a batch has waited for so long. A slow follower acknowledges entries as
early as the others, so it can be elected with a backlog of minutes."""

BACKLOG_BYTES_MAX: Final = 64 * 1024 * 1024
"""With a larger backlog, a follower takes no more entries. A start applies less than this."""

POLL_INTERVAL_S: Final = 0.01
"""How often a pause is checked. Most last for one write."""

PREFETCH_PAGES_MAX: Final = 256
"""The pages of later commands that are loaded together with a missing one."""

FULL_DISK_FACTOR: Final = 8
"""On a full disk, so many times `unwritten_bytes` may wait. A voter that starts there has to apply
its whole log, or it could not even answer reads."""


class Applier:
    """Start `run`. `on_progress` is called after applying, and `on_stall` after `STALL_S`."""

    def __init__(
        self,
        stored: StoredPages,
        loader: PageLoader,
        writer: PageWriter,
        *,
        started_at_index: int,
        on_progress: Callable[[], None],
        on_stall: Callable[[], None],
    ) -> None:
        self._stored = stored
        self._replica = stored.replica
        self._clock = stored.world.clock
        self._loader = loader
        self._writer = writer
        self._started_at_index = started_at_index
        """The end of the log at the start. After a power cut, no voter replays it any sooner."""
        self._on_progress = on_progress
        self._on_stall = on_stall
        self._idle = trio.lowlevel.ParkingLot()
        self._pauses = 0
        self.behind_since: float | None = None
        """When the present backlog began."""
        self._progress_at = 0.0

    def may_apply(self) -> bool:
        """Whether the next batch may begin."""
        factor = FULL_DISK_FACTOR if self._writer.is_disk_full and self._writer.has_begun else 2
        waiting_max = factor * self._stored.policy.unwritten_bytes
        return not self._pauses and self._writer.waiting_bytes <= waiting_max

    @property
    def is_backlog_full(self) -> bool:
        """A repair pauses until the log reaches another voter's snapshot, so it may have more."""
        return self._replica.backlog_bytes > BACKLOG_BYTES_MAX * (1.5 if self._pauses else 1)

    def wake(self) -> None:
        """Call this when the replica has a backlog."""
        if self.behind_since is None:
            self.behind_since = self._clock.now()
            self._progress_at = self.behind_since
            self._idle.unpark_all()

    @property
    def stalled_s(self) -> float:
        """For how long the backlog has not moved."""
        return 0.0 if self.behind_since is None else self._clock.now() - self._progress_at

    @contextlib.contextmanager
    def paused(self) -> Iterator[None]:
        """Begin no batch during a block."""
        self._pauses += 1
        try:
            yield
        finally:
            self._pauses -= 1

    async def between_batches(self) -> bool:
        """Wait until no batch is half applied. False if one stalls."""
        with self.paused():
            while self._replica.is_within_batch and self.stalled_s < STALL_S:
                await self._clock.sleep(POLL_INTERVAL_S)  # until its pages are loaded
        return not self._replica.is_within_batch

    async def run(self) -> None:
        """Apply each backlog, until cancelled. Errors: StorageError, ReleaseTooOld."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._watch)
            nursery.start_soon(self._watch_lag)
            while True:
                await self._until_behind()
                await self._apply_backlog()
                self.behind_since = None

    async def _until_behind(self) -> None:
        while self.behind_since is None:
            await self._idle.park()

    async def _apply_backlog(self) -> None:
        replica = self._replica
        held: dict[PageName, bytes] = {}
        while replica.backlog:
            before = replica.registry.applied
            names: list[PageName] = []
            try:
                self._loader.attempt(lambda: replica.resume(APPLY_BYTES_MAX), held)
            except NotLoaded as miss:
                names = [*miss.names, *self._upcoming_pages()]
            if replica.registry.applied != before:
                held = {}
                self._progress_at = self._clock.now()
                self._writer.wake()
            self._on_progress()
            if names:
                held |= await self._loader.load(names)
            elif replica.backlog:  # let other tasks run, or wait for the end of a pause
                await self._clock.sleep(0 if self.may_apply() else POLL_INTERVAL_S)

    def _upcoming_pages(self) -> list[PageName]:
        operations = self._replica.upcoming(PREFETCH_PAGES_MAX)
        keys = (key for operation in operations for key in paged_keys(operation))
        return self._stored.table.lacks(keys)[:PREFETCH_PAGES_MAX]

    async def _watch_lag(self) -> None:
        backlog = self._replica.backlog
        while True:
            await self._until_behind()
            newest = backlog[-1].index if backlog else 0
            await self._clock.sleep(LAG_S)
            if backlog and self._started_at_index < backlog[0].index <= newest:
                self._on_stall()

    async def _watch(self) -> None:
        while True:
            await self._until_behind()
            await self._clock.sleep(STALL_S - self.stalled_s)  # until it would count as a stall
            if self.stalled_s >= STALL_S - POLL_INTERVAL_S:
                self._on_stall()
                await self._clock.sleep(STALL_S)  # this voter may be elected again
