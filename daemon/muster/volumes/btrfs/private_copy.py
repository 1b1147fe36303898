"""Gives each `btrfs send` a subvolume that nobody else reads. All functions block.

The kernel drops the cached pages that it has sent. If such a page is a part of a large folio, it
fills that part with zeros first. Another reader of the same file can then get these zeros without
any error, be it a second `btrfs send` or an export (seen with Linux 7.3). The files of a further
snapshot share the blocks on the disk, but have their own cache.
"""

from __future__ import annotations

import contextlib
import fcntl
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import Final

from muster.volumes.btrfs import subvolumes

_PREFIX: Final = "sending-"


@contextlib.contextmanager
def private_copy(top: Path, snapshot: Path) -> Iterator[Path]:
    """A copy with the name and the uuid of the snapshot, so it gives the same stream. `top`: where
    the image is mounted. Errors: OSError."""
    with subvolumes.opened(top) as lock:
        fcntl.flock(lock, fcntl.LOCK_SH)
        folder = Path(tempfile.mkdtemp(prefix=_PREFIX, dir=top))
        try:
            subvolumes.snapshot_as_received(snapshot, folder / snapshot.name)
            yield folder / snapshot.name
        finally:
            _delete(folder)


def delete_abandoned_copies(top: Path) -> None:
    """Delete those of killed senders, unless a stream is being sent. Errors: OSError."""
    with subvolumes.opened(top) as lock:
        try:
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            return
        for folder in top.glob(f"{_PREFIX}*"):
            with contextlib.suppress(PermissionError):  # its `btrfs send` has not ended yet
                _delete(folder)


def _delete(folder: Path) -> None:
    for copy in folder.iterdir():
        subvolumes.delete(copy)
    folder.rmdir()
