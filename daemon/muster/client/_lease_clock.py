"""The client's clock of its lease: when to renew the lease, and when it expires.

`now` reads CLOCK_BOOTTIME, which goes on while the host is suspended. The lease begins when the
client *sends* a renewal that succeeds, and `store.leases` defines its length.
"""

from __future__ import annotations

import os
import sys
import time
from typing import Final

from muster.client.errors import LeaseLost
from muster_protocol.store.leases import ASK_TO_STOP_S, KILL_S, LEASE_S

RENEW_S: Final = 2.0
"""The interval of renewals. A lease survives two that are lost."""

RENEW_TIMEOUT_S: Final = 2.0
"""How long the client waits for the reply to a renewal."""

_CLOCK: Final[int | None] = getattr(time, "CLOCK_BOOTTIME", getattr(time, "CLOCK_MONOTONIC", None))
"""On macOS, CLOCK_MONOTONIC goes on during sleep, but `time.monotonic` does not."""


class Holding:
    """One lease. The client opens it first, with a request that counts like a renewal."""

    def __init__(self) -> None:
        self.lease = os.urandom(16).hex()
        self.refusal = ""
        """Why this client may no longer renew the lease, such as an expired token."""
        self._sent_at = float("-inf")

    def renewed(self, sent_at: float) -> None:
        """A renewal has succeeded. `sent_at`: when it was sent."""
        self._sent_at = max(self._sent_at, sent_at)

    def ended(self) -> None:
        """The cluster has ended the lease."""
        self._sent_at = float("-inf")

    @property
    def renew_at(self) -> float:
        """When the next renewal is due."""
        return self._sent_at + RENEW_S

    @property
    def stop_at(self) -> float:
        """When the program that uses the lease must begin to end."""
        return self._sent_at + ASK_TO_STOP_S

    @property
    def kill_at(self) -> float:
        """When the program that uses the lease must have ended."""
        return self._sent_at + KILL_S

    @property
    def over_at(self) -> float:
        """When other clients may get this client's locks."""
        return self._sent_at + LEASE_S


def lease_lost(holding: Holding) -> LeaseLost:
    """The error for a lease that was not renewed, with the cause."""
    if not holding.refusal:
        return LeaseLost()
    what = "the lease was not renewed, so others may have what this process had"
    return LeaseLost(f"{what}: {holding.refusal}", "muster whoami checks your token and rights")


def now() -> float:
    """Seconds of CLOCK_BOOTTIME, or of its equivalent on another system."""
    return time.monotonic() if _CLOCK is None else time.clock_gettime(_CLOCK)


def who() -> str:
    """A description of this process for `muster locks`."""
    return f"{os.path.basename(sys.argv[0])}, process {os.getpid()}"  # noqa: PTH119 (fast)
