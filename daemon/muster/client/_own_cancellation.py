"""Tells the cancellation of a task from that of something which the task has awaited."""

from __future__ import annotations

import contextlib
import sys
from collections.abc import Iterator


@contextlib.contextmanager
def own_cancellation_as_error() -> Iterator[None]:
    """Awaiting a cancelled future raises asyncio's `CancelledError`, too, which would end a loop
    that nobody has cancelled, and without a log line. Errors: RuntimeError in its place."""
    try:
        yield
    except BaseException as error:
        asyncio = sys.modules.get("asyncio")  # a client on trio does not load it
        is_cancellation = asyncio and isinstance(error, asyncio.CancelledError)
        if asyncio and is_cancellation and not asyncio.current_task().cancelling():
            raise RuntimeError("the handler was cancelled by its own code") from error
        raise
