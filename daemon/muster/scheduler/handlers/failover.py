"""Control methods that list the leases of hosts, and pause and resume failover."""

from __future__ import annotations

from muster.control.requests import Caller
from muster.scheduler.handlers.leader import LeaderHandlers
from muster.store.handlers.stored_records import StoredRecords, require_feature
from muster_protocol.base import features
from muster_protocol.control.bases import DoneResult, NoParams
from muster_protocol.control.failover import FailoverResult, HostLeaseRow, PauseParams, PauseRow
from muster_protocol.errors import Refused
from muster_protocol.programs.records import PAUSE, Pause, record_bytes
from muster_protocol.programs.terms import Keepers
from muster_protocol.scheduler.lease_status import contact_of, why_unconfirmed
from muster_protocol.scheduler.overview import LeaseView, Overview
from muster_protocol.units import rounded_duration


class FailoverHandlers(LeaderHandlers):
    """Answers the requests of `muster failover`, on one node."""

    async def failover(self, _params: NoParams, _caller: Caller) -> FailoverResult:
        overview = await self._overview()
        if overview.hosts and not overview.leases:
            raise Refused("unsupported", "the leader has an older release, which lists no leases")
        pause = None
        if overview.pause is not None:
            record = overview.pause.record
            left_s = record.left_s(self._clock.wall())
            pause = PauseRow(until=record.until, left_s=left_s, by=record.by)
        rows = [self._row(overview, lease) for lease in overview.leases]
        return FailoverResult(pause=pause, hosts=sorted(rows, key=lambda row: row.name))

    def _row(self, overview: Overview, lease: LeaseView) -> HostLeaseRow:
        names = self._node.names()

        def named(keepers: Keepers) -> list[str]:
            return sorted(names.get(each.node, each.node[:8]) for each in keepers)

        # Only the worker knows of a short lease without keepers.
        reported = (host.failover.timeout_s for host in overview.hosts if host.node == lease.node)
        stored_s = lease.terms.timeout_s
        return HostLeaseRow(
            name=names.get(lease.node, lease.node[:8]),
            contact=contact_of(lease).value,
            keepers=named(lease.terms.keepers),
            unreached=named(lease.report.silent if lease.report is not None else ()),
            timeout_s=stored_s if lease.terms.keepers else next(reported, stored_s),
            is_paused=bool(lease.terms.pause),
            unconfirmed=why_unconfirmed(overview, lease),
            is_old_worker=lease.is_old_worker,
        )

    async def failover_pause(self, params: PauseParams, caller: Caller) -> DoneResult:
        if (await self._overview()).is_held:
            raise Refused("conflict", "all programs are on hold, so nothing fails over")
        await require_feature(self._node, features.KEEPERS, "a pause of failover")
        duration = rounded_duration(params.for_s)
        self._audit.command(caller, "failover pause", {"for": duration})
        until = self._clock.wall() + params.for_s
        pause = Pause(until=until, duration_s=params.for_s, by=caller.who)
        await StoredRecords(self._node).write(PAUSE, record_bytes(pause))
        return DoneResult(message=f"the hosts are asked to pause failover for {duration}")

    async def failover_resume(self, _params: NoParams, caller: Caller) -> DoneResult:
        self._audit.command(caller, "failover resume", {})
        if not await StoredRecords(self._node).write(PAUSE, None):
            return DoneResult(message="failover was not paused")
        return DoneResult(message="the hosts are asked to resume failover")
