"""Entries: values with keys, which an agent stores besides its state.

The state is written whole by each save. An entry is written only when it changes, in the same
commit as the state. So an agent can store much more in its entries, and each change stays cheap.

All entries are in the memory of the agent's process while the agent runs. This machine knows what
is not saved yet, because three things may roll a change back:

    an error in the action          `undo`: back to the beginning of this event
    a save that the store refuses   `refused`: back to what the store has
    the death of the host           the next one reads the entries

    an event ─▶ the next save ─▶ the save in flight ─▶ the store

An agent that begins anew may have more entries than one save can delete. Then the first of several
saves also writes `PURGE_MARKER`, which says that all others are to be deleted. No event changes
entries until the last of these saves. A host that dies meanwhile leaves the rest to the next one.
"""

from __future__ import annotations

import itertools
from collections.abc import Iterator, Mapping, MutableMapping

from muster_protocol.limits import STORE_BYTES_MAX, TRANSACTION_BYTES_MAX, TRANSACTION_MAX

CHANGES_MAX = TRANSACTION_MAX // 2 - 1
"""Entries that one event may change. A save has the changes of several events, and the state."""

CHANGES_BYTES_MAX = TRANSACTION_BYTES_MAX // 4
"""Their values together. The state needs half of a transaction."""

ENTRIES_MAX = 250_000
ENTRIES_BYTES_MAX = STORE_BYTES_MAX // 4
"""Entries of one agent, and their keys and values together. The next host reads all of them before
the agent goes on. Larger data belong to several agents, with a key each."""

SAVE_MAX = TRANSACTION_MAX - 2
"""Entries that one save may change, besides the state and `PURGE_MARKER`."""

PURGE_MARKER = ""
"""No entry of an agent has this key."""

UndoLog = dict[str, bytes | None]
"""Values before a change, by key; None if there was none."""


class SaveBegins:
    """An event for an agent with `Entries.deferred`: the last one before the next save."""


class Entries(MutableMapping[str, bytes]):
    """The entries of one agent, encoded."""

    def __init__(self) -> None:
        self._all: dict[str, bytes] = {}
        self._event: UndoLog = {}
        """Changed by the present event. Then the same for the next save and the one in flight."""
        self._next: UndoLog = {}
        self._sent: UndoLog = {}
        self._event_bytes = 0
        """The present size of the values that the present event has changed."""
        self.size = 0
        """Bytes of all keys and values."""
        self._has_marker = False
        """The store has `PURGE_MARKER`."""
        self._gets_marker = False
        """It will have it after the save in flight."""
        self._is_purging = False
        """All were deleted, perhaps more than one save can delete."""
        self.commits = 0
        """Rises when an event has changed some."""
        self.is_save_pending = False
        """The changes of the present call cannot be saved at once. So the agent may defer what
        follows from them: it counts them in `deferred`, and then gets a `SaveBegins`."""
        self.deferred = 0
        self.rollbacks = 0
        """Rises when changes are rolled back. An agent with an index of its entries then rebuilds
        it."""

    def load(self, saved: dict[str, bytes], *, is_first: bool = True) -> None:
        """Take entries that the store has. Without `is_first`, there are more of them already."""
        if is_first:
            self._all = {}
            self.size = 0
            self._has_marker = False
        for key, value in saved.items():
            if key == PURGE_MARKER:
                self._has_marker = True
            else:
                self._put(key, value)

    def loaded(self, *, is_new: bool) -> None:
        """The store has no more of them. `is_new`: the agent has no state, so they are left from an
        earlier one."""
        if self._has_marker or (is_new and self._all):
            self.forget()

    def __getitem__(self, key: str) -> bytes:
        return self._all[key]

    def __setitem__(self, key: str, value: bytes) -> None:
        self._change(key, self._all.get(key), value)

    def __delitem__(self, key: str) -> None:
        self._change(key, self._all[key], None)

    def __contains__(self, key: object) -> bool:
        return key in self._all

    def __iter__(self) -> Iterator[str]:
        return iter(sorted(self._all))  # in the same order on the next host

    def __len__(self) -> int:
        return len(self._all)

    def clear(self) -> None:
        for key, value in self._all.items():
            self._event.setdefault(key, value)
        self._all = {}
        self.size = 0
        self._event_bytes = 0

    def fork(self) -> Entries:
        """An independent copy of the present entries, which nobody saves."""
        fork = Entries()
        fork._all = self._all.copy()
        fork.size = self.size
        return fork

    def changes(self) -> dict[str, bytes | None]:
        """The entries that the present event has changed, for `apply`."""
        return {key: self._all.get(key) for key in self._event}

    def apply(self, changes: Mapping[str, bytes | None]) -> None:
        """Set these entries in the present event. None deletes one."""
        for key, value in changes.items():
            if value != self._all.get(key):
                self._change(key, self._all.get(key), value)

    def forget(self) -> None:
        """Delete all, however many there are."""
        self.clear()
        self.commit()
        self.rollbacks += 1
        self._is_purging = True

    @property
    def must_save(self) -> bool:
        """Some changes wait for the next save."""
        return bool(self._next)

    @property
    def event_changes(self) -> tuple[int, int]:
        """How many the present event has changed, and the bytes of their values."""
        return len(self._event), self._event_bytes

    @property
    def why_too_large(self) -> str:
        """Why the changes of the present event do not fit; "" if they do."""
        count, size = self.event_changes
        if count > CHANGES_MAX:
            return f"an action can change {CHANGES_MAX} entries, and this one has changed {count}"
        if size > CHANGES_BYTES_MAX:
            return f"the changed entries have {size} bytes, and {CHANGES_BYTES_MAX} fit one action"
        has_grown = size > sum(len(former or b"") for former in self._event.values())
        if has_grown and (len(self) > ENTRIES_MAX or self.size > ENTRIES_BYTES_MAX):
            fit = f"{ENTRIES_MAX} entries with {ENTRIES_BYTES_MAX >> 20} MiB fit"
            return f"the agent has no space for more entries: {fit}"
        return ""

    @property
    def is_save_full(self) -> bool:
        """The next save has no capacity for another event."""
        if not self._next:  # each event asks several times, and most agents have no entries
            return False
        if len(self._next) >= CHANGES_MAX:
            return True
        size = sum(len(self._all.get(key, b"")) for key in self._next)
        return size >= CHANGES_BYTES_MAX

    def commit(self) -> None:
        """The present event has succeeded."""
        for key, former in self._event.items():
            self._next.setdefault(key, former)
        if self._event:
            self.commits += 1
        self._event = {}
        self._event_bytes = 0

    def undo(self) -> None:
        """Roll back what the present event has changed."""
        self._event = self._roll_back(self._event)
        self._event_bytes = 0

    def begin_save(self) -> dict[str, bytes]:
        """A save begins. Returns the changes for it; b"" deletes an entry."""
        if not (self._next or self._has_marker):  # most agents have no entries
            self._sent = {}
            self._is_purging = self._gets_marker = False
            return {}
        keys = list(itertools.islice(self._next, SAVE_MAX if self._is_purging else None))
        self._sent = {key: self._next.pop(key) for key in keys}
        changes = {key: self._all.get(key, b"") for key in keys}
        self._is_purging = bool(self._next)
        self._gets_marker = self._is_purging
        if self._gets_marker != self._has_marker:
            changes[PURGE_MARKER] = b"1" if self._gets_marker else b""
        return changes

    def saved(self) -> None:
        """The save is done."""
        self._sent = {}
        self._has_marker = self._gets_marker

    def refused(self) -> None:
        """The store has refused the save, and is unchanged."""
        self.undo()
        self._next = self._roll_back(self._next)
        self._sent = self._roll_back(self._sent)
        self._is_purging = False
        if self._has_marker:
            self.forget()

    def _change(self, key: str, before: bytes | None, value: bytes | None) -> None:
        if key in self._event:
            self._event_bytes -= len(before or b"")
        else:
            self._event[key] = before
        self._event_bytes += len(value or b"")
        self._put(key, value)

    def _roll_back(self, undo_log: UndoLog) -> UndoLog:
        for key, former in undo_log.items():
            self._put(key, former)
        if undo_log:
            self.rollbacks += 1
        return {}

    def _put(self, key: str, value: bytes | None) -> None:
        if (before := self._all.pop(key, None)) is not None:
            self.size -= len(key.encode()) + len(before)
        if value is not None:
            self._all[key] = value
            self.size += len(key.encode()) + len(value)
