"""The caller's side of a call whose arguments or reply may be large (`agents.chunks`).

`ChunkedCall` decides, as a generator of requests. So the blocking client, the async one, agents and
the test kit share it. A small call is a single request.

**Chunks** replace a blob if either side has an earlier release. They also keep two promises when a
disk is full or a transfer fails: values of 64 MiB need no disk, and a change gets its reply.

**Instances.** Each request *prefers* the instance that has the value. If that takes no calls, the
daemon picks another one, which refuses with `MISSING`, and the call starts over. A request *names*
the instance only if no other will do: it may have done the call, or has the only copy of the reply.
"""

from __future__ import annotations

import os
from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING, Any, Final

from msgspec.structs import replace

from muster.client._blob_channel import BlobsUnavailable, NoSpace
from muster.client._blob_steps import (
    INTERRUPTIONS,
    fetch_reply,
    probe,
    release_reply,
    send_argument,
)
from muster.client._steps import DETOURS_MAX as DETOURS_MAX
from muster.client._steps import (
    Outcome,
    Step,
    Steps,
    run_steps,
    run_steps_async,
    to_instance,
    typed,
)
from muster.client.errors import AnswerLost, BadRequest, TimedOut, Unknown
from muster_protocol.agents import chunks, payloads
from muster_protocol.agents.chunks import Chunk, LargeReply, Missing, Ticket
from muster_protocol.agents.link import LOST_MAX, CallOutcome
from muster_protocol.agents.payloads import Payload
from muster_protocol.base.wire.framing import encode
from muster_protocol.errors import MusterError, OutcomeUnknown, RemoteError
from muster_protocol.limits import BLOB_BYTES_MAX, CALL_BYTES_MAX, CHUNK_BYTES, LARGE_CALL_BYTES_MAX
from muster_protocol.programs.agent_names import instance_of

if TYPE_CHECKING:
    from muster.client._blobs import Blobs

ROUNDS_MAX: Final = 8
"""How often a call starts over. A rollout may stop one instance after the other under it."""

TRANSFERS_MAX: Final = 3
"""Attempts to move one blob: the daemon at each end may restart."""


def arguments(
    agent: str,
    action: str,
    params: dict[str, Any],
    bytes_max: int = BLOB_BYTES_MAX,
    *,
    copy: bool = True,
) -> bytes | Payload:
    """Encode the arguments of a call. `copy`: as in `payloads.encoded`. Errors: UsageError."""
    payload = payloads.encoded(params, f"the call of {agent} {action}", around=1, copy=copy)
    if len(payload) > bytes_max:
        limit = f"{bytes_max} fit (about {bytes_max / 2**20:.0f} MiB)"
        reason = f"its parameters have {len(payload)} bytes, and {limit}"
        raise BadRequest(f"cannot call {agent}: {reason}")
    return payload


class ChunkedCall:
    """One call, with the transfers that it needs."""

    def __init__(
        self,
        agent: str,
        action: str,
        payload: bytes | Payload,
        session: str = "",
        blobs: Blobs | None = None,
        context: str = "",
    ) -> None:
        """`payload`: from `arguments`. `session`: if the call must have a certain id. `context`:
        of the caller's span."""
        if isinstance(payload, bytes) and len(payload) > CALL_BYTES_MAX:
            payload = Payload(payload)
        self._payload = payload
        self._blobs = blobs if blobs is not None and blobs.target is not None else None
        """None: large values travel in chunks."""
        self.known_outcome: Outcome | None = None
        """If the call was made already, and only its reply is left to fetch."""
        self._lost = 0
        """The attempts that have ended with the agent, and may have begun the action."""
        if isinstance(payload, bytes):
            self._call = Step(agent, action, payload, session, trace_context=context)
        else:
            session = session or os.urandom(16).hex()
            self._call = Step(agent, action, b"", session, trace_context=context)

    def run(self, send: Callable[[Step], Outcome]) -> Outcome:
        """Make the call. `send` repeats a request while the agent defers it. The value may be a
        `Payload`. Errors: those of `send`; BadRequest, TimedOut, OutcomeUnknown, AnswerLost."""
        return run_steps(self._steps(), send)

    async def run_async(self, send: Callable[[Step], Awaitable[Outcome]]) -> Outcome:
        return await run_steps_async(self._steps(), send)

    def _steps(self) -> Steps[Outcome]:
        for _ in range(ROUNDS_MAX):
            if isinstance(self._payload, bytes):
                outcome: Outcome = self.known_outcome or (yield self._call)
                self.known_outcome = None
            else:
                outcome = yield from self._upload_and_call(self._payload)
                if outcome.refusal == chunks.MISSING:
                    self._start_over(typed(outcome.value, Missing))
                    continue
            if not chunks.is_large_reply(outcome.refusal, outcome.value):
                return outcome
            if (whole := (yield from self._fetch(typed(outcome.value, LargeReply)))) is not None:
                return whole
        raise self._given_up(f"its large values were lost {ROUNDS_MAX} times")

    # --- arguments ----------------------------------------------------------------------------

    def _upload_and_call(self, payload: Payload) -> Steps[Outcome]:
        try:
            outcome = yield from self._upload(payload)
            if not outcome.refusal:
                outcome = yield self._call
                # Inside an action, the daemon's errors arrive as outcomes.
                is_unanswered = outcome.refusal in ("timed-out", "not-quorate", "not-loaded")
            else:
                is_unanswered = outcome.refusal != chunks.MISSING
            if self._lost and is_unanswered:
                raise self._given_up(outcome.why)
        except MusterError as error:
            if self._lost and not isinstance(error, OutcomeUnknown):
                raise self._given_up(str(error)) from error
            raise
        # An earlier release has no code for an unknown action or too many chunks, only a text.
        reserved = (chunks.RESERVE, chunks.UPLOAD, repr(chunks.ARGUMENT))
        if outcome.refusal == "usage" and any(name in outcome.why for name in reserved):
            what = f"cannot send {len(payload)} bytes to {self._call.agent}"
            hint = "upgrade muster on its host, and restart muster-worker"
            raise BadRequest(f"{what}: its process has an earlier release", hint)
        return outcome

    def _upload(self, payload: Payload) -> Steps[Outcome]:
        """Returns the first refusal, or the last success. Whatever became of the transfer, the
        action has not begun by it."""
        try:
            outcome = (yield from self._send_blob(payload)) or (
                yield from self._send_chunks(payload.plain())
            )
        except OutcomeUnknown as error:
            raise self._given_up("its arguments were not uploaded in time") from error
        if outcome.refusal == "unknown-outcome":
            raise self._given_up("its arguments were not uploaded in time")
        return outcome

    def _send_blob(self, payload: Payload) -> Steps[Outcome | None]:
        """None: send chunks instead."""
        if self._blobs is None:
            return None
        ticket = Ticket(os.urandom(16).hex(), len(payload), b"")
        fits_chunks = ticket.size <= LARGE_CALL_BYTES_MAX
        for _ in range(TRANSFERS_MAX):
            if not fits_chunks:
                yield probe(self._call.agent, ticket.id)
            try:
                outcome = yield from send_argument(self._blobs, self._call, ticket.id, payload)
            except BlobsUnavailable:
                return None
            except (NoSpace, *INTERRUPTIONS) as error:
                if fits_chunks:
                    return None
                if isinstance(error, NoSpace):
                    return _too_large("the argument", error)
                reason = str(error)
            else:
                return self._attach(ticket, outcome)
        raise self._given_up(f"its arguments did not arrive: {reason}")

    def _send_chunks(self, data: memoryview) -> Steps[Outcome]:
        agent = self._call.agent
        ticket = chunks.ticket_for(os.urandom(16).hex(), data)
        reserve = Step(agent, chunks.RESERVE, encode(ticket), prefer=self._call.prefer)
        outcome = self._attach(ticket, (yield reserve))
        for offset in range(0, ticket.size, CHUNK_BYTES):
            if outcome.refusal:
                break
            chunk = Chunk(ticket.id, offset, bytes(data[offset : offset + CHUNK_BYTES]))
            outcome = yield from to_instance(agent, chunks.UPLOAD, chunk, self._call.prefer)
        return outcome

    def _attach(self, ticket: Ticket, outcome: Outcome) -> Outcome:
        """Give the call its ticket, and direct it to the instance that this outcome names."""
        if not outcome.refusal:
            params = encode({chunks.ARGUMENT: ticket})
            self._call = replace(self._call, params=params, prefer=typed(outcome.value, str))
        return outcome

    def _start_over(self, missing: Missing) -> None:
        self._call = replace(self._call, prefer=missing.instance)
        if missing.since is not None:
            agent = self._name_of(missing.instance)
            self._call = replace(self._call, agent=agent, since=missing.since)
        self._lost += missing.was_lost
        if self._lost >= LOST_MAX:  # this call may be what ends the process
            raise self._given_up("the agent has ended twice meanwhile")

    def _given_up(self, reason: str) -> MusterError:
        called = f"{self._call.agent} {self._call.action}"
        hint = f"muster ps {self._call.agent.partition('/')[0]}"
        if self._lost:
            return Unknown(f"{called} may have begun, and could not be repeated: {reason}", hint)
        return TimedOut(f"{called} has changed nothing: {reason}", hint)

    def _name_of(self, instance: str) -> str:
        """The name by which only the agent with this full name is called."""
        return self._call.agent if "/" in self._call.agent else "/".join(instance_of(instance))

    # --- the reply ----------------------------------------------------------------------------

    def _fetch(self, reply: LargeReply) -> Steps[Outcome | None]:
        """None: the reply is gone, and the action can run again."""
        agent = self._call.agent if reply.read_only else self._name_of(reply.instance)
        lost = f"{self._call.action} was done, but its answer of {reply.ticket.size} bytes is lost"
        try:
            outcome = (yield from self._fetch_blob(agent, reply)) or (
                yield from _fetch_chunks(agent, reply)
            )
        except NoSpace as error:
            yield from release_reply(agent, reply)
            return _too_large("the answer", error)
        except MusterError as error:
            raise AnswerLost(f"{lost}: {error}") from error
        if reply.read_only and outcome.refusal == chunks.MISSING:
            return None
        if outcome.refusal:
            raise AnswerLost(f"{lost}: {outcome.why}")
        return outcome

    def _fetch_blob(self, agent: str, reply: LargeReply) -> Steps[Outcome | None]:
        """None: fetch chunks instead. Errors: NoSpace only if the action has changed nothing."""
        if self._blobs is None or reply.ticket.digest:
            return None
        for _ in range(TRANSFERS_MAX):
            try:
                return (yield from fetch_reply(self._blobs, agent, reply))
            except INTERRUPTIONS:
                continue
            except BlobsUnavailable:
                break
            except NoSpace:
                if reply.read_only and reply.ticket.size > LARGE_CALL_BYTES_MAX:
                    raise
                break
        return None


def _fetch_chunks(agent: str, reply: LargeReply) -> Steps[Outcome]:
    """Errors: RemoteError."""
    ticket = reply.ticket
    data = bytearray()
    while len(data) < ticket.size:
        chunk = Chunk(ticket.id, len(data))
        outcome = yield from to_instance(agent, chunks.DOWNLOAD, chunk, reply.instance)
        if outcome.refusal:
            return outcome
        if not outcome.value:
            raise RemoteError("truncated", "it ends early")
        data += typed(outcome.value, bytes)
    if ticket.digest and chunks.ticket_for(ticket.id, memoryview(data)) != ticket:
        raise RemoteError("garbage", "it does not match its digest")
    return CallOutcome(Payload(data).decoded())


def _too_large(what: str, error: NoSpace) -> Outcome:
    return CallOutcome(refusal="too-large", why=f"{what} does not fit: {error}")
