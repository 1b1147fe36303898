"""Entries: values with keys, which an agent stores besides its state.

The state is written whole by each save. An entry is written only when it changes, in the same
commit as the state. So an agent can store much more in its entries, and each change stays cheap.

All entries are in the memory of the agent's process while the agent runs. This machine knows what
is not saved yet, because three things may roll a change back:

    an error in the action          `undo`: back to the beginning of this event
    a save that the store refuses   `refused`: back to what the store has
    the death of the host           the next one reads the entries

    an event ─▶ the next save ─▶ the save in flight ─▶ the store

From cluster version 6 on, a save can be a `BulkTransaction`. One event may then change more
entries, and delete ranges of any length. A save deletes its ranges first, and then writes the
present values of the single entries that have changed.

An agent that begins anew may have more entries than one save can delete. Then the first of several
saves also writes `PURGE_MARKER`, which says that all others are to be deleted. No event changes
entries until the last of these saves. A host that dies meanwhile leaves the rest to the next one.
"""

from __future__ import annotations

import itertools
from collections.abc import Callable, Iterable, Iterator, Mapping, MutableMapping

from muster_protocol.base import features
from muster_protocol.errors import Refused
from muster_protocol.limits import (
    STORE_BYTES_MAX,
    TRANSACTION_BYTES_MAX,
    TRANSACTION_MAX,
    VALUE_BYTES_MAX,
)

CHANGES_MAX = TRANSACTION_MAX // 2 - 1
"""Entries that one event may change without bulk saves. A save has the changes of several events,
and the state. With so many, it takes no further event."""

CHANGES_BYTES_MAX = TRANSACTION_BYTES_MAX // 4
"""Their values together. The state needs half of a transaction."""

BULK_MAX = 1_000
BULK_BYTES_MAX = 512 * 1024
"""Entries and ranges that one event may change with bulk saves, and their keys and values together.
The rest of `LOG_ENTRY_BYTES_MAX` is for the state, and for the earlier events of the same save."""

ENTRIES_MAX = 250_000
ENTRIES_BYTES_MAX = STORE_BYTES_MAX // 4
"""Entries of one agent, and their keys and values together. The next host reads all of them before
the agent goes on. Larger data belong to several agents, with a key each."""

SAVE_MAX = TRANSACTION_MAX - 2
"""Entries that one save may change, besides the state and `PURGE_MARKER`."""

PURGE_MARKER = ""
"""No entry of an agent has this key."""

FIRST_KEY = " "
"""Users' keys are printable. The entries before this key are hidden: they belong to `journal`."""

UndoLog = dict[str, bytes | None]
"""Values before a change, by key; None if there was none."""

KeyRange = tuple[str, str]
"""The first and the last key of a range. Both belong to it."""


class TooLarge(Refused):
    """An action exceeds a limit. Unlike after its own refusal, a planned action stays planned."""

    def __init__(self, message: str) -> None:
        super().__init__("too-large", message)


class _Deletions:
    """Deleted ranges, and the former values in them. These deletions are older than the changes of
    single entries beside them."""

    def __init__(self) -> None:
        self.ranges: list[KeyRange] = []
        self.undo_log: UndoLog = {}

    def add(self, ranges: Iterable[KeyRange], deleted: UndoLog, earlier: UndoLog) -> None:
        """Add ranges, which supersede the `earlier` changes of their entries."""
        self.ranges += ranges
        for key, former in deleted.items():
            self.undo_log.setdefault(key, earlier.pop(key, former))


class SaveBegins:
    """An event for an agent with `Entries.deferred`: the last one before the next save."""


class Entries(MutableMapping[str, bytes]):
    """The entries of one agent, encoded."""

    def __init__(self) -> None:
        self._all: dict[str, bytes] = {}
        self.hidden: dict[str, bytes] = {}
        """Those of them before `FIRST_KEY`."""
        self._event: UndoLog = {}
        """Changed by the present event. Then the same for the next save and the one in flight."""
        self._next: UndoLog = {}
        self._sent: UndoLog = {}
        self._event_bytes = 0
        """The present size of the values that the present event has changed."""
        self._event_key_bytes = 0
        self._event_deletions = _Deletions()
        self._next_deletions = _Deletions()
        self._sent_deletions = _Deletions()
        self.saves_in_bulk: Callable[[], bool] | None = None
        """Tells whether the cluster has bulk saves. None if nobody saves these entries, as in a
        test of a single agent: then no limits apply."""
        self.stores_large_jobs: Callable[[], bool] = lambda: True
        """Tells whether all hosts know the entries of `job_parts`."""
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
            self.hidden = {}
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

    def check_change(self, key: str, value: bytes | None) -> None:
        """Check that the present event may set this entry; None deletes it. Errors: TooLarge."""
        if self.saves_in_bulk is None:
            return
        size = len(value or b"")
        before = self._all.get(key)
        key_bytes = len(key.encode())
        if key in self._event:
            reason = self._why_over_limit(0, size - len(before or b""), 0)
        else:
            reason = self._why_over_limit(1, size, key_bytes)
        if size > VALUE_BYTES_MAX:
            reason = f"the entry {key} would have {size} bytes, and {VALUE_BYTES_MAX} fit"
        if value is not None and not reason:
            growth = key_bytes + size if before is None else size - len(before)
            reason = self._why_no_space(int(before is None), growth, size - len(before or b""))
        if reason:
            raise TooLarge(reason)

    def delete_range(self, start: str, stop: str | None) -> int:
        """Delete the entries from `start` on and before `stop`, and return how many there were.
        Errors: TooLarge, which changes nothing."""
        keys = [key for key in self._all if start <= key and (stop is None or key < stop)]
        if not keys:
            return 0
        if self.saves_in_bulk is not None and not self.saves_in_bulk():
            if reason := self._why_over_limit(sum(key not in self._event for key in keys), 0, 0):
                raise TooLarge(reason)
            self.apply(dict.fromkeys(keys))
            return len(keys)
        first = min(keys)
        last = max(keys)
        key_bytes = len((first + last).encode())
        if reason := self._why_over_limit(1, 0, key_bytes):
            raise TooLarge(reason)
        self._event_key_bytes += key_bytes
        for key in keys:
            if key in self._event:
                self._event_key_bytes -= len(key.encode())
                self._event_bytes -= len(self._all[key])
        deleted: UndoLog = {key: self._all[key] for key in keys}
        self._event_deletions.add([(first, last)], deleted, self._event)
        for key in keys:
            self._put(key, None)
        return len(keys)

    def fork(self) -> Entries:
        """An independent copy of the present entries, which nobody saves."""
        fork = Entries()
        fork._all = self._all.copy()
        fork.hidden = self.hidden.copy()
        fork.size = self.size
        fork.saves_in_bulk = self.saves_in_bulk
        return fork

    def changes(self) -> dict[str, bytes | None]:
        """The entries that the present event has changed, for `apply`."""
        return {key: self._all.get(key) for key in self._event}

    @property
    def deleted_ranges(self) -> tuple[KeyRange, ...]:
        """The ranges that the present event has deleted, for `apply`."""
        return tuple(self._event_deletions.ranges)

    def apply(self, changes: Mapping[str, bytes | None], ranges: Iterable[KeyRange] = ()) -> None:
        """In the present event, delete these ranges and then set these entries. None deletes."""
        for first, last in ranges:
            self.delete_range(first, last + "\0")  # no key lies between these two
        for key, value in changes.items():
            if value != self._all.get(key):
                self._change(key, self._all.get(key), value)

    def forget(self) -> None:
        """Delete all, however many there are."""
        for key, value in self._all.items():
            self._event.setdefault(key, value)
        self._all = {}
        self.hidden = {}
        self.size = 0
        self.commit()
        self.rollbacks += 1
        self._is_purging = True

    def forget_visible(self) -> None:
        """Delete all but the hidden ones."""
        if self.hidden:
            self.delete_range(FIRST_KEY, None)
            self.commit()
        else:
            self.forget()

    @property
    def must_save(self) -> bool:
        """Some changes wait for the next save."""
        return bool(self._next or self._next_deletions.ranges)

    @property
    def event_changes(self) -> tuple[int, int]:
        """How many the present event has changed, and the bytes of their values. A range counts as
        one."""
        return len(self._event) + len(self._event_deletions.ranges), self._event_bytes

    @property
    def why_too_large(self) -> str:
        """Why the changes of the present event do not fit; "" if they do."""
        return self._why_over_limit(0, 0, 0) or self._why_no_space(0, 0, 0)

    def _why_over_limit(self, more: int, more_bytes: int, more_key_bytes: int) -> str:
        """Why so many more changes do not fit the present event; "" if they do."""
        if self.saves_in_bulk is None:
            return ""
        count, size = self.event_changes
        count += more
        size += more_bytes
        count_max, bytes_max = CHANGES_MAX, CHANGES_BYTES_MAX
        needed = features.BULK_SAVES.cluster_version
        hint = f": more needs cluster version {needed} (muster upgrade)"
        if self.saves_in_bulk():
            size += self._event_key_bytes + more_key_bytes
            count_max, bytes_max, hint = BULK_MAX, BULK_BYTES_MAX, ""
        if count > count_max:
            reason = f"an action can change {count_max} entries, and this one would change {count}"
        elif size > bytes_max:
            reason = f"the changed entries would have {size} bytes, and {bytes_max} fit one action"
        else:
            return ""
        return reason + hint

    def _why_no_space(self, more: int, growth: int, value_growth: int) -> str:
        """Why the agent cannot grow by so many entries and bytes; "" if it can. An event whose
        values do not grow always fits."""
        if len(self) + more <= ENTRIES_MAX and self.size + growth <= ENTRIES_BYTES_MAX:
            return ""
        formers = itertools.chain(self._event.values(), self._event_deletions.undo_log.values())
        if self._event_bytes + value_growth <= sum(len(former or b"") for former in formers):
            return ""
        fit = f"{ENTRIES_MAX} entries with {ENTRIES_BYTES_MAX >> 20} MiB fit"
        return f"the agent has no space for more entries: {fit}"

    @property
    def is_save_full(self) -> bool:
        """The next save has no capacity for another event."""
        ranges = self._next_deletions.ranges
        if not (self._next or ranges):  # each event asks several times, and most have no entries
            return False
        if len(self._next) + len(ranges) >= CHANGES_MAX:
            return True
        size = sum(len(self._all.get(key, b"")) for key in self._next)
        return size >= CHANGES_BYTES_MAX

    def commit(self) -> None:
        """The present event has succeeded."""
        deletions = self._event_deletions
        if not (self._event or deletions.ranges):
            return
        if len(self._next) < CHANGES_MAX:  # the rest of a purge fits one save with this event
            self._is_purging = False
        if deletions.ranges:
            self._next_deletions.add(deletions.ranges, deletions.undo_log, self._next)
            self._event_deletions = _Deletions()
        for key, former in self._event.items():
            self._next.setdefault(key, former)
        self.commits += 1
        self._event = {}
        self._event_bytes = self._event_key_bytes = 0

    def undo(self) -> None:
        """Roll back what the present event has changed."""
        self._event, self._event_deletions = self._roll_back(self._event, self._event_deletions)
        self._event_bytes = self._event_key_bytes = 0

    def begin_save(self) -> dict[str, bytes]:
        """A save begins. Returns the changes for it; b"" deletes an entry."""
        if self._next_deletions.ranges or self._sent_deletions.ranges:
            self._sent_deletions = self._next_deletions
            self._next_deletions = _Deletions()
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

    @property
    def sent_ranges(self) -> tuple[KeyRange, ...]:
        """The ranges that the save in flight deletes, before it makes its other changes."""
        return tuple(self._sent_deletions.ranges)

    def saved(self) -> None:
        """The save is done."""
        self._sent = {}
        if self._sent_deletions.ranges:
            self._sent_deletions = _Deletions()
        self._has_marker = self._gets_marker

    def refused(self) -> None:
        """The store has refused the save, and is unchanged."""
        self.undo()
        self._next, self._next_deletions = self._roll_back(self._next, self._next_deletions)
        self._sent, self._sent_deletions = self._roll_back(self._sent, self._sent_deletions)
        self._is_purging = False
        if self._has_marker:
            self.forget()

    def _change(self, key: str, before: bytes | None, value: bytes | None) -> None:
        if key in self._event:
            self._event_bytes -= len(before or b"")
        else:
            self._event[key] = before
            self._event_key_bytes += len(key.encode())
        self._event_bytes += len(value or b"")
        self._put(key, value)

    def _roll_back(self, undo_log: UndoLog, deletions: _Deletions) -> tuple[UndoLog, _Deletions]:
        for key, former in itertools.chain(undo_log.items(), deletions.undo_log.items()):
            self._put(key, former)
        if undo_log or deletions.ranges:
            self.rollbacks += 1
        return {}, _Deletions()

    def _put(self, key: str, value: bytes | None) -> None:
        if (before := self._all.pop(key, None)) is not None:
            self.size -= len(key.encode()) + len(before)
        if value is not None:
            self._all[key] = value
            self.size += len(key.encode()) + len(value)
        if key < FIRST_KEY:
            self.hidden.pop(key, None)
            if value is not None:
                self.hidden[key] = value
