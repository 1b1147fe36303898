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
from muster_protocol.agents.payloads import Payload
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

Key = tuple[str, str]
"""The agent's full name, and the id of the ticket."""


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
        self.blob: Payload | None = None

    def is_evictable(self, now: float, /) -> bool:
        is_complete = self.blob is not None or len(self.data) == self.size
        return now >= self.used_at + (RETENTION_S if is_complete else STALLED_S)


class _Reply(_Held):
    def __init__(self, data: Payload, action: str, now: float, *, read_only: bool) -> None:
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
        self._held: dict[Key, _Held] = {}
        self._progress = 0
        self.size = 0
        """The bytes that are held or reserved. See `_weight`."""

    def __contains__(self, key: Key) -> bool:
        return key in self._held

    def serve(self, call: AgentCall, *, now: float) -> CallOutcome:
        """Answer a call of RESERVE, UPLOAD or DOWNLOAD."""
        try:
            if call.action == chunks.RESERVE:
                ticket = _TICKETS.decode(call.params)
                return self.reserve((call.agent, ticket.id), ticket.size, now=now)
            return self._transfer(call, _CHUNKS.decode(call.params), now)
        except (RemoteError, UsageError) as error:
            return failure(UsageError(f"{call.action}: {error}"))

    def reserve(self, key: Key, size: int, *, now: float) -> CallOutcome:
        """Make space for an argument, or keep it. Returns the agent's name, or a deferral."""
        if key in self._held:
            self._touch(self._held[key], now)
        elif self._make_space(_weight(size), now):
            self._add(key, _Upload(size, now))
        else:
            return self._deferred()
        return CallOutcome(key[0])

    def complete(self, key: Key, blob: Payload) -> None:
        """An argument has come as a blob. It is dropped if its reservation has expired."""
        if isinstance(held := self._held.get(key), _Upload):
            held.blob = blob

    def cancel_upload(self, key: Key) -> None:
        """End the reservation for an argument, if there is one."""
        if isinstance(self._held.get(key), _Upload):
            self._remove(key)

    def reply(self, key: Key, *, now: float) -> Payload | None:
        """The reply that its caller asks for; None if it is gone."""
        if not isinstance(held := self._held.get(key), _Reply):
            return None
        self._touch(held, now)
        return held.data

    def release(self, key: Key) -> None:
        """The caller has its reply. That of a change stays for a retry, if it is not too large."""
        if isinstance(held := self._held.get(key), _Reply):
            held.is_fetched = True
            if held.read_only or held.size > LARGE_CALL_BYTES_MAX:
                self._remove(key)

    def discard(self, key: Key) -> None:
        """Drop a value that is here."""
        self._remove(key)

    def _touch(self, held: _Held, now: float) -> None:
        held.used_at = now
        self._progress += 1

    def _transfer(self, call: AgentCall, chunk: Chunk, now: float) -> CallOutcome:
        held = self._held.get((call.agent, chunk.id))
        data = None
        if call.action == chunks.DOWNLOAD and isinstance(held, _Reply):
            data = held.data.plain()[chunk.offset : chunk.offset + CHUNK_BYTES]
            held.is_fetched = chunk.offset + CHUNK_BYTES >= held.size
        elif call.action == chunks.UPLOAD and isinstance(held, _Upload):
            if chunk.offset > len(held.data) or chunk.offset + len(chunk.data) > held.size:
                raise UsageError("the chunk leaves a gap, or exceeds the reserved size")
            if chunk.offset == len(held.data):  # otherwise it is a retry
                held.data += chunk.data
                held.hash.update(chunk.data)
        else:
            return missing(Missing(call.agent))
        self._touch(held, now)
        return CallOutcome(data)

    def take(self, agent: str, ticket: object) -> Payload | None:
        """Remove uploaded arguments, and return them; None if they are not all here. Errors:
        UsageError."""
        try:
            wanted = msgspec.convert(ticket, Ticket)
        except msgspec.ValidationError as error:
            raise UsageError(f"{chunks.ARGUMENT}: {error}") from None
        held = self._held.get((agent, wanted.id))
        if isinstance(held, _Upload) and held.blob is not None:
            self._remove((agent, wanted.id))
            return held.blob
        if not isinstance(held, _Upload) or len(held.data) < held.size:
            return None
        self._remove((agent, wanted.id))
        if held.hash.digest() != wanted.digest:
            raise UsageError("the uploaded arguments do not match their digest")
        return Payload(held.data)

    def keep(
        self,
        agent: str,
        action: str,
        id_: str,
        data: Payload,
        *,
        now: float,
        read_only: bool = False,
        as_blob: bool = False,
    ) -> Ticket:
        """Hold an encoded reply for its download."""
        self._make_space(_weight(len(data)), now)
        self._add((agent, id_), _Reply(data, action, now, read_only=read_only))
        return Ticket(id_, len(data), b"") if as_blob else chunks.ticket_for(id_, data.plain())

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
        self.size += _weight(held.size)

    def _remove(self, key: tuple[str, str]) -> None:
        self.size -= _weight(self._held.pop(key).size)
        self._progress += 1

    def _deferred(self) -> CallOutcome:
        reason = "the agent's process holds too many large arguments and answers"
        return CallOutcome(self._progress, "busy", reason, is_forgotten=True)


def _weight(size: int) -> int:
    """Cap the size that a value counts for, so that one abandoned reply blocks no caller."""
    return min(max(size, CHUNK_BYTES), LARGE_CALL_BYTES_MAX)


def missing(facts: Missing) -> CallOutcome:
    """The refusal for chunks that are not here."""
    return CallOutcome(facts, chunks.MISSING, "the agent's process has ended, or has dropped it")
