"""A call of all instances of an agent, whose arguments or replies may be large.

Usually the daemon calls them all. With large arguments it only lists them, by a request without
effect, and the client calls each one.
"""

from __future__ import annotations

import os
from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING, Any

from muster.client import _spans
from muster.client._blob_steps import probe
from muster.client._steps import Outcome, Step
from muster.client.large_calls import ChunkedCall, arguments
from muster_protocol.agents import chunks
from muster_protocol.agents.method_calls import Called
from muster_protocol.errors import MusterError

if TYPE_CHECKING:
    from muster.client._blobs import Blobs
    from muster_protocol.control.programs import CallResult


class CallAll:
    """Send `step` with `to_all`, and pass its result to `finish`, both within `span`."""

    def __init__(
        self, agent: str, called: Called, blobs: Blobs, answer: Callable[[Outcome], Any]
    ) -> None:
        """`answer` returns the value of an outcome, or raises its error. Errors: UsageError."""
        self._action = called.name
        self._blobs = blobs
        self._answer = answer
        self._payload = arguments(agent, called.name, called.params)
        self._outcomes: dict[str, Outcome | MusterError] = {}
        self.span = _spans.of_call(agent, called.name)
        if isinstance(self._payload, bytes):
            self.step = Step(agent, called.name, self._payload, trace_context=self.span.context)
        else:
            self.step = probe(agent, os.urandom(16).hex())

    def finish(self, result: CallResult, send: Callable[[Step], Outcome]) -> dict[str, Any]:
        """The value of each instance, or its error."""
        from concurrent.futures import ThreadPoolExecutor

        def run(instance: str, call: ChunkedCall) -> None:
            try:
                self._outcomes[instance] = call.run(send)
            except MusterError as error:
                self._outcomes[instance] = error

        if calls := self._unfinished(result):
            with ThreadPoolExecutor(len(calls), "muster") as threads:
                list(threads.map(run, calls, calls.values()))
        return self._values()

    async def finish_async(
        self, result: CallResult, send: Callable[[Step], Awaitable[Outcome]]
    ) -> dict[str, Any]:
        import anyio  # the blocking client does without it

        async def run(instance: str, call: ChunkedCall) -> None:
            try:
                self._outcomes[instance] = await call.run_async(send)
            except MusterError as error:
                self._outcomes[instance] = error

        async with anyio.create_task_group() as tasks:
            for instance, call in self._unfinished(result).items():
                tasks.start_soon(run, instance, call)
        return self._values()

    def _unfinished(self, result: CallResult) -> dict[str, ChunkedCall]:
        was_called = isinstance(self._payload, bytes)
        calls = {}
        for reply in result.answers:
            self._outcomes[reply.copy] = reply
            if not was_called or chunks.is_large_reply(reply.refusal, reply.value):
                name = f"{self.step.agent}/{reply.copy}"
                calls[reply.copy] = ChunkedCall(
                    name, self._action, self._payload, "", self._blobs, self.span.context
                )
                calls[reply.copy].known_outcome = reply if was_called else None
        return calls

    def _values(self) -> dict[str, Any]:
        values = {instance: self._value(outcome) for instance, outcome in self._outcomes.items()}
        for value in values.values():
            if isinstance(value, MusterError):
                self.span.end(value)
        return values

    def _value(self, outcome: Outcome | MusterError) -> Any:
        if isinstance(outcome, MusterError):
            return outcome
        try:
            return self._answer(outcome)
        except MusterError as error:
            return error
