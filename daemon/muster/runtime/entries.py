"""The entries of an agent, as its actions see them: `self.entries`.

    self.entries["2026/7"] = "tea"
    item = self.entries["2026/7"]

Each value is encoded when it is set, and decoded when it is read. So a value that was read is a
copy: to change it, set it again.

An entry that another version wrote may have fields that this one does not know. A write keeps them,
or is refused. Only `Agent.migrate_entry` and the deletion of the entry remove them.
"""

from __future__ import annotations

import contextlib
import functools
import heapq
import itertools
import logging
from collections.abc import Callable, Iterator, MutableMapping
from typing import Any

import msgspec
from msgspec.msgpack import decode

from muster.runtime import _constraints
from muster.runtime._arguments import copied
from muster_protocol.agents import offsets, unknown_fields
from muster_protocol.agents.call_failures import Unsavable
from muster_protocol.agents.entries import BULK_MAX, FIRST_KEY, Entries, TooLarge
from muster_protocol.base.wire.framing import encode, encoded
from muster_protocol.errors import Refused, UsageError
from muster_protocol.programs.agent_names import check_key


@functools.lru_cache
def _warn_once(field: str) -> None:
    logging.getLogger("muster").warning(
        "entries have the field %r, which this version does not know: "
        "it is kept until `migrate_entry` renames or removes it",
        field,
    )


class UnreadableEntry(msgspec.ValidationError):
    """A saved entry does not fit the `entry_schema` of this version."""

    key = ""


class AgentEntries(MutableMapping[str, Any]):
    """The entries of one agent, decoded. A change that exceeds a limit raises `Refused` with the
    reason "too-large" at once, and changes nothing."""

    def __init__(self, kind: Any = Any, encoded: Entries | None = None, why_not: str = "") -> None:
        """`kind`: the type of the values. `why_not`: why nobody may change them; "" if one may."""
        self.kind = kind
        self.encoded = Entries() if encoded is None else encoded
        self.why_not = why_not
        self.stores_traces = False
        """Whether jobs and planned actions are stored with their trace."""
        self.takes_receipts = True
        """False if the agent reads `encoded` itself, where it would find hidden entries."""
        self._decoder = msgspec.msgpack.Decoder(kind)
        self.migrate: Callable[[Any], Any] | None = None
        """The agent's `migrate_entry`, if it overrides that."""
        self._origins: dict[int, tuple[Any, bytes]] = {}
        """The values that this action has read from entries of another version, with those entries,
        by `id`. Such a value keeps its unknown fields under another key, too."""
        self._unreadable: tuple[str, bytes, str] | None = None
        """The last entry that has made an action fail: its key, its value and the error."""

    def note_failure(self, error: BaseException | None) -> None:
        """Take the error that has ended an action. One that the action catches is no problem."""
        if isinstance(error, UnreadableEntry) and error.key in self.encoded:
            self._unreadable = error.key, self.encoded[error.key], str(error)

    @property
    def problem(self) -> str:
        """For operators: why an entry cannot be read, until it is replaced or deleted."""
        if self._unreadable is None:
            return ""
        key, stored, reason = self._unreadable
        return reason if self.encoded.get(key) == stored else ""

    def read_only(self, why_not: str) -> AgentEntries:
        """The same entries for somebody who may not change them."""
        return self._view(self.encoded, why_not)

    def fork(self) -> AgentEntries:
        """An independent copy."""
        return self._view(self.encoded.fork(), self.why_not)

    def _view(self, entries: Entries, reason: str) -> AgentEntries:
        view = type(self)(self.kind, entries, reason)
        view.migrate = self.migrate
        return view

    def end_action(self) -> None:
        """Release the values that the action has read."""
        self._origins.clear()

    def __getitem__(self, key: str) -> Any:
        stored = self._migrated(key)
        try:
            value = self._decoder.decode(stored)
        except msgspec.ValidationError as error:
            hint = "correct `migrate_entry`" if self.migrate else "convert it in `migrate_entry`"
            reason = f"the entry {key} does not fit `entry_schema` ({error})"
            unreadable = UnreadableEntry(f"{reason}: {hint}")
            unreadable.key = key
            raise unreadable from None
        if self.kind is not Any and encode(value) != stored:
            # Checking only the first one keeps a scan of many entries fast.
            if not self._origins and (field := self._unknown_field(stored)):
                _warn_once(field)
            value = copied(value)  # all entries share the default of a field that they lack
            self._origins[id(value)] = value, stored
        return value

    def _reencoded(self, data: bytes) -> bytes:
        """What this version sees of an entry. Errors: ValidationError."""
        return encode(offsets.as_text(self._decoder.decode(data), self.kind))

    def _unknown_field(self, stored: bytes) -> str:
        """Errors: ValidationError."""
        if (seen := self._reencoded(stored)) == stored:
            return ""
        return unknown_fields.unknown(self.kind, decode(stored), decode(seen))

    def _migrated(self, key: str) -> bytes:
        """The entry, converted by `migrate` if it does not fit. Errors: KeyError, Refused."""
        stored = self.encoded[key]
        if self.migrate is None or not self._needs_migration(stored):
            return stored
        try:
            migrated = self.migrate(offsets.as_datetimes(decode(stored)))
            return encoded(offsets.as_text(migrated, self.kind), "its result")
        except Exception as error:  # a KeyError of the user's code would look like a missing entry
            raise Unsavable("failed", f"migrate_entry of the entry {key}: {error!r}") from error

    def convert_after(self, after: str) -> str | None:
        """Store the next entries as `migrate` converts them, as many as one event may change.
        Returns the last key that is done, or None at the end. Errors: Refused, UnreadableEntry."""
        keys = heapq.nsmallest(BULK_MAX, (key for key in self if key > after))
        try:
            for key in keys:
                value = self[key]
                if self._needs_migration(self.encoded[key]):
                    self[key] = value
                after = key
        except TooLarge:
            if after < keys[0]:
                raise
            return after
        finally:
            self.end_action()
        return after if len(keys) == BULK_MAX else None

    def _needs_migration(self, stored: bytes) -> bool:
        try:
            return self.migrate is not None and bool(self._unknown_field(stored))
        except msgspec.ValidationError:
            return True

    def _with_unknown_fields(self, key: str, stored: bytes, data: bytes) -> bytes:
        """The new value `data`, with the fields of `stored` that it lacks. Errors: Refused."""
        try:
            field = self._unknown_field(stored)
        except msgspec.ValidationError:  # the action cannot have read it, so it means to replace it
            return data
        if not field:
            return data
        _warn_once(field)
        with contextlib.suppress(LookupError, msgspec.ValidationError):
            plain = map(decode, (stored, self._reencoded(stored), data))
            merged = encode(unknown_fields.carried_over(self.kind, *plain))
            is_equal = self._decoder.decode(merged) == self._decoder.decode(data)
            if is_equal or self._reencoded(merged) == data:  # NaN does not equal itself
                return merged
        reason = (
            f"this change of the entry {key} would erase fields that this version does not know"
        )
        hint = "add them to `entry_schema`, or convert the entry in `migrate_entry`"
        raise Unsavable("unknown-field", f"{reason}, such as {field!r}: {hint}")

    def __setitem__(self, key: str, value: Any) -> None:
        """Errors: Refused; UsageError if no entry can have this key."""
        self._check_change()
        check_key(key)
        data = encoded(value, f"the entry {key}")
        if (with_offsets := offsets.as_text(value, self.kind)) is not value:
            with contextlib.suppress(TooLarge):  # timestamps are shorter
                self.encoded.check_change(key, longer := encode(with_offsets))
                data = longer
        typed = self._decoder.decode(data)  # with a wrong type, nobody could read it
        if self.kind is not Any:
            stored = self.encoded.get(key)
            _constraints.check_change(self.kind, typed, stored, f"entries[{key!r}]")
            if id(value) in self._origins:
                data = self._with_unknown_fields(key, self._origins[id(value)][1], data)
            elif stored is not None:
                data = self._with_unknown_fields(key, self._migrated(key), data)
        self.encoded.check_change(key, data)
        self.encoded[key] = data

    def __delitem__(self, key: str) -> None:
        """Errors: Refused; KeyError if there is none."""
        self._check_change()
        if key in self.encoded:
            self.encoded.check_change(key, None)
        del self.encoded[key]

    def delete_range(self, start: str | None = None, stop: str | None = None) -> int:
        """Delete the entries with `start <= key < stop`, and return how many there were. None
        leaves that end open. However long the range is, it counts as one change.

        Errors: Refused; UsageError if a bound is not a string.
        """
        for bound in (start, stop):
            if not isinstance(bound, str | None):
                raise UsageError(f"the bounds of a range are keys or None, but not {bound!r}")
        self._check_change()
        return self._delete_range(max(start or "", FIRST_KEY), stop)

    def _delete_range(self, start: str, stop: str | None) -> int:
        return self.encoded.delete_range(start, stop)

    def clear(self) -> None:
        """Delete all entries, as one change. Errors: Refused."""
        if self.encoded:
            self.delete_range()

    def _check_change(self) -> None:
        if self.why_not:
            raise Refused("unsupported", self.why_not)

    def __contains__(self, key: object) -> bool:
        return key in self.encoded

    def __iter__(self) -> Iterator[str]:
        return itertools.islice(self.encoded, len(self.encoded.hidden), None)  # those come first

    def __len__(self) -> int:
        return len(self.encoded) - len(self.encoded.hidden)
