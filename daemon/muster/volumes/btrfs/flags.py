"""The flags of `chattr`, which a host may lack. All functions block. Errors of all: OSError."""

from __future__ import annotations

import fcntl
import os
import struct
import sys
from pathlib import Path
from typing import Final

NO_COPY_ON_WRITE: Final = 0x800000

_SIZE: Final = struct.calcsize("l")
_GET_FLAGS: Final = 0x80006601 | _SIZE << 16
_SET_FLAGS: Final = 0x40006602 | _SIZE << 16


def change(path: Path, *, add: int) -> None:
    """`path`: a regular file or a folder."""
    descriptor = os.open(path, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK)
    try:
        flags = int.from_bytes(fcntl.ioctl(descriptor, _GET_FLAGS, bytes(4)), sys.byteorder)
        fcntl.ioctl(descriptor, _SET_FLAGS, struct.pack("I", flags | add))
    finally:
        os.close(descriptor)
