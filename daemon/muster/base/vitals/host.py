"""Reads the vital signs of a host."""

from __future__ import annotations

import contextlib
import os
from collections.abc import Callable, Sequence
from functools import partial
from typing import TYPE_CHECKING, Final, TypeVar

import trio

from muster.base.mounts import mounts
from muster.base.vitals.cached import HOUR_S, MINUTE_S, Cached
from muster.base.vitals.disks import disk_signs, watched_paths
from muster.base.vitals.kernel import KernelSigns
from muster.base.vitals.maintenance import certificate_signs, clock_signs, failed_signs, raid_signs

if TYPE_CHECKING:
    from muster.base.world import Clock

T = TypeVar("T")

READ_TIMEOUT_S: Final = 5.0
"""How long a reading waits for what may block: two commands of systemd, and the disks."""


class HostSigns:
    """The real `Signs`. Those that may block are read in a thread of their own. While it hangs,
    they are left out."""

    def __init__(
        self, clock: Clock, *, state_dir: str, certificates: Sequence[str] = (), root: str = ""
    ) -> None:
        """`certificates`: patterns of files whose expiry the administrator wants to know. `root`:
        the directory that holds `proc`, `sys` and `run`."""
        self._clock = clock
        self._root = root
        self._kernel = KernelSigns(root)
        real_state_dir = os.path.realpath(state_dir)
        self._disks = Cached(MINUTE_S, lambda: watched_paths(mounts(root), real_state_dir))
        self._cached = (
            Cached(MINUTE_S, partial(failed_signs, root)),
            Cached(MINUTE_S, partial(raid_signs, root)),
            Cached(MINUTE_S, lambda: certificate_signs(certificates, clock.wall())),
            # Each check starts a service of systemd, which writes to the host's log.
            Cached(HOUR_S, partial(clock_signs, root)),
        )
        self._thread = trio.CapacityLimiter(1)

    async def read(self) -> dict[str, float]:
        now = self._clock.now()
        signs = self._kernel.read(now)
        blocking = await self._with_timeout(partial(self._read_blocking, now))
        return signs | (blocking or {})

    def _read_blocking(self, now: float) -> dict[str, float]:
        signs = disk_signs(self._disks.read(now) or ())
        for cached in self._cached:
            signs |= cached.read(now) or {}
        return signs

    async def _with_timeout(self, read: Callable[[], T]) -> T | None:
        """The result of `read`, which may block; None if it takes too long."""
        # An overloaded host may have no more threads.
        with self._clock.move_on_after(READ_TIMEOUT_S), contextlib.suppress(RuntimeError):
            return await trio.to_thread.run_sync(read, abandon_on_cancel=True, limiter=self._thread)
        return None
