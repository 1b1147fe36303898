"""Finds the volumes whose disk takes no writes any more, so that their programs can leave it.

After an error, ext4 and btrfs turn read-only, and XFS refuses all access. Newer kernels do not show
that in the flags of the mount, so only a write finds it.
"""

from __future__ import annotations

import collections
import errno
import functools
import os
from collections.abc import Sequence
from pathlib import Path
from typing import Final

import trio
from msgspec.structs import replace

from muster.base.world import Clock
from muster.volumes.folders import folder_of
from muster_protocol.programs.exchange import HostData

FAILURES: Final = (errno.EROFS, errno.EIO, errno.EUCLEAN, errno.ESHUTDOWN)

PROBE_TIMEOUT_S: Final = 1.0
"""A disk that is slow or frozen has not failed, and must not hold up the check of a program."""


class FailedDisks:
    """The state of each volume's disk, by program."""

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._errors: dict[str, str] = {}
        self._unreadable: set[str] = set()
        self.failed_rescues = collections.Counter[str]()
        """How often a volume could not be sent since its disk has failed, to whichever host."""
        self._threads = collections.defaultdict[str, trio.CapacityLimiter](
            lambda: trio.CapacityLimiter(1)
        )

    def error(self, name: str) -> str:
        """`HostData.disk_error`, by the newest probe."""
        return self._errors.get(name, "")

    async def probe(self, name: str, directories: Sequence[str], image: Path) -> None:
        """Try a write beside each directory of a volume, and in its image if that is mounted."""
        write = functools.partial(_why_unwritable, directories, image)
        with self._clock.move_on_after(PROBE_TIMEOUT_S):
            self._errors[name] = await trio.to_thread.run_sync(
                write, abandon_on_cancel=True, limiter=self._threads[name]
            )
        if not self.error(name):
            self._unreadable.discard(name)
            self.failed_rescues.pop(name, None)

    def give_up(self, name: str) -> None:
        """Note that this volume cannot be sent from its failed disk."""
        self._unreadable.add(name)

    def described(self, data: HostData) -> HostData:
        """This volume with the state of its disk."""
        if not (error := self.error(data.name)):
            return data
        return replace(data, disk_error=error, is_unreadable=data.name in self._unreadable)


def _why_unwritable(directories: Sequence[str], image: Path) -> str:
    folders = [folder_of(Path(directory)) for directory in directories]
    for folder in [*folders, image] if os.path.ismount(image) else folders:
        try:
            _touch_nearest(folder)
        except OSError as error:
            if error.errno in FAILURES:  # the inspection reports all other errors
                return os.strerror(error.errno)
    return ""


def _touch_nearest(folder: Path) -> None:
    """Write the inode of this folder, or of the nearest one above it. Only its ctime changes, and
    that works on a full disk, too. Errors: OSError."""
    nearest = next(each for each in (folder, *folder.parents) if each.is_dir())
    descriptor = os.open(nearest, os.O_RDONLY | os.O_DIRECTORY)
    try:
        os.fchown(descriptor, -1, -1)
    finally:
        os.close(descriptor)
