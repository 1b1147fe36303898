"""Operations on subvolumes, by the ioctls of `linux/btrfs.h`.

The `btrfs` command could do the same. But its start would be a part of each pause, and it reports
errors only as text. All functions block. Errors of all: OSError.
"""

from __future__ import annotations

import contextlib
import fcntl
import os
import struct
from collections.abc import Iterator
from pathlib import Path
from typing import Final

import msgspec

from muster.base import libc
from muster.volumes.btrfs.tools import run
from muster.volumes.folders import OPEN_FOLDER

_SUBVOL_CREATE: Final = 0x5000940E
_SNAP_DESTROY: Final = 0x5000940F
_SNAP_CREATE_V2: Final = 0x50009417
_GET_SUBVOL_INFO: Final = 0x81F8943C
_SUBVOL_SETFLAGS: Final = 0x4008941A
_SET_RECEIVED_SUBVOL: Final = 0xC0C89425
_READ_ONLY: Final = 2

_VOL_ARGS: Final = struct.Struct("=8x4088s")
_VOL_ARGS_V2: Final = struct.Struct("=q8xQ32x4040s")
_RECEIVED_ARGS: Final = struct.Struct("=16sQ176x")
_INFO_ARGS: Final = struct.Struct("=296x16s16x16sQ24xQ120x")


class Info(msgspec.Struct, frozen=True):
    """`uuid`: the `received_uuid`, or else its own, so it is equal on all hosts. `ctransid`,
    `changed_wall`: the transaction and the time of the last change of a file."""

    uuid: str
    ctransid: int
    changed_wall: float


@contextlib.contextmanager
def opened(path: Path) -> Iterator[int]:
    descriptor = os.open(path, OPEN_FOLDER)
    try:
        yield descriptor
    finally:
        os.close(descriptor)


def info(path: Path) -> Info:
    """Buffered writes show only after a `sync`."""
    with opened(path) as subvolume:
        result = fcntl.ioctl(subvolume, _GET_SUBVOL_INFO, bytes(_INFO_ARGS.size))
    own, received, ctransid, changed = _INFO_ARGS.unpack(result)
    return Info((received if any(received) else own).hex(), ctransid, float(changed))


def create(path: Path) -> None:
    _in_parent(path, _SUBVOL_CREATE, _VOL_ARGS.pack(os.fsencode(path.name)))


def snapshot(source: Path, path: Path, *, read_only: bool) -> None:
    """The snapshot is on disk when this returns."""
    with opened(source) as subvolume:
        flags = _READ_ONLY if read_only else 0
        arguments = _VOL_ARGS_V2.pack(subvolume, flags, os.fsencode(path.name))
        _in_parent(path, _SNAP_CREATE_V2, arguments)


def snapshot_as_received(source: Path, path: Path) -> None:
    """Make a read-only copy of a snapshot that keeps its `Info.uuid`, as a received one does."""
    original = info(source)
    snapshot(source, path, read_only=False)
    with opened(path) as copy:
        arguments = _RECEIVED_ARGS.pack(bytes.fromhex(original.uuid), original.ctransid)
        fcntl.ioctl(copy, _SET_RECEIVED_SUBVOL, arguments)
        fcntl.ioctl(copy, _SUBVOL_SETFLAGS, struct.pack("=Q", _READ_ONLY))


def delete(path: Path) -> None:
    """Delete a subvolume, if it exists. The kernel frees its space later."""
    with contextlib.suppress(FileNotFoundError):
        _in_parent(path, _SNAP_DESTROY, _VOL_ARGS.pack(os.fsencode(path.name)))


def _in_parent(path: Path, request: int, arguments: bytes) -> None:
    with opened(path.parent) as parent:
        fcntl.ioctl(parent, request, bytearray(arguments))


def sync(path: Path) -> None:
    """Write the whole file system to its disk."""
    with opened(path) as folder:
        libc.syncfs(folder)


def nested(path: Path) -> list[bytes]:
    """The subvolumes in this one, from the top of the file system. Errors: also LocalError."""
    lines = run("btrfs", "subvolume", "list", "-o", path).split(b"\n")
    return [line.partition(b" path ")[2] for line in lines if line]
