"""Where images are mounted, and how all of them are released. All functions block.

Images are mounted below a directory of root, because the user who owns a volume's parent directory
could swap a path there. Their loop devices detach themselves with the last mount.
"""

from __future__ import annotations

import contextlib
import ctypes
import os
from pathlib import Path
from typing import Final

import xxhash

from muster.base import libc
from muster.base.mounts import VOLUME_IMAGES, mounts
from muster.volumes.btrfs.subvolumes import opened
from muster.volumes.btrfs.tools import exit_code

_MS_BIND: Final = 4096
_MNT_DETACH: Final = 2
_UMOUNT_NOFOLLOW: Final = 8


def name_of(directory: str) -> str:
    """A file name that stands for this path on all hosts."""
    path = Path(directory)
    return f"{path.name[:50]}-{xxhash.xxh3_64_hexdigest(os.fsencode(path))}"


def top_of(directory: str, below: str) -> Path:
    """Where the image of the volume with this first directory is mounted. `below`: `data_below`."""
    return Path(below + VOLUME_IMAGES, name_of(directory))


def device_at(path: Path) -> str:
    """The device that is mounted exactly here; "" if none is."""
    real = os.path.realpath(path)
    return next((each.source for each in reversed(mounts()) if each.path == real), "")


def bind(source: Path, directory: Path) -> None:
    """Show a folder of an image at a directory of the volume. Errors: OSError."""
    directory.mkdir(exist_ok=True)
    with opened(source) as inner, opened(directory) as bare:
        # A power cut leaves the bare directory behind, and no program may write there.
        os.fchown(bare, 0, 0)
        os.fchmod(bare, 0)
        paths = (b"/proc/self/fd/%d" % each for each in (inner, bare))
        libc.mount(*paths, None, ctypes.c_ulong(_MS_BIND), None)


def unbind(top: Path) -> None:
    """Remove all other mounts of the image that is mounted at `top`. Errors: OSError."""
    device = device_at(top)
    for mount in reversed(mounts()):
        is_bound = device and mount.source == device and not mount.is_whole
        if is_bound and device_at(Path(mount.path)) == device:  # or it went with a peer mount
            _unmount(Path(mount.path))


def release(top: Path) -> None:
    """Unmount an image everywhere. Errors: OSError."""
    if device_at(top):
        exit_code("btrfs", "scrub", "cancel", top)  # this fails if none runs
        unbind(top)
        _unmount(top)


def release_all(below: str = "") -> None:
    """Unmount all images of a worker. `below`: its `data_below`. Errors: OSError."""
    if os.geteuid() == 0:
        for top in Path(below + VOLUME_IMAGES).glob("*"):
            release(top)


def _unmount(path: Path) -> None:
    """The unmount is lazy, because an operator's shell may be in there."""
    libc.umount2(os.fsencode(path), _MNT_DETACH | _UMOUNT_NOFOLLOW)
    with contextlib.suppress(OSError):  # files in the bare directory are set aside later
        path.rmdir()
