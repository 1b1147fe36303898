"""The agent of one simulated process, or the shard with its agents.

They are the real ones. But nothing here waits, so they handle each event at once, and have no
tasks. Only `async` methods run as coroutines, whose `sleep` is an event of the simulation.
"""

from __future__ import annotations

import contextlib
import contextvars
import dataclasses
import math
import types
from collections.abc import Callable, Coroutine, Generator
from typing import TYPE_CHECKING, Any, Final, Protocol, cast

from msgspec.structs import replace

from muster.agents.process.durable_mailbox import DurableMailbox
from muster.agents.process.keyed import KeyedHost, KeyedRun
from muster.agents.process.lifecycle import AgentRun, DurableAgentHost, Ports, TakenOver
from muster.agents.process.open_calls import Respond
from muster.agents.process.open_streams import OpenStreams
from muster.agents.process.shard import ShardRun
from muster.agents.process.slot_queue import QueueCheck
from muster.base.world import TrioClock
from muster.runtime.actions import Action
from muster.runtime.directives import ActionFailed, ActionSucceeded, Cause, RunAction
from muster_protocol.agents import link, streams
from muster_protocol.agents.gate import Gate
from muster_protocol.agents.linger import LingerEnds
from muster_protocol.agents.ownership import SUPERSEDED, GiveUp, Ownership
from muster_protocol.agents.process_control import StartAgent
from muster_protocol.agents.shard import AwakeAgents
from muster_protocol.agents.state import SavedState
from muster_protocol.effects import Notify
from muster_protocol.errors import LocalError, Refused
from muster_protocol.worker.machine import WorkerMachine
from muster_simulator.machines.agents_checker import STEPS, Lister, check_entries
from muster_simulator.machines.worker_hosts import HostProcess, WorkerHost

if TYPE_CHECKING:
    import random

    from muster_simulator.machines.agents_checker import AgentChecker
    from muster_simulator.machines.voter import EventHeap

REPLIES_MAX: Final = 12
"""How many answers a simulated agent keeps: so few that it forgets some during a run."""

AWAKE_MAX: Final = 2
"""Awake agents of one shard: so few that they often sleep and wake."""

ACTION_FAILURE_PROBABILITY: Final = 0.1
STEP_FAILURE_PROBABILITY: Final = 0.5
"""The fraction of planned `async` actions that fail, and of steps."""


Ended = ActionSucceeded | ActionFailed


class ProcessCluster(Protocol):
    """What an agent's process needs of the `AgentCluster`."""

    heap: EventHeap
    rng: random.Random
    checkers: dict[str, AgentChecker]
    services_fail: bool
    kinds: tuple[type[Lister], type[Lister]]
    grace_s: float

    def wall(self, host: WorkerHost) -> float: ...

    def in_process(
        self, process: AgentProcess, delay_s: float, action: Callable[..., object], *args: Any
    ) -> None: ...

    def open(self, process: AgentProcess, message: link.OpenAgent | link.OpenShard) -> None: ...

    def write(self, process: AgentProcess, write: link.SaveState) -> None: ...

    def check_superseded(self, process: AgentProcess) -> None: ...

    def ended(self, process: AgentProcess, code: int) -> None: ...


class AgentProcess:
    """One process on one host, from its start to its end."""

    def __init__(
        self,
        cluster: ProcessCluster,
        host: WorkerHost,
        machine: WorkerMachine,
        start: StartAgent,
        *,
        keyed: bool,
    ) -> None:
        self.name = start.agent
        self.host = host
        self.start = start
        self.host_process: HostProcess = host.processes[start.epoch]
        self.cluster = cluster
        self.machine = machine
        self.callers: list[Respond] = []
        """Those whose replies have travelled with a save."""
        self.streams = OpenStreams(_Clock(self), self._abandon)
        self.run = _Shard(self) if keyed else _Single(self)
        self._turn_at = math.inf
        """When `turn` is called next, by the clock of the cluster."""

    @property
    def is_alive(self) -> bool:
        """Its process runs, perhaps on a host that sleeps."""
        epoch = self.start.epoch
        return (
            self.host.machine is self.machine
            and self.host.processes.get(epoch) is self.host_process
        )

    def turn(self) -> None:
        """Do what is due, and come again for the rest."""
        heap = self.cluster.heap
        if self._turn_at <= heap.now:
            self._turn_at = math.inf
        deadline = self.run.turn()
        if deadline is None:
            self.cluster.ended(self, self.run.exit_code)
            return
        at = heap.now + max(0.001, deadline - self.host.boot(heap.now))
        if at < self._turn_at:
            self._turn_at = at
            self.cluster.in_process(self, at - heap.now, lambda: None)

    def stop(self) -> None:
        """End the agent gracefully."""
        self.run.stop()
        if self.cluster.grace_s < math.inf:
            self.cluster.in_process(self, self.cluster.grace_s, self.run.end_grace)

    def receive_call(self, call: link.AgentCall, caller: Respond) -> None:
        """Take a call, as `RunningAgents` does."""
        if call.action == streams.PULL:
            self.streams.pull(call, caller)
        elif call.action.startswith(streams.OPEN):
            opening = replace(call, action=call.action.removeprefix(streams.OPEN))
            self.streams.open(opening, caller, self.run.receive_call)
        else:
            self.run.receive_call(call, caller)

    def caller_left(self, over: link.CancelCall) -> None:
        """The caller of this call waits no longer."""
        if not self.streams.caller_left(over):
            self._abandon(over)

    def _abandon(self, over: link.CancelCall) -> None:
        self.run.caller_left(over)

    def start_soon(self, function: Callable[..., Coroutine[float, None, None]], *args: Any) -> None:
        context = contextvars.copy_context()
        self.cluster.in_process(self, 0.0, lambda: self._step(function(*args), context))

    def _step(self, task: Coroutine[float, None, None], context: contextvars.Context) -> None:
        with contextlib.suppress(StopIteration):
            delay_s = context.run(task.send, None)
            self.cluster.in_process(self, delay_s, self._step, task, context)

    def send(self, message: link.Message) -> None:
        """Send a message to the daemon."""
        if isinstance(message, link.SaveState):
            self.cluster.write(self, message)
        elif isinstance(message, link.OpenAgent | link.OpenShard):
            self.cluster.open(self, message)

    def number_of(self, caller: Respond) -> int:
        """The numbers count `callers` from 1."""
        self.callers.append(caller)
        return len(self.callers)

    def act(self, host: _Host, effect: RunAction) -> None:
        """Run an `async` action of an agent. Its end is an event."""
        agent = f"{self.name}/{host.agent.key}" if host.agent.key else self.name
        checker = self.cluster.checkers[agent]
        rng = self.cluster.rng
        item = effect.params["item"]
        is_step = effect.action in STEPS
        error = None
        if is_step:
            probability = STEP_FAILURE_PROBABILITY
        else:
            probability = 0.0 if effect.request else ACTION_FAILURE_PROBABILITY
        if rng.random() < probability and self.cluster.services_fail:
            is_refused = is_step and rng.random() < 0.2
            error = Refused("declined", "no") if is_refused else OSError("no answer")
        if effect.action == "Ring":
            checker.rings(item)
        else:
            checker.charges(item, effect.call_id)
        if is_step:
            checker.tries(effect.action, item, is_refused=isinstance(error, Refused))
        ids: dict[str, Any] = {"request": effect.request, "call_id": effect.call_id}
        event: Ended = ActionSucceeded(effect.action, {"item": item}, **ids)
        if error is not None:
            event = ActionFailed(effect.action, error, params=effect.params, **ids)
        self.cluster.in_process(self, rng.uniform(0.0, 2.0), host.ended_action, event)


class _Clock(TrioClock):
    """The clock of the host on which a process runs."""

    def __init__(self, process: AgentProcess) -> None:
        self.process = process

    def now(self) -> float:
        return self.process.host.boot(self.process.cluster.heap.now)

    def wall(self) -> float:
        return self.process.cluster.wall(self.process.host)

    async def sleep(self, seconds: float) -> None:
        await _suspend(seconds)

    def move_on_after(self, _seconds: float) -> Any:
        return contextlib.nullcontext()  # no simulated action takes as long as its timeout


@types.coroutine
def _suspend(seconds: float) -> Generator[float]:
    yield seconds


class _Host(KeyedHost):
    """Runs `async` actions without tasks."""

    def _log(self, _notice: Notify, _cause: Cause | None) -> None:
        """Simulated failures are no news."""

    def _set_timer(self, timer: LingerEnds | QueueCheck, _cause: Cause | None) -> None:
        clock: Any = self.ports.clock
        clock.process.cluster.in_process(
            clock.process, max(0.0, timer.at - clock.now()), self.tell, timer
        )

    def _prepared(self, declared: Action, effect: RunAction) -> Action:
        return dataclasses.replace(super()._prepared(declared, effect), asyncio=False)

    def _start_action(self, effect: RunAction, cause: Cause | None) -> None:
        clock = self._services.clock
        assert isinstance(clock, _Clock)
        if effect.action in self.agent.method_actions:
            self._nursery = cast("Any", clock.process)
            super()._start_action(effect, cause)
            return
        self._actions_running += 1
        clock.process.act(self, effect)

    def ended_action(self, ended: Ended) -> None:
        """An action has ended."""
        self._driver.complete(ended)
        self._actions_running -= 1
        self.acted()


REPEATED_S: Final = 2 * link.CALL_S
"""Callers retry no call for so long."""


class _Run(KeyedRun):
    _host_kind = _Host
    repeated_s = REPEATED_S

    def _prepare(
        self, opened: link.AgentOpened, ownership: Ownership
    ) -> tuple[Gate, DurableMailbox, DurableAgentHost]:
        prepared = super()._prepare(opened, ownership)
        check_entries(self._agent.state.items, self._agent.own_entries)
        return prepared


class _Single(_Run):
    """An agent without a key. As any agent of a shard, it has no tasks."""

    connected = AgentRun.connected

    def __init__(self, process: AgentProcess) -> None:
        super().__init__(
            process.start,
            process.cluster.kinds[0](),
            _ports(process),
            nursery=None,  # type: ignore[arg-type]  # nothing here starts a task
            acted=lambda: None,
            has_failed=False,
            quiet_since=0.0,
        )
        self._process = process
        self._rests = True  # it never sleeps
        self._is_late = False

    def end_grace(self) -> None:
        self._is_late = True

    def _make_gate(self, saved: SavedState, opened: link.AgentOpened) -> Gate:
        entries = self._agent.own_entries.encoded
        return Gate(saved, revision=opened.revision, entries=entries, answers_max=REPLIES_MAX)

    def receive(self, message: link.ToAgent) -> None:
        try:
            super().receive(message)
        except TakenOver as error:
            self._do(GiveUp(str(error)))

    @property
    def exit_code(self) -> int:
        return 1 if self._lost else 0

    def turn(self) -> float | None:
        """Do what is due. Returns the next deadline, or None if the agent has ended."""
        if self.deadline is not None and self.deadline <= self._clock.now():
            self.deadline_reached()
        if self.has_ended(is_late=self._is_late):
            if self._lost == SUPERSEDED.why:
                self._process.cluster.check_superseded(self._process)
            self.end()
            return None
        return math.inf if self.deadline is None else self.deadline


class _Shard(ShardRun):
    """The real shard, without its task."""

    _run_kind = _Run
    _nursery = None  # type: ignore[assignment]  # nothing here starts a task
    exit_code = 0

    def __init__(self, process: AgentProcess) -> None:
        super().__init__(process.start, process.cluster.kinds[1], _ports(process))
        self._agents = AwakeAgents(awake_max=AWAKE_MAX)

    def turn(self) -> float | None:
        self._handle_events()
        if self._is_stopping:
            self._stop_agents()
        else:
            self._step()
        if self._is_stopping and not (self._awake or self._events):
            return None
        due = self._timers.next
        return 0.0 if self._events else min(self._next_step(), math.inf if due is None else due)

    def _fail(self, key: str, error: BaseException) -> None:
        if not isinstance(error, LocalError):
            raise error  # a bug, or the checker has found something
        super()._fail(key, error)


def _ports(process: AgentProcess) -> Ports:
    return Ports(
        process.send,
        _nobody,
        _Clock(process),
        number_of=process.number_of,
        streams=process.streams,
        saves_in_bulk=True,
    )


async def _nobody(_: link.AgentCall) -> link.Ending:
    raise AssertionError("simulated agents call no others")
