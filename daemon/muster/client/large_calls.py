"""The caller's side of a call whose arguments or reply may need chunks (`agents.chunks`).

`ChunkedCall` decides, as a generator of requests. So the blocking client, the async one, agents and
the test kit share it. A small call is a single request.

**Instances.** Each request *prefers* the instance that has the chunks. If that takes no calls, the
daemon picks another one, which refuses with `MISSING`, and the call starts over. A request *names*
the instance only if no other will do: it may have done the call, or has the only copy of the reply.
"""

from __future__ import annotations

import os
from collections.abc import Awaitable, Callable, Generator
from typing import Any, Final, Protocol, TypeVar

import msgspec
from msgspec.structs import replace

from muster.client.errors import AnswerLost, BadRequest, TimedOut, Unknown
from muster_protocol.agents import chunks, values
from muster_protocol.agents.chunks import Chunk, LargeReply, Missing, Ticket
from muster_protocol.agents.link import LOST_MAX, AgentCall, CallOutcome
from muster_protocol.base.wire.framing import Decoder, encode
from muster_protocol.errors import MusterError, OutcomeUnknown, RemoteError
from muster_protocol.limits import CALL_BYTES_MAX, CHUNK_BYTES, LARGE_CALL_BYTES_MAX
from muster_protocol.programs.agent_names import instance_of

ROUNDS_MAX: Final = 8
"""How often a call starts over. A rollout may stop one instance after the other under it."""

DETOURS_MAX: Final = 3
"""How often a chunk may reach another instance. Its own may only have had a full connection."""

_VALUES: Final[Decoder[Any]] = Decoder(Any)


class Step(msgspec.Struct, frozen=True):
    """One request, with fields as in `AgentCall`. Without `session`, the sender chooses one."""

    agent: str
    action: str
    params: bytes
    session: str = ""
    since: int | None = None
    prefer: str = ""

    def as_call(self, above: tuple[bytes, ...] = ()) -> AgentCall:
        """The request for a sender without a control socket."""
        session = self.session or os.urandom(16).hex()
        call = AgentCall(0, self.agent, self.action, self.params, session, 1, self.since)
        return replace(call, above=above, prefer=self.prefer, takes_chunks=True)


class Outcome(Protocol):
    """A `CallResult` or a `CallOutcome`."""

    @property
    def value(self) -> Any: ...

    @property
    def refusal(self) -> str: ...

    @property
    def why(self) -> str: ...

    @property
    def trace_id(self) -> str: ...

    @property
    def tracebacks(self) -> tuple[tuple[str, str], ...]: ...


T = TypeVar("T")
Steps = Generator[Step, Outcome, T]


def arguments(
    agent: str, action: str, params: dict[str, Any], bytes_max: int = LARGE_CALL_BYTES_MAX
) -> bytes:
    """Encode the arguments of a call. Errors: UsageError."""
    payload = values.encoded(params, f"the call of {agent} {action}", around=1)
    if len(payload) > bytes_max:
        limit = f"{bytes_max} fit (about {bytes_max / 2**20:.0f} MiB)"
        reason = f"its parameters have {len(payload)} bytes, and {limit}"
        raise BadRequest(f"cannot call {agent}: {reason}")
    return payload


class ChunkedCall:
    """One call, with the transfers that it needs."""

    def __init__(self, agent: str, action: str, payload: bytes, session: str = "") -> None:
        """`payload`: from `arguments`. `session`: if the call must have a certain id."""
        self._payload = payload
        self._call = Step(agent, action, payload, session)
        self._ticket: Ticket | None = None
        self._lost = 0
        """The attempts that have ended with the agent, and may have begun the action."""
        if len(payload) > CALL_BYTES_MAX:
            self._ticket = chunks.ticket_for(os.urandom(16).hex(), payload)
            params = encode({chunks.ARGUMENT: self._ticket})
            self._call = Step(agent, action, params, session or os.urandom(16).hex())

    def run(self, send: Callable[[Step], Outcome]) -> Outcome:
        """Make the call. `send` repeats a request while the agent defers it. Errors: those of
        `send`; BadRequest, TimedOut, OutcomeUnknown, AnswerLost."""
        steps = self._steps()
        step = next(steps)
        try:
            while True:
                try:
                    outcome = send(step)
                except MusterError as error:
                    step = steps.throw(error)
                else:
                    step = steps.send(outcome)
        except StopIteration as end:
            final: Outcome = end.value
            return final

    async def run_async(self, send: Callable[[Step], Awaitable[Outcome]]) -> Outcome:
        """As `run`."""
        steps = self._steps()
        step = next(steps)
        try:
            while True:
                try:
                    outcome = await send(step)
                except MusterError as error:
                    step = steps.throw(error)
                else:
                    step = steps.send(outcome)
        except StopIteration as end:
            final: Outcome = end.value
            return final

    def _steps(self) -> Steps[Outcome]:
        for _ in range(ROUNDS_MAX):
            if self._ticket is None:
                outcome = yield self._call
            else:
                outcome = yield from self._upload_and_call(self._ticket)
                if outcome.refusal == chunks.MISSING:
                    self._start_over(_typed(outcome.value, Missing))
                    continue
            if not chunks.is_large_reply(outcome.refusal, outcome.value):
                return outcome
            if (whole := (yield from self._fetch(_typed(outcome.value, LargeReply)))) is not None:
                return whole
        raise self._given_up(f"its chunks were lost {ROUNDS_MAX} times")

    # --- arguments ----------------------------------------------------------------------------

    def _upload_and_call(self, ticket: Ticket) -> Steps[Outcome]:
        try:
            outcome = yield from self._upload(ticket)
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
        # An earlier release has no code for an unknown action, and only names it in the text.
        reserved = (chunks.RESERVE, chunks.UPLOAD, chunks.ARGUMENT)
        if outcome.refusal == "usage" and any(repr(name) in outcome.why for name in reserved):
            reason = (
                f"its process has an earlier release, which takes {CALL_BYTES_MAX} bytes at most"
            )
            hint = "upgrade muster on its host, and restart muster-worker"
            raise BadRequest(
                f"cannot send {ticket.size} bytes to {self._call.agent}: {reason}", hint
            )
        return outcome

    def _upload(self, ticket: Ticket) -> Steps[Outcome]:
        """Returns the first refusal, or the last success. Whatever became of a chunk, the action
        has not begun by it."""
        agent = self._call.agent
        try:
            outcome = yield Step(agent, chunks.RESERVE, encode(ticket), prefer=self._call.prefer)
            if not outcome.refusal:
                self._call = replace(self._call, prefer=_typed(outcome.value, str))
            for offset in range(0, ticket.size, CHUNK_BYTES):
                if outcome.refusal:
                    break
                chunk = Chunk(ticket.id, offset, self._payload[offset : offset + CHUNK_BYTES])
                outcome = yield from _transfer(agent, chunks.UPLOAD, chunk, self._call.prefer)
        except OutcomeUnknown as error:
            raise self._given_up("its arguments were not uploaded in time") from error
        if outcome.refusal == "unknown-outcome":
            raise self._given_up("its arguments were not uploaded in time")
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
        ticket = reply.ticket
        lost = f"{self._call.action} was done, but its answer of {ticket.size} bytes is lost"
        data = bytearray()
        while len(data) < ticket.size:
            chunk = Chunk(ticket.id, len(data))
            try:
                outcome = yield from _transfer(agent, chunks.DOWNLOAD, chunk, reply.instance)
            except MusterError as error:
                raise AnswerLost(f"{lost}: {error}") from error
            if reply.read_only and outcome.refusal == chunks.MISSING:
                return None
            if outcome.refusal or not outcome.value:
                raise AnswerLost(f"{lost}: {outcome.why or 'it ends early'}")
            data += _typed(outcome.value, bytes)
        if chunks.ticket_for(ticket.id, memoryview(data)) != ticket:
            raise AnswerLost(f"{lost}: it does not match its digest")
        return CallOutcome(_VALUES.decode(memoryview(data)))


def _transfer(agent: str, action: str, chunk: Chunk, instance: str) -> Steps[Outcome]:
    step = Step(agent, action, encode(chunk), prefer=instance)
    for _ in range(DETOURS_MAX):
        outcome = yield step
        if outcome.refusal != chunks.MISSING or _typed(outcome.value, Missing).instance == instance:
            break
    return outcome


def _typed(value: Any, kind: type[T]) -> T:
    try:
        return msgspec.convert(value, kind)
    except msgspec.ValidationError as error:
        raise RemoteError("garbage", f"the agent's answer is not valid: {error}") from error
