"""The use of space and inodes on the disks of a host.

The file system of the state directory always counts. Others count, once each, if they are local and
mounted for writing: reading the use of a network's or a program's (FUSE) file system may hang.
The image of a volume does not count, because its program's problems report it, with the right fix.

With `ProtectHome=yes`, systemd hides a file system of its own at /home from the daemon.
"""

from __future__ import annotations

import os
from collections.abc import Iterable, Sequence

from muster.base.mounts import VOLUME_IMAGES, Mount


def disk_signs(paths: Iterable[str]) -> dict[str, float]:
    """Space and inodes in use, of the file systems that are mounted here."""
    signs = {}
    for path in paths:
        try:
            status = os.statvfs(path)
        except OSError:
            continue  # it was unmounted, or is hidden from the daemon
        used = status.f_blocks - status.f_bfree
        if capacity := used + status.f_bavail:  # without what is reserved for root
            signs[f"disk:{path}"] = used / capacity
        if status.f_files:  # btrfs has no limit
            signs[f"inodes:{path}"] = 1.0 - status.f_ffree / status.f_files
    return signs


def watched_paths(mounted: Sequence[Mount], state_dir: str) -> list[str]:
    """The file systems to watch (see above): one path for each."""
    by_path = {mount.path: mount for mount in mounted}  # a later mount hides an earlier one
    above = [path for path in by_path if f"{state_dir}/".startswith(path.rstrip("/") + "/")]
    state_mount = by_path.get(max(above, key=len, default=""))  # a chroot may show none

    def rank(mount: Mount) -> tuple[bool, bool, int, str]:
        """Prefer the mount of a whole file system: operators know that one. systemd and containers
        also mount single directories of it."""
        return not mount.is_whole, mount is not state_mount, len(mount.path), mount.path

    paths: dict[str, str] = {}
    for mount in sorted(by_path.values(), key=rank):
        if _is_local(mount) or (state_mount and _disk(mount) == _disk(state_mount)):
            paths.setdefault(_disk(mount), mount.path)
    return list(paths.values())


def _is_local(mount: Mount) -> bool:
    if f"{VOLUME_IMAGES}/" in mount.path:
        return False
    is_disk = mount.source.startswith("/dev/") or mount.kind == "zfs"
    return is_disk and mount.is_whole and mount.can_write and not mount.kind.startswith("fuse")


def _disk(mount: Mount) -> str:
    """A name that all mounts with the same free space share. Subvolumes of btrfs have different
    devices, and the file systems of a ZFS pool share its space."""
    if mount.kind == "zfs":
        return mount.source.partition("/")[0]
    return mount.source if mount.kind == "btrfs" else mount.device
