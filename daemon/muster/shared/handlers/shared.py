"""Control methods that read and write shared data. None of them needs a quorum."""

from __future__ import annotations

import itertools
from collections.abc import AsyncGenerator, Callable, Iterable, Iterator
from typing import TYPE_CHECKING, Final, Protocol

from muster.context import HostContext
from muster.control.requests import Handlers
from muster.shared.component import POLL_INTERVAL_S
from muster_protocol.control import shared as s
from muster_protocol.errors import Refused, UsageError
from muster_protocol.limits import CONTROL_FRAME_BYTES_MAX
from muster_protocol.shared import values
from muster_protocol.shared.entries import Dot, ElementKey, Entry, Replica

if TYPE_CHECKING:
    from muster.control.requests import Caller
    from muster.shared.component import SharedData


ITEM_BYTES: Final = CONTROL_FRAME_BYTES_MAX // 2
"""An item ends after this size. One more value fits its frame."""

START_TIMEOUT_S: Final = 10.0
"""How long requests wait after a start. To read 50,000 entries takes half a second."""

BATCH_INTERVAL_S: Final = 0.1
"""A client that follows a key hears of the first change at once, and of others that come within
this time together."""

CONFLICT_BYTES: Final = 200
"""The size of a conflicting value beside its texts, roughly."""

MIXED_MAX: Final = 100
"""So many keys with several types fit into a frame, beside the conflicting values."""


class SharedHandlerContext(HostContext, Protocol):
    """The ports that these handlers need."""

    def shared_data(self) -> SharedData | None: ...


async def shared_of(node: SharedHandlerContext) -> SharedData:
    """The component, once it has read its replica. Errors: Refused if it is switched off."""
    data = node.shared_data()
    clock = node.clock
    with clock.move_on_after(START_TIMEOUT_S):
        while data is not None and data.is_starting:
            await clock.sleep(POLL_INTERVAL_S)
            data = node.shared_data()
    if data is None:
        raise Refused("unsupported", "the component `shared` is switched off on this host")
    return data


class SharedHandlers(Handlers[SharedHandlerContext]):
    """Answers requests about shared data, on one node."""

    async def shared(self, params: s.SharedListParams, caller: Caller) -> s.SharedListResult:
        data = await shared_of(self._node)
        replica = data.exchange.replica
        names = self._node.names()
        keys = sorted(
            (key, kind)
            for kind, key in replica.keys
            if key.startswith(params.prefix) and key > params.after and kind in values.KINDS
            if caller.rights.covers("use", key)
        )
        page = keys[: params.limit]
        return s.SharedListResult(
            keys=[row(replica, kind, key) for key, kind in page],
            more=len(keys) > len(page),
            lags=[
                s.SharedLag(name=names.get(node, node[:8]), for_s=for_s)
                for node, for_s in data.lags().items()
            ],
        )

    async def shared_read(
        self, params: s.SharedReadParams, _caller: Caller
    ) -> AsyncGenerator[s.SharedItem]:
        data = await shared_of(self._node)
        if params.type:
            values.check_kind(data.exchange.replica, params.type, params.key)
        with data.watching(params.key) as watcher:
            for item in _items(data.exchange.replica, params):
                yield item
            while params.follow:
                changed = await watcher.next()
                for item in _items(data.exchange.replica, params, changed):
                    yield item
                await self._node.clock.sleep(BATCH_INTERVAL_S)

    async def shared_put(self, params: s.SharedPutParams, caller: Caller) -> s.SharedWrittenResult:
        after = None if params.after is None else [_dot(text) for text in params.after]

        def write(writer: values.Writer, wall: float) -> None:
            for written, (part, value) in enumerate(params.parts.items()):
                try:
                    writer.put(ElementKey(params.type, params.key, part), value, wall, after=after)
                except Refused as error:  # it is full
                    raise Refused(error.reason, str(error), {"written": written}) from error

        self._audit.change(caller, "shared put", _audit_text(params))
        return await self._write(params, write, params.type)

    async def shared_remove(
        self, params: s.SharedRemoveParams, caller: Caller
    ) -> s.SharedWrittenResult:
        def write(writer: values.Writer, _wall: float) -> None:
            if params.type:
                values.check_kind(writer.replica, params.type, params.key)
            if not params.parts:
                writer.delete(params.key)
            for part, kind in itertools.product(params.parts, (values.SET, values.MAP)):
                writer.remove(ElementKey(kind, params.key, part))

        self._audit.change(caller, "shared remove", _audit_text(params))
        return await self._write(params, write, params.type)

    async def shared_count(
        self, params: s.SharedCountParams, caller: Caller
    ) -> s.SharedWrittenResult:
        def write(writer: values.Writer, _wall: float) -> None:
            writer.count(params.key, params.amount)

        self._audit.change(caller, "shared count", params.key)
        return await self._write(params, write, values.COUNTER)

    async def _write(
        self,
        params: s.SharedPutParams | s.SharedRemoveParams | s.SharedCountParams,
        write: Callable[[values.Writer, float], None],
        kind: str,
    ) -> s.SharedWrittenResult:
        """`kind`: the type that the reply shows, if the key has several."""
        data = await shared_of(self._node)
        changes = await data.write(write, soon=params.soon)
        replica = data.exchange.replica
        kinds = values.kinds_of(replica, params.key)
        now = row(replica, kind if kind in kinds else kinds[0], params.key) if kinds else None
        return s.SharedWrittenResult(changes=changes, now=now)

    async def shared_rivals(
        self, params: s.SharedConflictsParams, caller: Caller
    ) -> s.SharedConflictsResult:
        exchange = (await shared_of(self._node)).exchange
        replica = exchange.replica
        types: dict[str, list[str]] = {}
        if params.key and params.field is not None:
            kind = values.MAP if params.field else values.VALUE
            values.check_kind(replica, kind, params.key)
            places = [ElementKey(kind, params.key, params.field)]
        else:
            conflicts = sorted(exchange.conflicts, key=lambda place: place[1:])
            places = [place for place in conflicts if params.key in ("", place.key)]
            places = [place for place in places if caller.rights.covers("use", place.key)]
            keys = (key for key in sorted(exchange.mixed) if params.key in ("", key))
            keys = (key for key in keys if caller.rights.covers("use", key))
            types = {
                key: values.kinds_of(replica, key) for key in itertools.islice(keys, MIXED_MAX)
            }
        rows = list[s.SharedConflict]()
        size = 0
        for place in places:
            for dot, entry in values.conflicts(replica, place):
                if size > ITEM_BYTES:
                    return s.SharedConflictsResult(rivals=rows, more=True, types=types)
                rows.append(_conflict_row(dot, entry))
                size += CONFLICT_BYTES + sum(
                    len(text.encode()) for text in (*place, str(entry.value))
                )
        return s.SharedConflictsResult(rivals=rows, more=len(types) == MIXED_MAX, types=types)


def _audit_text(params: s.SharedPutParams | s.SharedRemoveParams) -> str:
    """The key and its first elements or fields, for a line of the log: operators ask who added
    one."""
    return " ".join([params.key, *params.parts])[:200].strip()


def _conflict_row(dot: Dot, entry: Entry) -> s.SharedConflict:
    return s.SharedConflict(
        key=entry.key,
        field=entry.part,
        id=f"{dot[0].hex()}:{dot[1]}",
        value=str(entry.value),
        host=entry.host,
        wall=entry.time,
    )


def row(replica: Replica, kind: str, key: str) -> s.SharedRow:
    """A key as clients see it."""
    parts = replica.keys[kind, key]
    text = (
        values.shown(replica, ElementKey(kind, key))
        if kind in (values.VALUE, values.COUNTER)
        else None
    )
    conflicts = 0
    if kind in (values.VALUE, values.MAP):
        conflicts = sum(
            values.has_conflicts(replica, ElementKey(kind, key, part)) for part in parts
        )
    conflicts += len(values.kinds_of(replica, key)) > 1
    return s.SharedRow(key=key, type=kind, elements=len(parts), text=text or "", rivals=conflicts)


def _items(
    replica: Replica, params: s.SharedReadParams, changed: Iterable[ElementKey] | None = None
) -> Iterator[s.SharedItem]:
    """The present state of a key, or of the parts that have changed, in items that fit a frame."""
    kinds = [kind for kind in values.kinds_of(replica, params.key) if params.type in ("", kind)]
    kind = kinds[0] if kinds else ""
    if changed is None:
        names = list(replica.keys.get((kind, params.key), ()))
    else:
        names = [place.part for place in changed if params.type in ("", place.kind)]
    parts: dict[str, str | None] = {}
    size = 0
    for name in names:
        text = values.shown(replica, ElementKey(kind, params.key, name))
        if size > ITEM_BYTES or len(parts) == s.PARTS_MAX:
            yield s.SharedItem(type=kind, parts=parts, more=True)
            parts = {}
            size = 0
        parts[name] = text
        size += len(name.encode()) + len((text or "").encode())
    if parts or changed is None:
        yield s.SharedItem(type=kind, parts=parts)


def _dot(text: str) -> Dot:
    """Errors: UsageError."""
    replica_id, _, number = text.partition(":")
    try:
        return bytes.fromhex(replica_id), int(number)
    except ValueError:
        raise UsageError(f"{text!r} is no id of a conflicting value") from None
