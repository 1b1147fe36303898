"""Sends the items of a stream as lines of JSON, or as Server-Sent Events.

An error before the first item gets its own status. A later one is the last item. By the heartbeats,
both ends, and the proxies between them, see that the connection lives. A heartbeat also says that
the daemon answers, or a client would wait on a frozen host while the others have news.
"""

from __future__ import annotations

import math
import re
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
from muster.client.errors import TimedOut, Unreachable
from muster_protocol.control.bases import NoParams
from muster_protocol.errors import MusterError

HEARTBEAT_INTERVAL_S: Final = 10.0
"""Well below the 30 to 60 s after which proxies end a silent connection."""

PROBE_TIMEOUT_S: Final = 5.0
"""How long the daemon may take to answer before a heartbeat. Clients wait for 30 s."""

START_TIMEOUT_S: Final = 0.5
"""How long the status waits for an error or the first item. A quiet stream has neither."""

_HEADERS: Final = (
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


class JsonLines:
    """Each item is a line, and an empty line is a heartbeat."""

    media_type = "application/x-ndjson"
    content_type = media_type
    heartbeat = b"\n"

    def item(self, item: Any) -> bytes:
        return _line(item)

    def end(self) -> bytes:
        return b""


class ServerSentEvents:
    """Each item is an unnamed event. The last event is `error` or `end`, because an `EventSource`
    takes the end of the connection for a failure. An agent's `done` is the data of `end`, and its
    `restart` that of an event of this name."""

    media_type = "text/event-stream"
    content_type = f"{media_type}; charset=utf-8"  # requests would assume Latin-1 for any text
    heartbeat = b": keep-alive\n\n"

    def __init__(self) -> None:
        self._has_ended = False

    def item(self, item: Any) -> bytes:
        is_error = isinstance(item, StreamError)
        self._has_ended = is_error or getattr(item, "done", False) is True
        name = b"event: restart\n" if getattr(item, "restart", False) is True else b""
        if self._has_ended:
            name = b"event: error\n" if is_error else b"event: end\n"
        return b"%sdata: %s\n" % (name, _line(item))

    def end(self) -> bytes:
        return b"" if self._has_ended else b"event: end\ndata: {}\n\n"


Framing = JsonLines | ServerSentEvents


def format_for(accept: str) -> Framing:
    """The format that the header `Accept` prefers. Events come only if it names them."""
    weights = {}
    for choice in accept.lower().split(","):
        weight = re.search(r";\s*q=([01](\.\d*)?)", choice)
        weights[choice.partition(";")[0].strip()] = float(weight[1]) if weight else 1.0
    events = weights.get(ServerSentEvents.media_type, 0.0)
    return ServerSentEvents() if events > weights.get(JsonLines.media_type, 0.0) else JsonLines()


async def following(client: DaemonClient, method: str, **fields: Any) -> AsyncGenerator[Any]:
    """The items of a request that ends only with the daemon. Errors: ApiError at that end."""
    async with client.stream(method, **fields) as items:
        async for item in items:
            yield item
    raise ApiError("unavailable", "musterd has stopped on this host", "resume on another host")


async def send_stream(
    items: AsyncGenerator[Any],
    framing: Framing,
    duration_s: Duration,
    send: Send,
    client: DaemonClient,
) -> None:
    """Send the whole response. Errors: those that come before the first item; nothing is sent
    then."""
    clock = client.clock
    sender, receiver = trio.open_memory_channel[Any](0)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(_forward, items, sender, duration_s or math.inf, clock)
        first = None
        with clock.move_on_after(START_TIMEOUT_S):
            first = await anext(receiver, None)
        if not isinstance(first, MusterError):
            headers = ((b"content-type", framing.content_type.encode()), *_HEADERS)
            await send({"type": "http.response.start", "status": 200, "headers": headers})
            await _send_item(first, framing, send)
            await _send_rest(receiver, framing, send, client)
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


async def _send_rest(
    receiver: trio.MemoryReceiveChannel[Any], framing: Framing, send: Send, client: DaemonClient
) -> None:
    while True:
        item = None
        with client.clock.move_on_after(HEARTBEAT_INTERVAL_S):
            try:
                item = await receiver.receive()
            except trio.EndOfChannel:
                break
        if item is not None or await _daemon_answers(client):
            await _send_item(item, framing, send)
    await send({"type": "http.response.body", "body": framing.end()})


async def _daemon_answers(client: DaemonClient) -> bool:
    try:
        await client.ask("version", NoParams(), timeout_s=PROBE_TIMEOUT_S)
    except MusterError as error:  # a refusal is an answer, too
        return not isinstance(error, TimedOut | Unreachable)
    return True


async def _send_item(item: Any, framing: Framing, send: Send) -> None:
    """Send an item or an error. None is a heartbeat."""
    if isinstance(item, MusterError):
        item = StreamError(describe(item))
    body = framing.heartbeat if item is None else framing.item(item)
    await send({"type": "http.response.body", "body": body, "more_body": True})


def _line(item: Any) -> bytes:
    line = to_json(item) + b"\n"
    for separator in "\x85\u2028\u2029":  # valid in JSON, but `str.splitlines` breaks there
        line = line.replace(separator.encode(), b"\\u%04x" % ord(separator))
    return line
