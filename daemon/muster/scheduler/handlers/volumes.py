"""Control methods that show volumes, and wait for their replicas."""

from __future__ import annotations

from muster.control.requests import Caller
from muster.scheduler.handlers.leader import POLL_INTERVAL_S, LeaderHandlers
from muster.scheduler.handlers.volume_status import (
    allocation_of,
    data_row,
    is_replicated,
    is_verified,
    require_volume,
    synced_message,
    verified_message,
)
from muster_protocol.control import programs as p
from muster_protocol.control.bases import DoneResult


class DataHandlers(LeaderHandlers):
    """Answers `muster data`, on one node."""

    async def programs_data(self, params: p.DataParams, _caller: Caller) -> p.DataResult:
        names = self._node.names()
        overview = await self._overview()
        selected = [
            name for name, program in sorted(overview.programs.items()) if program.task.data
        ]
        if params.name:
            selected = [require_volume(overview, params.name)]
        return p.DataResult(
            programs=[data_row(overview, name, names) for name in selected],
            here=names.get(self._node.me, ""),
            below=self._node.config.worker.data_below,
        )

    async def programs_sync(self, params: p.ProgramParams, _caller: Caller) -> DoneResult:
        began = self._clock.now()
        overview = await self._overview(sync=params.name)
        name = require_volume(overview, params.name)
        if not allocation_of(overview, name).session:  # somebody may have edited it since
            overview = await self._explained(name)
        while not is_replicated(overview, name, waited_s=self._clock.now() - began):
            await self._clock.sleep(POLL_INTERVAL_S)
            is_known = overview.data[name].asked  # not by a new leader
            overview = await self._overview(sync="" if is_known else name)
        return DoneResult(message=synced_message(overview, name))

    async def programs_verify(self, params: p.ProgramParams, _caller: Caller) -> DoneResult:
        name = params.name
        began = self._clock.now()
        first = await self._overview(sync=name, verify=True)
        overview = first
        require_volume(overview, name)
        while not is_verified(overview, name, waited_s=self._clock.now() - began):
            await self._clock.sleep(POLL_INTERVAL_S)
            is_known = overview.data[name].verify  # not by a new leader, nor for a new instance
            overview = await self._overview(sync="" if is_known else name, verify=True)
        return DoneResult(message=verified_message(first, overview, name, self._node.names()))
