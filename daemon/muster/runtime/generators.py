"""Makes an `async` generator an ordinary `async` action, whose items go to an `Outlet`."""

from __future__ import annotations

import functools
import typing
from collections.abc import AsyncGenerator, AsyncIterable, AsyncIterator, Callable
from contextlib import aclosing, suppress
from typing import Any

import trio

from muster.runtime._capacity import check_capacity
from muster.runtime.asyncio_actions import in_trio
from muster_protocol.agents import payloads
from muster_protocol.agents.entries import TooLarge
from muster_protocol.agents.payloads import Payload
from muster_protocol.agents.streams import ITEM_BYTES_MAX
from muster_protocol.base.wire.framing import CannotEncode
from muster_protocol.errors import Refused, UsageError
from muster_protocol.limits import BLOB_BYTES_MAX


class Outlet:
    """Takes the items of one call. This one drops them: a planned action has no caller."""

    item_bytes_max = BLOB_BYTES_MAX
    error: Exception | None = None
    """The error of the last try, unless that was cancelled."""

    async def begin_try(self) -> bool:
        """As `StreamBuffer.begin_try`."""
        return True

    async def put(self, _item: bytes | Payload, /) -> None:
        """Take an encoded item, once there is space for it."""
        await trio.lowlevel.checkpoint()


def item_type(annotation: Any, place: str) -> Any:
    """The `T` of `AsyncIterator[T]`. Errors: UsageError."""
    kind = typing.get_origin(annotation) or annotation
    if kind not in (Any, AsyncIterator, AsyncIterable, AsyncGenerator):
        raise UsageError(f"{place} yields, so its return type must be AsyncIterator[...]")
    return next(iter(typing.get_args(annotation)), Any)


def as_coroutine(method: Callable[..., AsyncGenerator[Any]]) -> Callable[..., Any]:
    """A method that runs this generator to its end."""
    name = method.__name__

    @functools.wraps(method)
    async def drain(agent: Any, /, **params: Any) -> None:
        outlet: Outlet = agent.current.outlet or Outlet()
        if not await in_trio(outlet.begin_try):
            error = outlet.error
            reason = f"{type(error).__name__}: {error}" if error else "it took too long"
            raise Refused(
                "failed", f"{name} is not retried after its first item: {reason}"
            ) from error
        outlet.error = None
        try:
            async with aclosing(method(agent, **params)) as items:
                with suppress(StopAsyncIteration):
                    while True:
                        item = await _next_item(items, agent)
                        await in_trio(outlet.put, _encoded(item, name, outlet.item_bytes_max))
        except Exception as raised:
            outlet.error = raised
            raise

    return drain


async def _next_item(items: AsyncGenerator[Any], agent: Any) -> Any:
    """While a turn's state could not be saved, its `yield` raises TooLarge and sends nothing."""
    item = await anext(items)
    while True:
        try:
            check_capacity(agent)
        except TooLarge as error:
            item = await items.athrow(error)
        else:
            return item


def _encoded(item: Any, action: str, bytes_max: int) -> bytes | Payload:
    try:
        data = payloads.encoded(item, f"an item of {action}", around=2)
    except CannotEncode as error:  # it is not the caller's mistake
        raise Refused("failed", str(error)) from None
    if len(data) > bytes_max:
        reason = f"an item of {action} has {len(data)} bytes, and {bytes_max} fit"
        raise Refused("too-large", reason)
    return Payload(data) if isinstance(data, bytes) and len(data) > ITEM_BYTES_MAX else data
