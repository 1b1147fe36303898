"""A call as a generator of steps, which blocking and async callers carry out alike."""

from __future__ import annotations

import os
from collections.abc import Awaitable, Callable, Generator
from typing import Any, Final, Protocol, TypeVar

import msgspec
from msgspec.structs import replace

from muster.client._decoding import analysed
from muster_protocol.agents import chunks
from muster_protocol.agents.chunks import Missing
from muster_protocol.agents.link import AgentCall
from muster_protocol.base.wire.framing import encode
from muster_protocol.errors import MusterError, RemoteError

DETOURS_MAX: Final = 3
"""How often a request may reach another instance. Its own may only have had a full connection."""


class Step(msgspec.Struct, frozen=True):
    """One request, with fields as in `AgentCall`. Without `session`, the sender chooses one."""

    agent: str
    action: str
    params: bytes
    session: str = ""
    since: int | None = None
    prefer: str = ""
    trace_context: str = ""
    request_id: str = ""

    def as_call(self, above: tuple[bytes, ...] = ()) -> AgentCall:
        """The request for a sender without a control socket."""
        session = self.session or os.urandom(16).hex()
        call = AgentCall(0, self.agent, self.action, self.params, session, 1, self.since)
        return replace(
            call,
            above=above,
            prefer=self.prefer,
            takes_chunks=True,
            takes_blobs=True,
            trace_context=self.trace_context,
            request_id=self.request_id,
        )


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
Steps = Generator[Step | Callable[[], Any], Any, T]
"""It yields a request and gets its `Outcome`, or yields a blocking function and gets its result."""


def run_steps(steps: Steps[Outcome], send: Callable[[Step], Outcome]) -> Outcome:
    """Carry the steps out. Each error of muster is raised inside the generator."""
    try:
        step = next(steps)
        while True:
            try:
                result = send(step) if isinstance(step, Step) else step()
            except MusterError as error:
                step = steps.throw(error)
            else:
                step = steps.send(result)
    except StopIteration as end:
        final: Outcome = end.value
        return final
    finally:
        steps.close()


async def run_steps_async(
    steps: Steps[Outcome], send: Callable[[Step], Awaitable[Outcome]]
) -> Outcome:
    try:
        step = next(steps)
        while True:
            try:
                result = await (send(step) if isinstance(step, Step) else _in_thread(step))
            except MusterError as error:
                step = steps.throw(error)
            else:
                step = steps.send(result)
    except StopIteration as end:
        final: Outcome = end.value
        return final
    finally:
        steps.close()


async def _in_thread(work: Callable[[], Any]) -> Any:
    import anyio.to_thread  # the blocking client does without it

    return await anyio.to_thread.run_sync(work, abandon_on_cancel=True)


def to_instance(agent: str, action: str, params: object, instance: str) -> Steps[Outcome]:
    """A request to the instance that has a large value."""
    step = Step(agent, action, encode(params), prefer=instance)
    for _ in range(DETOURS_MAX):
        outcome: Outcome = yield step
        if outcome.refusal != chunks.MISSING or typed(outcome.value, Missing).instance == instance:
            break
    return outcome


def typed(value: Any, kind: type[T]) -> T:
    """The value of an outcome in this type. Errors: RemoteError."""
    try:
        return msgspec.convert(value, analysed(kind))
    except msgspec.ValidationError as error:
        raise RemoteError("garbage", f"the agent's answer is not valid: {error}") from error
