"""The directories in which this host has unpacked artifacts and large code.

    blobs/UID-DIGEST-NAME/files/    one blob of the program NAME, for the user UID
    blobs/UID-DIGEST-NAME/checksums of these files; its time is that of their last check
    blobs/UID-DIGEST-NAME/layers    in place of both: Podman has a pushed image with these layers
    blobs/.ANYTHING/                one that is being written or deleted, or the copy of one process

They are beside the environments. Only the user can enter the outer directory. The files
belong to the worker, so the user cannot change them. A directory gets its name
once it is verified and synced, and the worker then only replaces damaged files.
"""

from __future__ import annotations

import contextlib
import errno
import glob
import os
import re
import shutil
from collections.abc import Iterator
from pathlib import Path
from typing import Final

import msgspec

from muster_protocol.limits import BLOB_RESERVE_BYTES

BLOBS: Final = "blobs"
FILES: Final = "files"
CHECKSUMS: Final = "checksums"
LAYERS: Final = "layers"

PUSHED: Final = "localhost/muster-pushed/"
"""The beginning of the tags of pushed images."""

_NAME: Final = re.compile(r"(\d+)-([0-9a-f]{64})-(.+)")


class BlobDirectory(msgspec.Struct, frozen=True):
    """One blob of the program `owner`, for one user. `root`: the directory of the environments."""

    root: Path
    uid: int
    digest: str
    owner: str

    @property
    def path(self) -> Path:
        return self.root / BLOBS / f"{self.uid}-{self.digest}-{self.owner}"

    @property
    def files(self) -> Path:
        return self.path / FILES

    @property
    def tag(self) -> str:
        """For a pushed image: the name that protects it from `podman image prune`. Each program has
        its own, so Podman deletes a shared image with the last one."""
        return f"{PUSHED}{self.digest}:{self.owner.replace('@', '_at_')}"

    def is_image(self) -> bool:
        """Whether it stands for a pushed image. Blocks."""
        return self.uid == os.geteuid() and os.path.lexists(self.path / LAYERS)

    def verified_wall(self) -> float:
        """When its files were unpacked, or last found intact. Blocks. Errors: OSError."""
        checksums = self.path / CHECKSUMS
        return (checksums if checksums.exists() else self.path).stat().st_mtime

    def is_newest(self) -> bool:
        """Whether no blob of its program has later times. Blocks. Errors: OSError."""
        own = (each.files for each in listed(self.root) if each.owner == self.owner)
        times = (path.stat().st_mtime for path in own if path.exists())
        return self.files.stat().st_mtime >= max(times, default=0.0)

    def touch(self, wall: float) -> None:
        """Give all its files this modification time. Blocks. Errors: OSError."""
        with owned(self.files) as files:
            for folder, _, names in os.walk(files, topdown=False):
                for name in names:
                    os.utime(Path(folder, name), (wall, wall), follow_symlinks=False)
                os.utime(folder, (wall, wall))

    def new_stage(self) -> Path:
        """An unused path, for the time in which it is incomplete."""
        return self.root / BLOBS / f".{os.urandom(8).hex()}"


@contextlib.contextmanager
def owned(path: Path) -> Iterator[Path]:
    """A path to an entry of a blob's directory that nobody can redirect. Without ACLs, the user
    owns that directory. Blocks. Errors: OSError, also if the user has replaced the entry."""
    descriptor = os.open(path, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK)
    try:
        if os.fstat(descriptor).st_uid != os.geteuid():
            raise PermissionError(errno.EPERM, "it does not belong to the worker", str(path))
        yield Path(f"/proc/self/fd/{descriptor}")
    finally:
        os.close(descriptor)


def _names(root: Path, pattern: str) -> list[str]:
    """Unlike `Path.glob`, this never fails. A bad disk must fail the fetches, not the worker."""
    return sorted(glob.glob(pattern, root_dir=root / BLOBS))  # noqa: PTH207 (it never fails)


def stages(root: Path) -> list[Path]:
    """All incomplete directories. Blocks."""
    return [root / BLOBS / name for name in _names(root, ".*")]


def space_without(directories: list[BlobDirectory]) -> int:
    """The bytes that a blob could take if these were deleted. Blocks. Errors: OSError."""
    blocks = sum(path.lstat().st_blocks for each in directories for path in each.path.rglob("*"))
    return shutil.disk_usage(directories[0].root).free + 512 * blocks - BLOB_RESERVE_BYTES


def listed(root: Path) -> list[BlobDirectory]:
    """All complete directories. Blocks."""
    names = (_NAME.fullmatch(name) for name in _names(root, "*"))
    return [BlobDirectory(root, int(name[1]), name[2], name[3]) for name in names if name]
