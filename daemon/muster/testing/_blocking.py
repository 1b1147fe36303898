"""`BlockingCluster`: a simulated cluster for tests without `await`."""

# ruff: noqa: SLF001 (this is the other face of `Cluster`, and stands in for a client)

from __future__ import annotations

import functools
from collections.abc import Callable
from typing import TYPE_CHECKING, Any, cast

from muster.client._steps import Step
from muster.client.typed.blocking.programs import Programs
from muster.client.typed.blocking.queue import Queue
from muster.client.typed.blocking.states import States
from muster.runtime.agent import Agent
from muster.testing._background import Background
from muster.testing._handles import BlockingAgentOf, BlockingVariableOf
from muster.testing._requests import BlockingRequests
from muster.testing._time import VirtualClock
from muster_protocol.agents.link import CALL_S
from muster_protocol.effects import Emit
from muster_protocol.programs.agent_names import with_key
from muster_protocol.signals.signal import Signal

if TYPE_CHECKING:
    from muster.testing.executor import InlineExecutor


class BlockingCluster:
    """A simulated cluster with the methods of `muster.Client`, as `with Cluster(...)` yields it.

    Each method does the same as that of `Cluster`, without `await`. Threads may share it.
    """

    def __init__(self, cluster: Any, background: Background) -> None:
        self._cluster = cluster
        self._background = background
        self._renewer = cluster._renewer
        self.clock: VirtualClock = cluster.clock
        """The simulated clock, with `now()` and `wall()`."""
        self.emitted: list[Signal] = cluster.emitted
        """The signals that the agents have published."""
        requests: Any = BlockingRequests(cluster._ask, background)
        self.states = States(requests)
        """Sizes, export, import and migration of keyed agents."""
        self.programs = Programs(requests)
        """Only `agents`, `stop`, `start` and `remove` work here."""

    @property
    def deaths(self) -> int:
        """How many hosts have died."""
        return int(self._cluster.deaths)

    def agent(self, name: str, key: str = "", *, timeout_s: float = CALL_S) -> BlockingAgentOf:
        """Return a handle to an agent, with `call`, `stream` and `call_all`."""
        return BlockingAgentOf(self._send, self._settling, with_key(name, key), timeout_s)

    def queue(self, name: str) -> Queue:
        """Return a handle to the queue `name`."""
        return Queue(cast("Any", self), name)

    def variable(self, name: str) -> BlockingVariableOf:
        """Return a handle to the variable `name`, with `ask`, `tell`, `best` and `value`."""
        return BlockingVariableOf(self.agent(name), functools.partial(self.state, name))

    def executor(self, name: str) -> InlineExecutor:
        """Return an executor that runs each call at once, in this process."""
        return cast("InlineExecutor", self._cluster.executor(name))

    def state(self, name: str, key: str = "") -> Any:
        """Return the saved state of an agent."""
        return self._cluster.state(name, key)

    def advance(self, seconds: float) -> None:
        """Let `seconds` of simulated time pass, and run all that falls due."""
        self._background.call(functools.partial(self._cluster.advance, seconds))

    def settle(self) -> None:
        """Wait until the agents are idle, without letting simulated time pass."""
        self._background.call(self._cluster.settle)

    def send(self, emit: Emit) -> None:
        """Publish a signal, and wait until the agents have handled it."""
        self._background.call(functools.partial(self._cluster.send, emit))

    def replace(self, *agents: type[Agent], **named: type[Agent]) -> None:
        """Deploy new versions, as `muster run --replace` does."""
        self._background.call(functools.partial(self._cluster.replace, *agents, **named))

    def set_quota(self, name: str, quota_bytes: int) -> None:
        """Limit the states and entries of a program, as `muster run --quota` does."""
        self._background.call(functools.partial(self._cluster.set_quota, name, quota_bytes))

    def kill_host(self) -> None:
        """Kill the host now."""
        self._background.call(self._cluster.kill_host)

    def kill_host_during(self, action: str) -> None:
        """Kill the host when an agent next starts the action with this name."""
        self._cluster.kill_host_during(action)

    def kill_host_at_save(self, number: int = 1, *, is_saved: bool = False) -> None:
        """Kill the host during the `number`th save from now."""
        self._cluster.kill_host_at_save(number, is_saved=is_saved)

    def _send(self, step: Step, timeout_s: float, **options: bool) -> Any:
        send = functools.partial(self._cluster._send, step, timeout_s, **options)
        return self._background.call(send, is_poll=self._cluster._is_poll(step))

    def _settling(self) -> Callable[[], None]:
        return functools.partial(self._background.call, self._cluster._settling())

    def _put_job(self, queue: Queue, job: dict[str, Any], timeout_s: float) -> str:
        return str(queue._call("put", timeout_s=timeout_s, **job))

    def _pause(self, seconds: float) -> None:
        self._background.call(functools.partial(self.clock.sleep, seconds), is_poll=True)
