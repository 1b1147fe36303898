"""File systems of a test's own, which fill up, stall, and forget what was not synced.

A stall freezes the file system. Not even SIGKILL ends a process that waits for it, and the freeze
outlives the test. So it is checked before each fault that the file system is the one that was
mounted here, and a separate process releases a stall if the test does not.
"""

from __future__ import annotations

import contextlib
import errno
import fcntl
import os
import shutil
import struct
import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import Final

from hostkit.waiting import until
from muster_protocol.errors import LocalError

BALLAST: Final = "ballast"
"""The file that takes the free space."""

FIFREEZE: Final = 0xC0045877
FITHAW: Final = 0xC0045878
EXT4_IOC_SHUTDOWN: Final = 0x8004587D
NOLOGFLUSH: Final = struct.pack("I", 2)
"""With this flag of the shutdown, nothing more reaches the disk, not even the journal."""

END_TIMEOUT_S: Final = 30.0
"""How long the kernel may take to end a host's processes while others use the disk."""

STALL_MAX_S: Final = 600.0
"""Twice the time that an alert may take. The limit frees a test that waits for its own disk."""

RELEASE: Final = """
timeout "$1" cat
for image in "$0" "$0"/*.disk "$0"/*/*.disk; do
    [ -f "$image" ] && [ -n "$(losetup --associated "$image")" ] &&
        unshare --mount sh -c 'mount -o loop "$0" /mnt && fsfreeze --unfreeze /mnt' "$image"
done
"""
"""The first mount may be out of reach. A second one shares its loop device and its file system."""


@contextlib.contextmanager
def releasing(path: Path, *, after_s: float = 0.0) -> Iterator[None]:
    """Release this image, or those named `*.disk` in this directory and its folders, when the
    block or this process ends. `after_s`: or after this time, unless it is 0."""
    argv = ["sh", "-c", RELEASE, path, str(after_s)]
    quiet = subprocess.DEVNULL
    with subprocess.Popen(
        argv, stdin=subprocess.PIPE, stdout=quiet, stderr=quiet, start_new_session=True
    ):
        yield


class Disk:
    """An empty file system at `path`. With an `image`, it is ext4 in that sparse file. Otherwise it
    is in memory, where it neither stalls nor loses anything. Errors of all faults: LocalError."""

    def __init__(self, path: Path, size_bytes: int, *, image: Path | None = None) -> None:
        self.path = path
        self.image = image
        self._size_bytes = size_bytes
        self._device: int | None = None
        self._stall: contextlib.ExitStack | None = None
        self.erase()

    def erase(self) -> None:
        """Replace the file system by an empty one. Its users must have ended."""
        self._detach()
        if self.image is not None:
            with self.image.open("wb") as file:
                file.truncate(self._size_bytes)
            lazily = "lazy_itable_init,lazy_journal_init"
            subprocess.run(["mkfs.ext4", "-q", "-m0", "-E", lazily, self.image], check=True)
        self._mount()

    def remount(self) -> None:
        """Read the image again after `shut_down`. Its users must have ended."""
        self._detach()
        self._mount()

    def close(self) -> None:
        if self._device is not None:
            self.release()
            subprocess.run(["umount", "--lazy", self.path], check=True)
            self._device = None
            with contextlib.suppress(OSError):  # somebody may have written to the bare directory
                self.path.rmdir()  # this removes the copies of the mount in other namespaces

    def _mount(self) -> None:
        self.path.mkdir(parents=True, exist_ok=True)
        in_memory = "-t", "tmpfs", "-o", f"size={self._size_bytes},mode=700", "tmpfs"
        source = ("-o", "loop,noinit_itable", self.image) if self.image else in_memory
        subprocess.run(["mount", *source, self.path], check=True)
        self._device = self.path.stat().st_dev

    def _detach(self) -> None:
        if self._device is None:
            return
        self.close()
        if self.image is not None:
            users = ["losetup", "--associated", self.image]
            until(lambda: not subprocess.check_output(users), f"{self.path} is in use")

    @contextlib.contextmanager
    def _opened(self) -> Iterator[int]:
        top = os.open(self.path, os.O_RDONLY | os.O_DIRECTORY)
        try:
            if os.fstat(top).st_dev != self._device:
                raise LocalError(f"{self.path} is not the test's own file system")
            yield top
        finally:
            os.close(top)

    def _refuse_if_stalled(self) -> None:
        if self._stall is not None:
            raise LocalError(f"{self.path} is stalled: release it first")

    def fill(self, *, leave_bytes: int = 0) -> None:
        """Take the free space. Call it again to take what has become free."""
        self._refuse_if_stalled()
        with self._opened(), (self.path / BALLAST).open("ab") as ballast:
            step = shutil.disk_usage(self.path).total
            while (step := min(step, shutil.disk_usage(self.path).free - leave_bytes)) > 0:
                try:
                    os.posix_fallocate(ballast.fileno(), ballast.seek(0, os.SEEK_END), step)
                except OSError as error:
                    if error.errno != errno.ENOSPC:
                        raise
                    step //= 2

    def free(self) -> None:
        self._refuse_if_stalled()
        (self.path / BALLAST).unlink(missing_ok=True)

    def stall(self, *, at_most_s: float = STALL_MAX_S) -> None:
        """Sync the disk, and then let all writes wait until `release`. Reads go on."""
        self._refuse_if_stalled()
        if self.image is None:
            raise LocalError(f"{self.path} is in memory, and cannot stall")
        with contextlib.ExitStack() as stack:
            top = stack.enter_context(self._opened())
            stack.enter_context(releasing(self.image, after_s=at_most_s))
            fcntl.ioctl(top, FIFREEZE)
            stack.callback(_thaw, top)
            self._stall = stack.pop_all()

    def release(self) -> None:
        stall, self._stall = self._stall, None
        if stall is not None:
            stall.close()

    def shut_down(self) -> None:
        """Lose what was not synced. All writes fail until `remount`, also those that wait."""
        with self._opened() as top:
            fcntl.ioctl(top, EXT4_IOC_SHUTDOWN, NOLOGFLUSH)
        self.release()


def _thaw(top: int) -> None:
    try:
        fcntl.ioctl(top, FITHAW)
    except OSError as error:
        if error.errno != errno.EINVAL:  # it means that the stall has reached its time limit
            raise
