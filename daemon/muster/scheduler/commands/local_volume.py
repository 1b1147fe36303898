"""Export and import on this host's own files, while a worker is too old to serve archives.

A package upgrade does not restart the worker, and earlier releases ran both commands this way. So
their scripts keep working meanwhile.
"""

from __future__ import annotations

import os
import time
from collections.abc import Generator
from pathlib import Path
from typing import TYPE_CHECKING, Final

from muster.scheduler.commands.volume_status import current_replicas
from muster.volumes.archives.pack import pack
from muster.volumes.files import Volume
from muster.volumes.files_engine import FilesEngine
from muster.volumes.messages import Begin
from muster.volumes.metadata import VolumeMetadata
from muster_protocol.control.backups import StreamItem
from muster_protocol.errors import LocalError
from muster_protocol.programs.records import NO_MARK

if TYPE_CHECKING:
    from muster.control.cli.context import Context
    from muster_protocol.control.programs import DataResult

POLL_INTERVAL_S: Final = 0.5


def local_volume(result: DataResult) -> VolumeMetadata | None:
    """The volume of one program on this host. None unless this is root, or the worker's user.
    Errors: LocalError, OSError."""
    (row,) = result.programs
    try:
        metadata = VolumeMetadata(*(Path(result.below + each) for each in row.directories))
        return (
            metadata if os.geteuid() == 0 or metadata.name.stat().st_uid == os.geteuid() else None
        )
    except (PermissionError, FileNotFoundError):
        return None


def local_export(
    context: Context, name: str, timeout_s: float, *, stale: bool
) -> Generator[StreamItem] | None:
    """The items of `volumes.export`, from this host's replica. None if it has none that this user
    may read. Errors: MusterError, OSError."""
    result = context.client.programs.volumes(name)
    deadline = time.monotonic() + timeout_s
    (row,) = result.programs
    metadata = local_volume(result)
    if metadata is None or result.here not in (host.node for host in current_replicas(row)):
        return None
    if row.node and not stale:
        context.client.programs.sync_volume(name, within_s=timeout_s)
        (row,) = context.client.programs.volumes(name).programs
    newest = (
        NO_MARK if stale else max((host.mark for host in current_replicas(row)), default=NO_MARK)
    )

    def items() -> Generator[StreamItem]:
        while row.node and metadata.read().mark < newest:  # another replica may have been faster
            if time.monotonic() > deadline:
                raise LocalError(f"this host gets no new snapshot of {name}: muster data {name}")
            time.sleep(POLL_INTERVAL_S)
        with FilesEngine(metadata, Begin()).reading(newest, None) as (_, wall):
            yield StreamItem(node=result.here, wall=wall)
            for part in pack(Volume(*metadata.directories), row.directories):
                yield StreamItem(data=part)
        yield StreamItem(is_last=True)

    return items()
