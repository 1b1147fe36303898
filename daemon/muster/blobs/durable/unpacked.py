"""Asks this host's worker to verify the files that it has unpacked, which only it can read."""

from __future__ import annotations

import trio

from muster.base.net.frames import FrameStream
from muster.blobs.durable.ports import DurableContext
from muster_protocol.base.wire.framing import encode
from muster_protocol.blobs.durable.records import BLOB_RECORDS, BlobFile, blob_key
from muster_protocol.errors import LocalError
from muster_protocol.limits import FRAME_BYTES_MAX
from muster_protocol.worker.messages import FILES_VERIFIED, FilesVerified, VerifyFiles, WorkerHello


async def verify_unpacked(node: DurableContext, owner: str) -> list[BlobFile]:
    """The blobs of this owner whose files have failed the check. Errors: MusterError."""
    failed = (await ask_worker(node, VerifyFiles(owner))).failed
    entries = [await node.stored_records().read(blob_key(*each)) for each in failed]
    return [BLOB_RECORDS.decode(entry.value).file for entry in entries if entry is not None]


async def ask_worker(node: DurableContext, request: VerifyFiles) -> FilesVerified:
    """The worker's reply; an empty one without a worker. Errors: MusterError."""
    try:
        connection = await node.world.network.dial_here(node.config.worker.socket)
    except OSError:  # this host runs no programs
        return FilesVerified(())
    worker = FrameStream(connection, bytes_max=FRAME_BYTES_MAX)
    try:
        await worker.send(encode(WorkerHello("files")))
        await worker.send(encode(request))
        reply = await worker.receive()
    except trio.BrokenResourceError:
        reply = b""
    finally:
        await worker.aclose()
    if not reply:
        raise LocalError("muster-worker has ended, or is too old to verify unpacked files")
    return FILES_VERIFIED.decode(reply)
