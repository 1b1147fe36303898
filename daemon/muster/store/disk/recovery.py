"""Create the journal of a new cluster, recover one from a directory, or write it as one image.

Recovery first reads everything, and only then changes anything. It cuts off the torn end of the
newest segment by rewriting that segment (see `_rewrite_segment`). A crash during this leaves the
old segment or the new one.
"""

from __future__ import annotations

import itertools
import struct
from collections.abc import Iterator, Sequence

import msgspec

from muster.base.files import TEMPORARY, Files, write_atomically, written_whole
from muster.base.records import encode_record, record_at, scan_records, valid_records
from muster.store.disk.journal import (
    ENTRY,
    ENTRY_HEAD,
    HEADER,
    HEADERS,
    IMAGE_END,
    INDEX,
    JOURNAL_FORMAT,
    META,
    METAS,
    RESET,
    RESETS,
    TRUNCATE,
    EngineEntry,
    Journal,
    Recovered,
    Segment,
    SegmentHeader,
    engine_entry,
    image_name,
    is_image,
    is_segment,
    sequence_of,
)
from muster.store.disk.segments import MARK, SegmentRead, mark_record, may_hold_mark, read_segment
from muster.store.disk.superblock import Superblock
from muster_protocol.base.wire.framing import encode
from muster_protocol.base.wire.raft import Configuration, Manifest
from muster_protocol.errors import RemoteError, StorageCorrupt


def create_journal(
    files: Files, superblock: Superblock, configuration: Configuration, first: EngineEntry
) -> Journal:
    """Create a journal with the founding electorate. Its log holds `first`, the same on all
    founders.

    Nothing is on disk before the first `commit`, and the superblock is written after it. So a
    journal without a superblock has one of two causes. A crash interrupted a founding before this
    node promised anything: then that journal is removed. Or somebody deleted the superblock, which
    is an error.
    """
    for name in files.names():
        if is_segment(name):
            _remove_unused(files, name)
    journal = Journal(
        files=files,
        superblock=superblock,
        segments=[],
        recovered=Recovered(configuration),
        manifest=None,
    )
    journal.add(*first)
    journal.setCurrentTerm(0, None)
    return journal


def _remove_unused(files: Files, name: str) -> None:
    path = files.describe(name)
    data = files.read(name) or b""
    records, _ = valid_records(data)
    terms = [METAS.decode(payload).term for kind, payload in records if kind == META]
    is_used = max(terms, default=0) > 0 or sum(kind == ENTRY for kind, _ in records) > 1
    # Without the superblock, the key of the marks is unknown. But an unused journal has one batch,
    # which holds nothing that looks like a mark.
    if is_used or is_image(name) or may_hold_mark(data):
        raise StorageCorrupt(f"{path}: a journal without its superblock; move it away")
    files.remove(name)


class _OnDisk(msgspec.Struct):
    """The segments on disk, and the changes to make."""

    segments: list[Segment] = msgspec.field(default_factory=list)
    newest: bytes = b""
    """The content that the last of `segments` should have."""

    remove: list[str] = msgspec.field(default_factory=list)
    torn_bytes: int = 0


def open_journal(
    files: Files, superblock: Superblock, manifest: Manifest | None
) -> tuple[Journal, int]:
    """Recover the journal. Blocks. Also returns the size of the torn end that was cut off.

    Errors: StorageCorrupt naming file and offset, with nothing changed; StorageError.
    """
    journal, on_disk = _recovered(files, superblock, manifest)
    _repair(files, on_disk)
    return journal, on_disk.torn_bytes


def read_journal(files: Files, superblock: Superblock, manifest: Manifest | None) -> Journal:
    """The journal that `open_journal` would return, without changing anything. Blocks.

    Errors: as `open_journal`.
    """
    return _recovered(files, superblock, manifest)[0]


def _recovered(
    files: Files, superblock: Superblock, manifest: Manifest | None
) -> tuple[Journal, _OnDisk]:
    recovered = Recovered()
    on_disk = _read_segments(files, superblock, recovered)
    if not on_disk.segments:
        raise StorageCorrupt(
            f"{files.describe('')}: the journal is missing, and with it this node's "
            "votes; move the state directory away, and let the node join as a new member"
        )
    is_aligned = _align(recovered, manifest, files)
    journal = Journal(
        files=files,
        superblock=superblock,
        segments=on_disk.segments,
        recovered=recovered,
        manifest=manifest,
    )
    if manifest is not None and not is_aligned:
        journal.reset_to(manifest)
        journal.last_index_at_start = journal.last_index
    return journal, on_disk


def _read_segments(files: Files, superblock: Superblock, recovered: Recovered) -> _OnDisk:
    """Read and replay all segments that count. Errors: StorageCorrupt."""
    on_disk = _OnDisk()
    image, names, on_disk.remove = _select_files([n for n in files.names() if is_segment(n)])
    if image is not None:
        on_disk.segments.append(_replay_image(files, superblock, recovered, image))
    data = (files.read(names[0]) or b"") if names else b""
    for name, next_name in itertools.zip_longest(names, names[1:]):
        path = files.describe(name)
        following = (files.read(next_name) or b"") if next_name is not None else b""
        read = read_segment(
            data,
            key=superblock.mark_key,
            sequence=sequence_of(name),
            path=path,
            is_oldest=name == names[0] and image is None,
            synced_bytes=_synced_before(following),
        )
        if not read.records and next_name is None:
            # Its creation was torn, so nothing in it was ever acknowledged. If it is the only
            # segment, there is no journal.
            if on_disk.segments:
                on_disk.remove.append(name)
            on_disk.torn_bytes += read.torn_bytes
            break
        segment = Segment(name, len(data), synced_bytes=read.valid_bytes)
        _replay(read.records, recovered, segment, superblock, path)
        on_disk.segments.append(segment)
        on_disk.newest = _with_closing_mark(data, read, name, superblock)
        on_disk.torn_bytes += read.torn_bytes
        data = following
    if on_disk.segments and not on_disk.segments[-1].is_image:
        newest = on_disk.segments[-1]
        newest.size = len(on_disk.newest)
        newest.synced_bytes = newest.size
    return on_disk


def _synced_before(following: bytes) -> int | None:
    """The synced size of a segment, from the header of the `following` segment. None if the
    creation of the following segment was torn."""
    record = record_at(following, 0)
    if record is None or record[0] != HEADER:
        return None
    try:
        return HEADERS.decode(record[1]).previous_bytes
    except RemoteError:
        return None  # `_replay` refuses the following segment later


def _select_files(names: list[str]) -> tuple[str | None, list[str], list[str]]:
    """The newest image; the segments behind it without a gap; and all other files.

    Segments are removed oldest first. But a crash loses unsynced removals in any order, so an old
    segment may return whose successor is gone. A snapshot covers all removed segments; `_align`
    checks this. No gap is allowed behind an image.
    """
    image = max(filter(is_image, names), default=None)
    replaced = sequence_of(image) if image is not None else 0
    newer = [name for name in names if not is_image(name) and sequence_of(name) > replaced]
    first = max(0, len(newer) - 1)
    while first > 0 and sequence_of(newer[first - 1]) == sequence_of(newer[first]) - 1:
        first -= 1
    if newer and sequence_of(newer[first]) > replaced + 1:
        image = None  # a snapshot had made it removable, and a crash brought it back
    needed = [*newer[first:], image]
    return image, newer[first:], [name for name in names if name not in needed]


def _replay_image(files: Files, superblock: Superblock, into: Recovered, name: str) -> Segment:
    """Errors: StorageCorrupt. An image is written atomically, so no part of it can be torn."""
    path = files.describe(name)
    data = files.read(name) or b""
    records = scan_records(data, path=path)
    segment = Segment(name, len(data), synced_bytes=len(data))
    _replay(records[:-1], into, segment, superblock, path)
    kind, payload = records[-1]
    if kind != IMAGE_END or payload != encode(len(into.entries)):
        raise StorageCorrupt(f"{path}: is incomplete")
    return segment


def replay_sealed(
    files: Files, superblock: Superblock, sealed: Sequence[Segment], manifest: Manifest | None
) -> Recovered:
    """Replay these segments, without entries that a durable snapshot covers. Blocks.

    Errors: StorageError, StorageCorrupt.
    """
    recovered = Recovered()
    for segment in sealed:
        if segment.is_image:
            _replay_image(files, superblock, recovered, segment.name)
            continue
        path = files.describe(segment.name)
        read = read_segment(
            files.read(segment.name) or b"",
            key=superblock.mark_key,
            sequence=segment.sequence,
            path=path,
            is_oldest=False,
            synced_bytes=segment.synced_bytes,
        )
        _replay(read.records, recovered, Segment(segment.name), superblock, path)
    entries = recovered.entries
    first = entries[0][1] if entries else 0
    covered = manifest.last.index - first if manifest is not None else 0
    if manifest is not None and 0 < covered < len(entries):
        matches_snapshot = entries[covered][2] == manifest.last.term
        if matches_snapshot:
            del entries[: covered - 1]
    return recovered


def _with_closing_mark(data: bytes, read: SegmentRead, name: str, superblock: Superblock) -> bytes:
    """The valid part of a segment, ready to be written again. It ends with a mark, which says that
    everything before it was synced."""
    valid = data[: read.valid_bytes]
    mark = mark_record(superblock.mark_key, sequence_of(name), read.valid_bytes)
    return valid if read.is_closed else valid + mark


def _repair(files: Files, on_disk: _OnDisk) -> None:
    """Make everything that was read durable, because it counts as durable from now on. The previous
    process may have died before its sync, or because of it, so data may be only in the page
    cache."""
    for name in on_disk.remove:
        files.remove(name)
    if not on_disk.segments[-1].is_image:  # an image was synced when it was made
        _rewrite_segment(files, on_disk.segments[-1].name, on_disk.newest)


def _rewrite_segment(files: Files, name: str, data: bytes) -> None:
    """Write the newest segment anew, because a sync might not make it durable. After a failed sync,
    the kernel considers the pages written, and the next sync succeeds (fsyncgate). The segments
    before it were synced."""
    write_atomically(files, name, data)


def _replay(
    records: Sequence[tuple[int, bytes]],
    into: Recovered,
    segment: Segment,
    superblock: Superblock,
    path: str,
) -> None:
    try:
        kind, payload = records[0] if records else (0, b"")
        if kind != HEADER:
            raise StorageCorrupt(f"{path}: does not begin with a segment header")
        header = HEADERS.decode(payload)
        _check_header(header, superblock, segment.sequence, path)
        into.term = header.term
        into.vote = header.vote
        into.configuration = into.configuration or header.configuration
        for kind, payload in records[1:]:
            if kind != MARK:
                _replay_record(kind, payload, into, segment, path)
    except (RemoteError, struct.error) as error:
        raise StorageCorrupt(f"{path}: a record is not valid: {error}") from error


def _check_header(header: SegmentHeader, superblock: Superblock, sequence: int, path: str) -> None:
    if header.format != JOURNAL_FORMAT:
        raise StorageCorrupt(
            f"{path}: the journal has format {header.format}, but this release reads only "
            f"{JOURNAL_FORMAT}"
        )
    if header.sequence != sequence:
        raise StorageCorrupt(f"{path}: is segment {header.sequence} under a wrong name")
    header_ids = (header.node, header.cluster, header.generation)
    if header_ids != (superblock.node, superblock.cluster, superblock.generation):
        raise StorageCorrupt(f"{path}: belongs to another node, cluster or journal generation")


def _replay_record(kind: int, payload: bytes, into: Recovered, segment: Segment, path: str) -> None:
    into.records += 1
    entries = into.entries
    if kind == ENTRY:
        index, term = ENTRY_HEAD.unpack_from(payload)
        if entries and index != entries[-1][1] + 1:  # the first entry may have any index
            raise StorageCorrupt(f"{path}: entry {index} follows entry {entries[-1][1]}")
        entries.append((payload[ENTRY_HEAD.size :], index, term))
        segment.highest_index = max(segment.highest_index, index)
    elif kind == TRUNCATE:
        (index,) = INDEX.unpack(payload)
        if entries and index > entries[-1][1]:
            raise StorageCorrupt(f"{path}: truncation from {index} behind the end of the log")
        # The truncation may begin at an entry of a segment that was removed after a snapshot. Then
        # all older entries here are void, and the log begins anew with the next one. `_align`
        # checks the beginning.
        if entries:
            position = max(0, index - entries[0][1])
            del entries[position:]
    elif kind == META:
        meta = METAS.decode(payload)
        into.term = meta.term
        into.vote = meta.vote
    elif kind == RESET:
        reset = RESETS.decode(payload)
        into.entries[:] = [engine_entry(reset.previous), engine_entry(reset.last)]
        segment.highest_index = max(segment.highest_index, reset.last.index)
    else:
        raise StorageCorrupt(f"{path}: record of unknown kind {kind}")


def _align(recovered: Recovered, manifest: Manifest | None, files: Files) -> bool:
    """Make the log begin with the snapshot's two entries, as the engine requires (D9).

    Returns False if the log on disk does not match the snapshot, because a crash came between the
    installation of a snapshot and the journal's RESET. Then no entry after the snapshot's can be
    committed, since the leader that sent it had another log, and the RESET must be written now.
    """
    entries = recovered.entries
    if manifest is None:
        if not entries or entries[0][1] != 1:
            first = entries[0][1] if entries else None
            raise StorageCorrupt(
                f"{files.describe('')}: the journal begins at entry {first}, but the "
                "snapshot with the earlier entries is missing"
            )
        return True
    if not entries or entries[0][1] > manifest.previous.index:
        raise StorageCorrupt(
            f"{files.describe('')}: entries are missing between the snapshot and the journal"
        )
    position = manifest.last.index - entries[0][1]
    if position < len(entries) and entries[position][2] == manifest.last.term:
        # The log contains the snapshot's last entry.
        del entries[: position - 1]
        return True
    return False


# --- images ---------------------------------------------------------------------------------------
# Images: one file that replaces many segments of the journal.
#
# A snapshot allows the journal to remove segments whose entries it covers. Some records are never
# covered that way: votes in term after term, and entries that a follower accepts and truncates as
# leaders change. When the sealed segments hold much more than the log (`Journal.is_bloated`), this
# module reads and replays them, and writes the result as an image: the header of the next segment,
# the entries, and an end that counts them. The image gets the number of the newest segment that it
# replaces.
#
# Nothing stops meanwhile. Sealed segments do not change, so another thread does all this while
# commits go on in the newest segment. The image counts as soon as its name is durable, and only
# then are the old segments removed. Until then, or if a crash brings their names back, a start
# ignores segments that are not newer than the image.
#
# Rejected: including entries of the newest segment, because that would have to wait for commits;
# writing the log from memory, because it would have to be copied on the event loop.

CHUNK_BYTES = 1024 * 1024
"""The size of one write."""


def write_image(
    files: Files, superblock: Superblock, sealed: Sequence[Segment], manifest: Manifest | None
) -> Segment:
    """Write a durable image of these segments; blocks. `manifest`: a durable snapshot, whose
    entries are left out. Errors: StorageError, StorageCorrupt; then nothing has changed."""
    recovered = replay_sealed(files, superblock, sealed, manifest)
    return write_log(files, superblock, recovered, sealed[-1].sequence)


def write_log(files: Files, superblock: Superblock, log: Recovered, sequence: int) -> Segment:
    """Write this log durably as the image with this number; blocks. Errors: StorageError; then
    nothing has changed."""
    name = image_name(sequence)
    temporary = name + TEMPORARY
    size = 0
    with written_whole(files, temporary) as handle:
        for chunk in _chunks(log, superblock, sequence):
            handle.write(chunk)
            size += len(chunk)
    files.rename(temporary, name)
    files.sync_directory()
    highest_index = log.entries[-1][1] if log.entries else 0
    return Segment(name, size, synced_bytes=size, highest_index=highest_index)


def _chunks(recovered: Recovered, superblock: Superblock, sequence: int) -> Iterator[bytes]:
    assert recovered.configuration is not None, "no segment has a header"
    header = SegmentHeader(
        JOURNAL_FORMAT,
        superblock.node,
        superblock.cluster,
        superblock.generation,
        sequence,
        recovered.term,
        recovered.vote,
        recovered.configuration,
        0,
    )
    chunk = bytearray(encode_record(HEADER, encode(header)))
    for command, index, term in recovered.entries:
        chunk += encode_record(ENTRY, ENTRY_HEAD.pack(index, term) + command)
        if len(chunk) >= CHUNK_BYTES:
            yield bytes(chunk)
            chunk.clear()
    chunk += encode_record(IMAGE_END, encode(len(recovered.entries)))
    yield bytes(chunk)
