"""Connects the agents of a process with its `ChunkStore` (`agents.chunks`)."""

from __future__ import annotations

import os
from collections.abc import Callable
from typing import Any, Final

import trio

from muster.agents.process.blob_transfers import BlobTransfers
from muster.base.world import Clock, TrioClock
from muster.client._blobs import Blobs
from muster.runtime.actions import Action
from muster.runtime.agent import Agent
from muster.runtime.timer import DeadlineTimer
from muster_protocol.agents import chunks
from muster_protocol.agents.chunk_store import RETENTION_S, ChunkStore, Key, missing
from muster_protocol.agents.link import PARAMS, AgentCall, CallOutcome, CallReply
from muster_protocol.agents.payloads import Payload
from muster_protocol.base.wire.framing import Decoder, check_depth, encode
from muster_protocol.errors import RemoteError

FETCHED_POLL_INTERVAL_S: Final = 0.01
"""How often a stopping agent checks whether its callers have their replies."""

_UPLOADED: Final[Decoder[dict[str, chunks.Ticket]]] = Decoder(dict[str, chunks.Ticket])


class LargeValues:
    """The large arguments and replies of one process."""

    def __init__(self, clock: Clock | None = None) -> None:
        self._clock = clock or TrioClock()
        self.blobs = Blobs()
        self.store = ChunkStore()
        self.expiry = DeadlineTimer(self._clock, self._expire)
        self._transfers: BlobTransfers | None = None
        self._awaited: dict[tuple[str, str], Callable[[], bool]] = {}

    def keep_while(self, call: AgentCall, is_waiting: Callable[[AgentCall], bool]) -> None:
        """Keep the uploaded arguments of a waiting call. A second upload would cost its place."""
        try:
            ticket = _UPLOADED.decode(call.params)[chunks.ARGUMENT]
        except (RemoteError, KeyError):  # its arguments are in the call itself
            return
        self._awaited[call.agent, ticket.id] = lambda: is_waiting(call)
        self.expiry.at(self._clock.now() + RETENTION_S)

    def _expire(self, now: float) -> float:
        self._awaited = {key: waits for key, waits in self._awaited.items() if waits()}
        due = self.store.expire(now, self._awaited)
        if self._transfers is not None:
            self._transfers.drop_expired()
        return due

    def connected(self, nursery: trio.Nursery) -> None:
        """Run the background tasks, in the nursery of a new connection to the daemon."""
        nursery.start_soon(self.expiry.run)
        self._transfers = BlobTransfers(self.blobs, self.store, self._clock, nursery)

    def serve(self, call: AgentCall, caller: Callable[[CallReply], object]) -> None:
        """Answer a call of one of `chunks.ACTIONS`."""
        now = self._clock.now()
        self.expiry.at(now + RETENTION_S)
        if call.action in chunks.BLOB_ACTIONS:
            assert self._transfers is not None
            self._transfers.begin(call, lambda outcome: caller(CallReply(0, encode(outcome))))
        else:
            caller(CallReply(0, encode(self.store.serve(call, now=now))))

    def arguments(self, call: AgentCall, agent: Agent, now: float) -> dict[str, Any] | CallOutcome:
        """The arguments of a new call, or an outcome that the agent must not record. Errors:
        UsageError, RemoteError."""
        if (deferral := self.store.deferral(call.action, now=now)) is not None:
            return deferral
        params = PARAMS.decode(call.params)
        if chunks.ARGUMENT not in params:
            return params
        data = self.store.take(call.agent, params[chunks.ARGUMENT])
        declared = agent.action(call.action)
        if data is None:
            was_lost = call.since is not None or call.if_repeatable
            since = None if declared.read_only else call.since
            return missing(chunks.Missing(call.agent, was_lost, since))
        params = data.decoded(declared.params)
        if not isinstance(params, dict):
            raise RemoteError("garbage", "the arguments are no mapping")
        check_depth(params, "a parameter", around=1)
        return params

    def reply(self, agent: str, declared: Action, value: Payload, *, as_blob: bool) -> CallOutcome:
        """Hold a large reply. Returns the outcome that is saved and sent in its place. `agent`:
        its full name."""
        now = self._clock.now()
        id_ = os.urandom(16).hex()
        ticket = self.store.keep(
            agent, declared.name, id_, value, now=now, read_only=declared.read_only, as_blob=as_blob
        )
        self.expiry.at(now + RETENTION_S)
        reason = f"{declared.name} was done, and its answer of {len(value)} bytes comes in chunks"
        reply = chunks.LargeReply(ticket, agent, declared.read_only)
        return CallOutcome(reply, "unknown-outcome", reason)

    def item(self, key: Key, action: str, value: Payload) -> CallOutcome:
        """Hold a large item of a stream, until the stream discards it."""
        now = self._clock.now()
        agent, id_ = key
        ticket = self.store.keep(agent, action, id_, value, now=now, as_blob=True)
        self.expiry.at(now + RETENTION_S)
        reply = chunks.LargeReply(ticket, agent, read_only=False)
        return CallOutcome(reply, "unknown-outcome", f"an item of {action} comes as a blob")

    def discard(self, key: Key) -> None:
        """Drop an item and its blob, if they are here."""
        if key in self.store:
            self.store.discard(key)
            if self._transfers is not None:
                self._transfers.drop_expired()

    async def wait_until_fetched(self, holder: str) -> None:
        """Wait until no reply of this agent or shard waits for its download."""
        while self.store.has_unfetched(holder):
            await self._clock.sleep(FETCHED_POLL_INTERVAL_S)
