"""Take a lock that is usually free without a turn of the event loop.

`trio.Lock.acquire` lets other tasks run first, even if the lock is free. Each frame passes two
locks, which would cost two turns of about 50 us each in every put.
"""

from __future__ import annotations

import trio


async def take(lock: trio.Lock) -> None:
    """Acquire the lock, without a checkpoint if it is free. A cancellation is still raised. The
    following operation must be a checkpoint itself."""
    await trio.lowlevel.checkpoint_if_cancelled()
    try:
        lock.acquire_nowait()
    except trio.WouldBlock:
        await lock.acquire()
