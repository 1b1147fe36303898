"""Requests about shared data (CRDTs). `parts` are the elements of a set, the fields of a map, or ""
for the value of a value or a counter."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Annotated, Final, Literal

import msgspec

from muster_protocol.control.bases import USE_KEY, USE_RANGE, Method, Params, Result, Right
from muster_protocol.limits import LIST_KEYS_MAX

PARTS_MAX: Final = 1_000
"""Parts in one request, and in one item of `shared.read`."""

Written = Literal["set", "value", "map"]


class SharedListParams(Params, frozen=True, kw_only=True):
    prefix: str = ""
    after: str = ""
    limit: Annotated[int, msgspec.Meta(ge=1, le=LIST_KEYS_MAX)] = LIST_KEYS_MAX


class SharedRow(Result, frozen=True, kw_only=True):
    """A key. `elements`: how many elements or fields it has. `text`: the value of a value or a
    counter. `rivals`: how many values or fields have a conflict, plus one if the key has several
    types."""

    key: str
    type: str
    elements: int
    text: str = ""
    rivals: int = 0


class SharedLag(Result, frozen=True, kw_only=True):
    """A member that lacks changes of this host, and since when."""

    name: str
    for_s: float


class SharedListResult(Result, frozen=True, kw_only=True):
    """`more`: there are more keys; ask again with `after` = the last key."""

    schema: str = "muster.shared/1"
    keys: list[SharedRow]
    more: bool = False
    lags: list[SharedLag] = []


class SharedReadParams(Params, frozen=True, kw_only=True):
    """`type`: "" for any. `follow`: go on with each change."""

    key: str
    type: str = ""
    follow: bool = False


class SharedItem(Result, frozen=True, kw_only=True):
    """The first items have all parts, later ones those that have changed. None: it was removed.
    `more`: the next item belongs to the same state. `type`: "" if there is no such key."""

    schema: str = "muster.shared-item/1"
    type: str
    parts: dict[str, str | None]
    more: bool = False


class SharedPutParams(Params, frozen=True, kw_only=True):
    """Elements have the value "". `after`: the ids of the concurrent values that this write
    replaces; None: all that this host has. `soon`: answer before the disk has it, which takes up to
    a second."""

    key: str
    type: Written
    parts: Annotated[dict[str, str], msgspec.Meta(min_length=1, max_length=PARTS_MAX)]
    after: list[str] | None = None
    soon: bool = False


class SharedRemoveParams(Params, frozen=True, kw_only=True):
    """Remove elements or fields; without `parts`, delete the key. `type`: "" for any."""

    key: str
    type: str = ""
    parts: Annotated[list[str], msgspec.Meta(max_length=PARTS_MAX)] = []
    soon: bool = False


class SharedCountParams(Params, frozen=True, kw_only=True):
    key: str
    amount: Annotated[int, msgspec.Meta(ge=-(2**53), le=2**53)] = 1
    soon: bool = False


class SharedWrittenResult(Result, frozen=True, kw_only=True):
    """`changes`: how many were made. `now`: the key after them; None if it is gone."""

    schema: str = "muster.shared-written/1"
    changes: int
    now: SharedRow | None = None


class SharedConflictsParams(Params, frozen=True, kw_only=True):
    """A value, or the `field` of a map. Without them, all that have a conflict: of a map if
    `field` is None, of all keys if `key` is ""."""

    key: str = ""
    field: str | None = ""


class SharedConflict(Result, frozen=True, kw_only=True):
    """One of the concurrent values. `id` is for `SharedPutParams.after`. `wall`: when it was
    written, by the clock of `host`."""

    key: str
    field: str = ""
    id: str
    value: str
    host: str
    wall: float


class SharedConflictsResult(Result, frozen=True, kw_only=True):
    """`rivals`: the concurrent values, the newest of each key or field first. Without a conflict,
    there is one. `more`: there are too many for one answer; ask again after you have resolved
    these. `types`: the keys that hosts have created with different types, and these types."""

    schema: str = "muster.shared-rivals/1"
    rivals: list[SharedConflict]
    more: bool = False
    types: dict[str, list[str]] = {}


SHARED_METHODS: Final[Mapping[str, Method]] = {
    "shared": Method("read", USE_RANGE, SharedListParams, SharedListResult),
    "shared.read": Method("items", USE_KEY, SharedReadParams, SharedItem),
    "shared.put": Method("idempotent", USE_KEY, SharedPutParams, SharedWrittenResult),
    "shared.remove": Method("idempotent", USE_KEY, SharedRemoveParams, SharedWrittenResult),
    "shared.count": Method("command", USE_KEY, SharedCountParams, SharedWrittenResult),
    "shared.rivals": Method(
        "read", Right("use", "filter", "key"), SharedConflictsParams, SharedConflictsResult
    ),
}
