"""The routes of shared data: sets, maps, values and counters."""

from __future__ import annotations

from typing import Annotated, Final, Literal

import msgspec

from muster.api.http.declarations import Incoming, Route
from muster.api.http.errors import ApiError
from muster.api.http.routes.keys import KeyPath, PageQuery
from muster.client.shared_values import change
from muster_protocol.control.bases import Params, Result
from muster_protocol.control.shared import PARTS_MAX

Names = Annotated[list[str], msgspec.Meta(min_length=1, max_length=PARTS_MAX)]


class SharedValue(Params, frozen=True, kw_only=True):
    """The new value."""

    value: str


class SharedElements(Params, frozen=True, kw_only=True):
    """Elements of a set, or the names of fields of a map."""

    elements: Names


class SharedFields(Params, frozen=True, kw_only=True):
    """Fields of a map. Its other fields stay."""

    fields: Annotated[dict[str, str], msgspec.Meta(min_length=1, max_length=PARTS_MAX)]


class SharedAmount(Params, frozen=True, kw_only=True):
    """`amount` may be negative."""

    amount: Annotated[int, msgspec.Meta(ge=-(2**53), le=2**53)] = 1


class SharedData(Result, frozen=True, kw_only=True):
    """A key as this host has it. `value`: a list for a set, an object for a map, a text for a
    value, and a number for a counter."""

    key: str
    type: Literal["set", "map", "value", "counter"]
    value: list[str] | dict[str, str] | str | int


async def get_shared(request: Incoming[KeyPath, None]) -> SharedData:
    key = request.params.key
    parts: dict[str, str] = {}
    async with request.client.stream("shared.read", key=key) as items:
        async for item in items:
            change(parts, item)
    match item.type:
        case "set":
            return SharedData(key=key, type="set", value=sorted(parts))
        case "map":
            return SharedData(key=key, type="map", value=parts)
        case "value":
            return SharedData(key=key, type="value", value=parts[""])
        case "counter":
            return SharedData(key=key, type="counter", value=int(parts[""]))
    raise ApiError("not-found", f"there is no shared data with the key {key!r}")


async def set_value(request: Incoming[KeyPath, SharedValue]) -> object:
    parts = {"": request.body.value}
    return await request.client.call(
        "shared.put", key=request.params.key, type="value", parts=parts
    )


async def add_elements(request: Incoming[KeyPath, SharedElements]) -> object:
    parts = dict.fromkeys(request.body.elements, "")
    return await request.client.call("shared.put", key=request.params.key, type="set", parts=parts)


async def update_fields(request: Incoming[KeyPath, SharedFields]) -> object:
    parts = request.body.fields
    return await request.client.call("shared.put", key=request.params.key, type="map", parts=parts)


async def remove_elements(request: Incoming[KeyPath, SharedElements]) -> object:
    parts = request.body.elements
    return await request.client.call("shared.remove", key=request.params.key, parts=parts)


ROUTES: Final = (
    Route(
        id="listShared",
        call="GET /v1/shared",
        summary="List the keys of shared data",
        request="shared",
        params=PageQuery,
    ),
    Route(
        id="getShared",
        call="GET /v1/shared/{key:path}",
        summary="A set, a map, a value or a counter",
        request="shared.read",
        handler=get_shared,
        params=KeyPath,
        result=SharedData,
        errors=(404,),
    ),
    Route(
        id="deleteShared",
        call="DELETE /v1/shared/{key:path}",
        summary="Delete a key of shared data",
        request="shared.remove",
        params=KeyPath,
    ),
    *(
        Route(
            id=f"{verb}Shared",
            call=f"POST /v1/shared/{{key:path}}/{verb}",
            summary=summary,
            request=request,
            handler=handler,
            params=KeyPath,
            body=body,
            errors=(409,),
        )
        for verb, summary, request, handler, body in (
            ("set", "Set a value", "shared.put", set_value, SharedValue),
            ("add", "Add elements to a set", "shared.put", add_elements, SharedElements),
            ("update", "Set fields of a map", "shared.put", update_fields, SharedFields),
            (
                "remove",
                "Remove elements or fields",
                "shared.remove",
                remove_elements,
                SharedElements,
            ),
            ("increment", "Add to a counter", "shared.count", None, SharedAmount),
        )
    ),
)
