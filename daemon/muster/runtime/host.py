"""The host runs one agent: its machine in a driver, and beside it its sensors, actions and `serve`.

    signals, posts, calls ─▶ bounded mailbox ─▶ driver ─▶ Mailbox ─▶ agent
                                  ▲                                    │ effects
    sensors, outcomes of actions ─┘            executor ◀──────────────┘

A host runs once. If any part of it raises an error, `run` ends with that error, and the agent's
state and the events in its mailbox are lost. The supervisor then makes a new agent. Callers that
wait for a reply get `OutcomeUnknown`.

**Quiescing** stops an agent without ending it, to move or inspect it. `quiesce` waits until the
running actions have ended, the agent has handled their outcomes, and all records are on the disk.
Meanwhile sensors and `serve` go on, and their events wait in the mailbox, within its bound. Timers
that came due in the meantime fire after `resume`.

Outcomes of actions do not pass through the mailbox. A full mailbox would drop them, and the agent
would wait forever for the end of its action.
"""

from __future__ import annotations

import enum
import functools
import itertools
import weakref
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Any, Final, Protocol

import trio

from muster.runtime import actions
from muster.runtime._slots import Slots, SlotTable
from muster.runtime.actions import Action, ActionContext, CallerLeft, Outcome, attempt
from muster.runtime.directives import (
    ActionFailed,
    ActionSucceeded,
    Asked,
    Cause,
    Fail,
    Reply,
    RequestId,
    RunAction,
    Spawn,
    Started,
    Stop,
    StopAgent,
)
from muster.runtime.driver import DRAIN_EVENTS_MAX, OUTBOX_MAX, Driver, DriverStatistics, Overflow
from muster.runtime.entries import AgentEntries
from muster.runtime.executor import Executor, Handler, Services
from muster.runtime.mailbox import TIMERS_MAX, AgentMachine, Mailbox
from muster.runtime.sensors import Surroundings
from muster_protocol.agents.entries import Entries
from muster_protocol.effects import Effect
from muster_protocol.errors import OutcomeUnknown, Refused, UsageError
from muster_protocol.types import Rng, Size

if TYPE_CHECKING:
    from muster.runtime.agent import Agent

MAILBOX_MAX: Final = 1_024
"""Events that wait for one agent; the driver's own default."""

ACTIONS_MAX: Final = actions.ACTIONS_MAX
"""Effectful actions of one agent at a time, by default; one more fails with `Refused("busy")`."""

CALLS_MAX: Final = 1_024
"""Callers that wait for one agent; one more is refused. As many as its mailbox holds."""

STOP_FLUSH_S: Final = 5.0
"""How long a stopping agent's records may take to reach the disk; an fsync takes up to seconds."""


class HostState(enum.StrEnum):
    """The state of an agent, including the states that only its supervisor knows."""

    STARTING = "starting"
    RUNNING = "running"
    QUIESCING = "quiescing"
    QUIESCED = "quiesced"
    STOPPED = "stopped"
    BACKING_OFF = "backing-off"
    """It failed and will be restarted."""
    PARKED = "parked"
    """It failed too often, and starts again only if an operator calls `unpark`. If it lacked memory
    or another resource, the supervisor also tries it again by itself."""


class Lifecycle(Protocol):
    """The part of a supervisor that its agents may call."""

    def spawn(self, effect: Spawn) -> None:
        """Start another agent; never waits."""

    def stop_agent(self, name: str) -> None:
        """Stop another agent; never waits."""


@dataclass(frozen=True, slots=True)
class HostStatistics:
    """One agent. `agent` holds the values of its own `statistics`."""

    name: str
    state: HostState
    uptime_s: float
    driver: DriverStatistics
    timers: int
    actions_running: int
    actions_succeeded: int
    actions_failed: int
    calls_waiting: int
    agent: Mapping[str, Any]
    sensors: tuple[str, ...] = ()
    """The names of its sensors."""


class _Call:
    """One call of the agent, until it is answered. Exactly one of `value` and `error` counts."""

    def __init__(self) -> None:
        self.answered = trio.Event()
        self.value: Any = None
        self.error: Exception | None = None


class AgentHost:
    """Runs one agent with its sensors and actions. Make it inside a trio run; `run` it in a
    nursery, once."""

    def __init__(
        self,
        agent: Agent,
        services: Services,
        *,
        mailbox_max: int = MAILBOX_MAX,
        overflow: Overflow = Overflow.DROP_NEWEST,
        lifecycle: Lifecycle | None = None,
        with_shell: bool = True,
        own_handlers: Mapping[type[Effect], Callable[[Any], None]] | None = None,
        mailbox: AgentMachine | None = None,
    ) -> None:
        """`mailbox`: None for the usual one.
        `with_shell=False` omits the agent's sensors and `serve`. `own_handlers` replaces
        `agent.effect_handlers()`. Both are for tests.

        Errors: UsageError if one of the agent's handlers would replace one of the runtime's.
        """
        self.agent = agent
        self.name = agent.name
        self.state = HostState.STARTING
        self._services = services
        self._started_at = services.clock.now()
        self._overflow = overflow
        self._lifecycle = lifecycle
        self._with_shell = with_shell
        surroundings = Surroundings(
            node=services.node,
            agent=agent.name,
            clock=services.clock,
            entropy=services.entropy,
            post=self.post,
            is_awaited=lambda request: self.is_awaited(request),
        )
        agent.attach(surroundings)
        self._mailbox: AgentMachine = mailbox or Mailbox(agent)
        own = agent.effect_handlers() if own_handlers is None else own_handlers
        self._executor = Executor(services, agent=agent.name, host=self._handlers(), own=own)
        self._sensors = [make(surroundings) for make in agent.sensors] if with_shell else []
        self._driver = Driver(
            self._mailbox,
            name=agent.name,
            clock=services.clock,
            perform=self._executor.perform,
            persist=self._executor.persist,
            sources=self._sensors,
            recorder=None if agent.keeps_tape else services.recorder,
            lag_event=agent.lag_event,
            inbox_max=mailbox_max,
            overflow=overflow,
        )
        self._nursery: trio.Nursery | None = None
        self._calls: dict[int, _Call] = {}
        self._call_numbers = itertools.count(1)
        self._ending: dict[RequestId, trio.CancelScope] = {}
        """The running actions that end with their call."""
        self.caller_of: Callable[[RunAction], RequestId | None] = lambda effect: effect.request
        self.is_awaited: Callable[[RequestId], bool] = self._calls.__contains__
        """Whether the caller of this request still waits."""
        self._actions_running = self._actions_succeeded = self._actions_failed = 0
        self._slots_taken = 0
        """The running actions that were not refused, and have no outcome yet."""
        self._snapshots = weakref.WeakValueDictionary[tuple[int, int], Entries]()
        """The copies of the entries that running actions read."""
        self.slots = Slots(SlotTable(), agent.name, agent.async_actions_max, services.clock)
        self._actions_ended = trio.Event()
        self._stopping = trio.Event()
        self._ended = trio.Event()
        self._driver.post(Started())

    @functools.cached_property
    def _rng(self) -> Rng:
        """For the jitter of the backoff. Most agents with keys never need it."""
        return self._services.entropy.stream(f"actions/{self.name}")

    def _handlers(self) -> dict[type[Effect], Handler]:
        table: dict[type[Effect], Handler] = {
            RunAction: self._start_action,
            Reply: self._answer,
            Fail: self._answer,
            Stop: lambda effect, cause: self.request_stop(),  # noqa: ARG005
        }
        if (lifecycle := self._lifecycle) is not None:
            table[Spawn] = lambda effect, cause: lifecycle.spawn(effect)  # noqa: ARG005
            table[StopAgent] = lambda effect, cause: lifecycle.stop_agent(effect.name)  # noqa: ARG005
        return table

    def sizes(self) -> Iterator[Size]:
        """The length and the limit of each queue. The outbox may exceed `OUTBOX_MAX` by the effects
        of the last event."""
        driver = self._driver.statistics()
        yield Size("mailbox", driver.inbox_length, driver.inbox_max)
        yield Size("outbox", driver.outbox_length, OUTBOX_MAX + DRAIN_EVENTS_MAX)
        yield Size("timers", self._mailbox.timers, TIMERS_MAX)
        yield Size("calls", len(self._calls), CALLS_MAX)
        yield Size("actions", self._slots_taken, self.agent.async_actions_max)

    # --- what the host of a durable agent does differently ----------------------------------------

    def _prepared(self, declared: Action, _effect: RunAction) -> Action:
        """The action to run in place of `declared`. The host of a durable agent changes it here."""
        return declared

    def _surrounded(self, context: ActionContext) -> ActionContext:
        """The context that an effectful action gets."""
        return context

    # --- towards the agent ------------------------------------------------------------------------

    def post(self, event: Any) -> bool:
        """Put an event into the mailbox. False if the mailbox was full, so that this event or the
        oldest one is lost, or if the agent has ended."""
        return not self._ended.is_set() and self._driver.post(event)

    def tell(self, event: Any) -> bool:
        """Have the agent handle an event at once, ahead of its mailbox: for events that must not be
        lost. False if the agent has ended."""
        return not self._ended.is_set() and self._driver.complete(event)

    async def call(self, command: Any, *, timeout_s: float, cause: Cause | None = None) -> Any:
        """Send the agent a command and wait for its `Reply`. The command is `Invoke(action,
        params)`, or one of the agent's own.

        Errors: Refused "stopped" or "overloaded" if the agent did not get the command; the error of
        the agent's `Fail`; OutcomeUnknown if no reply came in time, or if the agent ended before
        it answered.
        Cancellation: the agent may still carry out the command.
        """
        if self._ended.is_set() or self._stopping.is_set():
            raise Refused("stopped", f"agent {self.name} is not running")
        number = next(self._call_numbers)
        call = _Call()
        if len(self._calls) >= CALLS_MAX or not self._accepts(Asked(number, command, cause)):
            raise Refused("overloaded", f"agent {self.name} is overloaded")
        self._calls[number] = call
        try:
            with self._services.clock.move_on_after(timeout_s):
                await call.answered.wait()
        finally:
            del self._calls[number]
            self.end_action(number)
        if not call.answered.is_set():  # the agent may still carry out the command
            raise OutcomeUnknown(f"agent {self.name} did not answer within {timeout_s} s")
        if call.error is not None:
            raise call.error
        return call.value

    def end_action(self, request: RequestId) -> None:
        """The caller of this request waits no longer. Cancel the action that answers it, if it has
        `ends_with_call`."""
        if (scope := self._ending.get(request)) is not None:
            scope.cancel()

    def _accepts(self, event: Any) -> bool:
        """Put an event into the mailbox. False if it was refused. With DROP_OLDEST, the mailbox
        takes every event, and `post` returns False if it has dropped the oldest one for it."""
        return self._driver.post(event) or self._overflow is Overflow.DROP_OLDEST

    # --- lifecycle --------------------------------------------------------------------------------

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Run the agent until `request_stop`. Errors: all errors of the agent, its effects, its
        sensors and its shell, and undeclared ones of its actions, in an ExceptionGroup."""
        attachment = self._services.bus.attach(
            self.agent.patterns(),
            name=self.name,
            sink=self._accepts,
            length=lambda: self._driver.statistics().inbox_length,
        )
        try:
            async with trio.open_nursery() as nursery:
                self._nursery = nursery
                await nursery.start(self._driver.run)
                if self._with_shell:
                    nursery.start_soon(self.agent.serve)
                self.state = HostState.RUNNING
                task_status.started()
                await self._stopping.wait()
                # In this order: no new signals, no new decisions, and then the records of old ones.
                attachment.close()
                self._driver.pause()
                with self._services.clock.move_on_after(STOP_FLUSH_S):
                    await self._driver.wait_flushed()
                nursery.cancel_scope.cancel()
        finally:
            attachment.close()
            self._end()

    def request_stop(self) -> None:
        """Ask the agent to end. `run` returns when it has ended."""
        self._stopping.set()

    async def wait_ended(self) -> None:
        """Wait until `run` has ended, with or without an error."""
        await self._ended.wait()

    def _end(self) -> None:
        self.state = HostState.STOPPED
        self._ended.set()
        self._actions_ended.set()
        for call in self._calls.values():
            call.error = OutcomeUnknown(f"agent {self.name} ended before it answered")
            call.answered.set()

    async def quiesce(self) -> None:
        """Let the running actions end, and handle no new events. See the module.

        Errors: UsageError if the agent does not run; Refused "resumed" if `resume` was called
        meanwhile; OutcomeUnknown if the agent ended meanwhile.
        Cancellation: the agent stays in the state `QUIESCING` until `resume`.
        """
        if self.state not in (HostState.RUNNING, HostState.QUIESCING, HostState.QUIESCED):
            raise UsageError(f"agent {self.name} is {self.state}, it cannot be quiesced")
        self.state = HostState.QUIESCING
        self._driver.pause()
        while self._is_busy() and not self._is_ending():
            await self._driver.wait_flushed()  # an effect behind a record may start another action
            if self._actions_running:
                if self._actions_ended.is_set():  # an earlier action has set it
                    self._actions_ended = trio.Event()
                await self._actions_ended.wait()
        if self._is_ending():
            raise OutcomeUnknown(f"agent {self.name} ended while it was quiescing")
        if self.state is HostState.RUNNING:
            raise Refused("resumed", f"agent {self.name} was resumed while it was quiescing")
        self.state = HostState.QUIESCED

    def _is_ending(self) -> bool:
        return self._stopping.is_set() or self._driver.has_ended or self._ended.is_set()

    def _is_busy(self) -> bool:
        return self._actions_running > 0 or self._driver.statistics().outbox_length > 0

    def resume(self) -> None:
        """Handle events again. Errors: UsageError if the agent is not quiescing or quiesced."""
        if self.state not in (HostState.QUIESCING, HostState.QUIESCED):
            raise UsageError(f"agent {self.name} is {self.state}, there is nothing to resume")
        self.state = HostState.RUNNING
        self._driver.resume()

    def loop(self) -> DriverStatistics:
        """Statistics of the driver alone. Those of the agent cost more."""
        return self._driver.statistics()

    def statistics(self) -> HostStatistics:
        return HostStatistics(
            name=self.name,
            state=self.state,
            uptime_s=self._services.clock.now() - self._started_at,
            driver=self._driver.statistics(),
            timers=self._mailbox.timers,
            actions_running=self._actions_running,
            actions_succeeded=self._actions_succeeded,
            actions_failed=self._actions_failed,
            calls_waiting=len(self._calls),
            agent=self.agent.statistics(),
            sensors=tuple(sensor.name for sensor in self._sensors),
        )

    # --- effects ----------------------------------------------------------------------------------

    def _answer(self, effect: Reply | Fail, cause: Cause | None) -> None:  # noqa: ARG002
        call = self._calls.get(effect.request)
        if call is None or call.answered.is_set():
            return  # the caller has given up, or has its reply already
        if isinstance(effect, Reply):
            call.value = effect.value
        else:
            call.error = effect.error
        call.answered.set()

    def _start_action(self, effect: RunAction, cause: Cause | None) -> None:
        declared = self.agent.action(effect.action)
        if not declared.is_effectful:
            raise UsageError(f"agent {self.name}: action {declared.name} is pure; call it directly")
        assert self._nursery is not None, "effects come from a driver that runs"
        self._actions_running += 1
        has_slot = self._slots_taken < self.agent.async_actions_max or declared.threads > 0
        if has_slot and not declared.threads:  # an inference action waits for a slot of its own
            self._slots_taken += 1
        self._nursery.start_soon(self._act, declared, effect, cause, has_slot)

    async def _act(
        self, declared: Action, effect: RunAction, cause: Cause | None, has_slot: bool
    ) -> None:
        """Run an effectful action, and give its outcome to the agent."""
        try:
            caller = self.caller_of(effect) if declared.ends_with_call else None
            if not has_slot:
                reason = f"agent {self.name} already runs {self.agent.async_actions_max} actions"
                outcome = Outcome(None, Refused("busy", reason), 0)
            elif caller is not None:
                outcome = await self._outcome_for(caller, declared, effect, cause)
            else:
                outcome = await self._outcome(declared, effect, cause)
            if has_slot and not declared.threads:
                self._slots_taken -= 1  # the outcome may start the next action
            fields: dict[str, Any] = {
                "token": effect.token,
                "request": effect.request,
                "cause": outcome.cause or cause,
                "attempts": outcome.attempts,
                "call_id": effect.call_id,
            }
            if outcome.error is None:
                self._actions_succeeded += 1
                self._driver.complete(ActionSucceeded(declared.name, outcome.result, **fields))
            else:
                self._actions_failed += 1
                fields["params"] = effect.params
                fields["is_last"] = isinstance(outcome.error, CallerLeft)
                self._driver.complete(ActionFailed(declared.name, outcome.error, **fields))
        finally:
            self._actions_running -= 1
        self._actions_ended.set()  # if this task is cancelled, `_end` sets it

    async def _outcome_for(
        self, request: RequestId, declared: Action, effect: RunAction, cause: Cause | None
    ) -> Outcome:
        """Run it for only as long as the caller waits."""
        with trio.CancelScope() as self._ending[request]:
            try:
                if self.is_awaited(request):
                    return await self._outcome(declared, effect, cause)
            finally:
                del self._ending[request]
        left = CallerLeft(f"action {declared.name} was cancelled: its caller waits no longer")
        return Outcome(None, left, 1)

    async def _outcome(self, declared: Action, effect: RunAction, cause: Cause | None) -> Outcome:
        clock = self._services.clock
        try:
            params = declared.validate(effect.params, allow_unknown=True, is_final=True)
        except UsageError as error:
            return Outcome(None, error, 0)
        base_context = self.agent.context(None, clock.now(), request=effect.request)
        context = replace(base_context, cause=cause, clock=clock, call_id=effect.call_id)
        state = self.agent.view_for(declared)
        prepared = self._prepared(declared, effect)
        full_context = self._surrounded(context)
        # A turn may end meanwhile, and a thread even runs in the middle of a plain action.
        if declared.read_only and (self.agent.exclusive_actions or declared.threads):
            full_context = replace(full_context, entries=self._snapshot_for(declared))
        outcome = await attempt(
            prepared, state, params, full_context, clock=clock, rng=self._rng, slots=self.slots
        )
        self.agent.own_entries.note_failure(outcome.error)
        return outcome

    def _snapshot_for(self, declared: Action) -> AgentEntries:
        """The entries as they are now. Actions share one copy until the entries change."""
        reason = f"action {declared.name} is read_only, so it cannot change entries"
        view = self.agent.own_entries.read_only(reason)
        version = view.encoded.commits, view.encoded.rollbacks
        if (snapshot := self._snapshots.get(version)) is None:
            snapshot = self._snapshots[version] = view.encoded.fork()
        view.encoded = snapshot
        return view
