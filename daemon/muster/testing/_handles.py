"""The handles of a simulated cluster. They are those of the real clients, without a socket."""

from __future__ import annotations

import contextlib
import functools
from collections.abc import AsyncGenerator, Awaitable, Callable, Generator, Sequence
from typing import TYPE_CHECKING, Any, Protocol

import msgspec

from muster.client import agents
from muster.client._steps import Step
from muster.client.errors import BadRequest
from muster.client.typed.blocking.variable import VariableCalls
from muster.client.typed.variable import AsyncVariableCalls
from muster_protocol.agents.method_calls import Called

if TYPE_CHECKING:
    from muster.client.job_leases import Attempt
    from muster_protocol.control.programs import AgentCallParams


class Send(Protocol):
    """Delivers a request, and returns its outcome. `settles`: then wait for what it has started."""

    def __call__(self, step: Step, timeout_s: float, *, to_all: bool, settles: bool) -> Any: ...


class _Client:
    """Stands in for a client, as far as the handle to an agent needs it."""

    _blobs = None

    def __init__(self, send: Send, *, settles: bool) -> None:
        self.send = functools.partial(send, settles=settles)

    def call(self, _method: str, *, to_all: bool = False, **fields: Any) -> Any:
        step = Step(
            fields["name"],
            fields["action"],
            bytes(fields["params"]),
            fields.get("session") or "",
            fields.get("since"),
            fields["prefer"],
            request_id=fields.get("request_id", ""),
        )
        return self.send(step, fields["within_s"], to_all=to_all)

    def _call_agent(self, params: AgentCallParams, _timeout_s: float) -> Any:
        return self.call("programs.call", **msgspec.structs.asdict(params))


class _AsyncHandle(agents.AsyncAgentOf):
    def _sender(self, timeout_s: float | None, **options: bool) -> Callable[[Step], Any]:
        """Unlike a real client, this takes timeouts above an hour, as released tests may have."""
        wait_s = self._wait_s(timeout_s)
        if not (isinstance(wait_s, int | float) and wait_s >= 0):
            raise BadRequest(f"timeout_s is a number of seconds above 0, but not {wait_s!r}")
        if self._options:
            send = functools.partial(self._client.send, to_all=False)
            return lambda step: send(msgspec.structs.replace(step, **self._options), wait_s)
        return lambda step: self._client.send(step, wait_s, to_all=options.get("to_all", False))


class AgentOf(_AsyncHandle):
    """A handle to one agent of a `Cluster`."""

    def __init__(
        self, send: Send, settling: Callable[[], Callable[[], Awaitable[None]]], *handle: Any
    ) -> None:
        """`settling` returns a function that waits for all that has started since. `handle`: the
        name and the timeout."""
        super().__init__(_Client(send, settles=True), *handle)
        self._settling = settling
        self._unsettled = _Client(send, settles=False)

    def _stream(self, called: Called, timeout_s: float | None) -> AsyncGenerator[Any]:
        async def items() -> AsyncGenerator[Any]:
            settle = self._settling()
            async with contextlib.aclosing(stream):
                async for item in stream:
                    yield item
            await settle()

        unsettled = _AsyncHandle(self._unsettled, self._name, self._timeout_s)
        unsettled._options = self._options  # noqa: SLF001 (the same class)
        stream = unsettled._stream(called, timeout_s)  # noqa: SLF001 (as above)
        return items()


class BlockingAgentOf(agents.AgentOf):
    """A handle to one agent of a `BlockingCluster`."""

    def __init__(
        self, send: Send, settling: Callable[[], Callable[[], None]], *handle: Any
    ) -> None:
        super().__init__(_Client(send, settles=True), *handle)
        self._settling = settling
        self._unsettled = _Client(send, settles=False)

    def stream(
        self, action: Any, /, *args: Any, timeout_s: Any = None, **params: Any
    ) -> Generator[Any]:
        """Call an action that yields, and iterate over its items."""

        def items() -> Generator[Any]:
            settle = self._settling()
            yield from stream
            settle()

        unsettled = agents.AgentOf(self._unsettled, self._name, self._timeout_s)
        unsettled._options = self._options  # noqa: SLF001 (the same class)
        stream = unsettled.stream(action, *args, timeout_s=timeout_s, **params)
        return items()


class _LiveValue:
    _state: Callable[[], Any]

    @property
    def value(self) -> Any:
        """The variable's present value."""
        return self._state().value


class VariableOf(_LiveValue, AsyncVariableCalls):
    """A handle to a variable of a `Cluster`."""

    def __init__(self, agent: AgentOf, state: Callable[[], Any]) -> None:
        super().__init__(agent)
        self._state = state


class BlockingVariableOf(_LiveValue, VariableCalls):
    """A handle to a variable of a `BlockingCluster`."""

    def __init__(self, agent: BlockingAgentOf, state: Callable[[], Any]) -> None:
        super().__init__(agent)
        self._state = state


class Jobs:
    """Stands in for a client's `LeaseRenewer`. It knows the test's jobs, and renews nothing."""

    can_prefetch = False

    def __init__(self, now: Callable[[], float]) -> None:
        self.now = now
        self._taken: set[Attempt] = set()

    @property
    def are_open(self) -> bool:
        """Whether a consumer works on a job."""
        return any(not (each.ended_by or each.is_lost) for each in self._taken.copy())

    def keep(self, attempt: Attempt, _others: Sequence[Attempt] = ()) -> None:
        self._taken.add(attempt)

    def ended(self, attempt: Attempt, _others: Sequence[Attempt] = ()) -> None:
        self._taken.discard(attempt)

    leave = ended

    def cancel_take(self, _queue: str, _tag: str) -> None:
        """Nothing: the job's lease expires, by the test's clock."""

    def finished_before(self, _attempt: Attempt) -> list[Attempt]:
        return []
