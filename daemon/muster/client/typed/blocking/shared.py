# Generated from shared.py: edit that, and run `make update-client`.
"""Shared data: `cluster.shared`. Every host can always read and write it, also while it is isolated
from all others. docs/python/shared-data.md says what happens when two hosts write at the same
time."""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping, Sequence
from typing import TYPE_CHECKING, Any, ClassVar, Generic, TypeVar, overload

import msgspec

from muster.client._lease_clock import now
from muster.client.errors import Unreachable
from muster.client.shared_values import ConflictingValue, Values, after_batches, batches, change
from muster.client.typed.blocking.store import RETRY_INTERVAL_S, TRANSIENT
from muster_protocol.control.shared import (
    SharedConflictsResult,
    SharedItem,
    SharedListResult,
    SharedWrittenResult,
)
from muster_protocol.errors import MusterError

if TYPE_CHECKING:
    from muster.client.typed.blocking.transport import Transport

SLOW_S = 0.1
"""After a program has worked on a value for longer, the next one is read anew. Otherwise a program
that is slower than the changes would get each of them, ever later."""

T = TypeVar("T")
Value = TypeVar("Value")


class Shared:
    """`cluster.shared`: CRDTs that every host can read and write, even without a quorum. Replicas
    converge when hosts reconnect. For data that must never contradict itself, use `cluster.kv`.

        bans = cluster.shared.set("bans")
        bans.add("192.0.2.7")
        print(bans.get())

    `set`, `value`, `map` and `counter` return a handle, and send no request. `kind` is the type of
    the values, such as `int`, `list[str]` or a `msgspec.Struct`; by default, they are strings. A
    value of another type raises `UsageError`.

    A write returns when it is on this host's disk. With `soon=True`, it does not wait for that, and
    a power cut may lose the last second.
    """

    def __init__(self, client: Transport) -> None:
        self._client = client

    @overload
    def set(self, key: str) -> SharedSet[str]: ...
    @overload
    def set(self, key: str, kind: type[T]) -> SharedSet[T]: ...
    def set(self, key: str, kind: type[Any] = str) -> SharedSet[Any]:
        """Return a handle to the set `key`, whose elements must be hashable. If one host adds an
        element while another removes it, it stays."""
        return SharedSet(self._client, Values(key, kind, order="deterministic"))

    @overload
    def value(self, key: str) -> SharedValue[str]: ...
    @overload
    def value(self, key: str, kind: type[T]) -> SharedValue[T]: ...
    def value(self, key: str, kind: type[Any] = str) -> SharedValue[Any]:
        """Return a handle to the single value `key`. Of concurrent writes, the newest is shown, and
        the others remain as conflicts."""
        return SharedValue(self._client, Values(key, kind))

    @overload
    def map(self, key: str) -> SharedMap[str]: ...
    @overload
    def map(self, key: str, kind: type[T]) -> SharedMap[T]: ...
    def map(self, key: str, kind: type[Any] = str) -> SharedMap[Any]:
        """Return a handle to the map `key`. Its fields are strings, and each holds a value that
        behaves like a `value`."""
        return SharedMap(self._client, Values(key, kind))

    def counter(self, key: str) -> SharedCounter:
        """Return a handle to the integer counter `key`. Concurrent increments all count."""
        return SharedCounter(self._client, Values(key, int))

    def list(self, prefix: str = "") -> SharedListResult:
        """List the `keys` that start with `prefix`. The result's `lags` names the members that lack
        changes of this host."""
        page: SharedListResult = self._client.call("shared", prefix=prefix)
        keys = page.keys
        while page.more:
            page = self._client.call("shared", prefix=prefix, after=keys[-1].key)
            keys += page.keys
        return msgspec.structs.replace(page, keys=keys)


class SharedKey(Generic[Value]):
    """One key, whose value is a `Value`. This class reads keys of any type, as the texts of their
    parts: see `SharedItem`."""

    type: ClassVar[str] = ""

    def __init__(self, client: Transport, values: Values[Any]) -> None:
        self._client = client
        self._values = values
        self.key = values.key

    def get(self) -> Value:
        """Return the whole value from this host's replica, which may lag behind other hosts."""
        try:
            return next(SharedWatch(self, follow=False))
        except Unreachable:
            self._client.call("shared", limit=1)  # this waits while the daemon restarts
            return next(SharedWatch(self, follow=False))

    def watch(self) -> SharedWatch[Value]:
        """Iterate over the whole value: now, and after each change, until you leave the loop.

        The watch survives daemon restarts. A slow reader skips intermediate values. Agents cannot
        watch.
        """
        return SharedWatch(self, follow=True)

    def delete(self, *, soon: bool = False) -> None:
        """Delete the key, as far as this host knows its contents. A missing key is no error."""
        self._client.call("shared.remove", key=self.key, type=self.type, soon=soon)

    def _decode(self, parts: Mapping[str, str]) -> Value:
        return parts  # type: ignore[return-value]  # `Value` is a mapping here

    def _put(self, parts: Mapping[str, str], **fields: Any) -> None:
        self._write("shared.put", parts, dict, fields)

    def _remove(self, parts: Mapping[str, str], soon: bool) -> None:
        self._write("shared.remove", parts, list, {"soon": soon})

    def _write(
        self, method: str, parts: Mapping[str, str], form: Any, fields: Mapping[str, Any]
    ) -> None:
        """`form` makes the request's `parts` from a batch."""
        written = 0
        for batch in batches(parts):
            with after_batches(written, len(parts)):
                self._client.call(
                    method, key=self.key, type=self.type, parts=form(batch), **fields
                )
            written += len(batch)

    def _conflicts(
        self, field: str = "", limit: int | None = None
    ) -> list[ConflictingValue[Any]]:
        result: SharedConflictsResult = self._client.call(
            "shared.rivals", key=self.key, field=field
        )
        value = self._values.value
        conflicts = result.rivals[:limit]
        return [
            ConflictingValue(value(each.value), each.host, each.wall, each.id) for each in conflicts
        ]

    def _newest(self, field: str = "") -> Any:
        conflicts = self._conflicts(field, 1)
        return conflicts[0].value if conflicts else None


class SharedSet(SharedKey[set[T]]):
    """A shared add-wins set, as `cluster.shared.set(key)` returns it."""

    type = "set"

    def add(self, *elements: T, soon: bool = False) -> None:
        """Add elements, in batches of 1,000. An error says how many were added."""
        self._put(self._texts(elements), soon=soon)

    def remove(self, *elements: T, soon: bool = False) -> None:
        """Remove elements. Missing ones are ignored."""
        self._remove(self._texts(elements), soon)

    def _texts(self, elements: Sequence[T]) -> dict[str, str]:
        return {self._values.text(each): "" for each in dict.fromkeys(elements)}

    def _decode(self, parts: Mapping[str, str]) -> set[T]:
        return {self._values.value(part) for part in parts}


class SharedCounter(SharedKey[int]):
    """A shared counter, as `cluster.shared.counter(key)` returns it. It starts at 0."""

    type = "counter"

    def add(self, amount: int = 1, *, soon: bool = False) -> int:
        """Add `amount`, which may be negative, and return the total as this host now knows it.

        Errors: OutcomeUnknown if the daemon stopped before it replied. The library does not retry,
        because the amount may have been added. If you retry, the total may be too high; if you do
        not, too low.
        """
        result: SharedWrittenResult = self._client.call(
            "shared.count", key=self.key, amount=amount, soon=soon
        )
        return int(result.now.text) if result.now is not None else 0

    def _decode(self, parts: Mapping[str, str]) -> int:
        return int(parts.get("", 0))


class SharedValue(SharedKey[T | None]):
    """A shared value, as `cluster.shared.value(key)` returns it."""

    type = "value"

    def set(
        self, value: T, *, after: Sequence[ConflictingValue[T]] | None = None, soon: bool = False
    ) -> None:
        """Replace the value, and all conflicting values that this host knows.

        To resolve a conflict, pass the result of `conflicts()` as `after`. That replaces only those
        values, and not one that was written meanwhile.
        """
        self._put({"": self._values.text(value)}, after=_ids(after), soon=soon)

    def conflicts(self) -> list[ConflictingValue[T]]:
        """List the concurrently written values, newest first. More than one means a conflict."""
        return self._conflicts()

    rivals = conflicts

    def get(self) -> T | None:
        """Return the newest value that this host knows, or None if there is none."""
        newest: T | None = self._newest()
        return newest

    def _decode(self, parts: Mapping[str, str]) -> T | None:
        return self._values.value(parts[""]) if parts else None


class SharedMap(SharedKey[dict[str, T]]):
    """A shared map from strings to values, as `cluster.shared.map(key)` returns it."""

    type = "map"

    @overload
    def get(self) -> dict[str, T]: ...
    @overload
    def get(self, field: str) -> T | None: ...
    def get(self, field: str | None = None) -> Any:
        """Return all fields as a dict, or the value of one `field` (None if it is missing), from
        this host's replica."""
        return (super().get() if field is None else self._newest(field))

    def set(
        self,
        field: str,
        value: T,
        *,
        after: Sequence[ConflictingValue[T]] | None = None,
        soon: bool = False,
    ) -> None:
        """Set one field, replacing all its conflicting values that this host knows. With `after`, a
        result of `conflicts(field)`, only those are replaced."""
        self._put({field: self._values.text(value)}, after=_ids(after), soon=soon)

    def update(self, values: Mapping[str, T], *, soon: bool = False) -> None:
        """Set many fields, in batches of 1,000. An error says how many were set."""
        self._put({name: self._values.text(each) for name, each in values.items()}, soon=soon)

    def remove(self, *fields: str, soon: bool = False) -> None:
        """Remove fields. Missing ones are ignored."""
        self._remove(dict.fromkeys(fields, ""), soon)

    def conflicts(self, field: str) -> list[ConflictingValue[T]]:
        """List the concurrently written values of a field, newest first. More than one means a
        conflict."""
        return self._conflicts(field)

    rivals = conflicts

    def _decode(self, parts: Mapping[str, str]) -> dict[str, T]:
        return {name: self._values.value(text) for name, text in parts.items()}


def _ids(values: Sequence[ConflictingValue[Any]] | None) -> list[str] | None:
    return None if values is None else [value.id for value in values]


class SharedWatch(Generic[Value]):
    """The iterator that `watch` returns."""

    def __init__(self, handle: SharedKey[Value], *, follow: bool) -> None:
        self._handle = handle
        self._follow = follow
        self.type = handle.type
        self._items: Iterator[SharedItem] | None = None
        self._parts: dict[str, str] = {}
        self._yielded: dict[str, str] | None = None
        self._slow_at = math.inf
        """Infinite unless the program works on a value: a cancelled wait is no such work."""

    def __iter__(self) -> SharedWatch[Value]:
        return self

    def __next__(self) -> Value:
        handle = self._handle
        if self._follow and now() > self._slow_at:
            self._items = None
        self._slow_at = math.inf
        while True:
            try:
                if self._items is None:
                    self._parts = {}
                    self._items = handle._client._items(
                        "shared.read", key=handle.key, type=handle.type, follow=self._follow
                    )
                item = next(self._items)
            except StopIteration:
                if not self._follow:
                    raise
                self._items = None  # an interrupt has ended the blocking client's generator
                continue
            except MusterError as error:
                self._items = None
                if self._yielded is None or not isinstance(error, TRANSIENT):
                    raise
                handle._client._pause(RETRY_INTERVAL_S)
                continue
            self.type = item.type
            change(self._parts, item)
            if not item.more and self._parts != self._yielded:
                self._yielded = dict(self._parts)
                self._slow_at = now() + SLOW_S
                return handle._decode(self._yielded)
