"""Backups of the store, each in one file with checksums.

    header    the cluster, its revision, the time and the release
    slices    the state, in the same form as in a snapshot
    end       the number of slices and their SHA-256; `muster store check` prints the same digest
              for a state directory

The file gets its final name only when it is complete and synced. A backup holds all keys and
values, and the last replies to clients' sessions. It holds no log, votes, identity or secret.
"""

from __future__ import annotations

import collections
import contextlib
import hashlib
import os
from collections.abc import Generator, Iterable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from pathlib import Path
from typing import Annotated, BinaryIO, Final

import msgspec

from muster.base.atomic_files import replacing
from muster.base.records import RECORD_OVERHEAD, encode_record, stream_records
from muster_protocol.base.wire.framing import Decoder, encode
from muster_protocol.errors import LocalError, RemoteError, StorageCorrupt
from muster_protocol.limits import STORE_LIMIT_BYTES_MAX
from muster_protocol.types import HexId, UInt

BACKUP_FORMAT: Final = 1
HEADER: Final = 0x50
SLICE: Final = 0x51
END: Final = 0x52

BACKUP_BYTES_MAX: Final = 4 * STORE_LIMIT_BYTES_MAX
"""Far larger than any store. It keeps `read_backup` from reading some other huge file."""

PENDING_SLICES_MAX: Final = 16

FLUSH_BYTES: Final = 8 * 1024 * 1024
"""After so much, the kernel is asked to write the file and drop it from its cache. The final sync
is then short, and a large backup displaces no pages of the store."""

WALL_MAX_S: Final = 253_402_300_800
"""The year 10,000, which Python's calendars cannot represent."""


class BackupFileHeader(msgspec.Struct, frozen=True, array_like=True):
    """`wall`: seconds since 1970. `version`: the cluster version. `voters`: the desired number."""

    format: int
    cluster: HexId
    label: Annotated[str, msgspec.Meta(max_length=63)]
    node: Annotated[str, msgspec.Meta(max_length=63)]
    build: Annotated[str, msgspec.Meta(max_length=64)]
    wall: Annotated[float, msgspec.Meta(ge=0, lt=WALL_MAX_S)]
    revision: UInt
    version: UInt
    voters: UInt


class BackupFileEnd(msgspec.Struct, frozen=True, array_like=True):
    """The last record of a complete backup."""

    slices: UInt
    sha256: Annotated[bytes, msgspec.Meta(min_length=32, max_length=32)]


class Backup(msgspec.Struct, frozen=True):
    """A complete and verified backup."""

    header: BackupFileHeader
    slices: Iterable[bytes]
    """Each iteration reads the file again. Errors: StorageCorrupt if it has changed; OSError."""
    sha256: str
    size_bytes: int
    path: Path = Path()
    offsets: list[int] = []
    """Where each slice begins in the file."""


_HEADERS: Decoder[BackupFileHeader] = Decoder(BackupFileHeader)
_ENDS: Decoder[BackupFileEnd] = Decoder(BackupFileEnd)


def write_backup(
    path: Path, header: BackupFileHeader, slices: Iterable[bytes], *, replace: bool
) -> tuple[Backup, str]:
    """Write a backup with mode 0600. Returns also the SHA-256 of the whole file. Blocks.

    Errors: LocalError if the file exists and `replace` is False; OSError. A failure leaves no file
    behind.
    """
    path = Path(os.path.realpath(path))  # if the name is a link, replace its target
    if path.exists() and not path.is_file():
        raise LocalError(f"{path} is not a regular file: muster does not replace it")
    if path.exists() and not replace:
        raise LocalError(f"{path} exists: use --force to replace it")
    with replacing(path) as file:
        writer = _Writer(file)
        writer.add(HEADER, encode(header))
        with ThreadPoolExecutor(1) as pool:  # hashing and writing leave the interpreter to `slices`
            pending = collections.deque[Future[None]]()
            for part in slices:
                pending.append(pool.submit(writer.add, SLICE, part))
                if len(pending) > PENDING_SLICES_MAX:
                    pending.popleft().result()
            for each in pending:
                each.result()
        digest = writer.of_slices.digest()
        writer.add(END, encode(BackupFileEnd(len(writer.offsets), digest)))
        written = Backup(
            header, _Slices(path, digest), digest.hex(), file.tell(), path, writer.offsets
        )
        return written, writer.of_file.hexdigest()


class _Writer:
    """Writes records, and hashes them on their way."""

    def __init__(self, file: BinaryIO) -> None:
        self._file = file
        self._flushed_bytes = 0
        self.offsets: list[int] = []
        self.of_slices = hashlib.sha256()
        self.of_file = hashlib.sha256()

    def add(self, kind: int, payload: bytes) -> None:
        offset = self._file.tell()
        if kind == SLICE:
            self.of_slices.update(payload)
            self.offsets.append(offset)
        record = encode_record(kind, payload)
        self.of_file.update(record)
        self._file.write(record)
        if offset - self._flushed_bytes >= FLUSH_BYTES:
            os.posix_fadvise(self._file.fileno(), 0, offset, os.POSIX_FADV_DONTNEED)
            self._flushed_bytes = offset


def read_backup(path: Path) -> Backup:
    """Verify a whole backup, without keeping its data in memory. Blocks.

    Errors: StorageCorrupt for an incomplete backup, another file or a later format; OSError.
    """
    if path.exists() and not path.is_file():
        raise StorageCorrupt(f"{path}: not a regular file")
    size_bytes = path.stat().st_size
    if size_bytes > BACKUP_BYTES_MAX:
        raise StorageCorrupt(f"{path}: too large to be a backup")
    records = _records(path)
    kind, first = next(records, (0, b""))
    if kind != HEADER:
        raise _invalid(path, 0)
    digest = hashlib.sha256()
    offsets = []
    offset = len(first) + RECORD_OVERHEAD
    payload = first
    for kind, payload in records:
        if kind == SLICE:
            digest.update(payload)
            offsets.append(offset)
        offset += len(payload) + RECORD_OVERHEAD
    if kind != END:
        raise StorageCorrupt(f"{path}: incomplete: use another backup")
    try:
        header = _HEADERS.decode(first)
        end = _ENDS.decode(payload)
    except RemoteError as error:
        raise StorageCorrupt(f"{path}: not a backup of a muster store: {error}") from error
    if header.format != BACKUP_FORMAT:
        message = (
            f"this backup has format {header.format}, but this release reads only {BACKUP_FORMAT}"
        )
        raise StorageCorrupt(f"{path}: {message}")
    if len(offsets) != end.slices or digest.digest() != end.sha256:
        raise StorageCorrupt(f"{path}: damaged, the checksum does not match: use another backup")
    return Backup(header, _Slices(path, end.sha256), digest.hexdigest(), size_bytes, path, offsets)


def slice_at(backup: Backup, offset: int) -> bytes:
    """The slice at one of the backup's `offsets`. Blocks. Errors: StorageCorrupt, OSError."""
    with contextlib.closing(_records(backup.path, start=offset)) as records:
        kind, payload = next(records, (0, b""))
    if kind != SLICE:
        raise StorageCorrupt(f"{backup.path}: has changed while it was read")
    return payload


class _Slices(msgspec.Struct, frozen=True):
    """The slices in a file that had this digest when it was verified."""

    path: Path
    sha256: bytes
    file: BinaryIO | None = None

    def __iter__(self) -> Iterator[bytes]:
        digest = hashlib.sha256()
        for kind, payload in _records(self.path, self.file):
            if kind == SLICE:
                digest.update(payload)
                yield payload
        if digest.digest() != self.sha256:
            raise StorageCorrupt(f"{self.path}: has changed while it was read")


@contextlib.contextmanager
def opened_backup(path: Path) -> Iterator[Backup]:
    """Verify a backup, and keep it readable during a block in which this process may become
    another user. Blocks. Errors: StorageCorrupt, OSError."""
    backup = read_backup(path)
    with path.open("rb") as file:
        slices = _Slices(path, bytes.fromhex(backup.sha256), file)
        yield msgspec.structs.replace(backup, slices=slices)


def _records(
    path: Path, opened: BinaryIO | None = None, start: int = 0
) -> Generator[tuple[int, bytes]]:
    with contextlib.nullcontext(opened) if opened else path.open("rb") as file:
        yield from stream_records(
            lambda offset, size: os.pread(file.fileno(), size, start + offset),
            lambda offset: _invalid(path, start + offset),
        )


def _invalid(path: Path, offset: int) -> StorageCorrupt:
    if offset == 0:
        return StorageCorrupt(f"{path}: not a backup of a muster store")
    return StorageCorrupt(f"{path}: damaged at byte {offset}: use another backup")
