"""The journal is Raft's write-ahead log: entries, term and vote, in segments with checksums and
group commit.

The engine appends each batch of puts here, and `group_commit` writes it to the disk.

In memory it is the journal that pysyncobj expects (a sequence of `(command, index, term)` with the
methods of `pysyncobj.journal.Journal`), and the `LogView` that the guard reads. On disk it is a
list of segments `journal-00000001.seg`, ... which consist of records and are never changed in
place:

* `HEADER` begins each segment: node, cluster, generation, term, vote, and an electorate. Only the
  first segment's electorate counts: from there, or from the snapshot, all later ones are entries.
* `ENTRY`; `TRUNCATE` (removes all entries from an index on); `META` (term and vote).
* `RESET`: the log now begins with these two entries, those of an installed snapshot.
* `MARK`, a sync marker, begins a batch, and proves that everything before it was synced
(`segments`).

**Group commit.** Changes apply in memory at once and are encoded into a buffer. A commit writes and
syncs the buffer outside the event loop; records that arrive meanwhile wait for the next commit.
Every record has a number (LSN), and `durable_lsn` and `durable_index` advance when a sync has
ended. A failed sync is fatal: the page cache cannot be trusted afterwards, so the journal refuses
everything from then on.

**The commit index is not stored** (D11). After a restart it is the snapshot's, until the leader's
first append raises it.

**Compaction** removes segments whose entries all lie before the snapshot. `trim` does it; the
engine's own compaction is never used (D9, D10, D12). Records that no snapshot covers (votes in many
terms, entries that one leader after the other replaces) are compacted into one file, an image
(`recovery`).
"""

from __future__ import annotations

import functools
import struct
from collections.abc import Callable
from typing import Any, Final

import msgspec

from muster.base.files import AppendFile, Files, SyncedAppend
from muster.base.records import RECORD_OVERHEAD, encode_record
from muster.store.disk.segments import mark_record
from muster.store.disk.superblock import Superblock
from muster_protocol.base.wire.framing import Decoder, encode
from muster_protocol.base.wire.raft import Configuration, Entry, Generation, Manifest
from muster_protocol.errors import DiskFull, StorageError
from muster_protocol.store.raft.electorate import Electorates
from muster_protocol.types import HexId

HEADER = 1
ENTRY = 2
TRUNCATE = 3
META = 4
RESET = 5
IMAGE_END = 7
"""The kind of the record that ends an image. Kind 6 is a mark (`segments.MARK`)."""

SEGMENT_BYTES_MAX: Final = 8 * 1024 * 1024
"""Compaction removes only whole segments, so up to this much old data may remain. A recovery reads
one in about 50 ms."""

SLACK_SEGMENTS: Final = 4
"""An image is made when the segments exceed the log by this many, 32 MiB. A voter that takes
snapshots normally never gets there."""

SLICE_ENTRIES_MAX: Final = 64
"""The most entries that the journal returns for a slice with both a start and an end. The engine
applies all that it gets in one tick, so this limits the length of a tick (D31). Other slices are
returned whole, or entries would be lost."""

SLICE_BYTES_MAX: Final = 64 * 1024
"""Such a slice also ends at this size: five hundred small commands, which take about 5 ms. But it
has at least two entries if that many are asked for, because the engine reads the last two."""

JOURNAL_FORMAT: Final = 2
"""Format 2 added marks."""

ENTRY_HEAD: Final = struct.Struct(">QQ")
INDEX: Final = struct.Struct(">Q")

EngineEntry = tuple[bytes, int, int]
"""Command, index, term: the engine's form of an entry."""


class SegmentHeader(msgspec.Struct, frozen=True, array_like=True):
    """The first record of a segment or an image."""

    format: int
    node: HexId
    cluster: HexId
    generation: Generation
    sequence: int
    term: int
    vote: str | None
    configuration: Configuration
    previous_bytes: int
    """The synced size of the previous segment when this one was begun. Anything behind it is an
    unsynced mark."""


class Meta(msgspec.Struct, frozen=True, array_like=True):
    """A new term, or a vote in it."""

    term: int
    vote: str | None


class Reset(msgspec.Struct, frozen=True, array_like=True):
    """The log begins with these two entries."""

    previous: Entry
    last: Entry


HEADERS: Decoder[SegmentHeader] = Decoder(SegmentHeader)
METAS: Decoder[Meta] = Decoder(Meta)
RESETS: Decoder[Reset] = Decoder(Reset)


class Segment(msgspec.Struct):
    """A file of the journal, as this process knows it."""

    name: str
    size: int = 0
    synced_bytes: int = 0
    """The size of the synced part. Only the mark at the end may be unsynced."""

    highest_index: int = 0
    is_closed: bool = True
    """Whether the segment ends with a mark or is empty."""

    @property
    def sequence(self) -> int:
        return sequence_of(self.name)

    @property
    def is_image(self) -> bool:
        return is_image(self.name)


class _Commit(msgspec.Struct):
    """The batch that is being written."""

    lsn: int
    last_index: int
    """The index of the last entry that the batch makes durable. It is lowered if entries are
    truncated meanwhile."""

    segment: Segment
    size: int
    highest_index: int
    work: Callable[[], None]
    needs_retry: bool = False
    """Whether the disk was full, so that it must be retried."""


class Recovered(msgspec.Struct):
    """The state that the replay of the segments has reached."""

    configuration: Configuration | None = None
    """The electorate in the first segment's header. In a new journal it is that of the founding, or
    the one with which a leader asked for the journal."""
    entries: list[EngineEntry] = msgspec.field(default_factory=list)
    term: int = 0
    vote: str | None = None
    records: int = 0


def segment_name(sequence: int) -> str:
    return f"journal-{sequence:08d}.seg"


def sequence_of(name: str) -> int:
    """The number in a segment's name."""
    return int(name[8:16])


def image_name(sequence: int) -> str:
    return f"journal-{sequence:08d}.img"


def is_image(name: str) -> bool:
    """Whether the file is an image, which replaces all segments up to its number."""
    return name.startswith("journal-") and name.endswith(".img")


def is_segment(name: str) -> bool:
    """Whether a file of this name is a part of the journal."""
    return name.startswith("journal-") and name.endswith((".seg", ".img"))


class Journal:
    """One voter's journal. `recovery` creates it, new or from a directory."""

    def __init__(
        self,
        *,
        files: Files,
        superblock: Superblock,
        segments: list[Segment],
        recovered: Recovered,
        manifest: Manifest | None,
    ) -> None:
        self.segment_bytes_max = SEGMENT_BYTES_MAX
        """May be changed at any time."""
        self._files = files
        self._superblock = superblock
        self._segments = segments
        self._sequence = segments[-1].sequence if segments else 0
        self._entries = recovered.entries
        self.log_bytes = sum(len(entry[0]) for entry in self._entries)
        """The size of all commands in memory."""
        self.electorates = _electorates(recovered, manifest)
        self._term = recovered.term
        self._vote = recovered.vote
        self._manifest = manifest
        self._commit_index = manifest.last.index if manifest else 1
        self._lsn = recovered.records
        self._durable_lsn = recovered.records
        self._meta_lsn = recovered.records
        self._durable_index = self.last_index if self._entries else 0
        self.last_index_at_start = self._durable_index
        """The end of the recovered log. To apply the entries up to here is to replay them."""
        self._committing: _Commit | None = None
        self._buffer = bytearray()
        self._buffer_highest = 0
        self._handle: AppendFile | None = None
        self._failure: StorageError | None = None
        self.commits = 0

    # --- called by the engine (pysyncobj.journal.Journal) -------------------------------------

    def add(self, command: bytes, index: int, term: int) -> None:
        """Append one entry."""
        assert not self._entries or index == self.last_index + 1
        self._entries.append((command, index, term))
        self.log_bytes += len(command)
        self._buffer_highest = max(self._buffer_highest, index)
        self.electorates.appended(command, index)
        self._append_record(ENTRY, ENTRY_HEAD.pack(index, term) + command)

    def deleteEntriesFrom(self, position: int) -> None:  # noqa: N802 (the engine's name)
        """Remove all entries from this position in the list on. They conflict with the leader's
        log."""
        if position >= len(self._entries):
            return
        index = self._entries[position][1]
        assert index > self._commit_index, "a committed entry would be truncated"
        self.log_bytes -= sum(len(entry[0]) for entry in self._entries[position:])
        del self._entries[position:]
        self.electorates.truncated(index)
        self._durable_index = min(self._durable_index, index - 1)
        if self._committing is not None:
            self._committing.last_index = min(self._committing.last_index, index - 1)
        self._append_record(TRUNCATE, INDEX.pack(index))

    def deleteEntriesTo(self, position: int) -> None:  # noqa: N802 (as above)
        """Never called: the engine's compaction is off, and `trim` replaces it."""
        raise AssertionError(f"the engine compacted its log to position {position}")

    def clear(self) -> None:
        """Never called: `open_journal` aligns the log with the snapshot (D9)."""
        raise AssertionError("the engine cleared its log")

    def __len__(self) -> int:
        return len(self._entries)

    def __getitem__(self, item: int | slice) -> Any:
        if isinstance(item, slice) and item.start is not None and item.stop is not None:
            return self._limited_slice(item.start, item.stop)
        return self._entries[item]

    def _limited_slice(self, start: int, stop: int) -> list[EngineEntry]:
        entries = self._entries[start : min(stop, start + SLICE_ENTRIES_MAX)]
        size = 0
        for count, (command, _, _) in enumerate(entries):
            if count >= 2 and size >= SLICE_BYTES_MAX:
                return entries[:count]
            size += len(command)
        return entries

    def setCurrentTerm(self, term: int, voted_for: str | None) -> None:  # noqa: N802 (as above)
        """Record a new term, or a vote in it."""
        self._term = term
        self._vote = voted_for
        self._append_record(META, encode(Meta(term, voted_for)))
        self._meta_lsn = self._lsn

    def getCurrentTerm(self) -> int:  # noqa: N802 (as above)
        return self._term

    def getVotedForNodeId(self) -> str | None:  # noqa: N802 (as above)
        return self._vote

    def setRaftCommitIndex(self, index: int) -> None:  # noqa: N802 (as above)
        self._commit_index = index

    def getRaftCommitIndex(self) -> int:  # noqa: N802 (as above)
        return self._commit_index

    def onOneSecondTimer(self) -> None:  # noqa: N802 (as above)
        """The engine's periodic flush, which group commit replaces."""

    def _destroy(self) -> None:
        """Called when the engine ends. Does nothing, because the voter closes the journal."""

    # --- read by the guard (LogView) ----------------------------------------------------------

    @property
    def current_term(self) -> int:
        return self._term

    @property
    def first_index(self) -> int:
        return self._entries[0][1]

    @property
    def last_index(self) -> int:
        return self._entries[-1][1]

    @property
    def commit_index(self) -> int:
        return self._commit_index

    @property
    def durable_index(self) -> int:
        return self._durable_index

    @property
    def term_is_durable(self) -> bool:
        return self._meta_lsn <= self._durable_lsn

    @property
    def lsn(self) -> int:
        return self._lsn

    @property
    def durable_lsn(self) -> int:
        return self._durable_lsn

    @property
    def generation(self) -> str:
        return self._superblock.generation

    @property
    def configuration(self) -> Configuration:
        return self.electorates.latest

    @property
    def meta_lsn(self) -> int:
        """The number of the record with the present term and vote."""
        return self._meta_lsn

    @property
    def manifest(self) -> Manifest | None:
        return self._manifest

    def term_at(self, index: int) -> int | None:
        position = index - self.first_index
        return self._entries[position][2] if 0 <= position < len(self._entries) else None

    def entry_at(self, index: int) -> Entry:
        """The entry at `index`, which must be in memory."""
        return Entry(*self._entries[index - self.first_index])

    # --- durability ---------------------------------------------------------------------------

    @property
    def is_dirty(self) -> bool:
        """Whether a commit would write anything."""
        return bool(self._buffer) or (self._committing is not None and self._committing.needs_retry)

    @property
    def is_committing(self) -> bool:
        """Whether a commit has begun, and has not ended."""
        return self._committing is not None

    @property
    def bytes_on_disk(self) -> int:
        return sum(segment.size for segment in self._segments) + len(self._buffer)

    @property
    def buffered_bytes(self) -> int:
        """The size of the records that wait for the next commit."""
        return len(self._buffer)

    @property
    def segments(self) -> int:
        """The number of files that the journal still needs."""
        return len(self._segments)

    @property
    def sealed(self) -> list[Segment]:
        """The segments that will not grow any more. All of them are synced."""
        return self._segments[:-1]

    @property
    def is_bloated(self) -> bool:
        """Whether the segments since the last image exceed the log by some slack. This bounds the
        size of the journal's files. It also bounds the cost of images: an image is at most as large
        as the log was, so it is smaller than the segments that were written since the last one.
        Records that arrive while an image is made are not part of it."""
        if len(self._segments) == 1:  # as after most commits
            return False
        log_bytes = self.log_bytes + len(self._entries) * (RECORD_OVERHEAD + ENTRY_HEAD.size)
        segment_bytes = sum(segment.size for segment in self.sealed if not segment.is_image)
        return segment_bytes > log_bytes + SLACK_SEGMENTS * self.segment_bytes_max

    @property
    def superblock(self) -> Superblock:
        return self._superblock

    def put_image(self, image: Segment) -> list[str]:
        """Replace the segments up to a durable image's number by the image. Returns the files that
        the caller may now remove, oldest first."""
        replaced = [segment for segment in self.sealed if segment.sequence <= image.sequence]
        self._segments[: len(replaced)] = [image]
        return [segment.name for segment in replaced]

    @property
    def covered(self) -> int:
        """How many entries in memory the newest snapshot covers, without the two in its
        manifest."""
        return max(0, self._manifest.previous.index - self.first_index) if self._manifest else 0

    def begin_commit(self) -> Callable[[], None] | None:
        """Take all present records, and return the work that writes and syncs them in another
        thread; None if there are none. After the work, call `end_commit`, or `failed` with its
        error. Records that are appended meanwhile belong to the next commit.

        Errors: StorageError, if an earlier one was fatal.
        """
        if self._failure is not None:
            raise self._failure
        if self._committing is not None:
            assert self._committing.needs_retry, "commits must not overlap"
            self._committing.needs_retry = False
            return self._committing.work
        if not self._buffer:
            return None
        data = bytes(self._buffer)
        self._buffer = bytearray()
        highest = self._buffer_highest
        self._buffer_highest = 0
        if self._needs_segment(len(data)):
            self._sequence += 1
            data = self._header_record() + data
            self._segments.append(Segment(segment_name(self._sequence)))
        elif not self._segments[-1].is_closed:
            data = self._mark(self._segments[-1]) + data
        segment = self._segments[-1]
        work: Callable[[], None]
        if self._handle is not None and segment.size:
            work = self._append(self._handle, segment, data)
        else:
            work = functools.partial(self._open_and_write, segment, data)
        self._committing = _Commit(self._lsn, self.last_index, segment, len(data), highest, work)
        return work

    def _needs_segment(self, more_bytes: int) -> bool:
        newest = self._segments[-1] if self._segments else None
        if newest is None or newest.is_image:
            return True
        return newest.size + more_bytes > self.segment_bytes_max

    def end_commit(self) -> None:
        """The records from `begin_commit` are on disk."""
        commit = self._committing
        self._committing = None
        assert commit is not None, "no commit has begun"
        commit.segment.size += commit.size
        commit.segment.synced_bytes = commit.segment.size
        commit.segment.is_closed = False
        commit.segment.highest_index = max(commit.segment.highest_index, commit.highest_index)
        self._durable_lsn = commit.lsn
        self._durable_index = commit.last_index
        self.commits += 1

    def failed(self, error: StorageError) -> None:
        """The work of a commit or of a mark has failed. After DiskFull, none of its records is on
        the disk, and `begin_commit` retries. Any other error is fatal."""
        if not isinstance(error, DiskFull):
            self._failure = error
        elif self._committing is not None:
            self._committing.needs_retry = True
        else:  # the next commit writes the mark
            segment = self._segments[-1]
            segment.size = segment.synced_bytes
            segment.is_closed = False

    def begin_mark(self) -> Callable[[], None] | None:
        """Return the work that writes the mark which proves that the newest batch was synced. No
        `end_commit` follows. Call this when no records have come for a while. The mark is not
        synced: a lost one proves nothing, and a present one is true."""
        segment = self._segments[-1] if self._segments else None
        handle = self._handle
        if segment is None or handle is None or segment.is_closed or self._failure is not None:
            return None
        assert self._committing is None, "a commit is in flight"
        mark = self._append(handle, segment, self._mark(segment))
        segment.size += len(mark.data)
        segment.is_closed = True
        return mark.write

    def _mark(self, segment: Segment) -> bytes:
        return mark_record(self._superblock.mark_key, segment.sequence, segment.size)

    def _open_and_write(self, segment: Segment, data: bytes) -> None:
        """Append and sync, in another thread. For a new file, sync its name too."""
        is_new = segment.size == 0
        if is_new and self._handle is not None:
            self._handle.close()
            self._handle = None
        if self._handle is None:
            self._handle = self._files.append(segment.name)
        self._append(self._handle, segment, data)()
        if is_new:
            self._files.sync_directory()

    def _append(self, handle: AppendFile, segment: Segment, data: bytes) -> SyncedAppend:
        roll_back = functools.partial(self._files.truncate, segment.name, segment.size)
        return SyncedAppend(handle, data, roll_back)

    def close(self) -> None:
        """Close the file. Uncommitted records are lost, as in a crash."""
        if self._handle is not None:
            self._handle.close()
            self._handle = None

    def _append_record(self, kind: int, payload: bytes) -> None:
        self._buffer += encode_record(kind, payload)
        self._lsn += 1

    def _header_record(self) -> bytes:
        superblock = self._superblock
        header = SegmentHeader(
            JOURNAL_FORMAT,
            superblock.node,
            superblock.cluster,
            superblock.generation,
            self._sequence,
            self._term,
            self._vote,
            self.electorates.all[0],
            self._segments[-1].synced_bytes if self._segments else 0,
        )
        return encode_record(HEADER, encode(header))

    # --- snapshots ----------------------------------------------------------------------------

    def reset_to(self, manifest: Manifest) -> None:
        """Begin the log anew behind an installed snapshot, which is already durable.

        After a power failure, the snapshot may have a later term than the journal. Then the journal
        adopts that term, because the leader of an older term would send entries that contradict the
        snapshot. The node has not voted in that term, because no vote leaves before its term is
        durable.
        """
        if manifest.last.term > self._term:
            self.setCurrentTerm(manifest.last.term, None)
        self._entries = [engine_entry(manifest.previous), engine_entry(manifest.last)]
        self.log_bytes = sum(len(entry[0]) for entry in self._entries)
        self._manifest = manifest
        self.electorates = Electorates(manifest.configuration)
        self._commit_index = manifest.last.index
        self._durable_index = 0
        if self._committing is not None:
            self._committing.last_index = 0
        self._buffer_highest = max(self._buffer_highest, manifest.last.index)
        self._append_record(RESET, encode(Reset(manifest.previous, manifest.last)))

    def trim(self, manifest: Manifest, *, keep_entries: int, keep_bytes: int) -> list[str]:
        """A durable snapshot covers the log up to `manifest.last`. Drop the covered entries, but
        keep the last `keep_entries` of them, at most `keep_bytes`: a follower that lags less then
        needs no snapshot.

        Returns the segments that the caller may now remove from the disk, oldest first. The segment
        in which the durable log ends always stays, even if the snapshot covers it. A follower may
        have applied entries that it has not written yet. After a power failure, this segment and
        those behind it would hold all that the disk knows of term and vote.
        """
        self._manifest = manifest
        self.electorates.covered(manifest.last.index)
        keep_from = manifest.previous.index
        oldest = max(self.first_index, keep_from - keep_entries)
        while keep_from > oldest:
            keep_bytes -= len(self._entries[keep_from - 1 - self.first_index][0])
            if keep_bytes < 0:
                break
            keep_from -= 1
        dropped = keep_from - self.first_index
        self.log_bytes -= sum(len(entry[0]) for entry in self._entries[:dropped])
        del self._entries[:dropped]
        removable: list[str] = []
        covered = min(keep_from, self._durable_index)
        while len(self._segments) > 1 and self._segments[0].highest_index < covered:
            removable.append(self._segments.pop(0).name)
        return removable


def engine_entry(entry: Entry) -> EngineEntry:
    """Convert an entry to the engine's form."""
    return (entry.command, entry.index, entry.term)


def _electorates(recovered: Recovered, manifest: Manifest | None) -> Electorates:
    """The electorates that the recovered log contains. Errors: RemoteError."""
    base = manifest.configuration if manifest is not None else recovered.configuration
    assert base is not None, "no segment has a header"
    electorates = Electorates(base)
    for command, index, _ in recovered.entries:
        electorates.appended(command, index)
    return electorates
