"""The superblock, which identifies the owner of a state directory, and the Raft snapshots beside
it.

The superblock has the ids of the node, the cluster and the journal's generation. A node that has
its identity but not its journal is a new member. So the superblock is written together with the
journal's first segment, and every segment repeats these three ids. This way files of another node,
or of an earlier state of this one, are never mixed in (D23).
"""

from __future__ import annotations

import contextlib
import functools
import hashlib
import re
from collections.abc import Callable, Iterable, Iterator
from typing import Annotated, Final

import msgspec

from muster.base.files import TEMPORARY, Files, ReadFile, write_atomically, written_whole
from muster.base.records import RECOVERY_HINT, damaged, encode_record, scan_records, stream_records
from muster_protocol.base.wire.framing import Decoder, encode
from muster_protocol.base.wire.raft import Configuration, Entry, Generation, Manifest
from muster_protocol.errors import RemoteError, StorageCorrupt
from muster_protocol.types import ClusterId, HexId, NodeId, UInt

SUPERBLOCK_NAME: Final = "superblock"
SUPERBLOCK_FORMAT: Final = 2
"""Format 2 added the key of the journal's marks."""
PAGED_FORMAT: Final = 3
"""The same fields, in a directory that has a database (`page_files`)."""
MARK_KEY_BYTES: Final = 16
_KIND: Final = 0x10


class Superblock(msgspec.Struct, frozen=True, array_like=True):
    """The three ids that all files in the directory must match, and the key for the journal's marks
    (`segments`)."""

    format: int
    node: HexId
    cluster: HexId
    generation: Generation
    mark_key: Annotated[bytes, msgspec.Meta(min_length=MARK_KEY_BYTES, max_length=MARK_KEY_BYTES)]
    enlisted_index: UInt = 0
    """The index of the electorate with which a leader asked for this journal. That electorate has
    no seat for this journal yet. 0: no leader asked for it."""

    is_retired: bool = False
    """This journal has no seat any more, and its remaining files must be removed."""

    @property
    def node_id(self) -> NodeId:
        return NodeId(self.node)

    @property
    def cluster_id(self) -> ClusterId:
        return ClusterId(self.cluster)


_DECODER: Decoder[Superblock] = Decoder(Superblock)


def read_superblock(files: Files) -> Superblock | None:
    """The superblock, or None for a node that has no journal. Blocks.

    Errors: StorageCorrupt naming the file.
    """
    data = files.read(SUPERBLOCK_NAME)
    if data is None:
        return None
    path = files.describe(SUPERBLOCK_NAME)
    records = scan_records(data, path=path)
    try:
        (kind, payload) = records[0]
        block = _DECODER.decode(payload)
    except (IndexError, RemoteError) as error:
        raise StorageCorrupt(f"{path}: not a superblock") from error
    if kind != _KIND or block.format not in (SUPERBLOCK_FORMAT, PAGED_FORMAT):
        raise StorageCorrupt(
            f"{path}: the superblock has format {block.format}, but this release reads "
            f"only {SUPERBLOCK_FORMAT} and {PAGED_FORMAT}"
        )
    return block


def write_superblock(files: Files, block: Superblock) -> None:
    """Write the superblock durably. Blocks. Errors: StorageError."""
    write_atomically(files, SUPERBLOCK_NAME, encode_record(_KIND, encode(block)))


# --- snapshots ------------------------------------------------------------------------------------
# Snapshots: the replicated state at one log index, in a file that never changes.
#
# `snapshot-<index>-<term>.snap` holds the encoded slices of the state as records. The last record
# is the manifest, with the SHA-256 of everything before it. A snapshot counts as soon as its file
# has its final name durably. Only then may the journal drop the entries that it covers. Only the
# newest snapshot is retained. Everything here blocks, so it runs outside the event loop. Files
# are read and written record by record, so no snapshot is ever in memory as a whole.

_NAME: Final = re.compile(r"^snapshot-(\d{20})-(\d{20})\.snap$")
_SLICE = 0x20
_MANIFEST = 0x21
_INCOMING: Final = "snapshot.incoming"
_FETCHED: Final = "snapshot.fetched" + TEMPORARY
_MANIFESTS: Decoder[Manifest] = Decoder(Manifest)

SNAPSHOT_BYTES_MAX: Final = 1024 * 1024 * 1024
"""One gigabyte: sixteen times the state that fits the memory target. Larger offers are refused."""


def is_snapshot(name: str) -> bool:
    """Whether a file of this name is a complete snapshot."""
    return _NAME.match(name) is not None


def is_incoming(name: str) -> bool:
    """Whether a file of this name is a snapshot that is still being written or fetched."""
    return name in (_INCOMING, _FETCHED)


class SnapshotStore:
    """The snapshots in a node's state directory."""

    def __init__(self, files: Files) -> None:
        self._files = files

    def newest(self) -> Manifest | None:
        """Verify the newest snapshot, and return its manifest; None if there is none.

        Errors: StorageCorrupt naming the file. It cannot be skipped, because the journal no longer
        has the entries that it covers.
        """
        names = self._names()
        if not names:
            return None
        manifest = self._verify(names[-1])
        if names[-1] != _name(manifest):
            raise self._mismatch(names[-1])
        return manifest

    def slices(self, manifest: Manifest) -> Iterator[bytes]:
        """Read the slices of a snapshot. Errors: StorageCorrupt, StorageError."""
        return self._slices(_name(manifest))

    def write(
        self, slices: Iterable[bytes], *, previous: Entry, last: Entry, configuration: Configuration
    ) -> Manifest:
        """Write the state at `last.index` durably. Errors: StorageError; then nothing has
        changed."""
        digest = hashlib.sha256()
        size = 0
        with written_whole(self._files, _INCOMING) as handle:
            for part in slices:
                record = encode_record(_SLICE, part)
                digest.update(record)
                size += len(record)
                handle.write(record)
            manifest = Manifest(previous, last, configuration, size, digest.digest())
            handle.write(encode_record(_MANIFEST, encode(manifest)))
        self._publish(_INCOMING, manifest)
        return manifest

    def open_data(self, manifest: Manifest) -> ReadFile | None:
        """Open the snapshot's file, or return None if it is gone. Read it up to `size_bytes`, then
        close it. A newer snapshot removes the file's name, but an open file stays readable."""
        return self._files.open(_name(manifest))

    def read_data(self, manifest: Manifest) -> bytes | None:
        """All records of the slices, as stored in the file; None if it is gone."""
        data = self._files.read(_name(manifest))
        return None if data is None else data[: manifest.size_bytes]

    def receive(self, offset: int, piece: bytes) -> None:
        """Write the next piece of a leader's snapshot. The offset 0 begins another snapshot.
        Errors: StorageError."""
        if offset == 0:
            self.discard_received()
        with contextlib.closing(self._files.append(_FETCHED)) as handle:
            handle.write(piece)

    def received_slices(self) -> Iterator[bytes]:
        """The slices that `receive` has written. Errors: RemoteError, StorageError."""
        try:
            yield from (payload for _, payload in self._records(_FETCHED))
        except StorageCorrupt as error:
            raise RemoteError("snapshot", "the snapshot's data is damaged") from error

    def discard_received(self) -> None:
        """Free the space of the pieces that `receive` has written."""
        self._files.remove(_FETCHED)

    def install(self, manifest: Manifest, check: Callable[[Iterable[bytes]], object]) -> None:
        """Make the received pieces this node's newest snapshot, durably. There is no way back, so
        `check` gets its slices first, and raises RemoteError if they cannot be restored.

        Errors: RemoteError if this is not the snapshot that was offered; StorageError.
        """
        with contextlib.closing(self._files.append(_FETCHED)) as handle:
            handle.write(encode_record(_MANIFEST, encode(manifest)))
            handle.sync()
        try:
            self._verify(_FETCHED)
            check(self._slices(_FETCHED))
        except StorageCorrupt as error:
            raise RemoteError("snapshot", "the snapshot's data does not have its digest") from error
        self._publish(_FETCHED, manifest)

    def remove_older(self, manifest: Manifest) -> None:
        """Remove all other snapshots."""
        for name in self._names():
            if name != _name(manifest):
                self._files.remove(name)

    def _publish(self, name: str, manifest: Manifest) -> None:
        self._files.rename(name, _name(manifest))
        self._files.sync_directory()

    def _names(self) -> list[str]:
        return [name for name in self._files.names() if is_snapshot(name)]

    def _records(self, name: str) -> Iterator[tuple[int, bytes]]:
        path = self._files.describe(name)
        if (file := self._files.open(name)) is None:
            raise StorageCorrupt(f"{path}: is missing")
        with contextlib.closing(file):
            yield from stream_records(file.read_at, functools.partial(damaged, path))

    def _slices(self, name: str) -> Iterator[bytes]:
        for kind, payload in self._records(name):
            if kind == _MANIFEST:
                return
            yield payload
        raise self._mismatch(name)

    def _verify(self, name: str) -> Manifest:
        """The manifest at the end of a file. Errors: StorageCorrupt unless the rest matches it."""
        digest = hashlib.sha256()
        records = self._records(name)
        kind, payload = next(records, (0, b""))
        for following in records:
            digest.update(encode_record(kind, payload))
            kind, payload = following
        try:
            manifest = _MANIFESTS.decode(payload)
        except RemoteError as error:
            raise StorageCorrupt(f"{self._files.describe(name)}: has no manifest") from error
        if kind != _MANIFEST or digest.digest() != manifest.sha256:
            raise self._mismatch(name)
        return manifest

    def _mismatch(self, name: str) -> StorageCorrupt:
        path = self._files.describe(name)
        return StorageCorrupt(f"{path}: damaged, it does not match its manifest. {RECOVERY_HINT}")


def _name(manifest: Manifest) -> str:
    return f"snapshot-{manifest.last.index:020d}-{manifest.last.term:020d}.snap"
