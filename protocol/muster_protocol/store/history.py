"""The newest changes of the store, for those who watch keys.

The history is in memory and bounded. It begins where this replica began: at a start, or with a
snapshot that it has installed. A watcher that asks for older changes gets the error `Compacted`,
and reads the keys again.

A watcher stores nothing but the revision up to which it has seen everything. So a slow one costs
no memory. If it falls behind the history, it gets the same error.

**A watch.** The messages of a watch, from a node without a replica of the store to a voter, on its
own stream.

node ── Watch ──▶ voter        node ◀── Page, Page, ... ── voter
                               node ◀── Forgotten ──       "read the keys again"
"""

from __future__ import annotations

import bisect
import operator
from collections.abc import Iterator
from typing import Annotated, Final

import msgspec

from muster_protocol.base.wire.framing import Decoder, encode
from muster_protocol.limits import CONTROL_FRAME_BYTES_MAX, KEY_BYTES_MAX, TRANSACTION_MAX
from muster_protocol.store.commands import KeyValue, StoreChange
from muster_protocol.store.leases import LOCKS
from muster_protocol.types import UInt

HISTORY_BYTES_MAX: Final = 16 * 1024 * 1024
"""Keys and values of the history, with `CHANGE_BYTES` for each change. Most values are also in the
store, and take no memory of their own."""

CHANGE_BYTES: Final = 256

PAGE_BYTES: Final = 128 * 1024
"""A page with so much ends with this revision. A transaction never shares its page."""

FIELD_NAMES_BYTES: Final = 20
"""By so much a change is larger in a client's message than in a `Page`."""


class Page(msgspec.Struct, frozen=True, array_like=True, tag=2):
    """The next changes for a watcher, which has then seen all changes up to `revision`."""

    revision: int
    changes: tuple[StoreChange, ...] = ()


def is_too_large(page: Page) -> bool:
    """Whether no message can carry this page, because one revision deletes thousands of keys. Its
    changes must come together, so the watcher gets `Compacted`, and reads the keys again."""
    count = len(page.changes)
    if count <= TRANSACTION_MAX:
        return False
    return len(encode(page)) + count * FIELD_NAMES_BYTES > CONTROL_FRAME_BYTES_MAX


class Compacted(Exception):
    """The history has compacted changes that a watcher asks for. It has all those after
    `revision`."""

    def __init__(self, revision: int) -> None:
        super().__init__(f"changes up to revision {revision} are forgotten")
        self.revision = revision


class History:
    """The newest changes of one replica."""

    def __init__(self, revision: int, *, bytes_max: int = HISTORY_BYTES_MAX) -> None:
        """`revision`: the present revision of the store."""
        self.begins = revision
        """The history has all changes after this revision."""
        self._bytes_max = bytes_max
        self._bytes = 0
        self._changes: list[StoreChange] = []
        self._compacted = 0
        """How many of `_changes`, from the first on, are compacted. They still take memory, but
        a cut moves all that follows. So the list is cut when they are an eighth of it."""

    def add(self, revision: int, key: str, entry: KeyValue | None) -> None:
        """Note that the store has changed a key. Of muster's own keys, the history retains only the
        locks: agents save their states often, and would soon push out all other changes."""
        if key < "\1" and not key.startswith(LOCKS):
            return
        change = StoreChange(revision, key, entry)
        self._changes.append(change)
        self._bytes += _size(change)
        while self._bytes > self._bytes_max:
            self._compact_oldest()

    def _compact_oldest(self) -> None:
        """Compact all changes of the oldest revision, which belong together."""
        changes = self._changes
        at = self._compacted
        count = len(changes)
        oldest = changes[at].revision
        self.begins = oldest
        while at < count and (change := changes[at]).revision == oldest:
            self._bytes -= _size(change)
            at += 1
        self._compacted = at
        if 8 * at > count:
            del changes[:at]
            self._compacted = 0

    @property
    def revision(self) -> int:
        """The revision of the newest change."""
        return self._changes[-1].revision if self._changes else self.begins

    def keys(self, after: int) -> Iterator[str]:
        """The keys of all changes after a revision, which the history must still have."""
        for index in range(self._index(after), len(self._changes)):
            yield self._changes[index].key

    def _index(self, after: int) -> int:
        return bisect.bisect_right(self._changes, after, self._compacted, key=_revision)

    def page(self, after: int, prefix: str = "") -> Page:
        """The next changes after a revision, of keys that begin with `prefix`. Errors:
        Compacted."""
        if after < self.begins:
            raise Compacted(self.begins)
        changes = self._changes
        matching = list[StoreChange]()
        size = 0
        if self.revision <= after:
            return Page(after)
        for index in range(self._index(after), len(changes)):
            change = changes[index]
            if size > PAGE_BYTES and change.revision > matching[-1].revision:
                return Page(matching[-1].revision, tuple(matching))
            if change.key.startswith(prefix):
                matching.append(change)
                size += _size(change)
        return Page(changes[-1].revision, tuple(matching))


_revision = operator.attrgetter("revision")


def _size(change: StoreChange) -> int:
    return CHANGE_BYTES + len(change.key) + (len(change.entry.value) if change.entry else 0)


class WatchKeys(msgspec.Struct, frozen=True, array_like=True, tag=1):
    """Send all changes after this revision, of keys that begin with `prefix`."""

    prefix: Annotated[str, msgspec.Meta(max_length=KEY_BYTES_MAX)]
    after: UInt


class Forgotten(msgspec.Struct, frozen=True, array_like=True, tag=3):
    """Some of the wanted changes are no longer in the history, as with the error `Compacted`. The
    stream ends."""

    revision: UInt


WATCHES: Final[Decoder[WatchKeys]] = Decoder(WatchKeys)
PAGES: Final[Decoder[Page | Forgotten]] = Decoder(Page | Forgotten)
