"""The blobs that a pool keeps on one host: inputs for later calls, and results until they are
fetched. The agent holds them, because a process that runs functions may die at any time."""

from __future__ import annotations

import contextlib
from collections.abc import Awaitable, Callable
from typing import Any, Final

import trio

from muster.base.world import Clock
from muster.client._blobs import Blobs, Hold
from muster_protocol.blobs.messages import BlobRef
from muster_protocol.errors import MusterError, UsageError

POLL_INTERVAL_S: Final = 2.0
"""How often an idle host asks the queue which blobs it may delete."""

POLL_INTERVAL_MIN_S: Final = 0.1
"""How often a host asks which blobs it may delete, while new ones arrive."""

FETCH_TIMEOUT_S: Final = 30.0
"""How long a host that stops waits for executors: 2 GiB take 20 s on a gigabit network."""


class HeldBlobs:
    """Each blob is listed with the last job that has used it."""

    def __init__(self, blobs: Blobs) -> None:
        self.blobs = blobs
        self._holds: dict[str, Hold] = {}
        self._jobs: dict[str, tuple[str, bool]] = {}
        self._has_grown = trio.Event()

    async def keep(self, ref: BlobRef, job: str, *, is_input: bool) -> None:
        """Hold a blob anew, because an earlier hold may have ended with the daemon."""
        # Without the hold, the blob is only fetched again, or its reader reports it as lost.
        with contextlib.suppress(MusterError):
            hold = await trio.to_thread.run_sync(self.blobs.hold, ref, abandon_on_cancel=True)
            if ref.id not in self._holds:
                self._has_grown.set()
            self._holds[ref.id] = hold
            self._jobs[ref.id] = job, is_input

    async def wait_until_fetched(self, clock: Clock) -> None:
        """Results end with this process, and their calls would then run again."""
        with clock.move_on_after(FETCH_TIMEOUT_S):
            while not all(is_input for _, is_input in self._jobs.values()):
                self._has_grown.set()
                await clock.sleep(POLL_INTERVAL_MIN_S)

    async def release_unused(self, clock: Clock, call: Callable[..., Awaitable[Any]]) -> None:
        """Runs for ever. `call` calls the queue."""
        while True:
            with clock.move_on_after(POLL_INTERVAL_S):
                await self._has_grown.wait()
            await clock.sleep(POLL_INTERVAL_MIN_S)
            self._has_grown = trio.Event()
            asked = dict(self._jobs)
            try:
                unused = await call("unused", blobs=asked) if asked else []
            except UsageError:  # the queue has moved to a host with an earlier release
                unused = [*asked]
            for id_ in unused:
                if self._jobs[id_] is asked[id_]:
                    del self._jobs[id_]
                    self._holds.pop(id_).release()
