"""Sends the items of a stream as lines of JSON.

An error before the first item gets its own status. A later one is the last line. An empty line is a
heartbeat, by which both ends, and the proxies between them, see that the connection lives.
"""

from __future__ import annotations

import math
from collections.abc import AsyncGenerator
from contextlib import aclosing
from typing import Annotated, Any, Final

import msgspec
import trio
from starlette.types import Send

from muster.api.http.clients import DaemonClient
from muster.api.http.errors import ApiError, Error, describe
from muster.api.http.values import to_json
from muster.base.world import Clock
from muster_protocol.errors import MusterError

MEDIA_TYPE: Final = "application/x-ndjson"

HEARTBEAT_INTERVAL_S: Final = 10.0
"""Well below the 30 to 60 s after which proxies end a silent connection."""

START_TIMEOUT_S: Final = 0.5
"""How long the status waits for an error or the first item. A quiet stream has neither."""

_HEADERS: Final = (
    (b"content-type", MEDIA_TYPE.encode()),
    (b"cache-control", b"no-store"),
    (b"x-accel-buffering", b"no"),  # nginx would hold the lines back
)


Duration = (
    Annotated[float, msgspec.Meta(gt=0, le=86_400, description="End it after so many seconds.")]
    | msgspec.UnsetType
)
"""The parameter `duration_s`, which each stream has."""


class StreamError(msgspec.Struct, frozen=True):
    """The last line of a stream that has failed."""

    error: Error


async def following(client: DaemonClient, method: str, **fields: Any) -> AsyncGenerator[Any]:
    """The items of a request that ends only with the daemon. Errors: ApiError at that end."""
    async with client.stream(method, **fields) as items:
        async for item in items:
            yield item
    raise ApiError("unavailable", "musterd has stopped on this host", "resume on another host")


async def send_lines(
    items: AsyncGenerator[Any], duration_s: Duration, send: Send, clock: Clock
) -> None:
    """Send the whole response. Errors: those that come before the first item; nothing is sent
    then."""
    sender, receiver = trio.open_memory_channel[Any](0)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(_forward, items, sender, duration_s or math.inf, clock)
        first = None
        with clock.move_on_after(START_TIMEOUT_S):
            first = await anext(receiver, None)
        if not isinstance(first, MusterError):
            await send({"type": "http.response.start", "status": 200, "headers": _HEADERS})
            await _send_line(first, send)
            await _send_rest(receiver, send, clock)
    if isinstance(first, MusterError):
        raise first


async def _forward(
    items: AsyncGenerator[Any], sender: trio.MemorySendChannel[Any], duration_s: float, clock: Clock
) -> None:
    """Pass on the items, and then their error. A heartbeat must not cancel the generator, so that
    has a task of its own."""
    with sender, clock.move_on_after(duration_s):
        try:
            async with aclosing(items):
                async for item in items:
                    await sender.send(item)
        except MusterError as error:
            await sender.send(error)


async def _send_rest(receiver: trio.MemoryReceiveChannel[Any], send: Send, clock: Clock) -> None:
    while True:
        item = None
        with clock.move_on_after(HEARTBEAT_INTERVAL_S):
            try:
                item = await receiver.receive()
            except trio.EndOfChannel:
                break
        await _send_line(item, send)
    await send({"type": "http.response.body", "body": b""})


async def _send_line(item: Any, send: Send) -> None:
    """Send an item or an error. None is a heartbeat."""
    if isinstance(item, MusterError):
        item = StreamError(describe(item))
    line = b"\n" if item is None else to_json(item) + b"\n"
    for separator in "\x85\u2028\u2029":  # valid in JSON, but `str.splitlines` breaks there
        line = line.replace(separator.encode(), b"\\u%04x" % ord(separator))
    await send({"type": "http.response.body", "body": line, "more_body": True})
