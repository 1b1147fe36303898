"""The large arguments and replies that one process of agents holds in memory (`agents.chunks`).

An upload reserves its whole size first, so that half-finished ones cannot block each other. If
there is no space, it is deferred.

A reply is always taken: its action is done, and the memory is in use already. But while the store
is full, calls of an action whose replies wait here are deferred. Other actions go on.

Values are kept by agent, so the right to call one gives no access to those of another.
"""

from __future__ import annotations

import hashlib
import math
from collections.abc import Container
from typing import Final

import msgspec

from muster_protocol.agents import chunks
from muster_protocol.agents.chunks import Chunk, Missing, Ticket
from muster_protocol.agents.link import AgentCall, CallOutcome, failure
from muster_protocol.base.wire.framing import Decoder
from muster_protocol.errors import RemoteError, UsageError
from muster_protocol.limits import CHUNK_BYTES, LARGE_CALL_BYTES_MAX
from muster_protocol.programs.agent_names import holder_of

HELD_BYTES_MAX: Final = 4 * LARGE_CALL_BYTES_MAX
"""More transfers at a time would not be faster, since they share one connection."""

RETENTION_S: Final = 60.0
"""How long a value stays after its last chunk: twice a call's default timeout."""

STALLED_S: Final = 20.0
"""An unfinished upload that is idle for so long gives way to others, before their calls time out.
So does the reply of a `read_only` action, which its caller can get again."""

_TICKETS: Final[Decoder[Ticket]] = Decoder(Ticket)
_CHUNKS: Final[Decoder[Chunk]] = Decoder(Chunk)


class _Held:
    def __init__(self, size: int, now: float) -> None:
        self.size = size
        self.used_at = now

    def is_evictable(self, now: float, /) -> bool:
        raise NotImplementedError


class _Upload(_Held):
    def __init__(self, size: int, now: float) -> None:
        super().__init__(size, now)
        self.data = bytearray()
        self.hash = hashlib.sha256()

    def is_evictable(self, now: float, /) -> bool:
        return now >= self.used_at + (STALLED_S if len(self.data) < self.size else RETENTION_S)


class _Reply(_Held):
    def __init__(self, data: memoryview, action: str, now: float, *, read_only: bool) -> None:
        super().__init__(len(data), now)
        self.data = data
        self.action = action
        self.read_only = read_only
        self.is_fetched = False

    def is_evictable(self, now: float, /) -> bool:
        """Until then, a fetched one serves a caller that has lost the last chunk."""
        return self.is_fetched or (self.read_only and now >= self.used_at + STALLED_S)


class ChunkStore:
    """The values of one process, by the agent's full name and the ticket's id."""

    def __init__(self, bytes_max: int = HELD_BYTES_MAX) -> None:
        self._bytes_max = bytes_max
        self._held: dict[tuple[str, str], _Held] = {}
        self._progress = 0
        """As `CallOutcome.progress`."""
        self.size = 0
        """The bytes that are held or reserved. A value counts as one chunk at least."""

    def serve(self, call: AgentCall, *, now: float) -> CallOutcome:
        """Answer a call of one of `chunks.ACTIONS`."""
        try:
            if call.action == chunks.RESERVE:
                return self._reserve(call.agent, _TICKETS.decode(call.params), now)
            return self._transfer(call, _CHUNKS.decode(call.params), now)
        except (RemoteError, UsageError) as error:
            return failure(UsageError(f"{call.action}: {error}"))

    def _reserve(self, agent: str, ticket: Ticket, now: float) -> CallOutcome:
        if (agent, ticket.id) not in self._held:
            if not self._make_space(max(ticket.size, CHUNK_BYTES), now):
                return self._deferred()
            self._add((agent, ticket.id), _Upload(ticket.size, now))
        return CallOutcome(agent)

    def _transfer(self, call: AgentCall, chunk: Chunk, now: float) -> CallOutcome:
        held = self._held.get((call.agent, chunk.id))
        data = None
        if call.action == chunks.DOWNLOAD and isinstance(held, _Reply):
            data = held.data[chunk.offset : chunk.offset + CHUNK_BYTES]
            held.is_fetched = chunk.offset + CHUNK_BYTES >= held.size
        elif call.action == chunks.UPLOAD and isinstance(held, _Upload):
            if chunk.offset > len(held.data) or chunk.offset + len(chunk.data) > held.size:
                raise UsageError("the chunk leaves a gap, or exceeds the reserved size")
            if chunk.offset == len(held.data):  # otherwise it is a retry
                held.data += chunk.data
                held.hash.update(chunk.data)
        else:
            return missing(Missing(call.agent))
        held.used_at = now
        self._progress += 1
        return CallOutcome(data)

    def take(self, agent: str, ticket: object) -> memoryview | None:
        """Remove uploaded arguments, and return them; None if they are not all here. Errors:
        UsageError."""
        try:
            wanted = msgspec.convert(ticket, Ticket)
        except msgspec.ValidationError as error:
            raise UsageError(f"{chunks.ARGUMENT}: {error}") from None
        held = self._held.get((agent, wanted.id))
        if not isinstance(held, _Upload) or len(held.data) < held.size:
            return None
        self._remove((agent, wanted.id))
        if held.hash.digest() != wanted.digest:
            raise UsageError("the uploaded arguments do not match their digest")
        return memoryview(held.data)

    def keep(
        self,
        agent: str,
        action: str,
        id_: str,
        data: memoryview,
        *,
        now: float,
        read_only: bool = False,
    ) -> Ticket:
        """Hold an encoded reply for its download."""
        self._make_space(len(data), now)
        self._add((agent, id_), _Reply(data, action, now, read_only=read_only))
        return chunks.ticket_for(id_, data)

    def deferral(self, action: str, *, now: float) -> CallOutcome | None:
        """The reply to a new call of this action, if it has to wait."""
        if self._make_space(1, now):
            return None
        replies = (held for held in self._held.values() if isinstance(held, _Reply))
        return self._deferred() if any(reply.action == action for reply in replies) else None

    def has_unfetched(self, holder: str) -> bool:
        """Whether a reply of this agent or shard waits for its download."""
        return any(
            holder_of(owner) == holder and isinstance(held, _Reply) and not held.is_fetched
            for (owner, _), held in self._held.items()
        )

    def expire(self, now: float, awaited: Container[tuple[str, str]] = ()) -> float:
        """Drop old values. Returns when the next one is due. `awaited`: arguments whose calls wait
        for a turn. They stay until others need the space."""
        due = math.inf
        for key, held in list(self._held.items()):
            if now < held.used_at + RETENTION_S:
                due = min(due, held.used_at + RETENTION_S)
            elif key in awaited:
                due = min(due, now + RETENTION_S)
            else:
                self._remove(key)
        return due

    def _make_space(self, size: int, now: float) -> bool:
        while self.size + size > self._bytes_max:
            oldest = next((key for key, held in self._held.items() if held.is_evictable(now)), None)
            if oldest is None:
                return False
            self._remove(oldest)
        return True

    def _add(self, key: tuple[str, str], held: _Held) -> None:
        self._held[key] = held
        self.size += max(held.size, CHUNK_BYTES)

    def _remove(self, key: tuple[str, str]) -> None:
        self.size -= max(self._held.pop(key).size, CHUNK_BYTES)
        self._progress += 1

    def _deferred(self) -> CallOutcome:
        reason = "the agent's process holds too many large arguments and answers"
        return CallOutcome(self._progress, "busy", reason, is_forgotten=True)


def missing(facts: Missing) -> CallOutcome:
    """The refusal for chunks that are not here."""
    return CallOutcome(facts, chunks.MISSING, "the agent's process has ended, or has dropped it")
