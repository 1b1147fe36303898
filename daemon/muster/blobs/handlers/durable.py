"""Control methods of durable blobs. An upload pins its owner, prepares a record, sends the bytes to
one blob server, and repeats `blobs.replicate` until the blob is complete."""

from __future__ import annotations

import contextlib
from collections.abc import AsyncGenerator
from typing import TYPE_CHECKING, Final, Protocol

from msgspec.structs import replace

from muster.blobs.durable.ports import DurableContext
from muster.control.requests import Caller, Handlers
from muster.store.handlers.stored_records import StoredRecords, as_error, require_feature
from muster_protocol.access.rights import refusal
from muster_protocol.base import features
from muster_protocol.base.wire.framing import encode
from muster_protocol.blobs.durable import records as r
from muster_protocol.blobs.durable.copies import HostRequest
from muster_protocol.control import durable as d
from muster_protocol.control.bases import DoneResult
from muster_protocol.errors import Refused, UsageError
from muster_protocol.programs.records import PROGRAMS
from muster_protocol.scheduler.stored import no_program
from muster_protocol.store.commands import NotFound, Renew, Transacted, Transaction
from muster_protocol.store.leases import LEASE_S

if TYPE_CHECKING:
    from muster.blobs.durable.surveys import Surveys

RENEW_INTERVAL_S: Final = LEASE_S / 4


class DurableHandlerContext(DurableContext, Protocol):
    """The ports that these handlers need."""

    blob_surveys: Surveys | None
    """None on a simulated node that has no blobs."""


class DurableHandlers(Handlers[DurableHandlerContext]):
    """Answers requests about durable blobs, on one node."""

    async def blobs_pin(self, params: d.OwnerParams, caller: Caller) -> AsyncGenerator[d.PinItem]:
        """The daemon renews the lease, since the client's link may be saturated by its upload.
        After the stream has ended, the lease expires."""
        if params.name == r.ALL_OWNERS and not caller.usable.is_admin:
            raise refusal(caller.who, caller.usable, "admin")
        await require_feature(self._node, features.BLOBS, "an artifact or large code")
        lease = self._new_id()
        await self._transact(r.pin(lease, params.name, node=self._node.name))
        yield d.PinItem(lease=lease)
        while True:
            await self._clock.sleep(RENEW_INTERVAL_S)
            with contextlib.suppress(Refused):  # the next leader counts from its election
                if isinstance(await StoredRecords(self._node).execute(Renew(lease)), NotFound):
                    return

    async def blobs_prepare(self, params: d.PrepareParams, caller: Caller) -> d.CopiesResult:
        self._audit.command(caller, "upload", {"program": params.name, "sha256": params.sha256})
        new = r.BlobFile(self._new_id(), params.sha256, params.size, params.name)
        await self._transact(r.begin_upload(params.lease, new))
        record, _ = await self._record(params)
        file = record.file
        if file.size != params.size:
            raise UsageError(f"{file} has {file.size} bytes, not {params.size}")
        survey = await self._surveys.take()
        survey.check_capacity(file)
        candidates = tuple(survey.candidates(file))
        return d.CopiesResult(file=file, nodes=survey.copies(file), candidates=candidates)

    async def blobs_replicate(self, params: d.BlobParams, _caller: Caller) -> d.CopiesResult:
        record, revision = await self._record(params)
        file = record.file
        survey = await self._surveys.take()
        copies = survey.copies(file)
        if len(copies) >= survey.required:
            complete = replace(record, is_complete=True, holders=survey.holders(record))
            is_stored = complete == record or await StoredRecords(self._node).write(
                file.key, encode(complete), expected=revision
            )
            return d.CopiesResult(
                file=file, nodes=copies, is_complete=is_stored, copied_bytes=file.size
            )
        survey.check_capacity(file)
        targets = survey.targets(file)
        await self._surveys.replicate(survey, {file: targets})
        arrived = (survey.reports[node].fetching.get(file.name, 0) for node in targets)
        return d.CopiesResult(file=file, nodes=copies, copied_bytes=min(arrived, default=0))

    async def blobs_locate(self, params: d.BlobParams, _caller: Caller) -> d.CopiesResult:
        record, _ = await self._record(params)
        live = [self._node.me, *(member.id for member in self._node.others())]
        nodes = [node for node in live if node in record.holders]
        nodes = nodes or (await self._surveys.take()).copies(record.file)
        return d.CopiesResult(file=record.file, nodes=nodes, is_complete=record.is_complete)

    async def blobs_list(self, params: d.OwnerParams, caller: Caller) -> d.BlobsResult:
        stored = StoredRecords(self._node)
        entries = await stored.list_prefix(r.blob_key(params.name) if params.name else r.BLOBS)
        if not entries:
            if params.name and await stored.read(PROGRAMS + params.name) is None:
                raise no_program(params.name)
            return d.BlobsResult(blobs=[])
        survey = await self._surveys.take()
        rows = [
            d.BlobRow(
                program=record.file.owner,
                sha256=record.file.sha256,
                size=record.file.size,
                is_complete=record.is_complete,
                hosts=survey.named(survey.copies(record.file)),
                absent=survey.named(survey.absent(record)),
                failed=survey.named(survey.unsound(record.file)),
                targets=survey.named(survey.targets(record.file)),
            )
            for record in (r.BLOB_RECORDS.decode(entry.value) for entry in entries)
            if caller.usable.covers("view", record.file.owner)
        ]
        verifying = sum(report.verifying for report in survey.reports.values())
        return d.BlobsResult(blobs=rows, wanted=survey.wanted, verifying=verifying)

    async def blobs_verify(self, params: d.OwnerParams, caller: Caller) -> DoneResult:
        self._audit.command(caller, "blobs verify", {"program": params.name})
        await self._surveys.ask_all(HostRequest(verify=params.name))
        return DoneResult(message="the hosts verify their copies")

    @property
    def _surveys(self) -> Surveys:
        assert self._node.blob_surveys is not None, "they start before the control socket"
        return self._node.blob_surveys

    async def _record(self, params: d.BlobParams) -> tuple[r.BlobRecord, int]:
        """A record with its revision. Errors: Refused."""
        entry = await StoredRecords(self._node).read(r.blob_key(params.name, params.sha256))
        if entry is None:
            raise Refused("not-found", f"there is no {r.blob_title(params.name, params.sha256)}")
        return r.BLOB_RECORDS.decode(entry.value), entry.revision

    async def _transact(self, transaction: Transaction) -> None:
        result = await StoredRecords(self._node).execute(transaction)
        if not isinstance(result, Transacted):
            raise as_error(result, r.BLOBS)

    def _new_id(self) -> str:
        return self._node.entropy.token_bytes(16).hex()
