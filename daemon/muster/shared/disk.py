"""Stores this host's replica of the shared data in the file `shared`.

The file has records with checksums: a header that names the cluster, the replica as the pieces of a
repair for a host that knows nothing, and then each change. It is written anew when the changes take
more space than the replica. Changes that wait for their reply are synced at once and together,
others within `WRITE_DELAY_S`.

A damaged file does little harm: the changes before the damage are used, and other hosts have the
rest. Only changes that no other host had are lost.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from typing import TYPE_CHECKING, Final

import trio

from muster.base.files import write_atomically
from muster.base.records import encode_record, record_at, record_opening, valid_records
from muster_protocol.base.wire.framing import Decoder, encode
from muster_protocol.effects import Notify
from muster_protocol.errors import RemoteError, StorageCorrupt
from muster_protocol.shared.entries import Change, Piece, Replica
from muster_protocol.types import ClusterId, Severity

if TYPE_CHECKING:
    from muster.base.disk_space import DiskSpace
    from muster.base.files import Files
    from muster.base.world import Clock

NAME: Final = "shared"
ASIDE: Final = ".aside"

FORMAT: Final = 1
_HEADER_KIND = 0x60
_DATA_KIND = 0x61

WRITE_DELAY_S: Final = 1.0
"""Changes of other hosts reach the disk within this time. After a crash, this host asks for
them."""

SMALL_BYTES: Final = 64 * 1024
"""A file of this size is not worth writing anew."""

_HEADER: Final[Decoder[tuple[int, str]]] = Decoder(tuple[int, str])
_DATA: Final[Decoder[Change | Piece]] = Decoder(Change | Piece)


def read_replica(files: Files, clusters: Collection[str]) -> tuple[Replica, list[Notify]]:
    """Read the file of an earlier run, and set it aside if it is damaged or belongs to none of
    these clusters. Blocks. Errors: StorageError."""
    data = files.read(NAME) or b""
    replica = Replica()
    if not data:
        return replica, []
    records, sound_bytes = valid_records(data)
    damaged = f"it is damaged after {sound_bytes:,} bytes"
    reason = damaged if _has_more(data, sound_bytes) else ""
    try:
        version, cluster = _HEADER.decode(records[0][1] if records else b"")
        if version != FORMAT:
            reason = f"it has the format {version} of a later release"
            records = []
        elif cluster not in clusters:
            reason = f"it belongs to the cluster {cluster[:8]}"
            records = []
        if not fill(replica, [_DATA.decode(payload) for _, payload in records[1:]]):
            reason = reason or damaged
    except RemoteError as error:
        reason = reason or str(error)
    if not reason:
        return replica, []
    write_atomically(files, NAME + ASIDE, data)
    fields = {"why": reason, "aside": files.describe(NAME + ASIDE)}
    return replica, [Notify("shared.file.unusable", Severity.WARNING, fields)]


def _has_more(data: bytes, sound_bytes: int) -> bool:
    """True if valid records follow the first damaged one. Otherwise, a power cut has torn the last
    write, which was not acknowledged."""
    offset = sound_bytes
    while (offset := data.find(record_opening(_DATA_KIND), offset + 1)) >= 0:
        if record_at(data, offset) is not None:
            return True
    return False


def fill(replica: Replica, items: Sequence[Change | Piece]) -> bool:
    """Give an empty replica the content of a file. False: the end of the replica is missing."""
    pieces = [item for item in items if isinstance(item, Piece)]
    if not pieces or pieces[-1].version_vector is None:
        return False
    replica.merge(pieces)
    for item in items:
        if isinstance(item, Change):
            replica.apply(item)
    return True


def encode_replica(replica: Replica, cluster: ClusterId) -> bytes:
    """The file for a replica as it is now."""
    pieces = [encode_record(_DATA_KIND, encode(piece)) for piece in replica.repair({})]
    header = encode_record(_HEADER_KIND, encode((FORMAT, cluster)))
    return b"".join((header, *pieces))


def decode_replica(data: bytes) -> Replica:
    """The reverse of `encode_replica`, for a backup. Errors: StorageCorrupt unless all is there."""
    (records, sound_bytes) = valid_records(data)
    replica = Replica()
    try:
        version, _ = _HEADER.decode(records[0][1] if records else b"")
        items = [_DATA.decode(payload) for _, payload in records[1:]]
    except RemoteError as error:
        raise StorageCorrupt(f"the shared data are damaged: {error}") from error
    if version != FORMAT or sound_bytes < len(data) or not fill(replica, items):
        raise StorageCorrupt("the shared data are incomplete, or have a later format")
    return replica


class SharedFile:
    """Writes the replica. `run` it in a nursery."""

    def __init__(
        self,
        replica: Replica,
        cluster: ClusterId,
        *,
        clock: Clock,
        files: Files,
        disk_space: DiskSpace,
    ) -> None:
        self._replica = replica
        self._cluster = cluster
        self._clock = clock
        self._files = files
        self._disk_space = disk_space
        self._waiting = bytearray()
        self._written = 0
        self._submitted = 0
        """Counts the calls of `submit`. `_written`: how many of them are synced."""
        self._has_work = trio.Event()
        self._is_urgent = trio.Event()
        self._wrote = trio.Event()
        self._size = 0
        self._replica_bytes = 0
        """The size of the replica at the beginning of the file, which has `_size` bytes."""
        self._needs_rewrite = True
        if replica.version_vector:  # a start makes the file short again
            self.submit(None)

    def submit(self, changes: Sequence[Change] | None) -> None:
        """Write these changes within `WRITE_DELAY_S`. None: write the whole replica."""
        self._needs_rewrite = self._needs_rewrite or changes is None
        for change in changes or ():
            self._waiting += encode_record(_DATA_KIND, encode(change))
        self._submitted += 1
        self._has_work.set()

    async def synced(self) -> None:
        """Wait until all that was submitted until now is on the disk."""
        target = self._submitted
        self._is_urgent.set()
        while self._written < target:
            await self._wrote.wait()

    async def run(self) -> None:
        """Write until cancelled. Errors: StorageError."""
        while True:
            await self._has_work.wait()
            with self._clock.move_on_after(WRITE_DELAY_S):
                await self._is_urgent.wait()
            self._has_work = trio.Event()
            self._is_urgent = trio.Event()
            submitted = self._submitted
            await self._write()
            self._written = submitted
            self._wrote.set()
            self._wrote = trio.Event()

    async def _write(self) -> None:
        data = bytes(self._waiting)
        size = self._size
        self._waiting.clear()
        if self._needs_rewrite or size + len(data) > 2 * self._replica_bytes + SMALL_BYTES:
            self._needs_rewrite = False
            content = encode_replica(self._replica, self._cluster)
            await self._disk_space.retry_while_full(
                lambda: write_atomically(self._files, NAME, content), kind="fsync"
            )
            self._size = len(content)
            self._replica_bytes = len(content)
            return

        is_retry = False

        def append() -> None:
            nonlocal is_retry
            if is_retry:
                self._files.truncate(NAME, size)  # the disk was full, and may have a part
            is_retry = True
            handle = self._files.append(NAME)
            try:
                handle.write(data)
                handle.sync()
            finally:
                handle.close()

        await self._disk_space.retry_while_full(append, kind="fsync")
        self._size = size + len(data)
