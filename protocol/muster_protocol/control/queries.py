"""Finds the saved states of a keyed class whose fields have given values.

A class's states are adjacent in the store, apart from their entries, and have named fields. So a
query scans a capture of their pages, and decodes only the fields that it compares.

Rejected: an index. Each save would pay for it, and each deployment could outdate it.
"""

from __future__ import annotations

import bisect
import contextlib
from collections.abc import Iterator
from datetime import datetime
from typing import Any, Final

import msgspec
from msgspec.structs import replace

from muster_protocol.agents.offsets import as_datetimes
from muster_protocol.agents.state import IMPORTING
from muster_protocol.control.states import QueryParams, StatePage
from muster_protocol.errors import Refused, UsageError
from muster_protocol.programs.agent_names import key_of
from muster_protocol.programs.records import STATES
from muster_protocol.store.commands import KeyValue
from muster_protocol.store.paged_table import CapturedPages
from muster_protocol.store.tables import end_of

PAGE_STATES: Final = 5_000
PAGE_BYTES: Final = 512 * 1024
"""A page ends after so many scanned states, because backups share the thread. With one more match,
so many bytes fit a frame."""

MATCH_BYTES: Final = 32
"""The encoding of a match, besides its key and state."""


class _Head(msgspec.Struct, array_like=True, gc=False):
    """The beginning of a `SavedState`."""

    epoch: int
    code: str
    state: memoryview


class _Condition:
    """One field, and the value that it must have."""

    def __init__(self, path: str, query: QueryParams) -> None:
        """Errors: UsageError."""
        self.path = path
        self.field, *self._inner = parts = path.split(".")
        if not all(parts):
            raise UsageError(f"{path!r} is no name of a field, such as status or address.city")
        self._wanted = _readings(query.where[path], is_text=query.is_text)
        self._has_time = any(isinstance(each, datetime) for each in self._wanted)
        self._holds_by_default: bool | None = None
        if path in query.defaults:
            defaults = _readings(query.defaults[path], is_text=query.is_text)
            self._holds_by_default = any(map(self._is_wanted, defaults))

    def holds(self, value: Any) -> bool | None:
        """`value`: of the state's own field. None: the field is missing, and has no default."""
        for name in self._inner:
            if value is None:  # an optional part has none of its fields
                return self._is_wanted(None)
            value = value.get(name, msgspec.UNSET) if isinstance(value, dict) else msgspec.UNSET
        if value is msgspec.UNSET:
            return self._holds_by_default
        return self._is_wanted(as_datetimes(value) if self._has_time else value)

    def _is_wanted(self, value: Any) -> bool:
        if value not in self._wanted:
            return False
        is_bool = isinstance(value, bool)  # for Python, True equals 1
        return any(value == each and is_bool == isinstance(each, bool) for each in self._wanted)


def _readings(value: Any, *, is_text: bool) -> list[Any]:
    """The possible meanings of a value. JSON has times as text, and a command has only text."""
    readings = [value]
    if isinstance(value, str):
        with contextlib.suppress(msgspec.ValidationError):
            readings.append(msgspec.convert(value, datetime))
        with contextlib.suppress(msgspec.MsgspecError, RecursionError):
            readings += [msgspec.json.decode(value)] if is_text else []
    return readings


class Scan:
    """One query over one snapshot."""

    def __init__(
        self, query: QueryParams, table: CapturedPages, *, revision: int, code: str
    ) -> None:
        """`code`: the identity of the class's present code. Errors: UsageError."""
        if unused := [path for path in query.defaults if path not in query.where]:
            raise UsageError(f"the default of {unused[0]} has no effect without its condition")
        self._name = query.name
        self._prefix = f"{STATES}{query.name}/"
        self._conditions = [_Condition(path, query) for path in query.where]
        fields = dict.fromkeys(condition.field for condition in self._conditions)
        names = {field: f"field_{number}" for number, field in enumerate(fields)}
        self._attributes = [names[condition.field] for condition in self._conditions]
        compared = msgspec.defstruct(
            "Compared",
            [(name, Any, msgspec.UNSET) for name in names.values()],
            rename={name: field for field, name in names.items()},
        )
        self._decode_fields = msgspec.msgpack.Decoder(compared).decode
        self._code = code
        self._revision = revision
        first = bisect.bisect_right(table.firsts, self._prefix) - 1
        end = bisect.bisect_left(table.firsts, end_of(self._prefix))
        self.table = replace(table, firsts=table.firsts[first:end], names=table.names[first:end])
        """The pages of this class, which must stay on the disk during the scan."""

    def pages(self) -> Iterator[StatePage]:
        """The matches, in the store's order. This blocks. Errors: Refused; StorageError."""
        decode_head = msgspec.msgpack.Decoder(_Head).decode
        matches: list[tuple[str, float, bytes]] = []
        total = outdated = size = 0
        for entry in self.table.scan(self._prefix, end_of(self._prefix)):
            head = decode_head(entry.value)
            if head.code == IMPORTING:
                reason = f"the data of {self._name}/{_key(entry)} are incomplete"
                raise Refused("conflict", f"{reason}: import it again, or reset it")
            if not head.state:  # it is as new
                continue
            total += 1
            outdated += head.code != self._code
            if self._matches(entry, head.state):
                matches.append((_key(entry), entry.wall, bytes(head.state)))
                size += len(entry.key.encode()) + len(head.state) + MATCH_BYTES
            if size >= PAGE_BYTES or total % PAGE_STATES == 0:
                yield StatePage(matches=matches)
                matches = []
                size = 0
        yield StatePage(
            matches=matches, is_last=True, revision=self._revision, total=total, outdated=outdated
        )

    def _matches(self, entry: KeyValue, state: memoryview) -> bool:
        """A missing field is an error even if another condition fails. Errors: Refused."""
        if not self._conditions:
            return True
        try:
            fields = self._decode_fields(state)
        except msgspec.ValidationError as error:
            reason = f"the state of {self._name}/{_key(entry)} has no fields to compare: {error}"
            raise Refused("conflict", reason) from None
        is_match = True
        for condition, attribute in zip(self._conditions, self._attributes, strict=True):
            if (holds := condition.holds(getattr(fields, attribute))) is None:
                reason = f"the state of {self._name}/{_key(entry)} has no field {condition.path}"
                fix = f"if it is new, run muster state migrate {self._name}, or give a default"
                raise Refused("conflict", f"{reason}: {fix}")
            is_match &= holds
        return is_match


def _key(entry: KeyValue) -> str:
    return key_of(entry.key.removeprefix(STATES))
