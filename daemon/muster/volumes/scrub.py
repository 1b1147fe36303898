"""A scrub: both hosts compute the manifest of a running program's volume, slowly.

Each does so while it waits for the next snapshot. Files change meanwhile, so a difference proves
nothing yet. It names the files that both hosts read again (`send`).
"""

from __future__ import annotations

import select
import time
from collections.abc import Callable, Sequence
from typing import Final

from muster.volumes.manifest import Contents, Manifest

REUSE_THRESHOLD_S: Final = 10.0
"""If reading a volume takes longer, the check of a move reuses digests of the last scrub."""

SLICE_S: Final = 0.02
"""A scrub reads for at most so long before it checks for a snapshot."""


class Scrub:
    """One side of one scrub."""

    def __init__(self, manifest: Manifest, bytes_per_s: float) -> None:
        self.manifest = manifest
        self.is_done = False
        self._steps = manifest.steps(is_live=True)
        self._bytes_per_s = bytes_per_s
        self._due = time.monotonic()
        self._busy_s = 0.0

    def run_until_readable(self, descriptors: Sequence[int]) -> None:
        """Go on at the allowed rate. Returns when one of these has input, or at the end."""
        while not self.is_done:
            if select.select(descriptors, [], [], max(0.0, self._due - time.monotonic()))[0]:
                return
            self._slice(SLICE_S * self._bytes_per_s)

    def finish(self, on_progress: Callable[[], None]) -> None:
        """Read the rest at full speed."""
        while not self.is_done:
            self._slice(float("inf"))
            on_progress()

    def _slice(self, bytes_max: float) -> None:
        began = time.monotonic()
        read = 0
        for count in self._steps:
            read += count
            if read >= bytes_max or time.monotonic() - began >= SLICE_S:
                break
        else:
            self.is_done = True
        self._busy_s += time.monotonic() - began
        self._due = began + read / self._bytes_per_s

    def reusable(self) -> Contents:
        """The digests with which the check of a move skips files that have kept their stamps.

        That trusts time stamps again, so a volume that is quickly read gets none. What this misses
        breaks the old host's seal, and is set aside there.
        """
        return self.manifest.contents if self._busy_s > REUSE_THRESHOLD_S else {}
