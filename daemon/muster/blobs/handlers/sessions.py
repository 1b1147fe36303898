"""Connects clients with the blob server."""

from __future__ import annotations

from collections.abc import AsyncGenerator

from muster.blobs.service import BlobService
from muster.control.requests import Audit, Caller, Handlers, Takeover
from muster.store.access import StoreAccess
from muster.store.handlers.stored_records import until_cluster_version
from muster_protocol.blobs.messages import BLOBS_SINCE
from muster_protocol.control.bases import DoneResult, NoParams
from muster_protocol.errors import Refused


class BlobSessionHandlers(Handlers[StoreAccess]):
    """Answers `blobs.open`, on one node."""

    def __init__(self, node: StoreAccess, audit: Audit, blobs: BlobService) -> None:
        super().__init__(node, audit)
        self._blobs = blobs

    async def blobs_open(self, _params: NoParams, _caller: Caller) -> AsyncGenerator[Takeover]:
        await until_cluster_version(self._node, BLOBS_SINCE)
        if (version := self._node.cluster_version()) < BLOBS_SINCE:
            reason = f"this needs cluster version {BLOBS_SINCE}, but the cluster uses {version}"
            raise Refused("unsupported", reason)
        await self._blobs.start()
        yield Takeover(DoneResult(message=""), self._blobs.serve_client)
