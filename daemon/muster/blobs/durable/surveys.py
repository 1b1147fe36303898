"""Asks the hosts which copies they have, and to fetch more. Any node may do that."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import TYPE_CHECKING, Final

import trio

from muster.base.net.questions import Question
from muster_protocol.base.wire.framing import Decoder, encode
from muster_protocol.base.wire.hello import Purpose
from muster_protocol.blobs.durable.copies import Fetch, HostReport, HostRequest, Survey
from muster_protocol.blobs.durable.records import BLOBS, BlobFile, complete_records
from muster_protocol.effects import Notify
from muster_protocol.errors import MusterError, Refused
from muster_protocol.programs.records import DECODERS, DRAINS
from muster_protocol.store.raft.survivors import STOPS_TAG
from muster_protocol.types import NodeId, Severity

if TYPE_CHECKING:
    from muster.base.net.peers import PeerConnection
    from muster.blobs.durable.host import BlobHost
    from muster.blobs.durable.ports import DurableContext

REPLY_TIMEOUT_S: Final = 3.0
"""A host that takes longer counts as absent. Two rounds must fit into one control request."""

_REQUESTS: Final[Decoder[HostRequest]] = Decoder(HostRequest)


class Surveys:
    """Asks other hosts, and replies to them for `host`."""

    def __init__(self, node: DurableContext, host: BlobHost) -> None:
        self._node = node
        self._host = host
        self._question = Question(
            Purpose.BLOB_COPIES, HostReport, self._reply, streams=node.streams, clock=node.clock
        )

    async def take(self, *, without: Iterable[NodeId] = ()) -> Survey:
        """Survey the live members. Errors: Refused without a quorum."""
        drained = [
            entry.key.removeprefix(DRAINS)
            for entry in await self._node.stored_records().list_prefix(DRAINS)
            if not DECODERS[DRAINS].decode(entry.value).boot  # a reboot keeps the files
        ]
        reports = await self.ask_all(HostRequest())
        for node in without:
            reports.pop(node, None)
        store = self._node.store()
        electorate = store.configuration if store is not None else None
        if electorate is None:
            raise Refused("not-quorate", "this node does not know the voters yet")
        names = self._node.names()
        return Survey(reports=reports, electorate=electorate, names=names, drained=drained)

    async def why_needed(self, node: NodeId) -> str:
        """Why the cluster cannot do without the copies on this host; "" if it can. Hosts that are
        about to stop do not count. Errors: Refused without a quorum."""
        records = complete_records(await self._node.stored_records().list_prefix(BLOBS))
        if not records:
            return ""
        stopping = [member.id for member in self._node.others() if STOPS_TAG in member.meta.tags]
        survey = await self.take(without=stopping)
        owners = ", ".join(survey.dependent_on(node, records))
        return owners and f"no other running host has all code and artifacts of {owners}"

    async def replicate(self, survey: Survey, targets: Mapping[BlobFile, list[NodeId]]) -> None:
        """Let these hosts begin to fetch these files. The next survey shows what came of it."""
        fetches: dict[NodeId, list[Fetch]] = {}
        for file, nodes in targets.items():
            for node in nodes:
                if file.name not in survey.reports[node].fetching:
                    fetches.setdefault(node, []).append(Fetch(file, tuple(survey.copies(file))))
        await self._ask({node: HostRequest(tuple(each)) for node, each in fetches.items()})

    async def ask_all(self, request: HostRequest) -> dict[NodeId, HostReport]:
        """The reports of those live members that reply in time."""
        nodes = [self._node.me, *(member.id for member in self._node.others())]
        return await self._ask(dict.fromkeys(nodes, request))

    async def _ask(self, requests: Mapping[NodeId, HostRequest]) -> dict[NodeId, HostReport]:
        addresses = {member.id: member.address for member in self._node.others()}
        replies: dict[NodeId, HostReport | str] = {}

        async def ask(node: NodeId, request: HostRequest) -> None:
            if node == self._node.me:
                replies[node] = await self._report(request)
            elif node in addresses:
                replies[node] = await self._question.ask_one(node, addresses[node], encode(request))

        with self._node.clock.move_on_after(REPLY_TIMEOUT_S):
            async with trio.open_nursery() as nursery:
                for node, request in requests.items():
                    nursery.start_soon(ask, node, request)
        return {node: reply for node, reply in replies.items() if isinstance(reply, HostReport)}

    async def _reply(self, connection: PeerConnection) -> HostReport:
        return await self._report(_REQUESTS.decode(await connection.receive()))

    async def _report(self, request: HostRequest) -> HostReport:
        """A host that cannot read its directory has no copies, and takes none."""
        try:
            return await self._host.report(request)
        except MusterError as error:
            fields = {"reason": str(error)}
            self._node.log("blobs", Notify("blob.report.failed", Severity.ERROR, fields))
            return HostReport(free_bytes=0)
