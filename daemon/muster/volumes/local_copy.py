"""Copies a directory on this host in several passes, and verifies the copy. All functions block.

A pass skips the files that an earlier one has verified, unless their stamps have changed on either
side. It may be killed at any point. The copy keeps the same metadata as a replica does.
"""

from __future__ import annotations

import errno
import os
import stat
from collections.abc import Callable, Container, Iterator
from pathlib import Path, PurePosixPath
from typing import Final

from muster.volumes import folders, replica
from muster.volumes.channel import Data, File, Gone, Link, Other, Record
from muster.volumes.files import TOP, VANISHED, Volume, pages, space_of, walk
from muster.volumes.manifest import Manifest, Stamp, difference
from muster.volumes.messages import printable
from muster_protocol.errors import LocalError

Verified = dict[bytes, tuple[Stamp, Stamp]]
"""By path: the stamps with which a file and its copy were equal."""

_EQUAL: Final = b"verified"
"""Stands for the manifest's entry of such a file, on both sides."""

_REPLACED: Final = (*VANISHED, errno.EISDIR, errno.EINVAL, errno.ENXIO, errno.ESPIPE)
"""The errors for a path that has gone, or has got another type, since it was listed."""


class CopyPass:
    """Creating one lists both directories. Errors of all methods: MusterError, OSError."""

    def __init__(self, source: Path, copy: Path, verified: Verified, *, is_live: bool) -> None:
        """`is_live`: a program may change the source meanwhile."""
        self._source = source
        self._copy = copy
        self._is_live = is_live
        self._volume = Volume(source, is_numeric=True)
        self._pending = {path: (status, first) for path, status, first in self._volume.walk()}
        self._kept: Verified = {}
        self._outdated: list[bytes] = []
        freed_bytes = 0
        for path, copied in walk(os.fsencode(copy)):
            status, first = self._pending.get(path, (None, b""))
            if status and first == path and verified.get(path) == (_stamp(status), _stamp(copied)):
                self._kept[path] = verified[path]
                del self._pending[path]
            elif not (status and stat.S_ISDIR(status.st_mode) and stat.S_ISDIR(copied.st_mode)):
                self._outdated.append(path)
                freed_bytes += space_of(copied) // copied.st_nlink
        self.size_bytes = sum(space_of(status) for _, status in self._files())
        """The amount that this pass copies."""
        self.growth_bytes = self.size_bytes - freed_bytes

    def _files(self) -> Iterator[tuple[bytes, os.stat_result]]:
        for path, (status, first) in self._pending.items():
            if path == first and stat.S_ISREG(status.st_mode):
                yield path, status

    def copy(self, on_bytes: Callable[[int], None]) -> None:
        replica.write(self._copy, self._records(on_bytes))

    def _records(self, on_bytes: Callable[[int], None]) -> Iterator[Record]:
        yield from map(Gone, reversed(self._outdated))
        failed = set[bytes]()
        for path, (status, first) in self._pending.items():
            if first in failed or (path.rpartition(b"/")[0] or TOP) in failed:
                failed.add(path)
                continue
            try:
                record = self._volume.record_of(path, status)
                if isinstance(record, File) and first == path:
                    yield from self._contents(path, on_bytes)
                if not isinstance(record, Other):
                    yield record if first == path else Link(path, first)
            except OSError as error:
                if not self._is_live or error.errno not in _REPLACED:
                    raise
                failed.add(path)  # the next pass finds what is there then

    def _contents(self, path: bytes, on_bytes: Callable[[int], None]) -> Iterator[Record]:
        """No link is followed, because the program could lead root to the files of others."""
        parent, _, name = path.rpartition(b"/")
        with folders.opened(self._source, PurePosixPath(os.fsdecode(parent))) as folder:
            for offset, page in pages(b"/proc/self/fd/%d/%b" % (folder, name)):
                if page:
                    yield Data(path, offset, bytes(page))
                    on_bytes(len(page))

    def verify(self, on_progress: Callable[[], None], mapped: Container[int] = ()) -> Verified:
        """Compare all names, and the contents of the copied files. `mapped`: the inodes that may
        change without a new stamp. Errors: LocalError if a source that is not live differs."""
        stamps: dict[bytes, Stamp] = {}
        old = Manifest(
            [self._source],
            is_numeric=True,
            reuse={path: (stamp, _EQUAL) for path, (stamp, _) in self._kept.items()},
        )
        new = Manifest(
            [self._copy],
            is_numeric=True,
            reuse={path: (stamp, _EQUAL) for path, (_, stamp) in self._kept.items()},
            on_path=lambda path, status: stamps.update({path: _stamp(status)}),
        )
        for manifest in (old, new):
            for _ in manifest.steps(is_live=self._is_live):
                on_progress()
        unequal = set(difference(old.entries, new.entries).data)
        if unequal and not self._is_live:
            raise LocalError(f"the copy of {printable(min(unequal))} differs from the original")
        return self._kept | {
            path: (_stamp(status), stamps[path])
            for path, status in self._files()
            # Each pass links the further names of a file again, which changes its stamp.
            if status.st_nlink == 1 and status.st_ino not in mapped
            if path in new.entries and path not in unequal
        }


def _stamp(status: os.stat_result) -> Stamp:
    return status.st_ino, status.st_size, status.st_mtime_ns, status.st_ctime_ns
