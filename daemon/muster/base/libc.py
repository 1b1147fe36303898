"""The functions of the C library that Python does not offer.

Each raises OSError if it fails, or if this system lacks it. They are looked up when this module is
imported, so a child may call them between fork and exec. The import costs some milliseconds.
"""

from __future__ import annotations

import ctypes
import errno
import os
from collections.abc import Callable
from typing import Final

PR_SET_PDEATHSIG: Final = 1
PR_SET_KEEPCAPS: Final = 8
PR_SET_CHILD_SUBREAPER: Final = 36
PR_CAP_AMBIENT: Final = 47
PR_CAP_AMBIENT_RAISE: Final = 2
CAP_NET_BIND_SERVICE: Final = 10
CAPABILITY_VERSION_3: Final = 0x20080522

_LIBC: Final = ctypes.CDLL(None, use_errno=True)


def _timers() -> ctypes.CDLL:
    """The library with the real timers. A preloaded one must not replace them: libfaketime shifts
    a deadline by its step of the wall clock, so a lease would end at another time, or never."""
    try:
        return ctypes.CDLL("librt.so.1", use_errno=True)
    except OSError:  # the client also runs on systems other than Linux
        return _LIBC


_TIMERS: Final = _timers()


def _bind(name: str, library: ctypes.CDLL = _LIBC) -> Callable[..., int]:
    function = getattr(library, name, None)

    def call(*arguments: object) -> int:
        if function is None:
            raise OSError(errno.ENOSYS, f"this system has no {name}")
        result: int = function(*arguments)
        if result < 0:
            number = ctypes.get_errno()
            raise OSError(number, os.strerror(number))
        return result

    return call


capset: Final = _bind("capset")
fallocate64: Final = _bind("fallocate64")
malloc_trim: Final = _bind("malloc_trim")
memfd_create: Final = _bind("memfd_create")
mount: Final = _bind("mount")
prctl: Final = _bind("prctl")
renameat2: Final = _bind("renameat2")
syncfs: Final = _bind("syncfs")
syscall: Final = _bind("syscall")
timer_create: Final = _bind("timer_create", _TIMERS)
timer_settime: Final = _bind("timer_settime", _TIMERS)
umount2: Final = _bind("umount2")
unshare: Final = _bind("unshare")


def setuid_keeping(uid: int, capability: int) -> None:
    """Become a user, but keep one of root's first 32 capabilities, also across exec."""
    prctl(PR_SET_KEEPCAPS, 1)
    os.setuid(uid)
    bit = 1 << capability
    capset((ctypes.c_uint32 * 2)(CAPABILITY_VERSION_3, 0), (ctypes.c_uint32 * 6)(bit, bit, bit))
    prctl(PR_CAP_AMBIENT, *map(ctypes.c_ulong, (PR_CAP_AMBIENT_RAISE, capability, 0, 0)))
