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
    """The callers take turns, so that a hanging disk does not hold a thread for each."""

    def __init__(self, directory: Path, clock: Clock) -> None:
        self._directory = directory
        self._clock = clock
        self._threads = trio.CapacityLimiter(1)

    async def has_hung(self) -> bool:
        """Wait until the disk has answered a write. Returns whether that took long."""
        began = self._clock.now()
        await trio.to_thread.run_sync(self._write, abandon_on_cancel=True, limiter=self._threads)
        return self._clock.now() - began >= HANGING_S

    def _write(self) -> None:
        with (
            contextlib.suppress(OSError),  # a disk that refuses has answered, too
            tempfile.TemporaryFile(dir=self._directory, buffering=0) as file,
        ):
            file.write(b"\0")
            os.fsync(file.fileno())
