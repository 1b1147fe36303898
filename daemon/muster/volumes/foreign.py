"""Files that somebody else has written into a replica, such as a program over whose volume this
disk was mounted. Their ctime is later than `mark`, which follows each snapshot. Only those that a
repair destroys are copied aside, or each `chown` would cost a full copy. All functions block."""

from __future__ import annotations

import os
import stat
import time
from collections.abc import Callable, Collection, Iterator, Mapping
from typing import Final

from muster.volumes import replica
from muster.volumes.channel import Data, Gone, Record
from muster.volumes.files import Volume, pages, space_of, top_of
from muster.volumes.metadata import VolumeMetadata
from muster.volumes.reservation import upwards
from muster_protocol.errors import LocalError
from muster_protocol.programs.rules.storage import FOREIGN_SUFFIX

REPAIRS_MAX: Final = 10
"""So many repairs keep files. A process that goes on writing there must not fill the disk."""


def find(metadata: VolumeMetadata, on_step: Callable[[], None]) -> dict[bytes, os.stat_result]:
    """The foreign paths, and the folders above them. Errors: UsageError, OSError."""
    statuses = {}
    if (applied_ns := metadata.applied_ns()) and all(map(os.path.exists, metadata.directories)):
        for path, status, _ in Volume(*metadata.directories).walk():
            statuses[path] = status
            on_step()
    changed = (path for path, status in statuses.items() if status.st_ctime_ns > applied_ns)
    return {each: statuses[each] for path in changed for each in upwards(path)}


def keep(metadata: VolumeMetadata, paths: Collection[bytes], on_step: Callable[[], None]) -> None:
    """Copy the files at and below these paths aside. Until a snapshot is applied, further calls use
    the same folder. Errors: MusterError, OSError."""
    volume = Volume(*metadata.directories, is_numeric=True)
    statuses = {path: status for path, status, _ in volume.walk()} if paths else {}
    below = (path for path in statuses if any(each in paths for each in upwards(path)))
    files = {path: statuses[path] for path in below if not stat.S_ISDIR(statuses[path].st_mode)}
    if not files:
        return
    seconds, fraction = divmod(metadata.applied_ns(), 10**9)
    name = time.strftime(f"aside-%Y%m%d-%H%M%S.{fraction:09}", time.localtime(seconds))
    asides = [folder / (name + FOREIGN_SUFFIX) for folder in metadata.paths]
    changed = f"somebody has written files into the replica {metadata.directory}"
    repairs = len({*metadata.path.glob(f"*{FOREIGN_SUFFIX}"), asides[0]})
    fits = sum(map(space_of, files.values())) <= metadata.free_bytes()
    if _written_ns(files, statuses) <= metadata.applied_ns() and (repairs > 1 or not fits):
        return  # this looks like a nightly `chown -R`, which must neither fill nor stop the replica
    if repairs > REPAIRS_MAX:
        raise LocalError(f"{changed} again: stop what writes there, and delete those kept aside")
    if not fits:
        raise LocalError(f"{changed}, and there is no space to keep them aside")

    def records() -> Iterator[Record]:
        for path in sorted({each for file in files for each in upwards(file)}):
            if stat.S_ISREG(statuses[path].st_mode):
                yield Gone(path)  # an earlier copy
                for offset, page in pages(volume.host_path(path)):
                    yield Data(path, offset, bytes(page))
                    on_step()
            yield volume.record_of(path, statuses[path])

    for aside in asides:
        aside.mkdir(mode=0o700, exist_ok=True)
    replica.write(asides[0], records(), asides[1:], on_step)
    wall = max(each.st_ctime for each in files.values())
    for aside in asides:
        os.utime(aside, (wall, wall))


def _written_ns(files: Collection[bytes], statuses: Mapping[bytes, os.stat_result]) -> int:
    """The newest mtime of these files and their folders, which show a new file with an old one."""
    paths = (each for file in files for each in (*upwards(file), top_of(file)))
    return max(statuses[path].st_mtime_ns for path in paths)
