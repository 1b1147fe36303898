"""The flags of `chattr`, which a host may lack. All functions block. Errors of all: OSError."""

from __future__ import annotations

import fcntl
import os
import stat
import struct
import sys
from pathlib import Path
from typing import Final

from muster.volumes.btrfs import tools
from muster_protocol.errors import LocalError

IMMUTABLE: Final = 0x10
APPEND_ONLY: Final = 0x20
NO_COPY_ON_WRITE: Final = 0x800000

_SIZE: Final = struct.calcsize("l")
_GET_FLAGS: Final = 0x80006601 | _SIZE << 16
_SET_FLAGS: Final = 0x40006602 | _SIZE << 16


def change(path: Path, *, add: int = 0, remove: int = 0) -> None:
    """`path`: a regular file or a folder."""
    descriptor = os.open(path, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK)
    try:
        flags = int.from_bytes(fcntl.ioctl(descriptor, _GET_FLAGS, bytes(4)), sys.byteorder)
        fcntl.ioctl(descriptor, _SET_FLAGS, struct.pack("I", flags & ~remove | add))
    finally:
        os.close(descriptor)


def remove_tree(folder: Path) -> None:
    """Delete a folder of root, if it exists, also with protected files. Errors: also LocalError."""
    try:
        tools.run("rm", "-rf", folder)
    except LocalError:
        for _, folders, files, parent in os.fwalk(folder):
            for name in (*folders, *files):
                path = Path(f"/proc/self/fd/{parent}", name)
                if stat.S_IFMT(path.lstat().st_mode) in (stat.S_IFDIR, stat.S_IFREG):
                    change(path, remove=IMMUTABLE | APPEND_ONLY)
        tools.run("rm", "-rf", folder)
