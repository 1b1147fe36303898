"""One run of an agent, from its start on this host until its end.

    start ─▶ the saved state comes ─▶ the agent runs, and its first save locks out an earlier holder
    stop ─▶ no more calls ─▶ running actions end ─▶ the last save is done ─▶ the end

If the daemon restarts, the agent runs on. It then reads its saved state, because the store may have
taken the last save although no reply came (`agents.ownership`).

An agent that may overlap also runs on without a quorum.

An agent with a key runs while it is awake (`keyed`), with the epoch of its shard.
"""

from __future__ import annotations

import contextvars
import functools
import importlib.util
import itertools
import math
from collections.abc import Callable
from dataclasses import replace
from typing import Any, Final

import msgspec
import trio

from muster.agents.process.agent_client import AgentClient, SendCall, StateHandover
from muster.agents.process.durable_mailbox import DurableMailbox
from muster.agents.process.durable_turns import SaveStep, StopsSoon, durable_actions
from muster.agents.process.event_traces import in_span, log_notice, span_of
from muster.agents.process.large_values import LargeValues
from muster.agents.process.open_calls import OVERLOADED, Called, Respond, SendAnswer
from muster.agents.process.open_streams import OpenStreams
from muster.agents.process.plans import may_have_begun
from muster.agents.process.services import ServiceAgent
from muster.agents.process.shared_slots import InferenceSlots
from muster.agents.process.slot_queue import QueueCheck
from muster.base.world import Clock, SystemEntropy, TrioClock
from muster.runtime._capacity import enforce_capacity
from muster.runtime._saved_form import convert_state, encode_state
from muster.runtime._slots import Slots, SlotTable
from muster.runtime.actions import Action, ActionContext, Outcome
from muster.runtime.agent import Agent
from muster.runtime.asyncio_actions import call_plain
from muster.runtime.bus import Bus
from muster.runtime.directives import Cause, RunAction
from muster.runtime.executor import Handler, Services
from muster.runtime.host import AgentHost
from muster.runtime.inline import InlineSteps
from muster.runtime.mailbox import TIMERS_MAX
from muster.runtime.tracing import TRACE, id_of
from muster.runtime.variable import Variable
from muster_protocol.agents.gate import Gate, Save
from muster_protocol.agents.linger import LingerEnds
from muster_protocol.agents.link import (
    AgentCall,
    AgentOpened,
    CallReply,
    CancelCall,
    EntriesOpened,
    Message,
    NotHere,
    OpenAgent,
    PublishSignal,
    SaveState,
    SignalForAgent,
    StateSaved,
    ToAgent,
)
from muster_protocol.agents.offsets import as_datetimes
from muster_protocol.agents.ownership import (
    ALONE_AFTER_S,
    Alone,
    GiveUp,
    Ownership,
    OwnershipStep,
    ReadState,
)
from muster_protocol.agents.planned import after_clock_change, planned_in
from muster_protocol.agents.process_control import StartAgent
from muster_protocol.agents.shard import AwakeBytes
from muster_protocol.agents.state import IMPORTING, SAVED_STATES, SavedState
from muster_protocol.base.wire.framing import encode
from muster_protocol.effects import Effect, Notify, Persist
from muster_protocol.errors import LocalError, UsageError
from muster_protocol.programs.agent_names import called_name, key_of
from muster_protocol.signals import signal as signals
from muster_protocol.types import Scope

LAST_SAVE_RESERVE_S: Final = 1.0
"""The part of `--stop-after` that a stopping agent reserves for its last save. Running actions get
the rest."""

SAVED_POLL_INTERVAL_S: Final = 0.002
"""How often a stopping agent checks whether its last save is done."""

STORE_POLL_INTERVAL_S: Final = 1.0
"""How often an agent that may overlap checks whether the store has answered its save."""

IDS_MAX: Final = 5
"""How many planned actions a refusal of a new version names."""

READ_ONLY: Final = "an async action can only read entries: declare it with exclusive=True"

EPOCH: Final[contextvars.ContextVar[int]] = contextvars.ContextVar("EPOCH", default=0)
"""The epoch of the agent to which the present task belongs, for the tag in its output."""

KEY: Final[contextvars.ContextVar[str]] = contextvars.ContextVar("KEY", default="")
"""The key of the agent whose code runs now, for its log records."""

ACTION: Final[contextvars.ContextVar[str]] = contextvars.ContextVar("ACTION", default="")
"""The id of the planned `async` action to which the present task belongs (`last_step`)."""

NAME: Final[contextvars.ContextVar[str]] = contextvars.ContextVar("NAME", default="")
"""The name of the `async` action to which the present task belongs."""


class Ports(msgspec.Struct):
    """The functions of a process for the agents in it. `send`: to the daemon. It never waits, and
    the message may get lost. `ask` calls another agent. `note`: as `EventRunner.note`. `over`:
    as `DurableMailbox.over`. `lost_changes`: by program, the warning of an `async` action that has
    changed its state. That is a fault of the code, so it lasts as long as the process. `steps`: the
    block in which the process handles a frame. `number_of`: the number of a caller's call on the
    present connection; 0 if it came over an earlier one. `waited_s`: as in `Admission`."""

    send: Callable[[Message], None]
    ask: SendCall
    clock: Clock = TrioClock()
    node: str = ""
    note: Callable[[str, str], object] = lambda *_: None
    action_begins: Callable[[str], object] = lambda _: None
    """Gets the name of each `async` action, after the save that its start has waited for."""
    over: dict[tuple[str, int], bool] = {}
    lost_changes: dict[str, str] = {}
    steps: InlineSteps = msgspec.field(default_factory=lambda: InlineSteps(TrioClock()))
    number_of: Callable[[Respond], int] = lambda _: 0
    waited_s: Callable[[Respond], float] = lambda _: 0.0
    large: LargeValues = msgspec.field(default_factory=LargeValues)
    streams: OpenStreams = msgspec.field(default_factory=OpenStreams)
    slots: SlotTable = msgspec.field(default_factory=SlotTable)
    inference_slots: InferenceSlots = msgspec.field(default_factory=InferenceSlots)
    awake_bytes: AwakeBytes = msgspec.field(default_factory=AwakeBytes)
    saves_in_bulk: bool = False
    stores_large_jobs: bool = False
    saves_turns: bool = False
    simulated_pool: Callable[[str], Any] | None = None
    """In `muster.testing`: returns the executor of a pool."""


class TakenOver(LocalError):
    """This run of the agent must end: another holder has its state, or may get it."""


class StateDoesNotFit(UsageError):
    """This version of the code cannot use a saved state, even after `migrate`."""


class _AgentBus(Bus):
    """The bus of one agent. It sends the agent's signals to the daemon, which distributes them."""

    def __init__(self, send: Callable[[Message], None]) -> None:
        super().__init__()
        self._send = send

    def publish(self, signal: signals.Signal) -> int:
        signal = msgspec.structs.replace(signal, scope=Scope.CLUSTER)
        self._send(PublishSignal(signals.encode(signal)))
        return 1


class DurableAgentHost(AgentHost):
    """Runs a durable agent."""

    ports: Ports
    _mailbox: DurableMailbox

    def use(self, ports: Ports) -> None:
        """Connect the agent with its process."""
        self.ports = ports
        self._driver.steps = ports.steps

    def wake_queue(self, timer: QueueCheck) -> None:
        """Another agent has left a slot to this one, which may be ending."""
        if not self._driver.is_closed:
            self._set_timer(timer, None)

    def _handlers(self) -> dict[type[Effect], Handler]:
        timers = dict.fromkeys((LingerEnds, QueueCheck), self._set_timer)
        return {**super()._handlers(), **timers, Notify: self._log}

    def _log(self, notice: Notify, cause: Cause | None) -> None:
        log_notice(self.agent.key, notice, cause)

    def _set_timer(self, timer: LingerEnds | QueueCheck, _cause: Cause | None) -> None:
        """This is no deadline of the driver, which fires none while the agent stops."""

        async def fire() -> None:
            await self.ports.clock.sleep_until(timer.at)
            self.tell(timer)

        assert self._nursery is not None, "effects come from an agent that runs"
        self._nursery.start_soon(fire)

    def _prepared(self, declared: Action, effect: RunAction) -> Action:
        """Retry an action after an error only if its author has allowed that (`may_repeat`). The
        mailbox counts the tries of a step, and of a planned action. Errors go to the caller, and do
        not end the agent."""
        NAME.set(declared.name)
        if (prepared := self._prepared_actions.get(declared.name)) is None:
            retries_here = declared.may_repeat and not self.agent.is_step(declared.name)
            retries = declared.retries if retries_here else 0
            prepared = replace(declared, retries=retries, errors=(Exception,))
            self._prepared_actions[declared.name] = prepared
        planned = self._mailbox.plans.get(effect.call_id)
        if prepared.retries and planned is not None and planned.tries:
            return replace(prepared, retries=0)
        return prepared

    @functools.cached_property
    def _prepared_actions(self) -> dict[str, Action]:
        """The results of `_prepared`. To compute one takes a twentieth of a call."""
        return {}

    async def _outcome(self, declared: Action, effect: RunAction, cause: Cause | None) -> Outcome:
        if (span := span_of(self.agent, declared.name, cause, effect.request)) is None:
            outcome = await super()._outcome(declared, effect, cause)
        else:
            with span, span.as_parent():
                outcome = await super()._outcome(declared, effect, cause)
                span.end(outcome.error)
            outcome = replace(outcome, cause=in_span(cause, span.context))
        if outcome.lost_change:
            self.ports.lost_changes[self.agent.name.partition("/")[0]] = outcome.lost_change
        return outcome

    def _surrounded(self, context: ActionContext) -> ActionContext:
        TRACE.set(id_of(context.cause))
        ACTION.set(context.call_id if context.request is None else "")
        self.ports.note(ACTION.get(), NAME.get())  # its code may never yield
        self.ports.action_begins(NAME.get())
        if outlet := self.ports.streams.outlet(context.agent, NAME.get(), context.call_id):
            context = replace(context, outlet=outlet)
        above = self._mailbox.calls.above(context.request)
        id_ = self._mailbox.own_id(context.call_id)
        entries = self.agent.own_entries.read_only(READ_ONLY)
        if NAME.get() in self.agent.exclusive_actions:
            above = (*above, self._mailbox.turn.mark)
            if NAME.get() in (turns := self._mailbox.turns).names:
                steps = turns.begin_attempt(context.call_id, self.ports.clock)
                context = replace(context, steps=steps, outlet=turns.feed(context.call_id))
        return replace(
            context,
            cluster=AgentClient(
                self.ports.ask, id_, above, self.ports.large.blobs, self._pool_executor
            ),
            entries=entries,
        )

    def _pool_executor(self, name: str) -> Any:
        if self.ports.simulated_pool is not None:
            return self.ports.simulated_pool(name)
        if importlib.util.find_spec("cloudpickle") is None:
            raise UsageError("a pool needs cloudpickle: add it to this agent's dependencies")
        from muster.agents.process.agent_executor import executor_of

        return executor_of(self.agent, name, self.ports.ask, self.ports.large.blobs)


class AgentRun:
    """One agent, from its start until its end."""

    _host_kind = DurableAgentHost

    def __init__(self, start: StartAgent, agent: Agent, ports: Ports) -> None:
        agent.name = called_name(start.agent)
        agent.key = key_of(start.agent)
        if isinstance(agent, ServiceAgent):
            agent.send_call = ports.ask
            agent.blobs = ports.large.blobs
        self.start = start
        self._agent = agent
        self._ports = ports
        self._send = ports.send
        self._clock = ports.clock
        self._opened: AgentOpened | None = None
        self._has_opened = trio.Event()
        self._ownership: Ownership | None = None
        self._host: DurableAgentHost | None = None
        self._mailbox: DurableMailbox | None = None
        self._context = contextvars.copy_context()
        self._context.run(EPOCH.set, start.epoch)
        self._context.run(KEY.set, agent.key)
        self._stopping = trio.Event()
        self._starting = trio.CancelScope()
        self._lost = ""
        """Why the agent must end at once."""
        self._handover = StateHandover(start, ports.clock, send=ports.send, ask=ports.ask)
        self._alone_since = 0.0
        self.is_paused: Callable[[], bool] | None = None
        """Tells whether its shard holds its `async` actions back, once that has to stop."""

    async def run(self, *, on_running: Callable[[], None]) -> None:
        """Run until `stop`. Errors: LocalError with a reason for operators; others are bugs."""
        self.connected()
        with self._starting:
            await self._has_opened.wait()
        if self._opened is None or self._ownership is None:
            return
        gate, mailbox, host = self._prepare(self._opened, self._ownership)
        try:
            async with trio.open_nursery() as nursery:
                await nursery.start(host.run)
                on_running()
                await self._watch(self._ownership)
                if self._lost and not self._ownership.is_alone:
                    raise TakenOver(self._lost)
                deadline = self._clock.now() + actions_grace_s(self.start)
                await self._finish(host, mailbox)
                if self._lost and self._ownership.is_alone:
                    raise TakenOver(await self._hand_over(gate, deadline))
                host.request_stop()
        finally:
            self._host = None
            mailbox.end()

    def _prepare(
        self, opened: AgentOpened, ownership: Ownership
    ) -> tuple[Gate, DurableMailbox, DurableAgentHost]:
        """Give the agent its saved state, and make all that runs it. Errors: LocalError, and any
        one of `migrate`."""
        agent = self._agent
        if self.start.may_overlap and durable_actions(type(agent)):
            raise UsageError("two hosts could run a durable turn at once: remove --when-alone keep")
        blank = agent.own_saved_form.settle_if_valid(agent)
        wall = self._clock.wall
        saved = taken_over(opened, self.start, agent, wall=wall())
        agent.own_entries.encoded.loaded(is_new=opened.value is None)
        ports = self._ports
        agent.own_entries.encoded.saves_in_bulk = lambda: ports.saves_in_bulk
        agent.own_entries.encoded.stores_large_jobs = lambda: ports.stores_large_jobs
        gate = self._make_gate(saved, opened)
        mailbox = DurableMailbox(
            agent, gate, saved.timers, blank=blank, wall=wall, large=self._ports.large
        )
        self._mailbox = mailbox
        enforce_capacity(agent, functools.partial(_planned_usage, mailbox))
        mailbox.plans.ended_in = self._ended_in(saved)
        mailbox.runner.note = self._ports.note
        mailbox.over = self._ports.over
        mailbox.transactions.saves_turns = lambda: ports.saves_turns
        mailbox.turns.reader_of = ports.streams.reader_of
        mailbox.turns.is_paused = self._is_paused
        mailbox.turns.tell = self._tell
        mailbox.is_draining = self.is_paused is not None
        mailbox.admission.waited_s = self._ports.waited_s
        host = self._make_host(mailbox, ownership)
        self._host = host
        return gate, mailbox, host

    def _is_paused(self) -> bool:
        return self._stopping.is_set() or (self.is_paused is not None and self.is_paused())

    def _tell(self, event: Any) -> bool:
        return self._host is not None and self._context.copy().run(self._host.tell, event)

    def stops_soon(self) -> None:
        """Prepare for a stop that may cut off a durable turn."""
        if self._mailbox is not None:
            self._mailbox.is_draining = self.is_paused is not None
            if self._mailbox.plans.open_turn is not None:
                self._tell(StopsSoon())

    def _make_gate(self, saved: SavedState, opened: AgentOpened) -> Gate:
        return Gate(saved, revision=opened.revision, entries=self._agent.own_entries.encoded)

    def _ended_in(self, _saved: SavedState) -> str:
        """The action in which this agent has ended its last process."""
        return self.start.ended_in

    def _make_host(self, mailbox: DurableMailbox, ownership: Ownership) -> DurableAgentHost:
        services = Services(
            node=self._ports.node,
            clock=self._clock,
            entropy=SystemEntropy(),
            bus=_AgentBus(self._send),
            log=lambda _, notice: log_notice(self._agent.key, notice, None),
            persist=_no_records,
        )

        def begin(save: Save) -> None:
            mailbox.linger.save_began(self._clock.now())
            self._save(ownership.save(save), self._answers(mailbox, save))

        handlers: dict[type[Effect], Callable[[Any], None]] = {
            **self._agent.effect_handlers(),
            SendAnswer: mailbox.calls.answer,
            Save: begin,
            SaveStep: SaveStep.saved,
        }
        host = self._host_kind(self._agent, services, mailbox=mailbox, own_handlers=handlers)
        host.use(self._ports)
        table = self._ports.slots
        host.slots = Slots(table, self.start.agent, self._agent.async_actions_max, self._clock)
        mailbox.in_flight.kept_slots = functools.partial(table.kept, self.start.agent)
        mailbox.in_flight.inference_slots = self._ports.inference_slots
        # The action must not inherit the key and the trace of the agent that has left its slot.
        mailbox.queue.set_timer = lambda timer: self._context.copy().run(host.wake_queue, timer)
        host.caller_of = mailbox.runner.caller_of
        host.is_awaited = mailbox.calls.is_awaited
        return host

    def stop(self) -> None:
        """End the agent gracefully."""
        self._starting.cancel()
        self._stopping.set()
        if self._mailbox is not None:
            self._mailbox.release_waiting()
            self.stops_soon()

    async def _watch(self, ownership: Ownership) -> None:
        """Wait until the agent must end."""
        period_s = STORE_POLL_INTERVAL_S if self.start.may_overlap else math.inf
        while not self._stopping.is_set():
            with self._clock.move_on_after(period_s):
                await self._stopping.wait()
            self._do(ownership.waited(now=self._clock.now()))

    async def _finish(self, host: DurableAgentHost, mailbox: DurableMailbox) -> None:
        mailbox.is_closing = True
        with self._clock.move_on_after(actions_grace_s(self.start)):
            while host.statistics().driver.inbox_length:
                await self._clock.sleep(0)  # the calls in there find that the agent is closing
            if isinstance(self._agent, ServiceAgent):
                await self._agent.drain()
            await host.quiesce()
            while not (mailbox.gate.is_settled or self._lost):  # an action may wait for this save
                await self._clock.sleep(SAVED_POLL_INTERVAL_S)
                await host.quiesce()
        while not (mailbox.gate.is_settled or self._lost):
            await self._clock.sleep(SAVED_POLL_INTERVAL_S)

    async def _hand_over(self, gate: Gate, deadline: float) -> str:
        """Hand the state of an agent that was alone to its new holder. Returns the result, for
        operators."""
        newest, before = gate.newest_and_saved
        return await self._handover.run(
            newest, before, node=self._ports.node, since_wall=self._alone_since, deadline=deadline
        )

    @property
    def problem(self) -> str:
        """The agent's problem, for operators; "" if all is well."""
        return self._mailbox.problem if self._mailbox is not None else ""

    @property
    def parked_turns(self) -> int:
        """How many of its turns wait for an operator."""
        plans = self._mailbox.plans.records() if self._mailbox is not None else ()
        return sum(planned.is_parked for planned in plans)

    # --- from the daemon ----------------------------------------------------------------------

    def connected(self) -> None:
        """There is a new connection to the daemon."""
        start = self.start
        patterns = tuple(self._agent.patterns())
        is_first = self._ownership is None
        self._send(OpenAgent(start.agent, start.epoch, start.code, patterns, is_first))

    def receive_call(self, call: AgentCall, caller: Respond) -> None:
        """Take a call."""
        if self._host is None or self._stopping.is_set() or call.agent != self.start.agent:
            caller(NotHere(0))
        elif not self._host.post(Called(call, caller)):
            caller(CallReply(0, encode(OVERLOADED)))

    def caller_left(self, cancel: CancelCall) -> bool:
        """The caller of this call waits no longer. Returns whether the agent has the call."""
        if self._mailbox is not None and self._mailbox.drop_waiting(cancel.session, cancel.request):
            return True
        request = self._mailbox.calls.abandon(cancel) if self._mailbox is not None else None
        if request is not None and self._host is not None:
            self._host.end_action(request)
        return request is not None

    def receive(self, message: ToAgent) -> None:
        """Take a message about this agent."""
        if isinstance(message, EntriesOpened):
            if self._ownership is None:
                entries = self._agent.own_entries.encoded
                entries.load(message.entries, is_first=message.is_first)
        elif isinstance(message, AgentOpened):
            self._agent.own_entries.why_not = self._why_no_entries(message)
            self._agent.own_entries.stores_traces = message.stores_traces
            if isinstance(self._agent, Variable):
                self._agent.has_fine_steps = message.has_fine_steps
            if self._ownership is None:
                self._opened = message
                self._ownership = Ownership(message.revision, may_overlap=self.start.may_overlap)
                self._has_opened.set()
            else:
                self._do(self._ownership.seen(message.revision, message.value))
        elif isinstance(message, StateSaved):
            if message.is_apart:
                self._handover.receive(message)
            elif self._ownership is not None:
                self._do(
                    self._ownership.written(message.expected, message.revision, message.refusal)
                )
        elif isinstance(message, SignalForAgent) and self._host is not None:
            self._host.post(signals.decode(message.signal))

    def _why_no_entries(self, opened: AgentOpened) -> str:
        """Why this agent can save no entries; "" if it can."""
        if self.start.may_overlap:
            return "an agent with --when-alone keep has no entries"
        return (
            "" if opened.supports_entries else "entries need a newer release of muster on this host"
        )

    def _do(self, step: OwnershipStep | None) -> None:
        """Carry out a step of `Ownership`."""
        if isinstance(step, Alone):
            self._alone_since = self._clock.wall() - ALONE_AFTER_S
        if isinstance(step, Save):
            self._save(step)
        elif isinstance(step, ReadState):
            self.connected()
        elif isinstance(step, GiveUp):
            self._lost = step.why
            self._stopping.set()
        elif step is not None and self._host is not None:
            self._context.run(self._host.tell, step)

    def _save(self, save: Save, replies: tuple[CallReply, ...] = ()) -> None:
        self._send(
            SaveState(
                self.start.agent,
                self.start.epoch,
                save.expected,
                save.value,
                entries=save.entries,
                wall=save.wall,
                answers=replies,
                ranges=save.ranges,
            )
        )

    def _answers(self, mailbox: DurableMailbox, save: Save) -> tuple[CallReply, ...]:
        """The replies that the daemon can send as soon as this save is committed."""
        number_of = self._ports.number_of
        return tuple(
            CallReply(number, outcome)
            for caller, outcome in mailbox.calls.leading_answers(save.releases)
            if (number := number_of(caller))
        )


def _planned_usage(mailbox: DurableMailbox, call_id: str) -> tuple[int, int]:
    """A `PlannedUsage`. The record of the running action goes when that ends."""
    own = mailbox.plans.get(call_id)
    return TIMERS_MAX - mailbox.timers, mailbox.plans.size - (own.size if own else 0)


def actions_grace_s(start: StartAgent) -> float:
    """How long a stopping agent waits for its running `async` actions."""
    return max(start.stop_within_s - LAST_SAVE_RESERVE_S, start.stop_within_s / 2)


def taken_over(opened: AgentOpened, start: StartAgent, agent: Agent, *, wall: float) -> SavedState:
    """Give the agent its saved state. Returns the record of its new holder. Errors: LocalError."""
    if opened.value is None:
        state = b"" if agent.keyed else agent.own_saved_form.settle_if_valid(agent)
        return SavedState(start.epoch, start.code, state)
    saved = SAVED_STATES.decode(opened.value)
    if saved.code == IMPORTING:
        fix = "use muster state import --replace, or reset it, which deletes its data"
        raise UsageError(f"its import was interrupted, or its data were damaged: {fix}")
    was = opened.saved_wall
    # If the clock of the last host was ahead, this one would wait for as long.
    if was > wall:
        begun = may_have_begun(agent, saved)
        timers = after_clock_change(agent.name, saved.timers, was=was, wall=wall, begun=begun)
        saved = msgspec.structs.replace(saved, timers=timers)
    if saved.epoch > start.epoch:
        raise TakenOver("a newer holder has it")
    agent.state = restored(saved, agent)
    state = agent.own_saved_form.settle_if_valid(agent) if saved.state else b""
    return msgspec.structs.replace(saved, epoch=start.epoch, code=start.code, state=state)


def restored(saved: SavedState, agent: Agent) -> Any:
    """The saved state, as a value of the agent's state type. If the state does not fit that type,
    `Agent.migrate` converts it first. Errors: StateDoesNotFit."""
    if not saved.state:
        return agent.state
    raw = msgspec.msgpack.decode(saved.state)
    state, reason = _converted(raw, agent)
    if reason:
        state, reason = _converted(call_plain(agent.migrate, as_datetimes(raw)), agent)
    if reason:
        raise StateDoesNotFit(f"{reason}: convert the saved state in `migrate`")
    return state


def check_planned(saved: SavedState, agent: Agent, *, checks_names: bool = True) -> None:
    """Check that a new version of an agent can do all that is planned. `checks_names`: also refuse
    what only looks like a renamed parameter. Errors: UsageError."""
    unsupported: dict[str, str] = {}
    for planned in planned_in(agent.name, saved):
        name = planned.timer.action
        try:
            agent.action(name).validate(planned.timer.params, allow_unknown=True)
            # Results and signals may have more arguments.
            if checks_names and not (planned.follows or planned.gives_up):
                _check_names(agent.action(name), planned.timer.params)
        except UsageError as error:
            unsupported[planned.id] = f"{name} is planned, and this version cannot do it: {error}"
    if not unsupported:
        return
    ids = " ".join([*unsupported][:IDS_MAX])
    more = len(unsupported) - IDS_MAX
    others = f", and {more} more (muster state show {agent.name} --json)" if more > 0 else ""
    first = next(iter(unsupported.values()))
    raise UsageError(
        f"{first}. Keep an action with this name and these parameters, or delete what is "
        f"planned with `muster state forget {agent.name} {ids}`{others}"
    )


def _check_names(action: Action, params: dict[str, Any]) -> None:
    """A version may drop a parameter. Errors: UsageError if it seems to have renamed one."""
    names = action.params.__struct_encode_fields__
    unknown = [name for name in params if name not in names]
    for old, new in itertools.product(unknown, (name for name in names if name not in params)):
        try:
            action.validate(params | {new: params[old]}, allow_unknown=True)
        except UsageError:
            continue
        raise UsageError(f"it would use the default of {new!r}, and drop its argument {old!r}")


def _converted(raw: Any, agent: Agent) -> tuple[Any, str]:
    """A state from its fields, and why it is not complete."""
    try:
        state = convert_state(raw, agent.state_schema, from_attributes=True)
    except msgspec.ValidationError as error:
        return None, str(error)
    if not isinstance(raw, dict):
        return state, ""
    dropped = _dropped_field(raw, msgspec.msgpack.decode(encode_state(state)))
    return state, f"this version does not know {dropped!r}" if dropped else ""


def _dropped_field(old: Any, new: Any) -> str:
    """The name of a field in `old` that `new` lacks; "" if there is none. msgspec drops unknown
    fields without an error."""
    if isinstance(old, dict) and isinstance(new, dict):
        pairs = [(value, new[name]) for name, value in old.items() if name in new]
        if len(pairs) < len(old):
            return str(next(name for name in old if name not in new))
    elif isinstance(old, list) and isinstance(new, list):
        pairs = list(zip(old, new, strict=False))
    else:
        return ""
    return next((name for pair in pairs if (name := _dropped_field(*pair))), "")


async def _no_records(_agent: str, _record: Persist) -> None:
    raise AssertionError("`DurableMailbox` refuses them")
