"""Control methods that list the retained snapshots of a volume, and restore one of them.

Retained snapshots travel to every replica, so both need only the host with the newest data.
"""

from __future__ import annotations

from collections.abc import AsyncGenerator
from typing import Final

from msgspec.structs import replace

from muster.backups.handlers.volumes import sources_of
from muster.backups.link import transfer
from muster.control.requests import Caller
from muster.scheduler.handlers.leader import POLL_INTERVAL_S, LeaderHandlers
from muster.scheduler.handlers.volume_status import allocation_of, require_volume
from muster.store.handlers.stored_records import StoredRecords
from muster_protocol.control import backups as b
from muster_protocol.control.programs import ProgramParams
from muster_protocol.errors import Refused
from muster_protocol.programs.records import DECODERS, PROGRAMS, Program, record_bytes
from muster_protocol.scheduler.overview import DataView, Overview
from muster_protocol.types import NodeId
from muster_protocol.volumes import archives as a

REPORT_TIMEOUT_S: Final = 10.0
"""A worker reports with its next renewal. After a second restore, its report may be the same."""


class SnapshotHandlers(LeaderHandlers):
    """Answers `muster data snapshots` and `muster data restore`, on one node."""

    async def volumes_snapshots(self, params: ProgramParams, _caller: Caller) -> b.SnapshotsResult:
        name = params.name
        overview = await self._inspected(name)
        program = overview.programs[name]
        allocation = allocation_of(overview, name)
        node = NodeId(allocation.node)
        if not allocation.session:
            node = sources_of(overview, name, self._node.names(), stale=True).nodes[0]
        request = a.ArchiveWanted("snapshots", name, program.version, program.task)
        async with transfer(self._node, node, request) as host:
            reply = await host.receive()
            while not isinstance(reply, a.Retained):
                reply = await host.receive()
        rows = [b.SnapshotRow(id=id_, wall=wall) for id_, wall in reply.walls.items()]
        rows.sort(key=lambda row: row.wall)
        return b.SnapshotsResult(name=name, node=host.host, snapshots=rows)

    async def volumes_restore(
        self, params: b.SnapshotRestoreParams, caller: Caller
    ) -> AsyncGenerator[b.SnapshotRestoreItem]:
        name = params.name
        overview = await self._inspected(name)
        _check_restorable(overview, name)
        program = overview.programs[name]
        newest = sources_of(overview, name, self._node.names(), stale=False)
        fields = {"program": name, "snapshot": params.snapshot, "path": params.path}
        self._audit.command(caller, "data restore", fields)
        request = a.ArchiveWanted("restore", name, program.version, program.task, newest.mark)
        request = replace(request, snapshot=params.snapshot, path=params.path)
        async with transfer(self._node, newest.nodes[0], request) as host:
            while not isinstance(reply := await host.receive(), a.Restored):
                yield b.SnapshotRestoreItem()
        await self._choose_host(name, program, host.host)
        await self._until_reported(name, newest.nodes[0], overview)
        yield b.SnapshotRestoreItem(node=host.host, aside=reply.aside, is_last=True)

    async def _inspected(self, name: str) -> Overview:
        """The leader's view, with what each host has. Errors: Refused without a btrfs volume."""
        overview = await self._overview()
        if overview.programs[require_volume(overview, name)].task.data_engine != "btrfs":
            reason = f"{name} retains no snapshots: that needs --data-engine btrfs and --data-keep"
            raise Refused("conflict", reason)
        return overview if allocation_of(overview, name).session else await self._explained(name)

    async def _until_reported(self, name: str, node: NodeId, before: Overview) -> None:
        """Wait until the leader knows of the edit, so that the user's next command sees it."""
        former = before.data[name].hosts[node]
        with self._clock.move_on_after(REPORT_TIMEOUT_S):
            while (await self._overview(name)).data.get(name, DataView()).hosts.get(node) == former:
                await self._clock.sleep(POLL_INTERVAL_S)

    async def _choose_host(self, name: str, stopped: Program, host: str) -> None:
        """Let the next start wait for this host. If that is down, a replica without the restored
        files would otherwise count as the newest. Errors: Refused."""
        records = StoredRecords(self._node)
        while entry := await records.read(PROGRAMS + name):
            program: Program = DECODERS[PROGRAMS].decode(entry.value)
            if program.version != stopped.version or program.data is None:
                break
            wall = max(self._clock.wall(), program.data.use_wall + 1)
            after = replace(program, data=replace(program.data, use=host, use_wall=wall))
            if await records.write(PROGRAMS + name, record_bytes(after), expected=entry.revision):
                return
        reason = f"{name} was started or changed meanwhile, so it may lack the restored files"
        raise Refused("conflict", f"{reason}: stop it, and repeat the restore")


def _check_restorable(overview: Overview, name: str) -> None:
    """Errors: Refused if the program could start, or a rollback could undo the restore."""
    rollout = overview.rollouts.get(name)
    if rollout is not None:
        is_on_trial = rollout.state == "trial" and rollout.is_new and rollout.good > 0
        if is_on_trial or rollout.is_gated:
            fix = f"let it run until its verdict, or run muster rollback {name}"
            raise Refused("conflict", f"a new version of {name} is on trial: {fix}")
    if overview.programs[name].is_wanted or allocation_of(overview, name).session:
        raise Refused("conflict", f"{name} is not stopped: muster stop {name}")
