"""What muster needs of Linux, and not every Python offers.

`os` has only the system calls that the C library had where Python was built. conda-forge builds
with an old one, so its Python lacks `memfd_create` and `pidfd_open` on every kernel. This module
can be imported on any system.
"""

from __future__ import annotations

import errno
import os
import sys
from typing import Final

NEEDS_LINUX: Final = "needs Linux: run it in a virtual machine, a container or WSL"

_MFD_CLOEXEC: Final = 1
_SYS_PIDFD_OPEN: Final = 434
"""The same on all architectures but Alpha and MIPS. glibc has had a function only since 2.36."""


def is_linux() -> bool:
    return sys.platform == "linux"


def exit_without_linux(program: str) -> None:
    """On another system, print one line and exit with 2. Call this before any import that needs
    Linux."""
    if not is_linux():
        sys.stderr.write(f"{program}: {NEEDS_LINUX}\n")
        sys.exit(2)


def memfd_create(name: str) -> int:
    """A descriptor of a new file in memory. Children do not inherit it. Errors: OSError."""
    if hasattr(os, "memfd_create"):
        return os.memfd_create(name)
    from muster.base import libc

    return libc.memfd_create(name.encode(), _MFD_CLOEXEC)


def pidfd_open(pid: int) -> int:
    """A descriptor that becomes readable when this process ends. Errors: OSError, also before
    Linux 5.3."""
    if hasattr(os, "pidfd_open"):
        return os.pidfd_open(pid)
    if not is_linux():
        raise OSError(errno.ENOSYS, "this system has no pidfd_open")
    from muster.base import libc

    return libc.syscall(_SYS_PIDFD_OPEN, pid, 0)
