"""Releases what a task holds, also while the task is cancelled."""

from __future__ import annotations

import contextlib
from collections.abc import Awaitable, Callable

import anyio

from muster_protocol.errors import MusterError


async def release(request: Callable[[], Awaitable[object]], timeout_s: float) -> None:
    """Send an idempotent request, and only then raise a cancellation that has come meanwhile. Its
    errors do not matter, because the daemon or the agent releases everything after a while.

    anyio's shield does not stop asyncio's own cancellation, so the request is repeated after one.
    A task of its own would not do: `asyncio.run` cancels all tasks at its end.
    """
    cancellation = None
    with anyio.move_on_after(timeout_s, shield=True) as scope:
        while not scope.cancel_called:
            try:
                with contextlib.suppress(MusterError):
                    await request()
                break
            except anyio.get_cancelled_exc_class() as error:
                if scope.cancel_called:
                    raise
                cancellation = error
    if cancellation is not None:
        raise cancellation
