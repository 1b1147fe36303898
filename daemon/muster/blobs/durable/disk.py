"""Implements the port `Copies` with real files. Only work on their bytes starts the blob server."""

from __future__ import annotations

import shutil
from collections.abc import Callable, Mapping, Sequence
from typing import TYPE_CHECKING, TypeVar

from muster.blobs.durable.files import BlobFiles
from muster_protocol.blobs.durable.messages import Replicate, Verify
from muster_protocol.blobs.messages import Ready
from muster_protocol.errors import LocalError
from muster_protocol.limits import BLOB_RESERVE_BYTES

if TYPE_CHECKING:
    from muster.base.world import Offload
    from muster.blobs.service import BlobService
    from muster_protocol.blobs.durable.records import BlobFile
    from muster_protocol.types import NodeId

T = TypeVar("T")


class DiskCopies:
    def __init__(self, service: BlobService, offload: Offload) -> None:
        self._service = service
        self._offload = offload
        self._files = BlobFiles(service.directory)
        self._synced: Mapping[BlobFile, float] = {}

    async def intact(self) -> Mapping[BlobFile, float]:
        found = await self._run(self._files.intact)
        if found.keys() - self._synced.keys():  # the server may not have synced a new name yet
            await self._run(self._files.sync)
        self._synced = found
        return found

    async def damaged(self) -> Sequence[BlobFile]:
        return await self._run(self._files.damaged)

    async def free_bytes(self) -> int:
        path = self._files.directory
        usage = await self._run(lambda: shutil.disk_usage(path if path.exists() else path.parent))
        return max(0, usage.free - BLOB_RESERVE_BYTES)

    async def fetch(self, file: BlobFile, source: NodeId, progress: Callable[[int], None]) -> None:
        await self._service.request(Replicate(file, source), Ready, progress)

    async def verify(self, file: BlobFile) -> None:
        await self._service.request(Verify(file), Ready)

    async def remove(self, file: BlobFile) -> None:
        await self._run(lambda: self._files.remove(file))

    async def _run(self, work: Callable[[], T]) -> T:
        try:
            return await self._offload.run(work, kind="read")
        except OSError as error:
            raise LocalError(f"{self._files.directory}: {error.strerror}") from error
