"""All agents of one shard (`programs.agent_names`), from the start of the shard until its end.

To the worker and the daemon, a shard looks like one agent. Here, each call and signal wakes the
agent with its key (`keyed`). `AwakeAgents` decides how long it stays awake. One task handles the
events of all agents, so the worker knows which shard is running (`last_step`).

An agent that fails ends alone: it is read again for the next call. If it cannot wake, the calls
that wait are refused, and its state stays as it is. Each further call or signal tries again. So
does a timer, because the agent may have planned something, unless its state does not fit this
version of the code.

A shard that has to stop serves its other keys while long actions finish (`agents.draining`).
"""

from __future__ import annotations

import collections
import functools
import math
import traceback
from collections.abc import Callable, Container
from typing import Final

import msgspec
import trio
from msgspec.structs import replace

from muster.agents.process.keyed import Delivery, KeyedRun, is_reset
from muster.agents.process.lifecycle import KEY, Ports, StateDoesNotFit, TakenOver, actions_grace_s
from muster.agents.process.open_calls import Respond
from muster.runtime.agent import Agent
from muster_protocol.agents.draining import Drain
from muster_protocol.agents.link import (
    AgentCall,
    CallOutcome,
    CallReply,
    CancelCall,
    ExpireAgents,
    NotHere,
    OpenShard,
    ShardOpened,
    SignalForAgent,
    ToAgent,
)
from muster_protocol.agents.process_control import StartAgent
from muster_protocol.agents.shard import IDLE_TIMEOUT_S, AwakeAgents, PutToSleep, Timers, Wake
from muster_protocol.backoff import ExponentialBackoff
from muster_protocol.base.wire.framing import encode
from muster_protocol.errors import LocalError
from muster_protocol.programs.agent_names import key_of
from muster_protocol.signals import signal as signals

FAILED_RETRY_INTERVAL_S: Final = 60.0
"""An agent that has failed wakes for what it has planned after this time."""

WAKE_BACKOFF_FIRST_S: Final = 1.0
WAKE_BACKOFF: Final = ExponentialBackoff(WAKE_BACKOFF_FIRST_S, FAILED_RETRY_INTERVAL_S)
"""The delays after which an agent that could not wake is tried again."""

TURN_MAX: Final = 64
"""Events that the shard handles before other tasks get their turn."""


class _FailedWake(msgspec.Struct, frozen=True):
    """Why an agent could not wake, and how often in a row."""

    reason: str
    count: int


class ShardRun:
    """One shard, from its start until its end. It has the methods of an `AgentRun`."""

    _run_kind = KeyedRun

    def __init__(self, start: StartAgent, make_agent: Callable[[], Agent], ports: Ports) -> None:
        self.start = start
        self._make_agent = make_agent
        self._ports = ports
        self._clock = ports.clock
        self._agents = AwakeAgents(ports.awake_bytes)
        self._awake: dict[str, KeyedRun] = {}
        self._timers = Timers()
        """When something is due for an awake agent."""
        self._failed: dict[str, _FailedWake] = {}
        """The agents that could not wake the last time, by key."""
        self._parked: dict[str, tuple[str, int]] = {}
        """For each agent that has gone to sleep with parked turns, its problem and their number."""
        self._drain: Drain | None = None
        self._paused: Container[str] = ()
        """The agents that stay held back while the shard serves the others."""
        self._grace_ends_at = math.inf
        self._started_at = self._clock.now()
        self._blank_since: dict[str, float] = {}
        """`KeyedRun.quiet_since` of the sleeping agents of which only answers are left."""
        self._expiring: dict[str, int] = {}
        """The revisions of the sleeping agents that wake in order to expire."""
        self._marked = 0
        """No mark of this shard has a later revision (`agents.expiry`)."""
        self._events: collections.deque[Callable[[], object]] = collections.deque()
        self._wakeup = trio.Event()
        self._is_listed = False
        self._is_stopping = False
        self._is_past_grace = False
        """The `async` actions have had enough time to end."""
        self._nursery: trio.Nursery
        self._sleeping: trio.lowlevel.Task | None = None
        """The task of this shard while it waits, which it does until `_sleeps_until`."""
        self._sleeps_until = math.inf

    async def run(self, *, on_running: Callable[[], None]) -> None:
        """Run until `stop`."""
        async with trio.open_nursery() as self._nursery:
            self._send_open()
            on_running()
            try:
                await self._serve()
            finally:
                for key, run in self._awake.items():  # other shards wait for their slots
                    self._agents.resized(key, 0)
                    run.end()
            self._nursery.cancel_scope.cancel()

    async def _serve(self) -> None:
        while not self._is_stopping:
            await self._wait(self._next_step())
            self._handle_events()
            self._step()
        self._stop_agents()
        until = self._grace_ends_at
        while self._awake or self._events:
            await self._wait(until)
            self._handle_events()
            if self._clock.now() >= until:
                until = math.inf
                self.end_grace()

    def stop(self) -> None:
        """End all agents gracefully."""
        if self._grace_ends_at == math.inf:
            now = self._clock.now()
            self._grace_ends_at = now + actions_grace_s(self.start)
            self._is_stopping = not any(run.running for run in self._awake.values())
            if not self._is_stopping:
                self._drain = Drain(now=now, grace_s=actions_grace_s(self.start))
                self._events.append(self._apply_drain)
        self._wakeup.set()

    def _is_paused(self, key: str) -> bool:
        return self._drain is not None and (self._drain.is_holding or key in self._paused)

    def _step_drain(self, drain: Drain) -> None:
        was_holding = drain.is_holding
        running = {each: kind for run in self._awake.values() for each, kind in run.running.items()}
        self._is_stopping = drain.is_over(running, now=self._clock.now())
        has_switched = drain.is_holding != was_holding
        before = self._paused
        if not drain.keeps_turns_paused:
            awake = self._awake.items()
            self._paused = {key for key, run in awake if run.running.keys() & drain.awaited}
        elif has_switched:
            self._paused = {key for key, run in self._awake.items() if run.has_open_turn}
        if has_switched or self._paused != before:
            self._apply_drain()

    def _apply_drain(self) -> None:
        """Let the agents know that the shard holds them back, or serves them again."""
        for key, run in list(self._awake.items()):
            run.is_paused = functools.partial(self._is_paused, key)
            self._handle(key, run.stops_soon)

    def end_grace(self) -> None:
        """After `stop`, wait no longer for `async` actions."""
        self._is_past_grace = True
        for key in list(self._awake):
            self._after_event(key)

    @property
    def problem(self) -> str:
        """The problem of one of its agents, for operators; "" if all is well."""
        problems = {key: run.problem for key, run in self._awake.items() if run.has_begun}
        problems |= {key: text for key, (text, _) in self._parked.items() if key not in problems}
        problems |= {key: failed.reason for key, failed in self._failed.items()}
        key = next((key for key, problem in problems.items() if problem), None)
        return "" if key is None else f"{key}: {problems[key]}"

    @property
    def parked_turns(self) -> int:
        """How many turns of its agents wait for an operator."""
        counts = {key: count for key, (_, count) in self._parked.items()}
        counts |= {key: run.parked_turns for key, run in self._awake.items() if run.has_begun}
        return sum(counts.values())

    # --- from the daemon ----------------------------------------------------------------------

    def connected(self) -> None:
        """There is a new connection to the daemon."""
        self._send_open()
        for run in self._awake.values():
            run.connected()

    def _send_open(self) -> None:
        if self._opening.expire_after_s:
            self._marked = max(self._marked, self.start.epoch)
        self._ports.send(replace(self._opening, lists=not self._is_listed))

    @functools.cached_property
    def _opening(self) -> OpenShard:
        """It is made once: at a later connection, an error of the constructor would end the whole
        process."""
        agent = self._make_agent()
        patterns = tuple(agent.patterns())
        return OpenShard(self.start.agent, self.start.epoch, patterns, False, agent.own_expiry_s)

    def receive_call(self, call: AgentCall, caller: Respond) -> None:
        """Take a call."""
        key = key_of(call.agent)
        if self._is_stopping or not key:
            caller(NotHere(0))
        else:
            self._post(functools.partial(self._deliver, key, (call, caller)))

    def caller_left(self, cancel: CancelCall) -> bool:
        run = self._awake.get(key_of(cancel.agent))
        return run is not None and run.caller_left(cancel)

    def receive(self, message: ToAgent) -> None:
        """Take a message about this shard or one of its agents."""
        if isinstance(message, ShardOpened):
            self._is_listed = not message.more
            self._post(lambda: self._agents.listed(message.due))
        elif isinstance(message, ExpireAgents):
            self._post(functools.partial(self._expire, message))
        elif isinstance(message, SignalForAgent):
            key = str(signals.decode(message.signal).data["key"])
            if not self._is_stopping:
                self._post(lambda: self._deliver(key, message))
        else:
            self._post(functools.partial(self._forward, key_of(message.agent), message))

    def _post(self, event: Callable[[], object]) -> None:
        """Handle this in the task of this shard, or in its place."""
        self._events.append(event)
        self._ports.steps.wake(self._sleeping, self._handle_inline, self._wakeup.set)

    def _handle_inline(self) -> None:
        """Do one turn of `run`, and wake that only if something is left for it."""
        if self._drain is not None:
            self._wakeup.set()
            return
        if not self._is_stopping:
            self._handle_events()
            if not self._events and self._wakes_in_time():
                return
            self._step()
        if self._events or self._is_stopping or self._due(self._next_step()) < self._sleeps_until:
            self._wakeup.set()

    def _wakes_in_time(self) -> bool:
        """Whether only idle timeouts are ahead, and `run` wakes before one that begins now. This is
        the usual case, and it costs less than the next deadline."""
        is_steady = self._agents.is_steady and not self._timers
        return is_steady and self._sleeps_until <= self._clock.now() + IDLE_TIMEOUT_S

    # --- agents -------------------------------------------------------------------------------

    def _next_step(self) -> float:
        deadline = self._agents.deadline(now=self._clock.now(), wall=self._clock.wall())
        drain_at = math.inf if self._drain is None else self._drain.deadline
        return min(drain_at, math.inf if deadline is None else deadline)

    def _step(self) -> None:
        """Wake agents, and put others to sleep."""
        now = self._clock.now()
        wall = self._clock.wall()
        awake = self._awake
        for step in self._agents.step(now=now, wall=wall, is_idle=lambda key: awake[key].is_idle):
            self._do(step)
        if self._drain is not None:
            self._step_drain(self._drain)

    def _expire(self, message: ExpireAgents) -> None:
        """Callers have failed on an agent that could not wake, so that one is not idle."""
        self._marked = max(self._marked, message.marked)
        for run in self._awake.values():
            run.marked = self._marked
        for key, revision in message.revisions.items():
            if key not in self._awake and key not in self._failed:
                self._expiring[key] = revision
                self._agents.wake_soon(key)

    def _stop_agents(self) -> None:
        for key, run in list(self._awake.items()):
            self._handle(key, run.stop)

    async def _wait(self, until: float) -> None:
        """Wait for events until this time."""
        if not self._events:
            self._wakeup = trio.Event()
            self._sleeping = trio.lowlevel.current_task()
            self._sleeps_until = self._due(until)
            with self._clock.move_on_at(self._sleeps_until):
                await self._wakeup.wait()
            self._sleeping = None
        else:
            await self._clock.sleep(0)

    def _due(self, until: float) -> float:
        """This time, or an earlier one at which an awake agent has something to do."""
        due = self._timers.next
        return until if due is None else min(until, due)

    def _handle_events(self) -> None:
        """Handle some of the events that have come."""
        for _ in range(min(TURN_MAX, len(self._events))):
            self._events.popleft()()
        if self._timers:
            for key in self._timers.due(self._clock.now(), TURN_MAX):
                self._handle(key, self._awake[key].deadline_reached)

    def _deliver(self, key: str, delivery: Delivery) -> None:
        if not self._is_stopping:
            for wake in self._agents.active(key, now=self._clock.now()):
                self._do(wake)
        if self._is_stopping or key not in self._awake:
            self._reject(key, delivery)
        else:
            self._handle(key, functools.partial(self._awake[key].deliver, delivery))

    def _forward(self, key: str, message: ToAgent) -> None:
        if (run := self._awake.get(key)) is not None:
            self._handle(key, functools.partial(run.receive, message))

    def _do(self, step: Wake | PutToSleep) -> None:
        if isinstance(step, PutToSleep):
            self._handle(step.key, self._awake[step.key].stop)
            return
        try:
            self._wake(step.key)
        except (Exception, SystemExit) as error:  # noqa: BLE001 (the user's constructor)
            self._fail(step.key, error)

    def _wake(self, key: str) -> None:
        run = self._run_kind(
            replace(self.start, agent=f"{self.start.agent}/{key}"),
            self._make_agent(),
            self._ports,
            nursery=self._nursery,
            acted=lambda: self._post(lambda: self._acted(key, run)),
            has_failed=key in self._failed,
            quiet_since=self._blank_since.pop(key, self._started_at),
        )
        if self._drain is not None:
            run.is_paused = functools.partial(self._is_paused, key)
        run.marked = self._marked
        run.expires_at_revision = self._expiring.pop(key, 0)
        self._awake[key] = run
        run.connected()

    def _acted(self, key: str, run: KeyedRun) -> None:
        if self._awake.get(key) is run:
            self._after_event(key)

    def _handle(self, key: str, event: Callable[[], object]) -> None:
        """Let one agent handle an event. An error in it does not end the others."""
        token = KEY.set(key)
        try:
            event()
        except (Exception, SystemExit) as error:  # noqa: BLE001 (the user's code)
            self._fail(key, error)
        else:
            self._after_event(key)
        finally:
            KEY.reset(token)

    def _after_event(self, key: str) -> None:
        """An agent has handled an event."""
        run = self._awake[key]
        if self._failed and run.has_begun:
            self._failed.pop(key, None)
        if run.has_ended_process:
            self.start = replace(self.start, ended_in="")
        if run.has_ended(is_late=self._is_past_grace):
            self._end(key, run.wakes_at)
        else:
            self._timers.put(key, run.deadline)
            self._agents.resized(key, run.entries_bytes)

    def _fail(self, key: str, error: BaseException) -> None:
        before = self._failed.pop(key, _FailedWake("", 0))
        reason = str(error)
        if not isinstance(error, LocalError):
            reason = f"{type(error).__name__}: {error}"
            if reason != before.reason:
                traceback.print_exception(error)
        if key in self._awake and self._awake[key].has_begun:
            self._end(key, self._clock.wall() + FAILED_RETRY_INTERVAL_S)
        elif isinstance(error, TakenOver):
            self._end(key, None)
        else:
            self._failed[key] = _FailedWake(reason, before.count + 1)
            self._expiring.pop(key, None)  # a refused call counts as a use
            retry_at = self._clock.wall() + WAKE_BACKOFF.delay_s(before.count)
            self._end(key, None if isinstance(error, StateDoesNotFit) else retry_at)

    def _end(self, key: str, wakes_at: float | None) -> None:
        """An agent has ended, and may wake again."""
        self._timers.put(key, None)
        self._agents.ended(key, wakes_at)
        if (run := self._awake.pop(key, None)) is not None:
            if run.has_begun:
                self._parked.pop(key, None)
                if problem := run.parked_problem:
                    self._parked[key] = problem, run.parked_turns
            if run.is_blank:
                self._blank_since[key] = run.quiet_since
            for delivery in run.end():
                self._reject(key, delivery)

    def _reject(self, key: str, delivery: Delivery) -> None:
        """The agent has never got this. A caller tries again, unless the agent could not wake. A
        reset has a second try, which does without the saved state."""
        if isinstance(delivery, SignalForAgent):
            return
        _, caller = delivery
        failed = self._failed.get(key)
        if self._is_stopping or failed is None or (is_reset(delivery) and failed.count == 1):
            caller(NotHere(0))
        else:
            refusal = CallOutcome(refusal="failed", why=failed.reason, is_forgotten=True)
            caller(CallReply(0, encode(refusal)))
