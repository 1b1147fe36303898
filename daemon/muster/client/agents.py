"""Call agents from a program.

    await cluster.agent("counter").call(Counter.add, amount=1)
    await cluster.agent("cart", "anna").call("add", item="tea")  # one agent of a keyed class

A call waits while its agent moves or restarts. The agent carries out each call once, even if the
client resends it after a failure.
"""

from __future__ import annotations

import copy
import time
from collections.abc import AsyncGenerator, Callable, Generator
from typing import TYPE_CHECKING, Any, Self, overload

import msgspec

from muster.client import _spans, calls
from muster.client._call_all import CallAll
from muster.client._decoding import analysed
from muster.client._requests import AsyncRequest, Request, id_digest
from muster.client._steps import Outcome, Step
from muster.client.errors import AnswerLost, BadRequest, Failed, RequestError, Unknown
from muster.client.large_calls import ChunkedCall, arguments
from muster.client.streamed_calls import LEAVE_TIMEOUT_S, StreamedCall
from muster_protocol import errors
from muster_protocol.agents import streams, traces
from muster_protocol.agents.link import CALL_S, CALL_S_MAX
from muster_protocol.agents.method_calls import Async, AsyncCalls, Called, P, Plain, R, Yields
from muster_protocol.agents.payloads import decoded
from muster_protocol.limits import CALL_BYTES_MAX

if TYPE_CHECKING:
    from muster_protocol.control.programs import CallResult

MARGIN_S = 2.0
"""How much longer the client waits than the daemon. The daemon's reply gives the reason, which the
client's own timeout cannot."""


class _Called(Called):
    """Several threads may get their first replies of this type at once."""

    def _converted(self, value: Any, what: str) -> Any:
        analysed(self._reply_type)
        return super()._converted(value, what)


class Refused(Failed, errors.Refused):
    """The agent has refused the call, or raised an error. Its state has not changed. `reason` is
    that of the `muster.Refused` which the agent has raised, or "failed" for any other error."""

    def __init__(self, message: str, reason: str) -> None:
        errors.Refused.__init__(self, reason, message)
        self.hint = ""


CallRefused = Refused
"""The name for imports. A traceback shows the one under which programs catch it."""


class _OneAgent:
    """An agent, and how long its callers wait."""

    def __init__(self, client: Any, name: str, timeout_s: float = CALL_S) -> None:
        self._client = client
        self._name = name
        self._timeout_s = timeout_s
        self._options: dict[str, Any] = {}
        """More parameters of each request to the daemon."""

    def _with_id(self, id_: str) -> Self:
        """A handle whose calls have this request id. Errors: UsageError."""
        handle = copy.copy(self)
        handle._options = self._options | {"request_id": id_digest(id_)}
        return handle

    def _wait_s(self, timeout_s: float | None) -> float:
        return self._timeout_s if timeout_s is None else timeout_s


class AgentOf(_OneAgent):
    """A handle to one agent, as `Client.agent` returns it. Threads may share it."""

    def request(self, id_: str, /) -> Request:
        """Return a handle for one call of a durable turn, under an id that you choose.

            cluster.agent("support", "anna").request("refund-17").call(Support.refund, "17")

        The agent runs the turn once for each id, whoever repeats the call, and remembers its
        outcome for a day. So derive the id from the work, such as an order's number.

        Errors: UsageError unless the id has 1 to 255 printable characters.
        """
        return Request(self._with_id(id_), self._timeout_s)

    @overload
    def call(self, action: Async[P, R], /, *args: P.args, **params: P.kwargs) -> R: ...
    @overload
    def call(self, action: Plain[P, R], /, *args: P.args, **params: P.kwargs) -> R: ...
    @overload
    def call(self, action: str, /, *, timeout_s: float = CALL_S, **params: Any) -> Any: ...
    def call(self, action: Any, /, *args: Any, timeout_s: Any = None, **params: Any) -> Any:
        """Call an action of the agent, and return its reply.

        `action` is a method such as `Counter.add`, or its name. Type checkers check a call with a
        method; mypy reports a wrong one as `No overload variant`. With a name, arguments go by
        keyword, and structs in the reply arrive as dicts.

            total = cluster.agent("counter").call(Counter.add, amount=2)

        The call waits while the agent moves or restarts, for `timeout_s` seconds (default: that of
        the handle). It changes the state once, even if the library has to resend it.

        Errors: Refused if the action rejected the call or raised an exception; UsageError for an
        unknown action or wrong arguments; NotFound if there is no such agent; TimedOut if the agent
        did not get the call in time; OutcomeUnknown if it may have, and may still carry it out.
        """
        called = _Called(action, args, params)
        send = _blocking_sender(self._client, self._wait_s(timeout_s), self._options)
        payload = arguments(self._name, called.name, called.params, copy=False)
        with _spans.of_call(self._name, called.name) as span:
            blobs = self._client._blobs
            call = ChunkedCall(self._name, called.name, payload, "", blobs, span.context)
            return called.typed(_encoded_answer(call.run(send)))

    @overload
    def stream(
        self, action: Yields[P, R], /, *args: P.args, **params: P.kwargs
    ) -> Generator[R]: ...
    @overload
    def stream(self, action: str, /, **params: Any) -> Generator[Any]: ...
    def stream(
        self, action: Any, /, *args: Any, timeout_s: Any = None, **params: Any
    ) -> Generator[Any]:
        """Call an action that yields, and iterate over its items as they come.

            for token in cluster.agent("chat", "anna").stream(Chat.say, text="hi"):
                print(token, end="")

        The call begins with the iteration, and the timeout applies to each item. Only the normal
        end of the loop means that the action's changes are saved. To stop early, `close` the
        stream, or drop it.

        Errors: those of `call`; UsageError if the action does not yield; OutcomeUnknown if the
        stream breaks off, as when its host dies.
        """
        called = _Called(action, args, params)
        wait_s = self._wait_s(timeout_s)
        return stream_blocking(self._client, self._name, called, wait_s, **self._options)

    def call_all(
        self, action: Any, /, *args: Any, timeout_s: float | None = None, **params: Any
    ) -> dict[str, Any]:
        """Call an action on every instance of the agent. Returns a dict of the replies, keyed by
        the instance's number, or by its host with `--everywhere`.

        If an instance fails, its value is the exception that `call` would raise. Structs arrive as
        dicts.
        """
        call = CallAll(self._name, _Called(action, args, params), self._client._blobs, answer)
        wait_s = self._wait_s(timeout_s)
        with call.span:
            result = _blocking_sender(self._client, wait_s, {"to_all": True})(call.step)
            return call.finish(result, _blocking_sender(self._client, wait_s, {}))


class TextAgentOf(AgentOf):
    """A handle for `muster call`, whose arguments are words that the agent converts."""

    def __init__(self, client: Any, name: str, timeout_s: float) -> None:
        super().__init__(client, name, timeout_s)
        self._options = {"is_text": True}


class AsyncAgentOf(_OneAgent, AsyncCalls):
    """A handle to one agent, as `AsyncClient.agent` returns it. Calls from several tasks run
    concurrently."""

    _takes_blobs = True

    def request(self, id_: str, /) -> AsyncRequest:
        """Return a handle for one call of a durable turn, under an id that you choose.

            request = cluster.agent("support", "anna").request("refund-17")
            await request.call(Support.refund, "17")

        The agent runs the turn once for each id, whoever repeats the call, and remembers its
        outcome for a day. So derive the id from the work, such as an order's number.

        Errors: UsageError unless the id has 1 to 255 printable characters.
        """
        return AsyncRequest(self._with_id(id_), self._timeout_s)

    async def _call(
        self, action: str, params: dict[str, Any], *, timeout_s: float | None = None
    ) -> Any:
        send = self._sender(timeout_s)
        payload = arguments(self._name, action, params)
        with _spans.of_call(self._name, action) as span:
            call = ChunkedCall(self._name, action, payload, "", self._client._blobs, span.context)
            return _encoded_answer(await call.run_async(send))

    def _stream(self, called: Called, timeout_s: float | None) -> AsyncGenerator[Any]:
        import anyio  # the blocking client does without it

        from muster.client._releasing import release

        async def leave(step: Step) -> None:
            await release(lambda: self._sender(LEAVE_TIMEOUT_S)(step), LEAVE_TIMEOUT_S)

        call = StreamedCall(
            self._name, called, answer=answer, now=anyio.current_time, blobs=self._client._blobs
        )
        return call.async_items(self._sender(timeout_s), leave)

    def _sender(self, timeout_s: float | None, **options: bool) -> Callable[[Step], Any]:
        def send(step: Step) -> Any:
            fields = _fields(step, self._wait_s(timeout_s)) | options | self._options
            return self._client._change(
                "programs.call", takes_chunks=True, takes_blobs=self._takes_blobs, **fields
            )

        return send

    async def call_all(
        self, action: Any, /, *args: Any, timeout_s: float | None = None, **params: Any
    ) -> dict[str, Any]:
        """Call an action on every instance of the agent. Returns a dict of the replies, keyed by
        the instance's number, or by its host with `--everywhere`.

        If an instance fails, its value is the exception that `call` would raise. Structs arrive as
        dicts.
        """
        call = CallAll(self._name, _Called(action, args, params), self._client._blobs, answer)
        with call.span:
            result = await self._sender(timeout_s, to_all=True)(call.step)
            return await call.finish_async(result, self._sender(timeout_s))


def call_blocking(
    client: Any, name: str, action: str, params: dict[str, Any], timeout_s: float, **options: Any
) -> Outcome:
    """Call one agent with a `Client`, outside any trace. `options`: more parameters of each
    request. Errors: those of `ChunkedCall.run`."""
    send = _blocking_sender(client, timeout_s, options)
    payload = arguments(name, action, params, copy=False)
    return ChunkedCall(name, action, payload, "", client._blobs).run(send)


def stream_blocking(
    client: Any, name: str, called: Called, timeout_s: float, **options: Any
) -> Generator[Any]:
    """Call an action that yields, with a `Client`. Errors: those of `AgentOf.stream`."""
    send = _blocking_sender(client, timeout_s, options)
    leave = _blocking_sender(client, LEAVE_TIMEOUT_S, options)
    call = StreamedCall(name, called, answer=answer, now=time.monotonic, blobs=client._blobs)
    return call.items(send, leave)


def _blocking_sender(
    client: Any, timeout_s: float, options: dict[str, Any]
) -> Callable[[Step], Any]:
    def send(step: Step) -> Any:
        fields = _fields(step, timeout_s) | options | {"takes_chunks": True, "takes_blobs": True}
        if not step.session:
            return client.call("programs.call", **fields)
        wait_s = fields.pop("timeout_s")  # `call` would not repeat it while it is deferred
        return client._call_agent(calls.parameters("programs.call", None, fields), wait_s)

    return send


def request(name: str, action: str, params: dict[str, Any], timeout_s: float) -> dict[str, Any]:
    """The parameters of `Client.call` for a call without chunks. Errors: UsageError."""
    payload = arguments(name, action, params, CALL_BYTES_MAX, copy=False)
    assert isinstance(payload, bytes)
    return _fields(Step(name, action, payload), timeout_s)


def _fields(step: Step, timeout_s: float) -> dict[str, Any]:
    if not (isinstance(timeout_s, int | float) and 0 < timeout_s <= CALL_S_MAX):
        rule = f"timeout_s is a number of seconds above 0, and at most {CALL_S_MAX:g}"
        raise BadRequest(f"{rule}, but not {timeout_s!r}")
    fields = {
        "timeout_s": timeout_s + MARGIN_S,
        "name": step.agent,
        "action": step.action,
        "params": msgspec.Raw(step.params),
        "within_s": timeout_s,
        "prefer": step.prefer,
    }
    if step.trace_context:
        fields["trace_context"] = step.trace_context
    if step.session:
        fields.update(session=step.session, request=1, since=step.since)
    return fields


def answer(result: Outcome) -> Any:
    """The value of a result. Errors: RequestError if the call did not succeed."""
    return decoded(_encoded_answer(result))


def answers(result: CallResult) -> dict[str, Any]:
    """The value of each instance, or its error."""
    return {reply.copy: _error(reply) or reply.value for reply in result.answers}


def _encoded_answer(result: Outcome) -> Any:
    """The value of a result. A large one stays a `Payload`, which `Called.typed` need not copy."""
    if (error := _error(result)) is not None:
        raise error
    return result.value


def _error(result: Outcome) -> RequestError | None:
    if not result.refusal:
        return None
    return traces.attach(_refusal(result), result.trace_id, result.tracebacks)


def _refusal(result: Outcome) -> RequestError:
    if result.refusal == "usage":
        return BadRequest(result.why)
    if result.refusal == "unknown-outcome":
        return Unknown(result.why, "ask the agent for its state")
    if result.refusal == streams.ITEMS_LOST:
        return AnswerLost(f"the turn {result.why}")
    return CallRefused(result.why, result.refusal)
