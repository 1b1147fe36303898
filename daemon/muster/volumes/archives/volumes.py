"""Exports a volume of this host, or replaces it by an archive. All functions block."""

from __future__ import annotations

import contextlib
import os
import time
from collections.abc import Collection, Iterable, Iterator, Sequence

from muster.base.atomic_files import sync_directory
from muster.volumes import replica
from muster.volumes.archives.unpack import unpack
from muster.volumes.channel import Directory, File, Record, Symlink
from muster.volumes.files import top_of
from muster.volumes.messages import Begin
from muster.volumes.metadata import VolumeMetadata, VolumeState
from muster_protocol.errors import LocalError, StorageCorrupt
from muster_protocol.programs.records import VolumeVersion


@contextlib.contextmanager
def snapshot(metadata: VolumeMetadata, at_least: VolumeVersion) -> Iterator[float]:
    """In this block, the files are one consistent snapshot, and no later one reaches them. Yields
    its time, which is now if the program ran here last.

    Errors: LocalError if this host has no such snapshot, OSError.
    """
    if metadata.present() is None:
        raise LocalError(f"it has no complete replica in {metadata.directory}")
    with metadata.opened(), metadata.files_locked():
        # A journal may come at any time, so the files may be newer than this.
        state = metadata.read()
        replica.apply(metadata)
        report = metadata.inspect()
        if report.is_changed:
            raise LocalError(f"somebody has changed its replica in {metadata.directory}")
        if not report.exists or min(state.mark, report.mark) < at_least:
            raise LocalError(f"its replica in {metadata.directory} is not the newest one")
        seal = metadata.seal()
        is_sealed = seal and seal.edits == report.edits and metadata.stored().more == metadata.more
        if seal and is_sealed and not seal.holds(metadata.directories):
            raise LocalError(
                f"{metadata.directory} has changed without a time stamp: check that disk"
            )
        yield state.wall or time.time()


def replace_volume(
    metadata: VolumeMetadata, parts: Iterable[bytes], declared: Sequence[str], begin: Begin
) -> None:
    """Unpack an archive beside the volume. If it is complete, set the volume aside, and put the new
    files in its place. Errors: MusterError, OSError."""
    with metadata.staged() as stages:
        records = unpack(parts, declared, is_numeric=begin.is_numeric)
        replica.write(stages[0], _accepted(records, begin.users), stages[1:])
        with contextlib.suppress(StorageCorrupt):  # a damaged replica is a reason to import
            replica.replay_journal(metadata)
        metadata.set_aside()
        (metadata.path / "journal").unlink(missing_ok=True)
        metadata.write(VolumeState(is_complete=False))  # until all directories are there
        for stage, directory in zip(stages, metadata.directories, strict=True):
            stage.rename(directory)
            sync_directory(directory.parent)
        metadata.write(VolumeState())


def _accepted(records: Iterable[Record], users: Collection[str]) -> Iterator[Record]:
    """The same records. `users`: see `Begin`. Errors: LocalError for the file of another user."""
    for record in records:
        is_checked = users and os.geteuid() == 0
        if is_checked and isinstance(record, Directory | File | Symlink):
            user = record.meta.user
            path = os.fsdecode(record.path)
            # Packages leave the top directory to root.
            is_top = record.path == top_of(record.path) and user == "root"
            if user not in users and not is_top:
                reason = f"it takes no files of user {user}, who owns {path!r} in the archive"
                raise LocalError(f"{reason}: add {user} to [worker] users")
        yield record
