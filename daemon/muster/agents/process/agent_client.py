"""Calls from one agent to another, among them the last call of an agent that went on alone.

**Calls.** Lets an agent call other agents: `await context.cluster.agent("jobs").call("Take")`.

If a call is repeated after a failure, the agent must not make its own calls twice. So their ids
are derived from the id of the call that led to them, and from their contents. Equal calls are
numbered. So a further try may make its calls in another order, or make others.

**The last call.** The end of an agent that went on alone, and was replaced meanwhile.

    save its state separately ─▶ call `Merge` of the new holder ─▶ save the result

The id of the call follows from the epoch, so the states are merged once, also if the daemon
restarts meanwhile.
"""

from __future__ import annotations

import functools
import hashlib
import os
import time
from collections import Counter
from collections.abc import AsyncGenerator, Awaitable, Callable
from typing import TYPE_CHECKING, Any, Final, cast

import msgspec
import trio
from msgspec.structs import replace

from muster.base.world import Clock
from muster.client import _spans, calls
from muster.client._backends.for_trio import TrioBackend
from muster.client._blobs import Blobs
from muster.client._steps import Outcome, Step
from muster.client.bursts import Age, Bursts
from muster.client.errors import TimedOut
from muster.client.large_calls import ChunkedCall, arguments
from muster.client.streamed_calls import LEAVE_TIMEOUT_S, StreamedCall
from muster.runtime._saved_steps import FIRST_RUN_WALL, IS_RERUN, STEP_KEY
from muster.runtime.actions import NO_OTHERS, OtherAgent, OtherAgents, checked_timeout
from muster.runtime.asyncio_actions import in_trio
from muster.runtime.tracing import TRACE
from muster_protocol.agents import payloads, traces
from muster_protocol.agents.call_failures import CallFailed, error_of_call
from muster_protocol.agents.link import (
    CALL_S,
    SHARED,
    AgentCall,
    CallAttempts,
    CallOutcome,
    Ending,
    Message,
    OfStep,
    SaveState,
    StateSaved,
    as_try,
)
from muster_protocol.agents.method_calls import AsyncCalls, Called
from muster_protocol.agents.process_control import StartAgent
from muster_protocol.agents.state import Apart, SavedState
from muster_protocol.agents.streams import ITEMS_LOST
from muster_protocol.base.wire.framing import encode
from muster_protocol.control.methods import METHODS
from muster_protocol.errors import OutcomeUnknown, Refused, UsageError
from muster_protocol.limits import BLOB_BYTES_MAX, CALL_BYTES_MAX
from muster_protocol.programs.agent_names import instance_of, with_key

if TYPE_CHECKING:
    from muster.client.aio import AsyncClient
    from muster.client.batches.futures import PicklingExecutor
    from muster.client.typed.shared import AsyncShared

AGENT_CALL_TIMEOUT_S: Final = CALL_S - 1.0
"""How long an agent waits for another one. Its own caller may wait for `CALL_S`, and should learn
which agent has not answered."""

MARGIN_S: Final = 1.0
"""How much longer an agent waits for its daemon than for the agent that it calls."""

CIRCLES_MAX: Final = 4
"""How often the same call may wait for itself. Agents that pass something on in a ring, until one
knows it already, need one round."""

_WITHOUT_ANSWER: Final = "unknown-outcome", ITEMS_LOST
"""A step cannot save these outcomes. If a receipt causes them, no retry of its turn helps."""

SendCall = Callable[[AgentCall], Awaitable[Ending]]
"""Sends a call, and waits for its reply."""

_SendStep = Callable[[Step], Awaitable[CallOutcome]]


class _Identity(msgspec.Struct, frozen=True):
    """What makes a call the same in each try. `origin`: the id from which its `session` is derived.
    `digest`: of its agent, action and arguments. `step`: the saved step that makes it."""

    origin: str
    digest: bytes
    session: str
    step: OfStep | None


class AgentClient(OtherAgents):
    """The other agents, as one action of an agent sees them."""

    def __init__(
        self,
        ask: SendCall,
        call_id: str,
        above: tuple[bytes, ...] = (),
        blobs: Blobs | None = None,
        executor: Callable[[str], PicklingExecutor] = NO_OTHERS.executor,
    ) -> None:
        """`call_id`: of the call that has started the action; "" if none has. `above`: as in
        `AgentCall`."""
        self._ask = ask
        self._above = above
        self._executor = executor
        self._blobs = blobs
        self._trace_id = TRACE.get()
        self._id = call_id or os.urandom(16).hex()
        self._call_counts: Counter[tuple[str, bytes]] = Counter()
        """The calls of this try, by their origins and digests."""
        self._step_call_counts: Counter[tuple[str, str, str]] = Counter()
        """The calls of each saved step, by agent and action."""
        self._failed: dict[tuple[str, bytes], list[_Identity]] = {}
        """The calls of steps that have got no result, by their origins and digests."""
        self._bursts = Bursts(TrioBackend(None))

    def agent(self, name: str, key: str = "", *, timeout_s: float | None = None) -> OtherAgent:
        """An agent of this cluster."""
        return _Other(self, with_key(name, key), checked_timeout(timeout_s, AGENT_CALL_TIMEOUT_S))

    @property
    def shared(self) -> AsyncShared:
        """Shared data."""
        from muster.client.typed.shared import AsyncShared  # few agents need it

        return AsyncShared(cast("AsyncClient", _SharedRequests(self)))

    def executor(self, name: str) -> PicklingExecutor:
        """An executor of a pool."""
        return self._executor(name)

    def begin_again(self) -> None:
        """Begin another try, whose calls get the same ids."""
        self._call_counts.clear()

    async def call(self, name: str, action: str, params: dict[str, Any]) -> Any:
        """Errors: Refused, UsageError, OutcomeUnknown."""
        return payloads.decoded(await self.call_encoded(name, action, params))

    async def call_encoded(
        self,
        name: str,
        action: str,
        params: dict[str, Any],
        timeout_s: float = AGENT_CALL_TIMEOUT_S,
    ) -> Any:
        """Call an agent. A large reply may be a `Payload`."""
        with _spans.NO_SPAN if name == SHARED else _spans.of_call(name, action) as span:
            bytes_max = CALL_BYTES_MAX if name == SHARED else BLOB_BYTES_MAX
            payload = arguments(name, action, params, bytes_max)
            identity = self._identify(name, action, payload)
            call = ChunkedCall(name, action, payload, identity.session, self._blobs, span.context)
            try:
                return await in_trio(self._call, call, self._sender(identity, timeout_s))
            except BaseException:
                if identity.step is not None:
                    # Its retry is a repetition, which looks for the receipt in all instances.
                    step = replace(identity.step, begun_wall=FIRST_RUN_WALL.get())
                    failed = self._failed.setdefault((identity.origin, identity.digest), [])
                    failed.append(replace(identity, step=step))
                raise

    async def _call(self, call: ChunkedCall, send: _SendStep) -> Any:
        try:
            return _answer(await call.run_async(send))
        except TimedOut as error:
            raise CallFailed("timed-out", str(error)) from None

    def stream(self, name: str, called: Called, timeout_s: float) -> AsyncGenerator[Any]:
        """Errors: as `call`."""
        payload = arguments(name, called.name, called.params, copy=False)
        identity = self._identify(name, called.name, payload)
        send = self._sender(identity, timeout_s)

        async def request(step: Step) -> CallOutcome:
            try:
                return await in_trio(send, step)
            except TimedOut as error:
                raise CallFailed("timed-out", str(error)) from None

        async def leave(step: Step) -> None:
            with trio.move_on_after(LEAVE_TIMEOUT_S) as scope:
                scope.shield = True
                await send(step)

        call = StreamedCall(
            name,
            called,
            answer=_answer,
            now=time.monotonic,
            session=identity.session,
            trace_id=self._trace_id,
            blobs=self._blobs,
        )
        return call.async_items(request, functools.partial(in_trio, leave))

    def _identify(self, name: str, action: str, payload: bytes | payloads.Payload) -> _Identity:
        """Number a call. Call this in the action's own task, where calls come in order.

        A saved step numbers its own calls, because a rerun skips those of finished steps. If it
        retries a call, that keeps its identity: in a rerun, the first try may succeed.

        Errors: Refused.
        """
        first, *rest = (payload,) if isinstance(payload, bytes) else payload.plain_parts()
        whole = hashlib.blake2b(encode((name, action, msgspec.Raw(bytes(first)))), digest_size=8)
        for part in rest:
            whole.update(part)
        digest = whole.digest()
        if self._above.count(digest) >= CIRCLES_MAX:
            raise Refused("circle", f"{name} {action} waits for itself: agents call in a circle")
        origin = (key := STEP_KEY.get()) or self._id
        if failed := self._failed.get((origin, digest)):
            return failed.pop(0)
        self._call_counts[origin, digest] += 1
        id_ = encode((origin, digest, self._call_counts[origin, digest]))
        session = hashlib.blake2b(id_, digest_size=16).hexdigest()
        return _Identity(origin, digest, session, self._of_step(key, name, action) if key else None)

    def _of_step(self, key: str, name: str, action: str) -> OfStep:
        self._step_call_counts[key, name, action] += 1
        place = encode((key, name, action, self._step_call_counts[key, name, action]))
        begun_wall = FIRST_RUN_WALL.get() if IS_RERUN.get() else 0.0
        return OfStep(hashlib.blake2b(place, digest_size=8).hexdigest(), begun_wall)

    def _sender(self, identity: _Identity, timeout_s: float) -> _SendStep:
        """The function that sends the requests of a call."""
        of_step = identity.step

        async def send(step: Step) -> CallOutcome:
            call = step.as_call((*self._above, identity.digest))
            if of_step is not None:  # a parked turn may repeat its step hours later
                call = replace(call, request_id=identity.session, id_is_optional=True, step=of_step)
            attempt = functools.partial(self._send, call, Age())
            outcome = await self._bursts.call(step.agent, step.action, timeout_s, attempt)
            if of_step and of_step.begun_wall and outcome.refusal in _WITHOUT_ANSWER:
                fix = f"If each retry ends so, check {step.agent}, and use `muster state forget`"
                return replace(outcome, why=f"{outcome.why}. {fix}")
            return outcome

        return send

    async def _send(
        self, call: AgentCall, age: Age, action: str, within_s: float, *, may_defer: bool
    ) -> CallOutcome:
        """Send a call until its outcome is certain. Errors: Refused, OutcomeUnknown."""
        deadline = trio.current_time() + within_s
        waited_s = age.at(trio.current_time())
        sent = as_try(call, action, within_s, may_defer=may_defer, waited_s=waited_s)
        attempts = CallAttempts(sent, revision=0)
        outcome = None
        # The daemon ends the call in time, and knows whether it was begun.
        with trio.move_on_at(deadline + MARGIN_S):
            while outcome is None and (left_s := deadline - trio.current_time()) > 0:
                call = replace(attempts.begin(), within_s=left_s, trace_id=self._trace_id)
                outcome = attempts.ended(await self._ask(call))  # None: the daemon has restarted
        if outcome is None:
            raise attempts.given_up()
        return outcome


def _answer(outcome: Outcome) -> Any:
    if outcome.refusal == "usage":
        raise traces.attach(UsageError(outcome.why), outcome.trace_id, outcome.tracebacks)
    if outcome.refusal == "unknown-outcome":
        raise traces.attach(OutcomeUnknown(outcome.why), outcome.trace_id, outcome.tracebacks)
    if outcome.refusal == ITEMS_LOST:  # it is done, so a step must not save this as a refusal
        raise OutcomeUnknown(f"the call {outcome.why}")
    if outcome.refusal:
        raise traces.attach(
            error_of_call(outcome.refusal, outcome.why), outcome.trace_id, outcome.tracebacks
        )
    return outcome.value


class _SharedRequests:
    """Takes the place of a client: the daemon answers an agent's requests about shared data as if
    they were calls."""

    def __init__(self, others: AgentClient) -> None:
        self._others = others

    async def call(self, method: str, /, **fields: Any) -> Any:
        params = calls.build_request(method, calls.parameters(method, None, fields)).params
        result = await self._others.call(SHARED, method, params)
        return calls.typed(result, METHODS[method].result)

    async def _items(self, method: str, /, **fields: Any) -> AsyncGenerator[Any]:
        if fields.pop("follow"):
            raise UsageError("agents cannot watch shared data: let a program do that")
        for item in await self._others.call(SHARED, method, fields):
            yield calls.typed(item, METHODS[method].result)


class _Other(AsyncCalls):
    def __init__(self, others: AgentClient, name: str, timeout_s: float) -> None:
        self._others = others
        self._name = name
        self._timeout_s = timeout_s

    async def _call(self, action: str, params: dict[str, Any], **more: Any) -> Any:
        return await self._others.call_encoded(self._name, action, params | more, self._timeout_s)

    def _stream(self, called: Called, timeout_s: float | None) -> AsyncGenerator[Any]:
        if timeout_s is not None:
            raise UsageError("a stream inside an action takes no timeout_s: give it to `agent`")
        return self._others.stream(self._name, called, self._timeout_s)


MERGE: Final = "Merge"
RESEND_INTERVAL_S: Final = 2.0
"""After this time without a reply, the state is sent again: the daemon may have restarted."""


class StateHandover:
    """For an agent that went on alone while another host took it over: saves its last state in the
    store, and asks the new holder to merge it."""

    def __init__(
        self, start: StartAgent, clock: Clock, *, send: Callable[[Message], None], ask: SendCall
    ) -> None:
        """`send`, `ask`: as in `Ports`."""
        self._start = start
        self._clock = clock
        self._send = send
        self._ask = ask
        self._has_answer = trio.Event()
        self._is_stored = False

    async def run(
        self,
        newest: SavedState,
        before: SavedState,
        *,
        node: str,
        since_wall: float,
        deadline: float,
    ) -> str:
        """Hand over the newest state. `before`: the last saved one, which the new holder has.
        `deadline`: until when to wait for the new holder. Returns the result, for operators."""
        if newest.state == before.state:
            return "another host has taken it over"
        wall = self._clock.wall()
        saved = replace(newest, answers={})
        apart = Apart(node=node, since_wall=since_wall, until_wall=wall, saved=saved)
        await self._store(apart)
        reason = f"{self._start.agent} has not answered in time, and may still do it"
        with self._clock.move_on_at(deadline):
            reason = await self._merge(newest, before)
        await self._store(replace(apart, is_merged=not reason, why_not=reason))
        done = f"kept, but not merged: {reason}" if reason else "merged"
        return f"another host has taken it over, and what it did alone is {done}"

    def receive(self, written: StateSaved) -> None:
        """Take the reply to a `SaveState` of this handover."""
        self._is_stored = bool(written.revision or written.refusal)
        self._has_answer.set()

    async def _store(self, apart: Apart) -> None:
        """Save `apart` in the store, beside the state of the new holder. If the store is full, do
        nothing."""
        self._is_stored = False
        value = encode(apart)
        while not self._is_stored:
            self._has_answer = trio.Event()
            self._send(SaveState(self._start.agent, self._start.epoch, 0, value, is_apart=True))
            with self._clock.move_on_after(RESEND_INTERVAL_S):
                await self._has_answer.wait()

    async def _merge(self, newest: SavedState, before: SavedState) -> str:
        """Why the new holder has not taken the state into its own; "" if it has."""
        others = AgentClient(self._ask, f"{self._start.agent}/{self._start.epoch}")
        params = {"other": msgspec.Raw(newest.state), "before": msgspec.Raw(before.state)}
        instance = "/".join(instance_of(self._start.agent))
        try:
            await others.call(instance, MERGE, params)
        except (Refused, UsageError, OutcomeUnknown) as error:
            return str(error) or type(error).__name__
        return ""
