"""Finds the agents of one shard that expire. `muster_protocol.agents.expiry` has the rules."""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING

from muster.agents.stored.access import AgentStore, has_revision
from muster_protocol.agents.expiry import (
    EXPIRY_S_MIN,
    IDLE,
    IDLE_MARKS,
    IdleMarks,
    expired,
    intervals,
)
from muster_protocol.agents.link import ExpireAgents, OpenShard
from muster_protocol.base import features
from muster_protocol.base.wire.framing import encode
from muster_protocol.effects import Notify
from muster_protocol.errors import MusterError
from muster_protocol.programs.agent_names import instance_of
from muster_protocol.programs.records import allocation_key
from muster_protocol.store.commands import Put, Summarize, Transaction
from muster_protocol.types import Severity

if TYPE_CHECKING:
    from muster.agents.store_client import StoreClient
    from muster.base.notices import RateLimitedNotices
    from muster.context import NodeContext


class ShardExpiry:
    """Runs for as long as one connection has the shard. `send`: to its process."""

    def __init__(
        self,
        node: NodeContext,
        client: StoreClient,
        shard: OpenShard,
        send: Callable[[ExpireAgents], object],
    ) -> None:
        self._node = node
        self._client = client
        self._store = AgentStore(client.submit)
        self._shard = shard
        self._send = send
        self._expiry_s = max(EXPIRY_S_MIN, shard.expire_after_s)

    async def run(self, notices: RateLimitedNotices) -> None:
        """Check the shard until cancelled. An interval whose check fails does not count."""
        for interval_s in intervals(self._expiry_s):
            await self._node.clock.sleep(interval_s)
            try:
                if self._client.has_version(features.LIFE_CYCLE):
                    await self._check(interval_s)
            except MusterError as error:
                fields = {"program": instance_of(self._shard.agent)[0], "reason": str(error)}
                notices.report("expiry", Notify("agents.expiry.delayed", Severity.WARNING, fields))

    async def _check(self, ran_s: float) -> None:
        shard = self._shard
        page = await self._store.summaries(Summarize(f"{shard.agent}/", limit=1, has_sizes=False))
        if not page.agents:
            return
        marks = (await self._marks()).later(ran_s, revision=page.revision, expiry_s=self._expiry_s)
        marked, _ = marks.marks[-1]
        self._send(ExpireAgents(shard.agent, shard.epoch, marked))  # before the mark can count
        is_held = has_revision(allocation_key(*instance_of(shard.agent)), shard.epoch)
        put = Put(IDLE + shard.agent, encode(marks))
        if not await self._store.commit(Transaction((is_held,), (put,))):
            return
        idle_up_to = marks.idle_up_to(self._expiry_s)
        while idle_up_to:
            if revisions := expired(page.agents, idle_up_to):
                self._send(ExpireAgents(shard.agent, shard.epoch, marked, revisions))
            if not page.more:
                return
            following = Summarize(f"{shard.agent}/", page.agents[-1].agent, has_sizes=False)
            page = await self._store.summaries(following)

    async def _marks(self) -> IdleMarks:
        none = IdleMarks(self._node.cluster_identity.cluster)
        entry = await self._store.read(IDLE + self._shard.agent)
        stored = none if entry is None else IDLE_MARKS.decode(entry.value)
        return stored if stored.cluster == none.cluster else none
