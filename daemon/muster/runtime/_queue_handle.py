"""The handle that `self.cluster.queue` returns. It is the client's, with the agent's own calls."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, NoReturn, cast

from muster.client.typed.queue import AsyncQueue
from muster_protocol.agents.call_failures import CallFailed
from muster_protocol.agents.link import CALL_S
from muster_protocol.agents.method_calls import AsyncCalls
from muster_protocol.errors import Refused, UsageError


class _Calls:
    """Takes the place of a client, and of its handle to one agent."""

    def __init__(self, handle: Callable[..., AsyncCalls]) -> None:
        self._handle = handle
        handle()  # a plain action is refused at once

    def agent(self, _name: str) -> _Calls:
        return self

    async def call(self, action: str, /, *, timeout_s: float = CALL_S, **params: Any) -> Any:
        """By default, the call ends before that of the agent's own caller."""
        handle = self._handle(timeout_s=None if timeout_s == CALL_S else timeout_s)
        try:
            return await handle.call(action, **params)
        except Refused as error:
            if error.reason in ("full", "not-found"):  # the work must not get lost
                raise CallFailed(error.reason, str(error)) from None
            raise

    async def _put_job(self, _queue: AsyncQueue, job: dict[str, Any], timeout_s: float) -> str:
        return str(await self.call("put", timeout_s=timeout_s, **job))

    async def _pause(self, _seconds: float) -> None:
        raise AssertionError("only a client's errors and a consumer make a queue's handle pause")


class AgentQueue(AsyncQueue):
    """A queue, as an action sees it. It cannot take jobs: nothing here renews their leases."""

    def __init__(self, handle: Callable[..., AsyncCalls], name: str) -> None:
        """`handle`: returns the handle to the queue's agent, for an optional `timeout_s`."""
        super().__init__(cast("Any", _Calls(handle)), name)

    async def consume(self, *_args: Any, **_options: Any) -> None:
        self.work()

    def work(self, *_args: Any, **_options: Any) -> NoReturn:
        hint = "run a consumer as a program, or plan the work with self.plan"
        raise UsageError(f"an action cannot take jobs from {self.name}: {hint}")
