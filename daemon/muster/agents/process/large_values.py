"""Connects the agents of a process with its `ChunkStore` (`agents.chunks`)."""

from __future__ import annotations

import os
from collections.abc import Callable
from typing import Any, Final

import msgspec

from muster.base.world import Clock, TrioClock
from muster.client._blobs import Blobs
from muster.runtime.actions import Action
from muster.runtime.agent import Agent
from muster.runtime.timer import DeadlineTimer
from muster_protocol.agents import chunks
from muster_protocol.agents.chunk_store import RETENTION_S, ChunkStore, missing
from muster_protocol.agents.link import PARAMS, AgentCall, CallOutcome, CallReply
from muster_protocol.base.wire.framing import Decoder, check_depth, encode
from muster_protocol.errors import RemoteError
from muster_protocol.limits import CALL_BYTES_MAX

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
        return self.store.expire(now, self._awaited)

    def serve(self, call: AgentCall) -> CallReply:
        """Answer a call of one of `chunks.ACTIONS`."""
        now = self._clock.now()
        self.expiry.at(now + RETENTION_S)
        return CallReply(0, encode(self.store.serve(call, now=now)))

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
        params = PARAMS.decode(data)
        check_depth(params, "a parameter", around=1)
        return params

    def reply(self, agent: str, declared: Action, value: msgspec.Raw) -> CallOutcome:
        """Hold a large reply. Returns the outcome that is saved and sent in its place. `agent`:
        its full name."""
        now = self._clock.now()
        id_ = os.urandom(16).hex()
        ticket = self.store.keep(
            agent, declared.name, id_, memoryview(value), now=now, read_only=declared.read_only
        )
        self.expiry.at(now + RETENTION_S)
        reason = f"{declared.name} was done, and its answer of {len(value)} bytes comes in chunks"
        reply = chunks.LargeReply(ticket, agent, declared.read_only)
        return CallOutcome(reply, "unknown-outcome", reason)

    async def wait_until_fetched(self, holder: str) -> None:
        """Wait until no reply of this agent or shard waits for its download."""
        while self.store.has_unfetched(holder):
            await self._clock.sleep(FETCHED_POLL_INTERVAL_S)


def is_large(value: object) -> bool:
    """Whether this reply, as `event_checks.checked` has encoded it, needs chunks."""
    return isinstance(value, msgspec.Raw) and len(value) > CALL_BYTES_MAX
