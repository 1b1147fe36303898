"""Makes an `async` generator an ordinary `async` action, whose items go to an `Outlet`."""

from __future__ import annotations

import collections
import functools
import typing
from collections.abc import AsyncGenerator, AsyncIterable, AsyncIterator, Callable
from contextlib import aclosing
from typing import Any, Final

import trio

from muster.runtime._capacity import state_excess
from muster.runtime.asyncio_actions import in_trio
from muster_protocol.agents import payloads
from muster_protocol.agents.call_failures import Unsavable
from muster_protocol.agents.payloads import Payload
from muster_protocol.agents.streams import ITEM_BYTES_MAX
from muster_protocol.base.wire.framing import CannotEncode
from muster_protocol.errors import Refused, UsageError
from muster_protocol.limits import BLOB_BYTES_MAX

HELD_BYTES_MAX: Final = 64 * 1024 * 1024
"""A turn fails once it has held back so much. The longest answers of models are far smaller."""


class Outlet:
    """Takes the items of one call. This one drops them: a planned action has no caller."""

    item_bytes_max = BLOB_BYTES_MAX
    error: Exception | None = None
    """The error of the last try, unless that was cancelled."""

    async def begin_try(self) -> bool:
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
                await _pass_on(items, agent, name, outlet)
        except Exception as raised:
            outlet.error = raised
            raise

    return drain


async def _pass_on(items: AsyncGenerator[Any], agent: Any, name: str, outlet: Outlet) -> None:
    """While a turn's state could not be saved, its items are held back. So nobody reads an answer
    that is bound to fail, and a turn may still shorten its state. Errors: any; TooLarge."""
    held = collections.deque[bytes | Payload]()
    held_bytes = 0
    async for item in items:
        held.append(_encoded(item, name, outlet.item_bytes_max))
        held_bytes += len(held[-1])
        if (excess := state_excess(agent)) is None:
            held_bytes = 0
            while held:
                await in_trio(outlet.put, held.popleft())
        elif held_bytes > HELD_BYTES_MAX:
            raise excess
    if held and (excess := state_excess(agent)) is not None:
        raise excess
    while held:
        await in_trio(outlet.put, held.popleft())


def _encoded(item: Any, action: str, bytes_max: int) -> bytes | Payload:
    try:
        data = payloads.encoded(item, f"an item of {action}", around=2)
    except CannotEncode as error:  # it is not the caller's mistake
        raise Unsavable("failed", str(error)) from None
    if len(data) > bytes_max:
        reason = f"an item of {action} has {len(data)} bytes, and {bytes_max} fit"
        raise Unsavable("too-large", reason)
    return Payload(data) if isinstance(data, bytes) and len(data) > ITEM_BYTES_MAX else data
