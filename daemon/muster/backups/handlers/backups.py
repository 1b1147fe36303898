"""Control methods that give a backup its store and its shared data, and that serve a restore."""

from __future__ import annotations

import contextlib
import os
from collections.abc import AsyncGenerator
from typing import TYPE_CHECKING, Final, Protocol

import trio
from msgspec.structs import replace

from muster.agents.handlers.exports import VoterExport
from muster.backups.handlers.renamed_hosts import new_host_names, rename_in_earlier_versions
from muster.backups.link import ARCHIVES, transfer
from muster.base.net.peers import serving
from muster.control.requests import Caller, Handlers
from muster.scheduler.worker_streams import WorkerStreamContext
from muster.shared.disk import encode_replica
from muster.shared.handlers.shared import SharedHandlerContext, shared_of
from muster.store.access import StoreAccess
from muster.store.handlers.keys import StoreHandlers
from muster.store.handlers.stored_records import StoredRecords, consistency_of
from muster_protocol.base.wire.framing import Decoder, encode
from muster_protocol.base.wire.hello import Purpose
from muster_protocol.control import backups as b
from muster_protocol.control.bases import DoneResult, NoParams
from muster_protocol.control.store import BackupItem, BackupParams, SalvageParams
from muster_protocol.errors import MusterError, Refused
from muster_protocol.programs.records import DECODERS, PROGRAMS, Program, record_bytes
from muster_protocol.scheduler.stored import no_program
from muster_protocol.volumes import archives as a

if TYPE_CHECKING:
    from muster.base.net.peers import PeerConnection

_ITEMS: Final[Decoder[BackupItem]] = Decoder(BackupItem)


class BackupHandlerContext(StoreAccess, SharedHandlerContext, WorkerStreamContext, Protocol):
    """The ports that these handlers need."""


class BackupHandlers(Handlers[BackupHandlerContext]):
    """Answers requests about backups, on one node."""

    async def backup_store(
        self, params: SalvageParams, caller: Caller
    ) -> AsyncGenerator[BackupItem]:
        has_store = consistency_of(self._node).voter is not None
        items = (
            self._local_store(caller, params.salvage)
            if has_store
            else self._leader_store(params.salvage)
        )
        async with contextlib.aclosing(items):
            async for item in items:
                yield item

    def _local_store(self, caller: Caller, salvage: bool) -> AsyncGenerator[BackupItem]:
        return StoreHandlers(self._node, self._audit).store_backup(
            BackupParams(salvage=salvage), caller
        )

    async def _leader_store(self, salvage: bool) -> AsyncGenerator[BackupItem]:
        await StoredRecords(self._node).revision_of_quorum()  # this node then knows the leader
        leader = consistency_of(self._node).leader()
        if leader is None:
            raise Refused("timed-out", "the cluster has no leader at the moment: try again")
        async with transfer(self._node, leader, a.StoreWanted(salvage)) as voter:
            while isinstance(message := await voter.receive(), a.Piece):
                yield _ITEMS.decode(message.data)

    async def backup_shared(
        self, _params: NoParams, caller: Caller
    ) -> AsyncGenerator[b.StreamItem]:
        replica = (await shared_of(self._node)).exchange.replica
        self._audit.command(caller, "shared backup", {})
        data = encode_replica(replica, self._node.cluster_identity.cluster)
        for offset in range(0, len(data), a.PIECE_BYTES):
            yield b.StreamItem(data=data[offset : offset + a.PIECE_BYTES])
        yield b.StreamItem(is_last=True)

    async def backup_origin(self, _params: NoParams, _caller: Caller) -> b.OriginResult:
        entry = await StoredRecords(self._node).read(b.RESTORED)
        return b.OriginResult(backup=entry.value.decode() if entry is not None else "")

    async def programs_rehome(self, params: b.RehomeParams, caller: Caller) -> DoneResult:
        key = PROGRAMS + params.name
        records = StoredRecords(self._node)
        self._audit.command(caller, "rehome", {"program": params.name, "use": params.use})
        while (entry := await records.read(key)) is not None:
            before: Program = DECODERS[PROGRAMS].decode(entry.value)
            on = tuple(params.on)
            prefer = tuple(params.prefer)
            after = replace(before, on=on, prefer=prefer, is_wanted=params.is_wanted)
            if params.use:
                if before.data is None:
                    raise Refused("not-found", f"there is no program {params.name!r} with data")
                # The clock of the old cluster may have been ahead of this one.
                wall = max(self._clock.wall(), before.data.use_wall + 1)
                after = replace(after, data=replace(before.data, use=params.use, use_wall=wall))
            if new_names := new_host_names(before, after):
                await rename_in_earlier_versions(records, params.name, new_names)
            if await records.write(key, record_bytes(after), expected=entry.revision):
                return DoneResult(message=f"{params.name} has its hosts")
        raise no_program(params.name)

    # --- for other nodes ----------------------------------------------------------------------

    async def serve_members(self) -> None:
        """Answer the nodes on which somebody backs up or restores, until cancelled."""
        async with trio.open_nursery() as nursery:
            with serving(self._node.streams, {Purpose.BACKUP: self._serve}, nursery):
                await trio.sleep_forever()

    async def _serve(self, member: PeerConnection) -> None:
        """Errors: RemoteError, trio.BrokenResourceError."""
        request = await member.receive()
        if isinstance(wanted := a.WANTED.decode(request), a.ArchiveWanted):
            await ARCHIVES.relay(self._node, member, request)
            return
        items: AsyncGenerator[object]
        if isinstance(wanted, a.AgentsWanted):
            items = VoterExport(self._node, wanted.name, wanted.after).pieces()
        else:
            items = self._local_store(Caller(0, os.getuid(), os.getgid()), wanted.salvage)
        try:
            async with contextlib.aclosing(items):
                async for item in items:
                    await member.send(encode(a.Piece(encode(item))))
        except MusterError as error:
            await member.send(encode(a.Failed(str(error))))
        else:
            await member.send(encode(a.Finished()))
