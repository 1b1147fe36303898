"""Finds out whether the host's disk hangs, by writing to it."""

from __future__ import annotations

import contextlib
import os
import tempfile
from pathlib import Path
from typing import Final

import trio

from muster.base.world import Clock

HANGING_S: Final = 5.0
"""A disk that is merely slow must not keep a sick program from being restarted."""


class DiskProbe:
    """Simultaneous callers share one write, so that a hanging disk holds only one thread."""

    def __init__(self, directory: Path, clock: Clock) -> None:
        self._directory = directory
        self._clock = clock
        self._threads = trio.CapacityLimiter(1)
        self._writes = 0
        """How many writes have ended."""

    async def has_hung(self) -> bool:
        """Whether the disk answers no write within `HANGING_S`."""
        with self._clock.move_on_after(HANGING_S) as waiting:
            await trio.to_thread.run_sync(
                self._write, self._writes, abandon_on_cancel=True, limiter=self._threads
            )
        return waiting.cancelled_caught

    def _write(self, writes_before: int) -> None:
        if self._writes > writes_before:
            return
        with (
            contextlib.suppress(OSError),  # a disk that refuses has answered, too
            tempfile.TemporaryFile(dir=self._directory, buffering=0) as file,
        ):
            file.write(b"\0")
            os.fsync(file.fileno())
        self._writes += 1
