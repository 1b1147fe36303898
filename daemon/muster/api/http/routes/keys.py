"""The routes of the key-value store. A single value travels raw, and its revision is its ETag."""

from __future__ import annotations

from collections.abc import AsyncGenerator, Mapping
from contextlib import aclosing
from typing import Annotated, Final, Literal

import msgspec
from starlette.responses import Response

from muster.api.http.declarations import IDEMPOTENCY_KEY, IF_MATCH, IF_NONE_MATCH, Incoming, Route
from muster.api.http.errors import ApiError
from muster.api.http.streams import Duration, following
from muster.api.http.values import Encoding, as_bytes, as_text, to_json
from muster.client.errors import Conflict
from muster_protocol.control.bases import Params, Result
from muster_protocol.control.store import KeyRow, KvListResult, KvResult
from muster_protocol.errors import UsageError
from muster_protocol.limits import KEY_BYTES_MAX, LIST_KEYS_MAX, TRANSACTION_MAX
from muster_protocol.store import commands
from muster_protocol.types import UInt

Key = Annotated[
    str, msgspec.Meta(min_length=1, max_length=KEY_BYTES_MAX, description="It may have slashes.")
]
Prefix = Annotated[
    str, msgspec.Meta(max_length=KEY_BYTES_MAX, description="Only the keys that begin with this.")
]
Stale = Annotated[
    bool, msgspec.Meta(description="Read this host's replica as it is. It may be behind.")
]

RELATIONS: Final[Mapping[str, Literal["=", "!=", "<", ">"]]] = {
    "eq": "=",
    "ne": "!=",
    "lt": "<",
    "gt": ">",
}
"""The API has words, because generators of clients make identifiers of them."""


class KeyPath(Params, frozen=True, kw_only=True):
    """Names a key."""

    key: Key


class KeyQuery(KeyPath, frozen=True, kw_only=True):
    """The parameters of a read."""

    stale: Stale = False


class PageQuery(Params, frozen=True, kw_only=True):
    """Selects one page of keys."""

    prefix: Prefix = ""
    after: Annotated[
        str, msgspec.Meta(max_length=KEY_BYTES_MAX, description="The last key of the page before.")
    ] = ""
    limit: Annotated[int, msgspec.Meta(ge=1, le=LIST_KEYS_MAX)] = LIST_KEYS_MAX


class KeysQuery(PageQuery, frozen=True, kw_only=True):
    """Selects one page of the store's keys."""

    stale: Stale = False


class WatchQuery(Params, frozen=True, kw_only=True):
    """Selects the changes to follow."""

    prefix: Prefix = ""
    after: (
        Annotated[UInt, msgspec.Meta(description="Begin after this revision; by default, now.")]
        | msgspec.UnsetType
    ) = msgspec.UNSET
    duration_s: Duration = msgspec.UNSET


class Entry(Result, frozen=True, kw_only=True):
    """A key with its value. `encoding`: base64 if the value is not UTF-8. `revision`: of its last
    change. `created`: the revision of its creation. `version`: its writes since then."""

    key: str
    value: str
    encoding: Encoding
    revision: int
    created: int
    version: int


class KeyPage(Result, frozen=True, kw_only=True):
    """Keys in order, as they were at `revision`. `more`: ask again with the last key as `after`."""

    revision: int
    entries: list[Entry]
    more: bool


class Written(Result, frozen=True, kw_only=True):
    """`revision`: that of the change. `repeated`: an earlier request with the same
    `Idempotency-Key` has made it."""

    revision: int
    repeated: bool


class Transacted(Written, frozen=True, kw_only=True):
    """`succeeded`: all conditions held, so `then` was applied, and not `otherwise`."""

    succeeded: bool


class Change(Result, frozen=True, kw_only=True):
    """A change of a key. `entry`: null if it was deleted."""

    key: str
    revision: int
    entry: Entry | None


class Changes(Result, frozen=True, kw_only=True):
    """All changes up to `revision`, in order. Pass that as `after` to resume."""

    revision: int
    changes: list[Change]


class Condition(Params, frozen=True, kw_only=True):
    """Compares a field of a key with `operand`: a text for `value`, and otherwise a number. For a
    missing key, the numbers are 0, and no condition on `value` holds."""

    key: Key
    field: commands.Field
    relation: Literal["eq", "ne", "lt", "gt"] = "eq"
    operand: UInt | str
    encoding: Encoding = "utf-8"

    def stored(self) -> commands.Condition:
        """The condition as the store takes it. Errors: UsageError."""
        operand = self.operand
        value = as_bytes(operand, self.encoding) if isinstance(operand, str) else operand
        return commands.Condition(self.key, self.field, RELATIONS[self.relation], value)


class Put(Params, frozen=True, kw_only=True, tag_field="op", tag="put"):
    """Sets a key."""

    key: Key
    value: str
    encoding: Encoding = "utf-8"

    def stored(self) -> commands.Put:
        """The change as the store takes it. Errors: UsageError."""
        return commands.Put(self.key, as_bytes(self.value, self.encoding))


class Delete(Params, frozen=True, kw_only=True, tag_field="op", tag="delete"):
    """Deletes a key, if it exists."""

    key: Key

    def stored(self) -> commands.Delete:
        """The change as the store takes it."""
        return commands.Delete(self.key)


class Transaction(Params, frozen=True, kw_only=True):
    """If all conditions hold, the changes of `then` are made, and else those of `otherwise`."""

    conditions: Annotated[list[Condition], msgspec.Meta(max_length=TRANSACTION_MAX)] = []
    then: Annotated[list[Put | Delete], msgspec.Meta(max_length=TRANSACTION_MAX)] = []
    otherwise: Annotated[list[Put | Delete], msgspec.Meta(max_length=TRANSACTION_MAX)] = []


def _entry(row: KeyRow) -> Entry:
    value, encoding = as_text(row.value)
    return Entry(**msgspec.structs.asdict(row) | {"value": value, "encoding": encoding})


def _etag(revision: int) -> dict[str, str]:
    return {"ETag": f'"{revision}"'}


async def list_keys(request: Incoming[KeysQuery, None]) -> KeyPage:
    fields = msgspec.structs.asdict(request.params)
    page: KvListResult = await request.client.call("kv.list", **fields)
    return KeyPage(revision=page.revision, entries=[*map(_entry, page.entries)], more=page.more)


async def get_key(request: Incoming[KeyQuery, None]) -> Response:
    query = request.params
    entry: KeyRow = (await request.client.call("kv.get", key=query.key, stale=query.stale)).entry
    headers = _etag(entry.revision) | {"X-Content-Type-Options": "nosniff"}
    return Response(entry.value, 200, headers, "application/octet-stream")


async def put_key(request: Incoming[KeyPath, bytes]) -> Response:
    written = await _write(request, "kv.put", value=request.body)
    return Response(to_json(written), 200, _etag(written.revision), "application/json")


async def delete_key(request: Incoming[KeyPath, None]) -> Written:
    return await _write(request, "kv.delete")


async def _write(
    request: Incoming[KeyPath, bytes] | Incoming[KeyPath, None], method: str, **fields: bytes
) -> Written:
    """Change a key, if it is as the conditional headers say."""
    headers = request.headers
    if IF_MATCH in headers and IF_NONE_MATCH in headers:
        raise UsageError(f"give {IF_MATCH} or {IF_NONE_MATCH}, but not both")
    expected = 0 if IF_NONE_MATCH in headers else None
    if IF_MATCH in headers:
        expected = int(headers[IF_MATCH].strip('"'))
    key = request.params.key
    try:
        result: KvResult = await request.change(method, key=key, expected=expected, **fields)
    except Conflict as conflict:
        raise ApiError("precondition-failed", str(conflict), "read the key again") from conflict
    return Written(revision=result.revision, repeated=result.repeated)


async def transact(request: Incoming[object, Transaction]) -> Transacted:
    parts = msgspec.structs.asdict(request.body)
    fields = {name: tuple(each.stored() for each in part) for name, part in parts.items()}
    result = await request.change("kv.transact", **fields)
    return msgspec.convert(result, Transacted, from_attributes=True)


async def watch_keys(request: Incoming[WatchQuery, None]) -> AsyncGenerator[Changes]:
    query = request.params
    after = None if query.after is msgspec.UNSET else query.after
    items = following(request.client, "kv.watch", prefix=query.prefix, after=after)
    async with aclosing(items):
        async for item in items:
            if item.forgotten:
                hint = "list the keys again, and watch after the revision of that list"
                raise ApiError("compacted", "the store no longer has these changes", hint)
            changes = [
                Change(
                    key=each.key, revision=each.revision, entry=each.entry and _entry(each.entry)
                )
                for each in item.changes
            ]
            yield Changes(revision=item.revision, changes=changes)


ROUTES: Final = (
    Route(
        id="listKeys",
        call="GET /v1/keys",
        summary="List keys with their values",
        request="kv.list",
        handler=list_keys,
        params=KeysQuery,
        result=KeyPage,
    ),
    Route(
        id="getKey",
        call="GET /v1/keys/{key:path}",
        summary="The raw value of a key",
        description="The header `ETag` has its revision.",
        request="kv.get",
        handler=get_key,
        params=KeyQuery,
        result=bytes,
        errors=(404,),
    ),
    Route(
        id="putKey",
        call="PUT /v1/keys/{key:path}",
        summary="Set a key to the raw body",
        request="kv.put",
        handler=put_key,
        params=KeyPath,
        body=bytes,
        result=Written,
        headers=(IDEMPOTENCY_KEY, IF_MATCH, IF_NONE_MATCH),
        errors=(412,),
    ),
    Route(
        id="deleteKey",
        call="DELETE /v1/keys/{key:path}",
        summary="Delete a key",
        request="kv.delete",
        handler=delete_key,
        params=KeyPath,
        result=Written,
        headers=(IDEMPOTENCY_KEY, IF_MATCH),
        errors=(404, 412),
    ),
    Route(
        id="transact",
        call="POST /v1/transactions",
        summary="Compare and change several keys in one revision",
        request="kv.transact",
        handler=transact,
        body=Transaction,
        result=Transacted,
        headers=(IDEMPOTENCY_KEY,),
    ),
    Route(
        id="watchKeys",
        call="GET /v1/watch",
        summary="Follow the changes of keys",
        description="The first line has no changes. It says where the watch begins.",
        request="kv.watch",
        handler=watch_keys,
        params=WatchQuery,
        result=Changes,
        is_stream=True,
    ),
)
