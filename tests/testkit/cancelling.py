"""Cancels a coroutine at its n-th checkpoint, in each way in which an event loop can."""

from __future__ import annotations

import asyncio
import random
import time
import types

import trio

DELAY_S_MAX = 0.005
"""The loop stands still for up to this long before a cancellation, so that a reply may be there."""


@types.coroutine
def _watched(coroutine, on_checkpoint):
    """Run the coroutine. `on_checkpoint` gets what it yields to the event loop."""
    resume, value = coroutine.send, None
    while True:
        try:
            awaited = resume(value)
        except StopIteration as end:
            return end.value
        on_checkpoint(awaited)
        try:
            resume, value = coroutine.send, (yield awaited)
        except BaseException as error:  # noqa: BLE001 (the coroutine gets it)
            resume, value = coroutine.throw, error


class Canceller:
    """`how` is one of `WAYS`."""

    WAYS = ("trio", "asyncio", "asyncio-at-wake", "asyncio-twice")

    def __init__(self, how: str, seed: int) -> None:
        self.how = how
        self._random = random.Random(seed)

    def run(self, main) -> None:
        if self.how == "trio":
            trio.run(main)
        else:
            asyncio.run(main())

    async def cancel_at(self, checkpoint: int, coroutine) -> bool:
        """Run the coroutine to its end. False if it has fewer checkpoints."""
        chosen = {checkpoint}
        if self.how == "asyncio-twice":  # the second one hits its cleanup
            chosen.add(checkpoint + self._random.randint(1, 3))
        delay_s = self._random.choice([0.0, self._random.uniform(0.0, DELAY_S_MAX)])
        count = 0

        def on_checkpoint(awaited):
            nonlocal count
            count += 1
            if count not in chosen:
                return
            if self.how == "asyncio-at-wake" and awaited is not None:
                awaited.add_done_callback(lambda _: target.cancel())
            else:
                time.sleep(delay_s)  # a reply may arrive meanwhile
                target.cancel()

        async def watched():
            await _watched(coroutine, on_checkpoint)

        if self.how == "trio":
            with trio.CancelScope() as target:
                await watched()
        else:
            target = asyncio.create_task(watched())
            await asyncio.wait([target])
            if not target.cancelled():
                target.result()
                assert count < checkpoint, "it has swallowed the cancellation"
        return count >= checkpoint
