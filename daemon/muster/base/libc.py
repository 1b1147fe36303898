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
PR_SET_CHILD_SUBREAPER: Final = 36

_LIBC: Final = ctypes.CDLL(None, use_errno=True)


def _bind(name: str) -> Callable[..., int]:
    function = getattr(_LIBC, name, None)

    def call(*arguments: object) -> int:
        if function is None:
            raise OSError(errno.ENOSYS, f"this system has no {name}")
        result: int = function(*arguments)
        if result < 0:
            number = ctypes.get_errno()
            raise OSError(number, os.strerror(number))
        return result

    return call


fallocate64: Final = _bind("fallocate64")
memfd_create: Final = _bind("memfd_create")
mount: Final = _bind("mount")
prctl: Final = _bind("prctl")
renameat2: Final = _bind("renameat2")
syncfs: Final = _bind("syncfs")
syscall: Final = _bind("syscall")
timer_create: Final = _bind("timer_create")
timer_settime: Final = _bind("timer_settime")
umount2: Final = _bind("umount2")
unshare: Final = _bind("unshare")
