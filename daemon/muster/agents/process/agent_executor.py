"""The executor that `self.cluster.executor` returns. It calls the pool as the agent does, with the
agent's rights, so the agent's user needs no access to the control socket."""

from __future__ import annotations

from typing import Any

import trio

from muster.agents.process.agent_client import AgentClient, SendCall
from muster.client._blobs import Blobs
from muster.client._spans import calls_without_spans
from muster.client.batches.executor import PoolExecutor
from muster.client.batches.pickling import send_by_value
from muster.client.errors import NotFound, TimedOut
from muster.runtime.asyncio_actions import trio_token
from muster_protocol.errors import Refused


def executor_of(agent: object, pool: str, ask: SendCall, blobs: Blobs) -> PoolExecutor:
    """For an action. The functions of the agent's module travel like those of a main script."""
    module = type(agent).__module__
    send_by_value(module)
    return AgentExecutor(AgentLink(ask, blobs), pool, module)


class AgentLink:
    """The `Link` of an agent."""

    def __init__(self, ask: SendCall, blobs: Blobs) -> None:
        self._ask = ask
        self._token = trio_token()
        self.blobs = blobs

    def call(self, agent: str, action: str, timeout_s: float, **params: Any) -> Any:
        async def call_in_time() -> Any:
            with trio.move_on_after(timeout_s), calls_without_spans():
                return await AgentClient(self._ask, "").call(agent, action, params)
            raise TimedOut(f"{agent} has not answered: muster explain {agent}")

        try:
            return trio.from_thread.run(call_in_time, trio_token=self._token)
        except trio.RunFinishedError:
            raise Refused("stopped", "the agent's process is ending") from None
        except Refused as error:
            if error.reason == "not-found":
                raise NotFound(str(error)) from None
            raise

    def check_runs(self, name: str) -> None:
        """An agent cannot list programs, so its first call to a stopped pool times out."""

    def close(self) -> None:
        """The connections are those of the whole process."""


class AgentExecutor(PoolExecutor):
    """Its `with` block does not wait at its end, because all actions share one event loop."""

    def __exit__(self, _kind: object, error: BaseException | None, _trace: object) -> None:
        if error is not None:  # such as the action's timeout
            self.cancel_all()
        self.shutdown(wait=False)
