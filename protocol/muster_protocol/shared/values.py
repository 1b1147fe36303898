"""The CRDTs of shared data, made of entries: what users write, and what they see.

| type    | entries                         | if two write without knowing of each other         |
|---------|---------------------------------|----------------------------------------------------|
| set     | one for each element            | an element stays if somebody added it without      |
|         |                                 | knowing of its removal                             |
| value   | one; two or more *conflict*     | the newest is shown until the next write           |
| map     | as a value, for each field      | the same                                           |
| counter | a birth, and below it one sum   | everything counts                                  |
|         | for each replica id that counts |                                                    |

All values are text. A set is an observed-remove set, a value a multi-value register.
The library writes typed values as JSON.
"""

from __future__ import annotations

from collections.abc import Collection
from typing import Final

from muster_protocol.errors import Refused, UsageError
from muster_protocol.limits import KEY_BYTES_MAX
from muster_protocol.shared.entries import Change, Dot, ElementKey, Entry, Replica
from muster_protocol.text import is_printable

SET: Final = "set"
VALUE: Final = "value"
MAP: Final = "map"
COUNTER: Final = "counter"
KINDS: Final = (SET, VALUE, MAP, COUNTER)

VARIABLES: Final = "variable/"
"""Keys that begin with this have the values of variables, as JSON."""

VARIABLE_CHANGED: Final = "variable.value.changed"
"""The signal by which a variable publishes its `name` and its `value`."""

ENTRIES_MAX: Final = 50_000
"""Every host has all of them in memory, at about 600 bytes each."""

VALUE_BYTES_MAX: Final = 32 * 1024
"""One value, or one element of a set."""

TOTAL_BYTES_MAX: Final = 16 * 1024 * 1024
"""All keys and values together. Two sides of a partition may fill their replicas, and then have
twice as much: a merge is never refused."""

COVERS_MAX: Final = 1_000
"""Entries that one change removes. A larger set takes several changes."""

COUNT_MAX: Final = 2**62
"""The sum that one replica id adds to a counter: sums of many still fit 64 bits."""


class Writer:
    """Writes to a replica under one replica id. Errors of all methods: UsageError, Refused
    if it is full."""

    def __init__(self, replica: Replica, replica_id: bytes, host: str) -> None:
        self.replica = replica
        self.replica_id = replica_id
        self.made: list[Change] = []
        """The changes that it has made, until the owner takes them."""
        self._host = host

    def put(
        self, place: ElementKey, value: str, wall: float, *, after: Collection[Dot] | None = None
    ) -> None:
        """Set a value or a field, or add an element. `after`: replace only these entries, so that a
        concurrent value stays that the caller has not seen."""
        self._check(place, value)
        old = self.replica.at(place)
        covers = old if after is None else tuple(dot for dot in old if dot in after)
        entry = Entry(*place) if place.kind == SET else Entry(*place, value, wall, self._host)
        self._write(covers, entry)

    def remove(self, place: ElementKey) -> None:
        """Remove an element or a field. Nothing changes if it is not there."""
        if covers := self.replica.at(place):
            self._write(covers)

    def delete(self, key: str) -> None:
        """Delete all that has this key."""
        dots = [
            dot
            for kind in KINDS
            for places in self.replica.keys.get((kind, key), {}).values()
            for dot in places
            if self.replica.entries[dot].below is None  # the sums of a counter go with its birth
        ]
        for at in range(0, len(dots), COVERS_MAX):
            self._write(tuple(dots[at : at + COVERS_MAX]))

    def count(self, key: str, amount: int) -> None:
        """Add to a counter, and create it if there is none."""
        place = ElementKey(COUNTER, key)
        self._check(place, "")
        dots = births(self.replica, key)
        if not dots:
            dots = [self._write((), Entry(*place, 0))]
        birth = min(dots)
        mine = [
            dot
            for dot in self.replica.at(place)
            if dot[0] == self.replica_id and self.replica.entries[dot].below == birth
        ]
        total = amount + sum(int(self.replica.entries[dot].value) for dot in mine)
        if abs(total) > COUNT_MAX:
            raise UsageError(f"{key}: one host can add up to 2^62")
        self._write(tuple(mine), Entry(*place, total, below=birth))

    def _write(self, covers: tuple[Dot, ...], entry: Entry | None = None) -> Dot:
        change = Change(
            self.replica_id, self.replica.version_vector.get(self.replica_id, 0) + 1, covers, entry
        )
        is_made = self.replica.apply(change)
        assert is_made, "it is the next one of this replica id"
        self.made.append(change)
        return change.dot

    def _check(self, place: ElementKey, value: str) -> None:
        kind, key, part = place
        if not key or not is_printable(key) or len(key.encode()) > KEY_BYTES_MAX:
            raise UsageError(f"a key has 1 to {KEY_BYTES_MAX:,} bytes of printable text")
        if kind == MAP and not part:
            raise UsageError(f"{key}: a field has a name")
        if max(len(part.encode()), len(value.encode())) > VALUE_BYTES_MAX:
            raise UsageError(f"{key}: one value has up to {VALUE_BYTES_MAX // 1024} KiB")
        check_kind(self.replica, kind, key)
        old = self.replica.at(place)
        if len(self.replica.entries) >= ENTRIES_MAX and not old:
            raise Refused("full", f"shared data is full: only {ENTRIES_MAX:,} entries fit")
        replaced = sum(len(str(self.replica.entries[dot].value)) for dot in old)
        added = len(value) - replaced if old else len(part) + len(value)
        if added > 0 and self.replica.value_bytes + added > TOTAL_BYTES_MAX:
            raise Refused("full", f"shared data is full: only {TOTAL_BYTES_MAX // 2**20} MiB fit")


def kinds_of(replica: Replica, key: str) -> list[str]:
    """The types of this key: one, unless two hosts chose different ones without knowing it."""
    return [kind for kind in KINDS if (kind, key) in replica.keys]


def check_kind(replica: Replica, kind: str, key: str) -> None:
    """Errors: UsageError if the key has another type."""
    if (kind, key) not in replica.keys and (others := kinds_of(replica, key)):
        raise UsageError(f"{key} is a {others[0]}, not a {kind}")


def births(replica: Replica, key: str) -> list[Dot]:
    """The births of a counter: one, unless two hosts created it without knowing of each other."""
    return [
        dot for dot in replica.at(ElementKey(COUNTER, key)) if replica.entries[dot].below is None
    ]


def conflicts(replica: Replica, place: ElementKey) -> list[tuple[Dot, Entry]]:
    """The entries of a value or a field, the newest first. Several entries are concurrent
    writes."""
    entries = [(dot, replica.entries[dot]) for dot in replica.at(place)]
    return sorted(entries, key=lambda one: (one[1].time, one[0]), reverse=True)


def has_conflicts(replica: Replica, place: ElementKey) -> bool:
    """True if a value or a field has different concurrent values. Those of a variable are no
    conflict: its agent has the right value, and writes it after each partition."""
    if place.kind not in (VALUE, MAP) or place.key.startswith(VARIABLES):
        return False
    return len({replica.entries[dot].value for dot in replica.at(place)}) > 1


def shown(replica: Replica, place: ElementKey) -> str | None:
    """The text that users see: the newest value, or the sum of a counter. None: it is not there."""
    entries = conflicts(replica, place)
    if not entries:
        return None
    if place.kind == COUNTER:
        return str(sum(int(entry.value) for _, entry in entries))
    return str(entries[0][1].value)
