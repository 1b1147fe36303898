"""The artifacts and the large code in a backup. It has those of all retained versions, so that a
restored cluster can roll back."""

from __future__ import annotations

import os
import time
from collections.abc import Callable, Collection
from functools import partial
from pathlib import Path
from typing import IO, TYPE_CHECKING

from muster.blobs.writeback import STEP_BYTES
from muster.client._durable import DurableBlobs
from muster.client.errors import Unsupported
from muster.control.cli.failover import repeated
from muster.scheduler.commands.archive_files import replacing
from muster.scheduler.commands.uploads import Upload, progress_bar, send_again
from muster.store.commands import manifest as m
from muster_protocol.errors import LocalError, MusterError
from muster_protocol.programs.artifacts import named_digests
from muster_protocol.programs.history import DECLARATIONS
from muster_protocol.programs.records import DECODERS, HISTORY, PROGRAMS, UNDO, Task
from muster_protocol.scheduler.stored import items

if TYPE_CHECKING:
    from muster.control.cli.context import Context
    from muster_protocol.store.registry import Registry


def in_cluster(context: Context) -> list[tuple[str, str]]:
    """The program and the digest of each blob that the cluster has a record of."""
    try:
        rows = repeated(context, context.client.admin.blobs).blobs
    except Unsupported:  # an earlier release has no blobs
        return []
    return [(row.program, row.sha256) for row in rows]


def in_store(state: Registry) -> dict[tuple[str, str], Task]:
    """The program and the digest of each blob that a saved store names, with a task that does."""
    versions = [
        (each.key, DECLARATIONS.decode(each.value).program) for each in items(state.read, HISTORY)
    ]
    for prefix in (UNDO, PROGRAMS):
        versions += [
            (each.key, DECODERS[prefix].decode(each.value)) for each in items(state.read, prefix)
        ]
    return {
        (key.split("/")[1], digest): each.task
        for key, each in versions
        for digest in each.task.blobs
    }


def save(
    context: Context, state: Registry, stage: Path
) -> tuple[dict[str, m.BlobPart], dict[str, str]]:
    """Write the blobs of a saved store. Returns `Manifest.blobs`, and entries for its `missing`."""
    parts: dict[str, m.BlobPart] = {}
    missing = {}
    for (name, digest), task in in_store(state).items():
        if digest in parts:  # another program has the same
            continue
        file = m.blob_file(digest)
        what = named_digests(task)[digest]
        holds = f"{name}: {what}"
        try:
            (stage / m.BLOBS).mkdir(exist_ok=True)
            with replacing(stage / file) as output, progress_bar(context, name, what) as progress:
                copy = partial(_copy, output, progress, task.blobs[digest])
                download = DurableBlobs(context.client).download
                size = repeated(context, partial(download, name, digest, copy))
        except (MusterError, OSError) as error:
            missing[file] = f"{holds}: {error}"
        else:
            missing.pop(file, None)
            parts[digest] = m.BlobPart(
                bytes=size, sha256=digest, node="", wall=time.time(), holds=holds
            )
    return parts, missing


def _copy(
    output: IO[bytes], progress: Callable[[str, int, int], None], size: int, blob: IO[bytes]
) -> int:
    output.seek(0)  # a download starts again if its host fails
    while chunk := blob.read(STEP_BYTES):
        output.write(chunk)
        os.fdatasync(output)  # the backup may share its disk with the journal
        progress("save", output.tell(), size)
    return output.truncate()


def upload_of(backup: Path, manifest: m.Manifest, task: Task, digest: str) -> Upload:
    """A saved blob of this task. Errors: LocalError if the backup lacks it."""
    what = named_digests(task)[digest]
    file = m.blob_file(digest)
    if (part := manifest.blobs.get(digest)) is None:
        raise LocalError(f"{backup} lacks {what} ({digest[:12]}): deploy it from its source")
    return Upload(what, digest, part.bytes, partial(m.verified, backup / file, part))


def restore(
    context: Context, backup: Path, manifest: m.Manifest, state: Registry, skip: Collection[str]
) -> None:
    """Send the blobs that a restored cluster names, but has no copy of. Errors: MusterError."""
    saved = in_store(state)
    for name, digest in in_cluster(context) if saved else ():
        if (name, digest) in saved and name not in skip:
            try:
                blob = upload_of(backup, manifest, saved[name, digest], digest)
            except LocalError as error:  # only the versions that need it have to wait
                context.terminal.note(f"{name}: {error}")
            else:
                send_again(context, name, [blob])
