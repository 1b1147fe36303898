"""A timer of the kernel that kills this worker when its lease ends.

The instances of a dead worker die with it. So no instance outlives its lease, even if this process
is blocked, stopped or out of memory. SIGKILL on CLOCK_BOOTTIME needs no help from the process, and
the clock also runs while the host is suspended. It does not end process 1 of a container: see
`container_init`.
"""

from __future__ import annotations

import ctypes
import signal
import time
from typing import Final

from muster.base import libc

_SIGEV_SIGNAL: Final = 0
_TIMER_ABSTIME: Final = 1


class _Event(ctypes.Structure):
    """struct sigevent."""

    _fields_ = (
        ("value", ctypes.c_void_p),
        ("signal", ctypes.c_int),
        ("notify", ctypes.c_int),
        ("rest", ctypes.c_byte * 64),  # more than any architecture has
    )


class _Time(ctypes.Structure):
    """struct timespec."""

    _fields_ = (("seconds", ctypes.c_long), ("nanoseconds", ctypes.c_long))


class _Setting(ctypes.Structure):
    """struct itimerspec."""

    _fields_ = (("interval", _Time), ("first", _Time))


class LeaseTimer:
    """Kills this process at the time that was set last. The timer ends with the process."""

    def __init__(self) -> None:
        """Errors: OSError."""
        event = _Event(signal=signal.SIGKILL, notify=_SIGEV_SIGNAL)
        self._timer = ctypes.c_void_p()
        libc.timer_create(time.CLOCK_BOOTTIME, ctypes.byref(event), ctypes.byref(self._timer))

    def set(self, at: float | None) -> None:
        """Kill this process when CLOCK_BOOTTIME reaches `at`; None: never."""
        nanoseconds = 0 if at is None else max(1, int(at * 1e9))
        setting = _Setting(first=_Time(*divmod(nanoseconds, 10**9)))
        libc.timer_settime(self._timer, _TIMER_ABSTIME, ctypes.byref(setting), None)
