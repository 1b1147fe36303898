"""The encoding of the store's state, as a sequence of slices.

A backup has a header, all entries in order, and the sessions. Equal states give equal bytes. So had
each Raft snapshot before `features.PAGES`. Since then, a snapshot has the directory of the agents'
pages after its header, and only the resident entries.

Taking one does not block. `Registry.capture` makes a shallow copy of the tables (values are
immutable), which takes 4 ms for 100,000 keys. The copy is encoded elsewhere. Rejected: copying
piece by piece while keeping old values, which pays off only from a million small keys on.
"""

from __future__ import annotations

import bisect
import heapq
import itertools
import operator
from collections.abc import Iterable, Iterator
from typing import Final

import msgspec

from muster_protocol.base.wire.framing import Decoder, encode
from muster_protocol.store.commands import KeyValue, StoreResult
from muster_protocol.store.paged_table import CapturedPages
from muster_protocol.store.pages import PageName
from muster_protocol.store.usage import Usage, entry_size

SNAPSHOT_FORMAT: Final = 2
"""Format 2 added the fingerprints of requests, and `forgotten`."""

SLICE_ITEMS: Final = 500
"""Items per encoded slice: with small values, this holds the interpreter for a millisecond."""

SLICE_BYTES: Final = 256 * 1024
"""A slice with this many bytes of keys and values takes no more items, so that large values do not
take longer to encode. A slice exceeds the limit by at most one value, so it always fits a record on
disk."""

_HEADER_TAG: Final = 0


class StoredSession(msgspec.Struct, array_like=True, gc=False):
    """The newest changing request of a client, with its result."""

    request: int
    result: StoreResult
    used: int
    fingerprint: bytes
    """A hash of the request's operation, to detect a request number that is reused for another one.
    It is filled in when the session is hashed."""


class HeaderSlice(msgspec.Struct, array_like=True, tag=_HEADER_TAG):
    """The first slice, with the counters of the state."""

    format: int
    revision: int
    applied: int
    forgotten: int
    version: int = 0
    """Omitted while it is 0, so that releases of that version encode the same bytes."""


class EntriesSlice(msgspec.Struct, array_like=True, tag=1):
    """The next entries, in the order of their keys."""

    entries: list[KeyValue]


class SessionsSlice(msgspec.Struct, array_like=True, tag=2):
    """The next sessions, in the order of their ids."""

    sessions: list[tuple[str, StoredSession]]


class DirectorySlice(msgspec.Struct, array_like=True, tag=3):
    """The first keys and the names of the next pages."""

    firsts: list[str]
    names: list[PageName]


class UsageSlice(msgspec.Struct, array_like=True, tag=4):
    """The counters that could only be rebuilt by reading all pages."""

    programs: dict[str, int]
    states: dict[str, dict[str, int]]


Slice = HeaderSlice | EntriesSlice | SessionsSlice | DirectorySlice | UsageSlice
SLICES: Final[Decoder[Slice]] = Decoder(Slice)


class Captured(msgspec.Struct, frozen=True):
    """A cheap copy of the state at one moment. It can be read once."""

    revision: int
    applied: int
    forgotten: int
    version: int
    keys: list[str]
    """The resident keys, sorted."""

    entries: dict[str, KeyValue]
    sessions: dict[str, StoredSession]
    pages: CapturedPages
    usage: Usage
    names_pages: bool = False
    """Whether the slices have the directory in place of the agents' data."""

    def all_entries(self) -> Iterator[KeyValue]:
        """The resident and the paged entries, in order. Blocks. Errors: StorageError."""
        return itertools.chain.from_iterable(self._runs())

    def _runs(self) -> Iterator[Iterable[KeyValue]]:
        """Few pages have resident keys between their own, so only those are merged."""
        resident = self._resident_entries()
        passed = 0
        for run in filter(None, self.pages.runs()):
            before = bisect.bisect_left(self.keys, run[-1].key) - passed
            yield merged(itertools.islice(resident, before), run) if before else run
            passed += before
        yield resident

    def _resident_entries(self) -> Iterator[KeyValue]:
        """This consumes `entries`, so that a value which the store overwrites is freed without
        waiting for the end of the snapshot."""
        yield from map(self.entries.pop, self.keys)
        self.entries.clear()  # an emptied dictionary keeps its table

    def slices(self) -> Iterator[bytes]:
        """The encoded state. It may block to read pages. Errors: StorageError."""
        counters = counters_of(self.revision, self.applied, self.forgotten, self.version)
        yield encode([_HEADER_TAG, SNAPSHOT_FORMAT, *counters])
        if self.names_pages:
            yield from self._directory_slices()
        batch: list[KeyValue] = []
        size = 0
        for entry in self._resident_entries() if self.names_pages else self.all_entries():
            batch.append(entry)
            size += entry_size(entry)
            if len(batch) == SLICE_ITEMS or size >= SLICE_BYTES:
                yield encode(EntriesSlice(batch))
                batch = []
                size = 0
        if batch:
            yield encode(EntriesSlice(batch))
        yield from self._session_slices()

    def _directory_slices(self) -> Iterator[bytes]:
        assert not self.pages.changed, "all pages were sealed"
        for start in range(0, len(self.pages.names), SLICE_ITEMS):
            end = start + SLICE_ITEMS
            yield encode(DirectorySlice(self.pages.firsts[start:end], self.pages.names[start:end]))
        yield encode(UsageSlice(self.usage.programs, self.usage.states))

    def _session_slices(self) -> Iterator[bytes]:
        names = sorted(self.sessions)
        for start in range(0, len(names), SLICE_ITEMS):
            batch = names[start : start + SLICE_ITEMS]
            yield encode(SessionsSlice([(name, self.sessions[name]) for name in batch]))


def counters_of(revision: int, applied: int, forgotten: int, version: int) -> tuple[int, ...]:
    """The counters as the header and the fingerprint have them."""
    return (revision, applied, forgotten, version) if version else (revision, applied, forgotten)


def merged(resident: Iterable[KeyValue], paged: Iterable[KeyValue]) -> Iterator[KeyValue]:
    """The entries of both sorted tables, in order."""
    return iter(heapq.merge(resident, paged, key=operator.attrgetter("key")))


def pages_named_in(slices: Iterable[bytes]) -> list[PageName]:
    """The pages that a snapshot needs. Errors: RemoteError."""
    names: list[PageName] = []
    for part in map(SLICES.decode, slices):
        if isinstance(part, DirectorySlice):
            names += part.names
        elif not isinstance(part, HeaderSlice):
            break
    return names
