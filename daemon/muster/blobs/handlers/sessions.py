"""Connects clients with the blob server."""

from __future__ import annotations

from collections.abc import AsyncGenerator

from muster.blobs.service import BlobService
from muster.control.requests import Audit, Caller, Handlers, Takeover
from muster.store.access import StoreAccess
from muster.store.handlers.stored_records import require_feature
from muster_protocol.base import features
from muster_protocol.control.bases import DoneResult, NoParams


class BlobSessionHandlers(Handlers[StoreAccess]):
    """Answers `blobs.open`, on one node."""

    def __init__(self, node: StoreAccess, audit: Audit, blobs: BlobService) -> None:
        super().__init__(node, audit)
        self._blobs = blobs

    async def blobs_open(self, _params: NoParams, _caller: Caller) -> AsyncGenerator[Takeover]:
        await require_feature(self._node, features.BLOBS)
        await self._blobs.start()
        yield Takeover(DoneResult(message=""), self._blobs.serve_client)
