"""Control methods that retain, list, read and restore the snapshots of a volume.

Retained snapshots travel to every replica, so readers need only the host with the newest data.
"""

from __future__ import annotations

from collections.abc import AsyncGenerator
from typing import Final, Literal

from msgspec.structs import asdict, replace

from muster.backups.handlers.volumes import sources_of
from muster.backups.link import transfer
from muster.control.requests import Caller
from muster.scheduler.handlers.leader import POLL_INTERVAL_S, LeaderHandlers
from muster.scheduler.handlers.volume_status import allocation_of, require_volume
from muster.store.handlers.stored_records import StoredRecords, until_cluster_version
from muster_protocol.base import features
from muster_protocol.control import backups as b
from muster_protocol.control.programs import ProgramParams
from muster_protocol.errors import Refused
from muster_protocol.programs.records import DECODERS, PROGRAMS, Program, record_bytes
from muster_protocol.scheduler.export_source import Sources
from muster_protocol.scheduler.overview import DataView, Overview, is_gated
from muster_protocol.types import NodeId
from muster_protocol.volumes import archives as a

REPORT_TIMEOUT_S: Final = 10.0
"""A worker reports with its next renewal. After a second restore, its report may be the same."""

RETAIN_RETRIES: Final = 2
RETRY_INTERVAL_S: Final = 2.0
"""A start of the program ends a request for a snapshot, and the next one finds it running."""


class SnapshotHandlers(LeaderHandlers):
    """Answers the requests about retained snapshots, on one node."""

    async def volumes_snapshots(self, params: ProgramParams, _caller: Caller) -> b.SnapshotsResult:
        name = params.name
        overview = await self._inspected(name)
        program = overview.programs[name]
        request = a.ArchiveWanted("snapshots", name, program.version, program.task)
        host, rows = await self._retained(self._holders(overview, name).nodes[0], request)
        return b.SnapshotsResult(name=name, node=host, snapshots=rows)

    async def volumes_retain(
        self, params: ProgramParams, caller: Caller
    ) -> b.SnapshotRetainedResult:
        await until_cluster_version(self._node, features.SNAPSHOT_FILES)
        self._audit.command(caller, "data snapshot", {"program": params.name})
        retries = RETAIN_RETRIES
        while True:
            try:
                return await self._retain(params.name)
            except Refused as error:
                if error.reason != "failed":
                    raise
                if not retries:
                    reason = f"no snapshot of {params.name} is confirmed, and it is safe to retry"
                    raise Refused("failed", f"{reason}: {error}") from error
            retries -= 1
            await self._clock.sleep(RETRY_INTERVAL_S)

    async def _retain(self, name: str) -> b.SnapshotRetainedResult:
        overview = await self._inspected(name)
        if is_gated(overview, name):
            reason = f"a new version of {name} is on trial, and a rollback would discard its data"
            raise Refused("conflict", f"{reason}: wait for its verdict")
        program = overview.programs[name]
        holders = self._holders(overview, name, stale=False)
        request = a.ArchiveWanted("retain", name, program.version, program.task, holders.mark)
        # A stopped program replicates nothing, and may start on any of these hosts.
        replies = [await self._retained(node, request) for node in holders.nodes]
        _, (row,) = replies[0]
        return b.SnapshotRetainedResult(
            name=name, nodes=[host for host, _ in replies], snapshot=row
        )

    async def volumes_files(
        self, params: b.SnapshotPathParams, caller: Caller
    ) -> AsyncGenerator[b.SnapshotFilesItem]:
        node, request = await self._path_request("list", params)
        self._audit.command(caller, "data ls", _audited(params))
        async with transfer(self._node, node, request) as host:
            while not isinstance(reply := await host.receive(), a.Finished):
                files = reply.files if isinstance(reply, a.Listed) else []
                yield b.SnapshotFilesItem(
                    files=[b.SnapshotFileRow(**asdict(each)) for each in files]
                )
        yield b.SnapshotFilesItem(is_last=True)

    async def volumes_read(
        self, params: b.SnapshotPathParams, caller: Caller
    ) -> AsyncGenerator[b.StreamItem]:
        node, request = await self._path_request("read", params)
        self._audit.command(caller, "data cp", _audited(params))
        async with transfer(self._node, node, request) as host:
            while not isinstance(reply := await host.receive(), a.Finished):
                if isinstance(reply, a.Piece):
                    yield b.StreamItem(data=reply.data)
        yield b.StreamItem(is_last=True)

    async def _path_request(
        self, kind: Literal["list", "read"], params: b.SnapshotPathParams
    ) -> tuple[NodeId, a.ArchiveWanted]:
        """The host to ask, and the request for it. Errors: Refused."""
        await until_cluster_version(self._node, features.SNAPSHOT_FILES)
        overview = await self._inspected(params.name)
        program = overview.programs[params.name]
        request = a.ArchiveWanted(kind, params.name, program.version, program.task)
        request = replace(request, snapshot=params.snapshot, path=params.path)
        return self._holders(overview, params.name).nodes[0], request

    def _holders(self, overview: Overview, name: str, *, stale: bool = True) -> Sources:
        """The host of a running program, or else those with its newest data. Errors: Refused."""
        allocation = allocation_of(overview, name)
        if allocation.session:
            return Sources((NodeId(allocation.node),))
        return sources_of(overview, name, self._node.names(), stale=stale)

    async def _retained(
        self, node: NodeId, request: a.ArchiveWanted
    ) -> tuple[str, list[b.SnapshotRow]]:
        """The name of a host, and the snapshots in its reply, the oldest first. Errors: Refused."""
        async with transfer(self._node, node, request) as host:
            reply = await host.receive()
            while not isinstance(reply, a.Retained):
                reply = await host.receive()
        rows = [
            b.SnapshotRow(id=id_, wall=wall, reasons=reply.reasons.get(id_, ["hourly"]))
            for id_, wall in reply.walls.items()
        ]
        return host.host, sorted(rows, key=lambda row: row.wall)

    async def volumes_restore(
        self, params: b.SnapshotRestoreParams, caller: Caller
    ) -> AsyncGenerator[b.SnapshotRestoreItem]:
        name = params.name
        overview = await self._inspected(name)
        _check_restorable(overview, name)
        program = overview.programs[name]
        newest = sources_of(overview, name, self._node.names(), stale=False)
        self._audit.command(caller, "data restore", _audited(params))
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
            reason = f"{name} retains no snapshots: that needs --data-engine btrfs"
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


def _audited(params: b.SnapshotPathParams | b.SnapshotRestoreParams) -> dict[str, str]:
    return {"program": params.name, "snapshot": params.snapshot, "path": params.path}


def _check_restorable(overview: Overview, name: str) -> None:
    """Errors: Refused if the program could start, or a rollback could undo the restore."""
    rollout = overview.rollouts.get(name)
    if rollout is not None:
        is_on_trial = rollout.state == "trial" and rollout.is_new and rollout.good > 0
        if is_on_trial or rollout.is_gated:
            undo = f"run muster rollback {name}, which may discard what it has written"
            fix = f"let it run until its verdict, or {undo}"
            raise Refused("conflict", f"a new version of {name} is on trial: {fix}")
    if overview.programs[name].is_wanted or allocation_of(overview, name).session:
        raise Refused("conflict", f"{name} is not stopped: muster stop {name}")
