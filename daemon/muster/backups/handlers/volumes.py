"""Control methods that export and import the volume of a program, on whichever host it is.

The control protocol has no stream towards the daemon. So an import is a stream of replies that
keeps the transfer open, and requests that bring its pieces. If the client ends, so does the stream.
"""

from __future__ import annotations

from collections.abc import AsyncGenerator, Mapping
from typing import TYPE_CHECKING

import msgspec
import trio

from muster.backups.link import Transfer, transfer
from muster.control.requests import Caller, Handlers
from muster.scheduler.handlers.leader import OVERVIEW_TIMEOUT_S
from muster.scheduler.handlers.ports import ProgramHandlerContext
from muster.scheduler.handlers.program_rows import worker_link_of
from muster.scheduler.handlers.volume_status import allocation_of, refuse_new_version
from muster.scheduler.handlers.volumes import DataHandlers
from muster_protocol.control import backups as b
from muster_protocol.control.bases import DoneResult
from muster_protocol.control.programs import ProgramParams
from muster_protocol.errors import Refused, UsageError
from muster_protocol.membership.member import resolve_member
from muster_protocol.programs.records import DataRules
from muster_protocol.scheduler.export_source import Sources, sources
from muster_protocol.scheduler.overview import DataView, Overview, is_gated
from muster_protocol.types import NodeId
from muster_protocol.volumes import archives as a

if TYPE_CHECKING:
    from muster.control.requests import Audit
    from muster.scheduler.handlers.programs import ProgramHandlers


class _Upload(msgspec.Struct):
    """An import that is under way. `offset`: the bytes received so far."""

    host: Transfer
    offset: int = 0
    is_complete: bool = False


class VolumeHandlers(Handlers[ProgramHandlerContext]):
    """Answers requests about the archives of volumes, on one node."""

    def __init__(
        self, node: ProgramHandlerContext, audit: Audit, programs: ProgramHandlers
    ) -> None:
        super().__init__(node, audit)
        self._programs = programs
        self._uploads: dict[str, _Upload] = {}

    async def _overview(self, name: str) -> Overview:
        """Errors: Refused("not-found") if no such program has a volume."""
        overview = await worker_link_of(self._node).overview(
            deadline=self._clock.now() + OVERVIEW_TIMEOUT_S
        )
        if name not in overview.programs or not overview.programs[name].task.data:
            raise Refused("not-found", f"there is no program {name!r} with data")
        return overview

    # --- export -------------------------------------------------------------------------------

    async def volumes_export(
        self, params: b.ExportParams, caller: Caller
    ) -> AsyncGenerator[b.StreamItem]:
        overview, up_to_date = await self._synced_sources(params, caller)
        name = params.name
        program = overview.programs[params.name]
        self._audit.command(caller, "data export", {"program": name})
        request = a.ArchiveWanted("export", name, program.version, program.task, up_to_date.mark)
        failures = []
        has_begun = False
        for node in up_to_date.nodes:
            try:
                async with transfer(self._node, node, request) as host:
                    while not isinstance(message := await host.receive(), a.Finished):
                        if isinstance(message, a.Began):
                            has_begun = True
                            yield b.StreamItem(node=host.host, wall=message.wall)
                        elif isinstance(message, a.Piece):
                            yield b.StreamItem(data=message.data)
            except Refused as error:
                if has_begun:
                    raise
                failures.append(str(error))
            else:
                yield b.StreamItem(is_last=True)
                return
        raise Refused("failed", "; ".join(failures))

    async def _synced_sources(
        self, params: b.ExportParams, caller: Caller
    ) -> tuple[Overview, Sources]:
        """The leader's view, and the hosts that have all that the program has written until now."""
        name = params.name
        with self._clock.move_on_after(params.within_s):
            while True:
                overview = await self._overview(name)
                allocation = allocation_of(overview, name)
                is_alone = False
                if not allocation.session:  # the hosts inspect their volumes again
                    await self._programs.programs_explain(ProgramParams(name=name), caller)
                elif not params.stale:
                    is_alone = not await self._sync(overview, name, caller)
                overview = await self._overview(name)
                # Else it has started or ended meanwhile.
                if allocation_of(overview, name) == allocation:
                    if is_alone:
                        return overview, Sources((NodeId(allocation.node),))
                    names = self._node.names()
                    return overview, sources_of(overview, name, names, stale=params.stale)
        reason = f"no replica has got a new snapshot of {name} within {params.within_s:g} s"
        raise Refused("timed-out", f"{reason}: muster data {name}")

    async def _sync(self, overview: Overview, name: str, caller: Caller) -> bool:
        """Send a new snapshot of a running program to a replica. False if it has none in reach.
        Errors: Refused if its snapshots fail."""
        program = overview.programs[name]
        has_one_host = len(program.on or overview.hosts) == 1
        if has_one_host or not (program.data or DataRules()).copies:
            return False
        if is_gated(overview, name):
            return True  # the kept snapshot has all that clients have written
        try:
            methods = DataHandlers(self._node, self._audit)
            await methods.programs_sync(ProgramParams(name=name), caller)
        except Refused:
            overview = await self._overview(name)
            if is_gated(overview, name):
                return True
            hosts = overview.data.get(name, DataView()).hosts
            here = hosts.get(NodeId(allocation_of(overview, name).node))
            if here is None or here.problem:
                raise
            return False  # their hosts are down, or none is fit for one
        return True

    # --- import -------------------------------------------------------------------------------

    async def volumes_import(
        self, params: b.ImportParams, caller: Caller
    ) -> AsyncGenerator[b.StreamItem]:
        name = params.name
        overview = await self._overview(params.name)
        if allocation_of(overview, name).session and not overview.is_held:
            raise Refused("conflict", f"{name} runs: muster stop {name}")
        if not overview.is_held:
            refuse_new_version(overview, name)
        program = overview.programs[name]
        node = resolve_member(self._node.members(), params.node)
        self._audit.command(caller, "data import", {"program": name, "node": params.node})
        request = a.ArchiveWanted(
            "import", name, program.version, program.task, rules=program.image_rules
        )
        id_ = self._node.entropy.token_bytes(16).hex()
        async with transfer(self._node, node, request) as host:
            upload = self._uploads[id_] = _Upload(host)
            try:
                while not isinstance(message := await host.receive(), a.Finished):
                    if isinstance(message, a.Began):
                        yield b.StreamItem(transfer=id_)
                    elif upload.is_complete:  # until then, the client does not read
                        yield b.StreamItem()
            finally:
                del self._uploads[id_]
        yield b.StreamItem(is_last=True)

    async def volumes_piece(self, params: b.PieceParams, _caller: Caller) -> DoneResult:
        upload = self._uploads.get(params.transfer)
        if upload is None:
            raise Refused("not-found", "this import has ended")
        if params.at > upload.offset or len(params.data) > a.PIECE_BYTES:
            raise UsageError(f"the next piece begins at {upload.offset}, and has up to 256 KiB")
        if params.at == upload.offset and not upload.is_complete:  # else it is a retry
            upload.offset += len(params.data)
            upload.is_complete = not params.data
            await upload.host.send(a.Piece(params.data) if params.data else a.Finished())
        return DoneResult(message=f"{upload.offset} bytes are sent")

    async def volumes_hosts(self, params: ProgramParams, _caller: Caller) -> b.VolumeHostsResult:
        program = (await self._overview(params.name)).programs[params.name]
        request = a.ArchiveWanted(
            "probe", params.name, program.version, program.task, rules=program.image_rules
        )
        rows: list[b.VolumeHostRow] = []

        async def probe(node: NodeId) -> None:
            name = self._node.names().get(node, node[:8])
            row = b.VolumeHostRow(node=name, why_not="its answer makes no sense")
            try:
                async with transfer(self._node, node, request) as host:
                    reply = await host.receive()
                if isinstance(reply, a.Capacity):
                    row = b.VolumeHostRow(node=name, **msgspec.structs.asdict(reply))
            except Refused as error:
                row = b.VolumeHostRow(node=name, why_not=str(error).removeprefix(f"{name}: "))
            rows.append(row)

        async with trio.open_nursery() as nursery:
            for node in (self._node.me, *(member.id for member in self._node.others())):
                nursery.start_soon(probe, node)
        return b.VolumeHostsResult(hosts=sorted(rows, key=lambda row: row.node))


def sources_of(
    overview: Overview, name: str, names: Mapping[NodeId, str], *, stale: bool
) -> Sources:
    """The hosts with the newest data of a program. Errors: Refused."""
    return sources(
        name,
        overview.programs[name].data or DataRules(),
        allocation_of(overview, name),
        overview.data.get(name, DataView()),
        name_of=lambda node: names.get(node, ""),
        stale=stale,
        is_gated=is_gated(overview, name),
    )
