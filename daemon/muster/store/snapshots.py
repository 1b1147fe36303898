"""A voter's tasks that take, fetch and install Raft snapshots, and rewrite its journal.

`replica.Compaction` has the order of the steps. This module adds the waiting, and the pages:
all pages that a snapshot names are durable before the snapshot is. A full disk postpones the work,
and the log goes on meanwhile.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Final, Protocol

import trio

from muster.base.disk_space import LOW_BYTES, RESERVE_BYTES
from muster.base.net.peers import CONNECTION_ERRORS
from muster.store.disk.page_files import disk_bytes
from muster.store.paging.exchange import ask, fetch_pages
from muster.store.paging.policy import LARGE_BYTES
from muster.store.replica import (
    Compaction,
    check_slices,
    fetch_snapshot,
    return_freed_memory,
    stored_state,
)
from muster.store.voter_view import VoterView
from muster_protocol.base.wire.raft import Manifest
from muster_protocol.effects import Notify
from muster_protocol.errors import DiskFull, RemoteError, StorageCorrupt
from muster_protocol.store.page_messages import FRESH_SNAPSHOTS, FreshSnapshotWanted
from muster_protocol.store.pages import PageName, size_of_pages
from muster_protocol.store.raft import events
from muster_protocol.store.raft.snapshots import Transfer
from muster_protocol.store.registry import Registry
from muster_protocol.store.slices import pages_named_in
from muster_protocol.types import NodeId, Severity

if TYPE_CHECKING:
    from muster.store.disk.superblock import SnapshotStore
    from muster.store.paging.pager import Pager
    from muster.store.ports import Ports
    from muster.store.replica import UncommittedView

DISK_FULL_BACKOFF_S: Final = 10.0
"""How long to wait after a snapshot, or an image of the journal, found the disk full. Both
are large, and everything that was written of them has to be removed again."""

DECLINE_DELAY_S: Final = 1.0
"""How long to wait before declining a snapshot that would not fit: the leader offers it again at
once."""

UNLOAD_BYTES_MIN: Final = 8 * 1024 * 1024
"""A smaller state takes less than 50 MiB, so it serves on while a leader's snapshot is loaded."""

INDEX_TIMEOUT_S: Final = 5.0
"""How long a repair waits for a voter to reach a log index that another one has reached."""


class SnapshotOwner(VoterView, Protocol):
    """The voter, which documents the members."""

    compaction: Compaction[Registry]
    pager: Pager
    uncommitted: UncommittedView

    @property
    def applied_index(self) -> int: ...

    def state_replaced(self) -> None: ...


class Snapshots:
    """`post` hands an event to the voter's core."""

    def __init__(
        self,
        voter: SnapshotOwner,
        store: SnapshotStore,
        ports: Ports,
        post: Callable[[object], object],
    ) -> None:
        self._voter = voter
        self._compaction = voter.compaction
        self._pager = voter.pager
        self._store = store
        self._ports = ports
        self._post = post
        self._clock = ports.world.clock
        self._offload = ports.world.offload
        self._snapshot_in_progress = False
        self._image_in_progress = False
        self._compact_not_before = 0.0
        self._store_in_use = trio.Lock()
        self._fetching = trio.Lock()
        self.transfer = Transfer()
        self._fetched_index = 0
        """The snapshot whose pages are pinned, so that the next attempt need not fetch them."""

    # --- taking one ---------------------------------------------------------------------------

    def take_if_due(self, index: int, nursery: trio.Nursery) -> None:
        """Begin a snapshot, if one is due with the log applied up to `index`."""
        is_due = self._compaction.is_due(index) or self._would_free_pages()
        if is_due and self._may_compact(self._snapshot_in_progress):
            self._snapshot_in_progress = True
            nursery.start_soon(self._take_snapshot)

    def make_image_if_due(self, nursery: trio.Nursery) -> None:
        """Begin to rewrite the journal, if it is bloated."""
        if self._voter.journal.is_bloated and self._may_compact(self._image_in_progress):
            self._image_in_progress = True
            nursery.start_soon(self._make_image)

    def _would_free_pages(self) -> bool:
        stored = self._pager.stored
        if not (obsolete := stored.table.cache.obsolete_bytes):
            return False
        if stored.damaged and not stored.damaged.isdisjoint(stored.table.cache.obsolete):
            return True  # a start would still need that page
        manifest = self._voter.journal.manifest
        return stored.policy.is_snapshot_due(
            obsolete=obsolete,
            live=stored.table.size,
            snapshot_bytes=manifest.size_bytes if manifest else 0,
        )

    def _is_due(self) -> bool:
        return self._compaction.is_due(self._voter.applied_index) or self._would_free_pages()

    async def _take_snapshot(self) -> None:
        """Take a snapshot, and retry for as long as the disk is full. Nothing else would
        start the next attempt: with a full log, nothing is applied any more."""
        try:
            while self._is_due():
                if not await self._try_snapshot(self._is_due):
                    # Wait a little longer than `install` does: the leader's snapshot may be smaller
                    # and fit.
                    await self._clock.sleep(DISK_FULL_BACKOFF_S + 2 * DECLINE_DELAY_S)
                elif not (self._has_new_entries() and self._would_free_pages()):
                    break
        finally:
            self._snapshot_in_progress = False

    def _has_new_entries(self) -> bool:
        return self._voter.applied_index > max(1, self._compaction.newest_index)

    async def covering(self, index: int) -> Manifest | None:
        """A snapshot that covers `index`, for a damaged voter. None if there can be none now."""
        with self._clock.move_on_after(INDEX_TIMEOUT_S):
            while self._voter.applied_index < index:
                await self._voter.wait_applied()
        if self._compaction.newest_index < index <= self._voter.applied_index:
            await self._try_snapshot(lambda: True)
        return self._voter.journal.manifest if self._compaction.newest_index >= index else None

    async def _try_snapshot(self, is_due: Callable[[], bool]) -> bool:
        """Take a snapshot, unless dropping old entries is enough. False if it has to wait."""
        try:
            async with self._store_in_use:
                if (remove := self._compaction.drop_kept()) is not None:
                    await self._offload.run(remove, kind="snapshot")
                    if not is_due():
                        return True
                await self._pager.writer.finish_migration()
                if not await self._pager.applier.between_batches():
                    return False
                if self._has_new_entries():
                    await self._write_snapshot()
        except (DiskFull, StorageCorrupt) as error:  # the latter until the database is rebuilt
            self._postpone(error)
            return False
        return True

    async def _write_snapshot(self) -> None:
        stored = self._pager.stored
        write = self._compaction.begin(self._voter.applied_index)
        names = list(filter(None, stored.table.names))
        obsolete_bytes = stored.table.cache.obsolete_bytes
        obsolete = stored.table.cache.take_obsolete()
        try:
            with stored.pinned(names):
                await self._pager.writer.flush()
                manifest = await self._offload.run(write, kind="snapshot")
            remove = self._compaction.end(manifest)
            if remove is not None:
                stored.of_snapshot = names
                self._unpin_fetched(manifest)
        except (DiskFull, StorageCorrupt):
            stored.table.cache.obsolete_bytes += obsolete_bytes  # so that the snapshot stays due
            raise
        finally:
            self._pager.writer.retire(obsolete)
        if self.transfer.is_overtaken(manifest.last.index) and not self._fetching.locked():
            await self._discard_transfer()
        if remove is not None:
            await self._offload.run(remove, kind="snapshot")
        if stored.table.size >= LARGE_BYTES:  # the log and the pages have come and gone
            await self._offload.run(return_freed_memory, kind="snapshot")

    async def _make_image(self) -> None:
        try:
            async with self._store_in_use:
                work = self._compaction.begin_image()
                if work is not None:
                    image = await self._offload.run(work, kind="snapshot")
                    await self._offload.run(self._compaction.end_image(image), kind="snapshot")
        except DiskFull as full:
            self._postpone(full)
        finally:
            self._image_in_progress = False

    def _may_compact(self, is_in_progress: bool) -> bool:
        """Whether the work on a snapshot, or on an image of the journal, may begin now."""
        return not is_in_progress and self._clock.now() >= self._compact_not_before

    def _postpone(self, full: DiskFull | StorageCorrupt) -> None:
        """Postpone the next attempt, because a snapshot or an image found the disk full. Its
        unfinished files are removed. The log stays as it is meanwhile."""
        self._compact_not_before = self._clock.now() + DISK_FULL_BACKOFF_S
        fields = {"reason": str(full)}
        self._ports.notify(Notify("snapshot.postponed", Severity.WARNING, fields))

    # --- installing one -----------------------------------------------------------------------

    async def install(self, peer: NodeId, manifest: Manifest) -> None:
        """Fetch the snapshot that the leader offered, and replace state and log by it."""

        def activate(registry: Registry) -> None:
            self._compaction.activate(manifest, registry)
            self._post(events.SnapshotInstalled(manifest))

        try:
            async with self._fetching:
                await self._fetch_and_install(peer, manifest, activate, may_unload=True)
        except (*CONNECTION_ERRORS, DiskFull, StorageCorrupt) as error:
            is_fatal = isinstance(error, StorageCorrupt) and not self._pager.stored.is_malformed
            if is_fatal or self._voter.replica.is_unloaded:
                raise  # the next voter loads the snapshot from the disk
            self._post(events.SnapshotFailed(str(error)))

    async def replace_state(self, peer: NodeId) -> None:
        """Replace a damaged state by a newer one of this peer, and keep the log.

        Errors: `CONNECTION_ERRORS`, StorageError.
        """
        voter = self._voter
        async with self._fetching:
            with self._pager.applier.paused():  # or the new state could be older than this one
                wanted = FreshSnapshotWanted(voter.core.applied_index)
                manifest = FRESH_SNAPSHOTS.decode(await ask(self._ports, peer, wanted))
                index = manifest.last.index if manifest is not None else 0
                with self._clock.move_on_after(INDEX_TIMEOUT_S):
                    while voter.core.applied_index < index:
                        await voter.wait_applied()
                if manifest is None or not wanted.index <= index <= voter.core.applied_index:
                    raise RemoteError("snapshot", "no snapshot fits this voter's log")
                await self._fetch_and_install(
                    peer,
                    manifest,
                    lambda state: voter.replica.replace(state, index),
                    may_unload=False,
                )

    async def _fetch_and_install(
        self,
        peer: NodeId,
        manifest: Manifest,
        activate: Callable[[Registry], None],
        *,
        may_unload: bool,
    ) -> None:
        try:
            await self._fetch(peer, manifest)
            await self._fetch_pages(peer, manifest)
            async with self._store_in_use:
                self.transfer.forget()
                await self._install(manifest, activate, may_unload=may_unload)
        except (*CONNECTION_ERRORS, DiskFull) as error:
            if isinstance(error, DiskFull):
                self._postpone(error)
            if isinstance(error, DiskFull) or not self.transfer.received_bytes:
                await self._discard_transfer()
            raise

    async def _fetch(self, peer: NodeId, manifest: Manifest) -> None:
        address = self._ports.address_of(peer)
        if address is None:
            raise RemoteError("snapshot", "the leader's address is not known")
        if self._lacks_space(manifest):
            await self._discard_transfer()
            # Do not wait long: no other leader's snapshot can be taken meanwhile.
            await self._clock.sleep(DECLINE_DELAY_S)
            raise RemoteError("snapshot", f"{manifest.size_bytes:,} bytes do not fit on this disk")
        streams = self._ports.streams
        await fetch_snapshot(
            streams, self._clock, peer, address, manifest, self.transfer, write=self._receive
        )

    async def _fetch_pages(self, peer: NodeId, manifest: Manifest) -> None:
        """Pin the pages of the fetched snapshot, and get those that this disk lacks."""
        try:
            names: list[PageName] = await self._offload.run(
                lambda: pages_named_in(self._store.received_slices()), kind="transfer"
            )
        except RemoteError:
            self.transfer.forget()
            raise
        self._pager.stored.pins[self] = names
        self._fetched_index = manifest.last.index
        if not (names and (lacking := await self._pager.writer.lacks(names))):
            return
        size = size_of_pages(lacking)
        if self._ports.disk_space.free_bytes < (needed := disk_bytes(size) + LOW_BYTES):
            self._pager.lacking_bytes = size
            raise DiskFull(f"the agents' data needs {needed // 2**20} MiB of free space")
        self._pager.fetching_bytes = size
        try:
            unsent, _ = await fetch_pages(self._ports, self._pager.writer, peer, lacking)
        finally:
            self._pager.fetching_bytes = 0
        if unsent:
            await self._clock.sleep(DECLINE_DELAY_S)  # it repairs them, or offers a newer snapshot
            raise RemoteError("snapshot", "the other voter lacks pages of its snapshot")

    def _unpin_fetched(self, newest: Manifest) -> None:
        """Release the pages of a fetched snapshot, if the log has overtaken it."""
        if newest.last.index >= self._fetched_index and not self._fetching.locked():
            self._pager.writer.retire(set(self._pager.stored.pins.pop(self, ())))

    async def _receive(self, offset: int, piece: bytes) -> None:
        await self._offload.run(lambda: self._store.receive(offset, piece), kind="transfer")

    async def _discard_transfer(self) -> None:
        self.transfer.forget()
        await self._offload.run(self._store.discard_received, kind="transfer")

    def _lacks_space(self, manifest: Manifest) -> bool:
        """Check before fetching: a snapshot that does not fit would be fetched again and again."""
        is_too_soon = self._clock.now() < self._compact_not_before
        free_bytes = self._ports.disk_space.free_bytes + self.transfer.received_bytes
        return is_too_soon or free_bytes < manifest.size_bytes + RESERVE_BYTES

    async def _install(
        self, manifest: Manifest, activate: Callable[[Registry], None], *, may_unload: bool
    ) -> None:
        """Make a fetched snapshot durable, and go on from it. Errors: RemoteError, StorageError,
        ReleaseTooOld."""
        voter = self._voter
        store = self._store
        stored = self._pager.stored
        if manifest.last.index < self._compaction.newest_index:
            raise RemoteError("snapshot", "overtaken by the log")
        await self._offload.run(lambda: store.install(manifest, check_slices), kind="transfer")
        stored.of_snapshot = [*stored.of_snapshot, *stored.pins.pop(self)]
        memory_bytes = voter.replica.registry.resident_use + stored.table.open_bytes
        if may_unload and memory_bytes >= UNLOAD_BYTES_MIN:
            voter.uncommitted.forget()
            voter.replica.unload()
            await self._offload.run(return_freed_memory, kind="snapshot")
        registry = await self._offload.run(lambda: stored_state(store, manifest), kind="snapshot")
        if not voter.is_running:
            return  # the next start finds the snapshot on the disk
        activate(registry)
        stored.adopt_table()
        self._pager.lacking_bytes = 0
        self._pager.writer.table_replaced()
        voter.state_replaced()
        await self._offload.run(self._compaction.clean_up(manifest), kind="snapshot")
