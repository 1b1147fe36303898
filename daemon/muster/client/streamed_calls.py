"""Sends the requests of a `StreamReader` (`agents.streams`), for both clients, for agents and for
the test kit."""

from __future__ import annotations

import contextlib
import os
from collections.abc import AsyncGenerator, Awaitable, Callable, Generator, Iterator
from typing import TYPE_CHECKING, Any, Final

from muster.client import _spans
from muster.client._steps import Outcome, Step
from muster.client.errors import AnswerLost, BadRequest, Unknown
from muster.client.large_calls import ChunkedCall, arguments
from muster_protocol.agents import chunks, streams, traces
from muster_protocol.agents.method_calls import Called
from muster_protocol.base.wire.framing import encode
from muster_protocol.errors import MusterError

if TYPE_CHECKING:
    from muster.client._blobs import Blobs

LEAVE_TIMEOUT_S: Final = 1.0
"""How long a caller that stops early tries to say so. The agent would notice it later by itself."""

_UNANSWERED: Final = ("unknown-outcome", "timed-out", "not-quorate", "not-loaded")
"""Inside an action, the daemon's errors arrive as these refusals."""


class EndsWithError(AsyncGenerator[Any]):
    """A cancellation ends a generator, whose next call then looks like its normal end. For a stream
    that would mean that all items have come and the changes are saved, so this raises an error."""

    def __init__(self, items: AsyncGenerator[Any], broken: Callable[[str], MusterError]) -> None:
        self._items = items
        self._broken = broken
        self._was_cancelled = False

    async def asend(self, value: None) -> Any:
        if self._was_cancelled:
            raise self._broken("the wait for its next item was cancelled")
        try:
            return await self._items.asend(value)
        except BaseException as error:
            self._was_cancelled = not isinstance(error, Exception)
            raise

    async def athrow(self, *error: Any) -> Any:
        return await self._items.athrow(*error)

    async def aclose(self) -> None:
        await self._items.aclose()


class StreamedCall:
    """One call of an action that yields."""

    def __init__(
        self,
        agent: str,
        called: Called,
        *,
        answer: Callable[[Outcome], Any],
        now: Callable[[], float],
        session: str = "",
        trace_id: str = "",
        blobs: Blobs | None = None,
    ) -> None:
        """`answer` returns the value of an outcome, or raises its error. `trace_id`: of the calling
        agent. Errors: UsageError."""
        payload = arguments(agent, called.name, called.params)
        # The call stays open after its first batch, so later calls cannot share its session.
        session = session or os.urandom(16).hex()
        self._span = _spans.of_call(agent, called.name)
        opening = streams.OPEN + called.name
        self._opening = ChunkedCall(agent, opening, payload, session, blobs, self._span.context)
        self._reader = streams.StreamReader(agent)
        self._trace_id = traces.of_request(session, 1, trace_id)
        """That of the opening call (`link.trace_of`). Each pull has another one."""
        self._agent = agent
        self._blobs = blobs
        self._called = called
        self._answer = answer
        self._now = now
        self._has_failed = False
        self._pid = os.getpid()

    def items(
        self, send: Callable[[Step], Outcome], leave: Callable[[Step], object]
    ) -> Generator[Any]:
        """`send`: as for `ChunkedCall.run`. `leave`: the same, within `LEAVE_TIMEOUT_S`."""
        try:
            while not self._reader.is_saved:
                step = self._pull()
                with self._requesting():
                    outcome = send(step) if step else self._opening.run(send)
                    if transfer := self._transfer(outcome):
                        outcome = transfer.run(send)
                yield from self._unpack(outcome, is_large=transfer is not None)
        except Exception as error:
            self._span.end(error)
            raise
        finally:
            self._span.end()
            if step := self._pull(leaves=True):
                with contextlib.suppress(MusterError):
                    leave(step)

    def async_items(
        self, send: Callable[[Step], Awaitable[Outcome]], leave: Callable[[Step], Awaitable[object]]
    ) -> AsyncGenerator[Any]:
        """`leave` must work in a cancelled task."""
        return EndsWithError(self._async_items(send, leave), self._broken)

    async def _async_items(
        self, send: Callable[[Step], Awaitable[Outcome]], leave: Callable[[Step], Awaitable[object]]
    ) -> AsyncGenerator[Any]:
        try:
            while not self._reader.is_saved:
                step = self._pull()
                with self._requesting():
                    outcome = await (send(step) if step else self._opening.run_async(send))
                    if transfer := self._transfer(outcome):
                        outcome = await transfer.run_async(send)
                for item in self._unpack(outcome, is_large=transfer is not None):
                    yield item
        except Exception as error:
            self._span.end(error)
            raise
        finally:
            self._span.end()
            if step := self._pull(leaves=True):
                with contextlib.suppress(MusterError):
                    await leave(step)

    def _pull(self, *, leaves: bool = False) -> Step | None:
        """None before the first batch, and after the end. Only the opener's process leaves."""
        if leaves and self._pid != os.getpid():
            return None
        pull = self._reader.request(leaves=leaves)
        if pull is None or self._reader.is_saved or self._has_failed:
            return None
        return Step(self._reader.agent, streams.PULL, encode(pull))

    def _transfer(self, outcome: Outcome) -> ChunkedCall | None:
        """The transfer of a large item, if the outcome of a pull announces one."""
        if not chunks.is_large_reply(outcome.refusal, outcome.value):
            return None
        transfer = ChunkedCall(self._reader.agent, streams.PULL, b"", blobs=self._blobs)
        transfer.known_outcome = outcome
        return transfer

    @contextlib.contextmanager
    def _requesting(self) -> Iterator[None]:
        """The error of a pull may say that nothing was done, but the action has begun."""
        try:
            yield
        except MusterError as error:
            if self._reader.is_open and isinstance(error, AnswerLost):  # the caller still leaves
                raise self._broken("the transfer of a large item has failed") from error
            self._has_failed = True
            if self._reader.is_open:
                raise self._broken(str(error)) from error
            raise

    def _unpack(self, outcome: Outcome, *, is_large: bool) -> Iterator[Any]:
        if is_large:
            self._reader.take_large()
            yield self._called.typed_item(outcome.value)
            return
        self._has_failed = bool(outcome.refusal)
        if outcome.refusal == streams.ITEMS_LOST:
            lost = AnswerLost(f"{self._agent} {self._called.name} {outcome.why}")
            raise traces.attach(lost, self._trace_id, ())
        if self._reader.is_open and outcome.refusal in _UNANSWERED:
            raise self._broken(outcome.why)
        # An earlier release has no code for an unknown action, and only names it in the text.
        if outcome.refusal == "usage" and streams.OPEN in outcome.why:
            reason = f"{self._agent} cannot stream: its process has an earlier release"
            raise BadRequest(reason, "upgrade muster on its host, and restart muster-worker")
        try:
            batch = self._answer(outcome)
        except MusterError as error:
            traces.attach(error, self._trace_id, outcome.tracebacks)
            raise
        self._reader.receive(batch, now=self._now())
        while self._reader.has_item(now=self._now()):
            yield self._called.typed_item(self._reader.take())

    def _broken(self, reason: str) -> MusterError:
        what = f"the stream of {self._agent} {self._called.name}"
        text = f"{what} broke off after item {self._reader.count}: {reason}"
        return traces.attach(Unknown(text, "ask the agent for its state"), self._trace_id, ())
