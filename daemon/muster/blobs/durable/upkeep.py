"""On the leader: collects unused blobs, replaces lost copies, and reports missing ones.

Without blobs, this only counts keys in the local replica, at a poll for which the node wakes
anyway.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from msgspec.structs import replace

from muster.base.polling import until_poll
from muster.blobs.durable.host import BlobHost
from muster.blobs.durable.surveys import Surveys
from muster_protocol.base.wire.framing import encode
from muster_protocol.blobs.durable.collection import record_deletions
from muster_protocol.blobs.durable.copies import Absences, HostRequest
from muster_protocol.blobs.durable.problems import blob_problems, damage_problems
from muster_protocol.blobs.durable.records import BLOB_RECORDS, BLOBS, complete_records
from muster_protocol.effects import Notify
from muster_protocol.errors import MusterError
from muster_protocol.store.commands import Put
from muster_protocol.store.listing import items
from muster_protocol.types import Severity

if TYPE_CHECKING:
    import trio

    from muster.blobs.durable.ports import Copies, DurableContext
    from muster.store.leadership import Leadership

POLL_INTERVAL_S: Final = 5.0
"""Each survey opens one stream to each host."""

COMMIT_TIMEOUT_S: Final = 10.0


def start_durable_blobs(node: DurableContext, copies: Copies, nursery: trio.Nursery) -> Surveys:
    """Start all tasks that a node has for durable blobs."""
    surveys = Surveys(node, BlobHost(node, copies, nursery))
    nursery.start_soon(Upkeep(node, surveys).run)
    return surveys


class Upkeep:
    """The leader's part. A change that fails is planned again at the next poll."""

    def __init__(self, node: DurableContext, surveys: Surveys) -> None:
        self._node = node
        self._clock = node.clock
        self._surveys = surveys
        self._absences = Absences()

    async def run(self) -> None:
        """Run until cancelled."""
        while True:
            await until_poll(self._clock, POLL_INTERVAL_S)
            leadership = self._node.leadership()
            if leadership is None or not leadership.count(BLOBS.removesuffix("/")):
                self._node.blob_problems = ()
                self._absences = Absences()
                continue
            try:
                await self._collect(leadership)
                await self._repair(leadership)
            except MusterError as error:
                fields = {"reason": str(error)}
                self._node.log("blobs", Notify("blob.repair.postponed", Severity.WARNING, fields))

    async def _collect(self, leadership: Leadership) -> None:
        deletions = list(record_deletions(leadership.read, self._node.cluster_identity.cluster))
        if deletions:
            await leadership.commit(deletions, deadline=self._clock.now() + COMMIT_TIMEOUT_S)
            await self._surveys.ask_all(HostRequest(sweep=True))

    async def _repair(self, leadership: Leadership) -> None:
        entries = list(items(leadership.read, BLOBS))  # first, so that the survey is newer
        survey = await self._surveys.take()
        records = complete_records(entries)
        wall = self._clock.wall()
        damage = damage_problems(survey, wall=wall)
        self._node.blob_problems = [*blob_problems(records, survey, wall=wall), *damage]
        states = {member.id: member.state for member in self._node.members()}
        repairs = self._absences.repairs(records, survey, states, now=self._clock.now())
        await self._surveys.replicate(survey, repairs)
        changes = []
        for entry in entries:
            record = BLOB_RECORDS.decode(entry.value)
            if record.is_complete and (holders := survey.holders(record)) != record.holders:
                value = encode(replace(record, holders=holders))
                changes.append(Put(entry.key, value, entry.revision))
        await leadership.commit(changes, deadline=self._clock.now() + COMMIT_TIMEOUT_S)
