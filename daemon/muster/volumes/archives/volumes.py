"""Replaces a volume of this host by an archive. All functions block."""

from __future__ import annotations

import os
from collections.abc import Collection, Iterable, Iterator, Sequence

from muster.volumes import replica
from muster.volumes.archives.unpack import unpack
from muster.volumes.channel import Directory, File, Record, Symlink
from muster.volumes.engines import ENGINES, stored
from muster.volumes.files import top_of
from muster.volumes.messages import Begin
from muster.volumes.metadata import VolumeMetadata, VolumeState
from muster_protocol.errors import LocalError


def replace_volume(
    metadata: VolumeMetadata, parts: Iterable[bytes], declared: Sequence[str], begin: Begin
) -> None:
    """Unpack an archive beside the volume. If it is complete, set the volume aside, and put the new
    files in its place. Errors: MusterError, OSError."""
    with metadata.locked(), stored(metadata, begin) as former:
        # If an image is in use, a start converts it.
        engine = former if former.name else ENGINES[begin.engine](metadata, begin)
        with engine.replacing(VolumeState()) as stages:
            records = unpack(engine.with_space(parts), declared, is_numeric=begin.is_numeric)
            replica.write(stages[0], _accepted(records, begin.users), stages[1:])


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
