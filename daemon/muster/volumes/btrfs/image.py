"""The preallocated file that holds the file system of one volume. All functions block."""

from __future__ import annotations

import contextlib
import errno
import functools
import os
import shutil
from collections.abc import Callable
from pathlib import Path
from typing import Final

from muster.base.atomic_files import sync_directory
from muster.base.mounts import mounts
from muster.volumes.btrfs import flags, subvolumes
from muster.volumes.btrfs.allocation import allocate, can_reserve, why_no_space
from muster.volumes.btrfs.mounting import device_at
from muster.volumes.btrfs.tools import PACKAGES, exit_code, run, search_path
from muster.volumes.folders import IMAGE, folder_of
from muster_protocol.errors import LocalError

NODE_BYTES: Final = max(8192, os.sysconf("SC_PAGE_SIZE"))
"""A tree node of 4 KiB cannot hold the longest symbolic link, and none is smaller than a page."""

MKFS_OPTIONS: Final = ("--nodiscard", "--metadata", "single", "--nodesize", str(NODE_BYTES))
"""Each `fsync` writes some tree nodes. By default, they have 16 KiB and are written twice."""

MKFS_RETRIES: Final = 3

NOCOW_LABEL: Final = "nocow"
"""An image with this label is always mounted with `nodatacow`.

A stream does not carry that attribute, but the mount option gives it to each received file. It
applies to the whole image and never changes, because `btrfs receive` fails at a reflink between a
file with checksums and one without.
"""

MOUNT_OPTIONS: Final = "loop,noatime,nodiscard,nosuid,nodev,ssd,notreelog"
"""With `loop`, mount reuses a device that has this file already. Two devices would corrupt it.
Discards would undo the preallocation. A stream can bring setuid files and devices. Without `ssd`,
an `fsync` may wait for others to join it. The device has no direct I/O, with which receiving the
scattered writes of a database took twice as long. The replay of the tree log after a power cut can
bring back the old name of a moved file, as a hard link."""

SECOND_COPY_MARGIN: Final = 0.2
"""An image grows for a second copy when only this fraction is free, before pruning would begin."""

_MIB: Final = 2**20
_UUID_OFFSET: Final = 0x10020
_LABEL_OFFSET: Final = 0x1012B
"""The positions of the file system's id and label in the first superblock."""


def why_no_image(directory: Path, size_bytes: int) -> str:
    """Why this host cannot keep this directory in an image; "" if it can. Errors: OSError."""
    if os.geteuid():
        return "the btrfs engine needs a worker that runs as root"
    for program, package in PACKAGES.items():
        if shutil.which(program, path=search_path()) is None:
            return f"the btrfs engine needs the command {program}: install {package}"
    has_module = Path("/dev/btrfs-control").exists()  # the first mount loads it
    if not has_module and "btrfs" not in Path("/proc/filesystems").read_text().split():
        return "its kernel has no btrfs: try modprobe btrfs"
    if not os.access("/dev/loop-control", os.W_OK):
        return "the btrfs engine needs loop devices, and it has no /dev/loop-control"
    if (folder_of(directory) / IMAGE).exists():
        return ""
    return why_no_space(next(each for each in directory.parents if each.exists()), size_bytes)


class Image:
    """Errors of all methods: LocalError, OSError."""

    def __init__(self, folder: Path, top: Path) -> None:
        """`folder`: the metadata folder of the volume. `top`: where it is mounted."""
        self.file = folder / IMAGE
        self.top = top

    @functools.cached_property
    def _reserves(self) -> bool:
        return can_reserve(self.file.parent)

    def create(self, size_bytes: int, *, nocow: bool = False) -> None:
        new = self.file.with_suffix(".new")
        new.unlink(missing_ok=True)
        try:
            new.touch(mode=0o600)
            _write_in_place(new)
            allocate(new, size_bytes // _MIB * _MIB, reserves=self._reserves)
            _format(new, NOCOW_LABEL if nocow else "")
            new.rename(self.file)
        finally:
            new.unlink(missing_ok=True)
        sync_directory(self.file.parent)

    def is_nocow(self) -> bool:
        expected = NOCOW_LABEL.encode() + b"\0"
        with self.file.open("rb") as file:
            return os.pread(file.fileno(), len(expected), _LABEL_OFFSET) == expected

    def is_other_mounted(self) -> bool:
        """Whether another image is mounted in its place: one that a later mount hides."""
        device = device_at(self.top)
        return bool(device) and _uuid_of(Path(device)) != _uuid_of(self.file)

    def mount(self) -> None:
        """Mount it, unless it is mounted."""
        if device_at(self.top):
            return
        self.top.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        self.top.mkdir(exist_ok=True)
        options = MOUNT_OPTIONS + (",nodatacow" if self.is_nocow() else "")
        run("mount", "--no-canonicalize", "-t", "btrfs", "-o", options, self.file, self.top)

    def set_tree_log(self, *, is_on: bool) -> None:
        device = device_at(self.top)
        was_on = any(each.source == device and "notreelog" not in each.options for each in mounts())
        if is_on != was_on:
            run("mount", "-o", "remount,treelog" if is_on else "remount,notreelog", self.top)

    def grow(self, size_bytes: int) -> None:
        """Grow to this size, and allocate again what `fstrim` has freed. It never shrinks."""
        status = self.file.stat()
        size_bytes = max(status.st_size, size_bytes) // _MIB * _MIB
        if status.st_size < size_bytes or status.st_blocks * 512 < size_bytes:
            allocate(self.file, size_bytes, reserves=self._reserves)
        if shutil.disk_usage(self.top).total < size_bytes:
            # A balance prevents a resize, even if it is paused. This fails if there is none.
            exit_code("btrfs", "balance", "cancel", self.top)
            run("losetup", "--set-capacity", device_at(self.top))
            run("btrfs", "filesystem", "resize", "max", self.top)

    def for_second_copy(self, size_bytes: int) -> Callable[[int], None]:
        """A function to call with the size of each part, while another volume arrives. If that does
        not fit beside the present contents, which have to stay, the image grows by their size."""
        old_bytes = shutil.disk_usage(self.top).used
        margin_bytes = int(size_bytes * SECOND_COPY_MARGIN)
        may_grow = True
        unsynced_bytes = margin_bytes

        def make_space(part_bytes: int) -> None:
            nonlocal may_grow, unsynced_bytes
            unsynced_bytes += part_bytes
            if may_grow and unsynced_bytes > min(margin_bytes / 4, 256 * _MIB):
                unsynced_bytes = 0
                subvolumes.sync(self.top)  # buffered writes still count as free space
            if may_grow and shutil.disk_usage(self.top).free < margin_bytes:
                may_grow = False
                with contextlib.suppress(LocalError):  # it may still fit, or else a write fails
                    # The files of a full image may need a little more in another one.
                    self.grow(size_bytes + old_bytes + margin_bytes)

        return make_space

    def limit_scrub(self, bytes_per_s: float) -> None:
        """Linux has this limit since 5.14, and a container may be unable to set it."""
        name = Path(device_at(self.top)).name
        for device in Path("/sys/fs/btrfs").glob(f"*/devices/{name}"):
            limit = device.parent.parent / "devinfo/1/scrub_speed_max"
            if os.access(limit, os.W_OK):
                limit.write_text(str(int(bytes_per_s)))


def _uuid_of(image: Path) -> bytes:
    with image.open("rb") as file:
        return os.pread(file.fileno(), 16, _UUID_OFFSET)


def _write_in_place(path: Path) -> None:
    """If the host's disk has btrfs too, each overwrite would need space beyond the preallocation.
    The file has to be empty."""
    try:
        flags.change(path, add=flags.NO_COPY_ON_WRITE)
    except OSError as error:
        if error.errno not in (errno.ENOTTY, errno.EOPNOTSUPP, errno.EINVAL):  # it has no such flag
            raise


def _format(path: Path, label: str) -> None:
    """`mkfs.btrfs` inspects all mounted images, and fails if one of them is just being released."""
    argv = "mkfs.btrfs", "--quiet", "--force", *MKFS_OPTIONS, "--label", label, path
    if all(exit_code(*argv) for _ in range(MKFS_RETRIES)):
        run(*argv)
