"""The request `store.limit`."""

from __future__ import annotations

from muster.control.requests import Caller, Handlers
from muster.store.access import StoreAccess
from muster.store.handlers.stored_records import StoredRecords, require_feature
from muster_protocol.base import features
from muster_protocol.control.store import LimitParams, LimitResult
from muster_protocol.errors import Refused, UsageError
from muster_protocol.limits import STORE_BYTES_MAX, STORE_LIMIT_BYTES_MAX
from muster_protocol.store import reserve
from muster_protocol.store.capacity import LIMIT, UNMIGRATED
from muster_protocol.store.commands import Measure, Measured
from muster_protocol.units import format_size


class LimitHandlers(Handlers[StoreAccess]):
    """Shows and changes the limit of the store."""

    async def store_limit(self, params: LimitParams, caller: Caller) -> LimitResult:
        await require_feature(self._node, features.PAGES, "a limit other than 256 MiB")
        records = StoredRecords(self._node)
        measured = await records.execute(Measure())
        assert isinstance(measured, Measured), "a read always succeeds"
        if (limit := params.limit_bytes) is None:
            return LimitResult(
                store_bytes=measured.store_bytes, limit_bytes=measured.store_bytes_max
            )
        if not STORE_BYTES_MAX <= limit <= STORE_LIMIT_BYTES_MAX:
            bounds = f"{format_size(STORE_BYTES_MAX)} and {format_size(STORE_LIMIT_BYTES_MAX)}"
            raise UsageError(f"the limit must be between {bounds}")
        if limit < measured.store_bytes_max and reserve.is_full(measured.store_bytes, limit):
            reason = f"the store has {format_size(measured.store_bytes)}, and would be full"
            raise Refused("conflict", f"{reason}: delete some data first")
        if await records.read(UNMIGRATED) is not None:
            reason = "a voter has no space to move the agents' data to its disk"
            raise Refused("conflict", f"{reason}: see muster status")
        self._audit.command(caller, "store limit", {"bytes": limit})
        await records.write(LIMIT, str(limit).encode())
        return LimitResult(store_bytes=measured.store_bytes, limit_bytes=limit)
