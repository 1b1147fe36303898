"""An agent: a machine with a name, a state, actions, and routes from signals to actions.

It has the interface of every machine, `handle(event, now=now)` and `deadline`, so an agent can be
tested without any runtime, replayed from the flight recorder, and run in the simulator.
`muster.runtime.host` runs an agent and gives it its events.

How an agent handles each kind of event:

    Signal           the actions of all matching routes, in the router's order
    Sensed           the action that `readings` names for the sensor
    ActionSucceeded  the action that `outcomes` names, with the result as its parameters;
                     a caller that waits gets the result
    ActionFailed     the action that `failures` names, with the parameters of the one that failed,
                     or `handle_failure`; a caller that waits gets the error
    Started          `mount`, and the first round of `schedules`
    Asked            `Invoke`: that action; any other command goes to `handle_request`
    Invoke           the same action, for which nobody waits: from the agent's own `Schedule`
    anything else    `handle_event`: where an agent that wraps a protocol machine feeds it

Parameters that do not fit are refused, and raise no error: a signal can come from a member with
another version, and must not be able to end an agent. An error in a pure action is a bug, except
`Refused` and `UsageError`. These two are answers to the caller, and leave the state as it was.

Actions, sensors and skills are declared as class attributes, or set in `__init__` where they need
something that the instance has. Jido's `mount`, "plugin" (for skill) and "directive" (for effect)
mean the same here.
"""

from __future__ import annotations

import functools
import sys
import warnings
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from types import MappingProxyType
from typing import Any, ClassVar, Final

import msgspec

from muster.base.polling import next_poll
from muster.runtime import _constraints, method_actions, resources
from muster.runtime._arguments import copied
from muster.runtime._saved_form import (
    SavedForm,
    convert_state,
    copy_of,
    decode_state,
    encode_state,
    saved_arguments,
)
from muster.runtime.actions import (
    ACTION_TIMEOUT_S,
    ACTIONS_MAX,
    Action,
    ActionContext,
    apply,
    given_arguments,
)
from muster.runtime.directives import (
    ActionFailed,
    ActionSucceeded,
    AnswerLater,
    Asked,
    Fail,
    Invoke,
    Reply,
    RunAction,
    Schedule,
    Sensed,
    Started,
    TurnResult,
    call_id_of,
    cause_of,
    is_answer,
)
from muster.runtime.entries import AgentEntries, UnreadableEntry
from muster.runtime.method_actions import Acting
from muster.runtime.sensors import SensorMaker, Surroundings
from muster.runtime.skills import SKILL_PRIORITY, Skill
from muster.runtime.triggers import Every as Every
from muster.runtime.triggers import Target, Targets
from muster.runtime.unlisted import unlist as unlist
from muster_protocol.agents.entries import TooLarge
from muster_protocol.agents.expiry import checked_expiry_s
from muster_protocol.agents.method_calls import ACTION_ATTRIBUTE
from muster_protocol.agents.offsets import as_datetimes
from muster_protocol.agents.type_hints import is_model
from muster_protocol.effects import DeadlineReached, Effect, Notify
from muster_protocol.errors import LocalError, Refused, UsageError
from muster_protocol.signals.signal import Router, Signal
from muster_protocol.signals.words import data_as_typed, words_of
from muster_protocol.types import Severity

ERROR_CHARS_MAX: Final = 200
"""An agent may keep an error in its state, and some errors quote all of a large value."""

ASYNC_ACTIONS_LIMIT: Final = 1_024
"""The largest `Agent.async_actions_max`. No more calls can wait for an agent."""

USER_MEMBERS: Final = frozenset({
    "state", "entries", "name", "key", "current", "cluster",
    "plan", "emit", "forget", "do", "migrate", "migrate_entry",
    "keyed", "entry_schema", "outcomes", "failures", "routes", "schedules", "async_actions_max",
    "actions", "state_schema", "sensors", "readings", "skills",
})  # fmt: skip
"""The members of `Agent` that are meant for users. The others serve the runtime and the daemon's
components."""

_NO_ROUTES: Final[Mapping[str, Targets]] = MappingProxyType({})
_NO_ACTIONS: Final[Mapping[str, Target]] = MappingProxyType({})


class EmptyState(msgspec.Struct, frozen=True):
    """The state of an agent that keeps none."""


class StateInvalid(LocalError):
    """A state does not fit its schema: a bug in the action that returned it."""


class UnknownEvent(LocalError):
    """An agent got an event that it cannot handle: a wiring mistake."""


@dataclass(frozen=True, slots=True)
class Tick:
    """The event that starts the action of an `Every`. `due`: the instant for which it was
    planned."""

    index: int
    due: float


def first_looks(schedules: Sequence[Every], now: float) -> tuple[Schedule, ...]:
    """`Agent.first_ticks` for polls, which need no exact time (`base.polling`)."""
    instants = (next_poll(now, every.period_s) for every in schedules)
    return tuple(Schedule(Tick(index, due), due - now) for index, due in enumerate(instants))


class Agent(Acting):
    """The base class of agents: durable actors that survive the death of their host.

    Declare the state as a `msgspec.Struct` or a pydantic model whose fields all have defaults, and
    mark the methods that others may call with `@muster.action`. `muster run FILE` deploys it.

        class State(msgspec.Struct):
            total: int = 0

        class Counter(muster.Agent):
            state: State

            @muster.action
            def add(self, amount: int = 1) -> int:
                self.state.total += amount
                return self.state.total

            @muster.action
            def add_later(self, amount: int) -> None:
                self.plan(60.0, Counter.add, amount)

    Plain actions run one at a time. Their reply is sent only after the state is saved on a majority
    of the voters. If one raises an exception, its changes are undone. Only `state`, `entries` and
    planned actions are saved, and no other attribute. Load a model with `@muster.resource`.

    An `async` action is the place for I/O. With `exclusive=True`, it may change the state, and
    other calls wait for it. **Otherwise it cannot change the state.** It runs in the background on
    a copy of the agent. Return the result, and store it in the plain action that `outcomes` names:

        class Seen(msgspec.Struct):
            total: int = 0

        class Watcher(muster.Agent):
            state: Seen

            @muster.action
            async def fetch(self) -> int:
                return await self.cluster.agent("counter").call("add", amount=0)

            @muster.action
            def keep(self, total: int) -> None:
                self.state.total = total

            outcomes = {fetch: keep}

    An action uses `self.state`, `self.entries`, `self.key`, `self.current` and `self.cluster`, and
    calls `plan`, `emit` and `forget`. A class may set `keyed`, `entry_schema`, `outcomes`,
    `failures`, `routes`, `schedules` and `async_actions_max`, and override `migrate` and
    `migrate_entry`. The other members that `help()` lists are mostly for muster's own use.

    Errors: UsageError when the class is defined, if an action has the name of a member of `Agent`
    (such as `post` or `handle`), or annotations that cannot be serialized.
    """

    name: str = ""
    """The name under which the agent runs."""
    state: Any
    """The saved state. Declare its type in the class: `state: State`."""
    state_schema: ClassVar[type[msgspec.Struct]] = EmptyState
    """The type of the state. The annotation `state: State` sets it."""
    entry_schema: Any = Any
    """The type of the values in `self.entries`. Without it, structs come back as dicts."""
    actions: Sequence[Action] = ()
    """Actions that are written as functions. Methods need not be listed."""
    routes: Mapping[str, Targets] = _NO_ROUTES
    """Signal pattern -> the action that runs for each matching signal, with the signal's data as
    arguments: `{"shop.order.*": note}`. `*` matches one word, and `**` any number."""
    outcomes: Mapping[Any, Target] = _NO_ACTIONS
    """`async` action -> the action that gets its result: `{fetch: keep}`. The result is passed as
    the only argument, or, from a dict or struct, by field name."""
    failures: Mapping[Any, Target] = _NO_ACTIONS
    """`async` action -> the action that runs when it has finally failed: `{charge: undo}`. That
    action may declare any of the failed one's parameters, and `error: str` and `may_be_done: bool`.
    After a durable turn, it may also declare `steps: dict[str, str]`, the state of each step.
    """
    readings: Mapping[str, Target] = _NO_ACTIONS
    """Name of a sensor -> the action that gets its readings as arguments."""
    schedules: Sequence[Every] = ()
    """Actions that run periodically: `(muster.Every(60.0, check),)`."""
    sensors: Sequence[SensorMaker] = ()
    """Functions that create the agent's sensors, such as `muster.every(...)` returns."""
    lag_event: Callable[[float], Any] | None = None
    """Makes the event that reports to this agent by how many seconds a deadline fired late."""
    skills: Sequence[Skill] = ()
    """The `Skill` bundles whose actions and routes the agent also has."""
    keyed: bool = False
    """Set this to True for one agent per key, each with its own state. The first call to
    `cluster.agent("cart", "anna")` creates that agent. With the class keyword `expire_after_s`, as
    in `class Cart(muster.Agent, expire_after_s=86_400)`, an agent is deleted when it has been idle
    for so long, and has no planned action."""
    own_expiry_s: float = 0.0
    """The class keyword `expire_after_s`, for the runtime; 0 for never. As an attribute, it would
    delete the data of existing classes that use this name for something else."""
    async_actions_max: int = ACTIONS_MAX
    """How many `async` actions of this agent run at a time: 1 to 1,024, by default 64. Each key and
    each instance has so many. Further calls and planned actions wait. One that a signal or a
    schedule starts fails with `Refused("busy")`."""
    key: str = ""
    """This agent's key if the class is `keyed`, and otherwise ""."""
    keeps_tape: bool = False
    """Whether a `Tape` records the events of its machine. Then the driver records none."""
    method_actions: ClassVar[Mapping[str, Action]] = {}
    """The actions among its methods."""
    exclusive_actions: ClassVar[frozenset[str]] = frozenset()
    """The names of its turns."""

    def __init_subclass__(cls, *, expire_after_s: float | None = None, **options: Any) -> None:
        """Take the actions and the type of the state from the body of the class. Errors:
        UsageError."""
        super().__init_subclass__(**options)
        if expire_after_s is not None:
            cls.own_expiry_s = checked_expiry_s(cls.__name__, expire_after_s, is_keyed=cls.keyed)
        nested = {name: value for name, value in vars(cls).items() if isinstance(value, type)}
        frame = sys._getframe(1)  # noqa: SLF001 (documented)
        names = {**frame.f_globals, **frame.f_locals, **nested}
        cls.method_actions = method_actions.declared(cls, Agent, names)
        methods = cls.method_actions.items()
        cls.exclusive_actions = frozenset(name for name, each in methods if each.exclusive)
        resources.check_names(cls, Agent)
        if "state_schema" not in vars(cls):
            cls.state_schema = method_actions.state_type(cls, names) or cls.state_schema

    def __init__(self, *, name: str = "", key: str = "", state: Any = None) -> None:
        """Create an agent, as in a test. On a cluster, muster calls this without arguments, perhaps
        several times. An override must call `super().__init__`.

        - `name`: by default, the name of the class.
        - `key`: its key, if the class is `keyed`.
        - `state`: a struct or a mapping of fields; None for the defaults.

        Errors: UsageError if the declarations contradict each other; StateInvalid if `state` does
        not fit its type.
        """
        self.name = name or self.name or type(self).__name__
        self.key = key or self.key
        self.surroundings: Surroundings | None = None
        self.own_entries = AgentEntries(self.entry_schema)
        """The entries, for the runtime. Actions use `self.entries`."""
        self.own_saved_form = SavedForm()
        """Gives the state its saved form, for the runtime."""
        is_overridden = type(self).migrate_entry is not Agent.migrate_entry
        if is_overridden and "migrate_entry" not in self.method_actions:
            self.own_entries.migrate = self.migrate_entry
        self._wiring = _Wiring(self)
        self.state = self._validated({} if state is None else state)
        self._on_event: Mapping[type[Any], Callable[[Any, float], tuple[Effect, ...]]] = {
            Signal: self._on_signal,
            Sensed: self._on_sensed,
            ActionSucceeded: self._on_succeeded,
            ActionFailed: self._on_action_failed,
            Started: self._on_started,
            Asked: self._on_asked,
            Invoke: self._on_invoked,
            Tick: self._on_tick,
        }

    @functools.cached_property
    def _wiring(self) -> _Wiring:
        """`__init__` sets this, so it is computed only if an override has skipped that."""
        kind = type(self).__name__
        raise UsageError(
            f"{kind}.__init__ must take **options, and call super().__init__(**options)"
        )

    # --- what subclasses override -----------------------------------------------------------------

    @property
    def deadline(self) -> float | None:
        """The deadline of the wrapped machine, if there is one."""
        return None

    @property
    def own_trouble(self) -> str:
        """This agent's problem, as `muster status` shows it; "" if all is well."""
        return ""

    def mount(self, *, now: float) -> tuple[Effect, ...]:  # noqa: ARG002
        """The agent's first effects."""
        return ()

    def handle_event(self, event: Any, *, now: float) -> tuple[Effect, ...]:  # noqa: ARG002
        """Handle an event that the runtime does not handle itself: a packet, a deadline, or one of
        this agent's own kinds."""
        if isinstance(event, DeadlineReached):
            return ()
        raise UnknownEvent(f"agent {self.name} cannot handle a {type(event).__name__}")

    def migrate(self, old: dict[str, Any]) -> Any:
        """Convert a state that an earlier version saved. Override this when you drop or rename a
        field.

        It is called only if the saved state does not fit the current type. `old` has the saved
        fields by name. Return a dict or the new state; missing fields get their defaults. Entries
        have `migrate_entry`.

            def migrate(self, old):
                old["sum"] = old.pop("total")
                return old

        If it raises, the earlier version keeps running. A keyed agent migrates when it next wakes,
        and refuses its calls if that fails.
        """
        return old

    def migrate_entry(self, old: Any) -> Any:
        """Convert an entry that another version saved. Override this when you drop or rename a
        field of `entry_schema`.

        It is called whenever an action uses an entry that has an unknown field, or that does not
        fit the type. `old` is the saved value, with dicts for its structs. Return a dict or the new
        value. The result is saved when the entry is next written, so keep this method until then.

            def migrate_entry(self, old):
                if "text" in old:
                    old["content"] = old.pop("text")
                return old

        If it raises, the action fails, and the entry stays as it is.
        """
        return old

    def handle_request(self, asked: Asked, *, now: float) -> tuple[Effect, ...]:  # noqa: ARG002
        """Handle a command other than `Invoke`. Answer it by `Reply` or `Fail`, now or later. This
        method may also refuse it by raising `Refused` or `UsageError`, but only if it has changed
        nothing."""
        kind = type(asked.command).__name__
        return (Fail(asked.request, UsageError(f"agent {self.name} does not know {kind}")),)

    def handle_failure(self, failed: ActionFailed, *, now: float) -> tuple[Effect, ...]:  # noqa: ARG002
        """Handle the failure of an effectful action after its last attempt. An override should
        still answer the caller that waits."""
        fields = {"action": failed.action, "error": str(failed.error), "attempts": failed.attempts}
        notice = Notify("agent.action.failed", Severity.WARNING, fields)
        if failed.request is None:
            return (notice,)
        return (notice, Fail(failed.request, failed.error))

    def effect_handlers(self) -> Mapping[type[Effect], Callable[[Effect], None]]:
        """Functions that carry out this agent's own effects. The executor adds them to its table.
        They must not wait. Work that waits belongs in `serve`."""
        return {}

    async def serve(self) -> None:
        """Run the agent's I/O (its shell) beside its machine. `self.surroundings` is set. This
        method may return early. If it raises an error, the agent ends."""

    def statistics(self) -> Mapping[str, Any]:
        """Facts about this agent for `muster components --json`, as plain values."""
        return {}

    # --- the machine ------------------------------------------------------------------------------

    def handle(self, event: Any, *, now: float) -> tuple[Effect, ...]:
        """Handle one event. Errors: all errors of a pure action or of the wrapped machine. After an
        error, the agent must not be used any more."""
        handler = self._on_event.get(type(event))
        return handler(event, now) if handler is not None else self.handle_event(event, now=now)

    def attach(self, surroundings: Surroundings) -> None:
        """Take the host's services. The host calls this first."""
        self.surroundings = surroundings

    def post(self, event: Any) -> bool:
        """Give the machine an event. False if it is lost, because the mailbox is full or nobody
        runs the agent."""
        return self.surroundings is not None and self.surroundings.post(event)

    def patterns(self) -> list[str]:
        """The patterns of the signals that this agent wants, without repetition."""
        return list(dict.fromkeys(route.pattern for route in self._wiring.router.routes()))

    def action(self, name: str) -> Action:
        """The declared action of this name. Errors: UsageError, which lists the known names."""
        known = self._wiring.actions
        declared = known.get(name) or known.get(name.lower())  # muster itself calls `Merge`, `Vote`
        if declared is None:
            raise UsageError(
                f"agent {self.name} has no action {name!r}; it has: {', '.join(known) or 'none'}"
            )
        return declared

    @property
    def longest_pure_action_s(self) -> float:
        """The longest `timeout_s` of its actions that are not `async`."""
        pure = [
            action.timeout_s for action in self._wiring.actions.values() if not action.is_effectful
        ]
        return max(pure, default=ACTION_TIMEOUT_S)

    def outcome_of(self, name: str) -> Action | None:
        """The action that gets the result of this effectful one."""
        return self._wiring.outcomes.get(name)

    def is_step(self, name: str) -> bool:
        """Whether another action runs when this effectful one has finally failed."""
        return name in self._wiring.failures

    def is_for_failures(self, declared: Action) -> bool:
        """Whether this action runs when another one has failed. It is retried until it succeeds."""
        return declared in self._wiring.failures.values()

    def after_failure(self, failed: ActionFailed) -> Invoke:
        """The action that runs when a step has failed, with those parameters that it has."""
        declared = self._wiring.failures[failed.action]
        error = (str(failed.error) or type(failed.error).__name__)[:ERROR_CHARS_MAX]
        defaults = _constraints.defaults(self.action(failed.action).params)
        params = _passed_on(failed.params, self.action(failed.action), to=declared)
        given = {**defaults, **params, "error": error, "may_be_done": failed.may_be_done}
        if self.action(failed.action).durable:
            given["steps"] = dict(failed.steps)
        known = {name: given[name] for name in declared.params.__struct_fields__ if name in given}
        return Invoke(declared.name, saved_arguments(self, declared.name, known), failed.call_id)

    def every(self, tick: Tick) -> Every:
        """The schedule to which a tick belongs."""
        return self._wiring.schedules[tick.index]

    def validate_state(self) -> None:
        """Check the whole state against the schema. This is for tests: `handle` checks only the
        state's type.

        Errors: StateInvalid, which names the field.
        """
        self._validated(self.state)

    def view_for(self, declared: Action) -> Any:
        """The part of the state that an effectful action sees: a copy, since it runs beside the
        agent, and must neither change the state nor see it change."""
        key = self._wiring.state_keys.get(declared.name)
        view = getattr(self.state, key) if key else self.state
        return copy_of(view)

    def context(self, event: Any, now: float, *, request: int | None = None) -> ActionContext:
        """Describe, for an action, the event that started it."""
        surroundings = self.surroundings
        return ActionContext(
            agent=self.name,
            node=surroundings.node if surroundings is not None else "",
            now=now,
            wall=surroundings.clock.wall() if surroundings is not None else 0.0,
            signal=event if isinstance(event, Signal) else None,
            request=request,
            cause=cause_of(event),
            call_id=call_id_of(event),
            key=self.key,
            instance=self,
            entries=self.own_entries,
        )

    def _on_signal(self, signal: Signal, now: float) -> tuple[Effect, ...]:
        effects: tuple[Effect, ...] = ()
        has_turn = False
        if words := words_of(signal):
            signal = msgspec.structs.replace(signal, data=data_as_typed(signal))
        for declared in self._wiring.router.match(signal.type):
            data = declared.with_words(signal.data, words)
            if declared.name in self.method_actions:  # it may change them, and others get them too
                data = copied(data)
            started = self._run_unattended(declared, data, self.context(signal, now))
            if declared.exclusive and isinstance(turn := started[0], RunAction):
                if has_turn:  # one at a time
                    started = (Schedule(Invoke(turn.action, turn.params), 0.0),)
                has_turn = True
            effects += started
        return effects

    def _on_sensed(self, sensed: Sensed, now: float) -> tuple[Effect, ...]:
        declared = self._wiring.readings.get(sensed.sensor)
        if declared is None:
            return self.handle_event(sensed, now=now)
        return self._run_unattended(declared, sensed.value, self.context(sensed, now))

    def _on_succeeded(self, outcome: ActionSucceeded, now: float) -> tuple[Effect, ...]:
        if isinstance(outcome.result, TurnResult):
            return self._on_turn_ended(outcome.result, outcome.request)
        effects: tuple[Effect, ...] = ()
        declared = self.outcome_of(outcome.action)
        if declared is not None:
            result = {} if outcome.result is None else outcome.result
            effects = self._run_unattended(declared, result, self.context(outcome, now))
        if outcome.request is not None:
            effects += (Reply(outcome.request, outcome.result),)
        return effects

    def _on_turn_ended(self, turn: TurnResult, request: int | None) -> tuple[Effect, ...]:
        if turn.too_large is not None:
            raise turn.too_large
        self.state = decode_state(turn.state, self.state_schema)
        self.own_entries.encoded.apply(turn.entries, turn.ranges)
        return turn.effects if request is None else (*turn.effects, Reply(request, turn.answer))

    def _on_action_failed(self, failed: ActionFailed, now: float) -> tuple[Effect, ...]:
        if not self.is_step(failed.action):
            return self.handle_failure(failed, now=now)
        effects = Agent.handle_failure(self, failed, now=now)
        return effects + self._on_invoked(self.after_failure(failed), now)

    def _on_started(self, event: Started, now: float) -> tuple[Effect, ...]:  # noqa: ARG002
        return self.mount(now=now) + self.first_ticks(now)

    def first_ticks(self, now: float) -> tuple[Schedule, ...]:
        """The first instant of each schedule."""
        return tuple(
            Schedule(Tick(index, now + every.period_s), every.period_s)
            for index, every in enumerate(self._wiring.schedules)
        )

    def next_tick(self, tick: Tick, now: float) -> Schedule:
        """The instant after this one that has not passed yet."""
        period_s = self.every(tick).period_s
        missed = max(0, int((now - tick.due) / period_s))
        due = tick.due + (missed + 1) * period_s
        return Schedule(Tick(tick.index, due), due - now)

    def _on_tick(self, tick: Tick, now: float) -> tuple[Effect, ...]:
        every = self.every(tick)
        next_tick = self.next_tick(tick, now)
        return (
            next_tick,
            *self._run_unattended(every.action, copied(every.params), self.context(tick, now)),
        )

    def _on_invoked(self, command: Invoke, now: float) -> tuple[Effect, ...]:
        """An action that the agent has planned with `Schedule`."""
        return self._run_unattended(
            self.action(command.action), command.params, self.context(command, now)
        )

    def _on_asked(self, asked: Asked, now: float) -> tuple[Effect, ...]:
        command = asked.command
        context = self.context(asked, now, request=asked.request)
        try:
            if not isinstance(command, Invoke):
                return self.handle_request(asked, now=now)
            effects = self._run(self.action(command.action), command.params, context, strict=True)
        except (Refused, UsageError) as error:
            return (Fail(asked.request, error),)
        if len(effects) == 1 and type(effects[0]) is Reply and effects[0].request == asked.request:
            return effects  # what nearly all actions return
        if not any(is_answer(effect, asked.request) for effect in effects):
            effects += (Reply(asked.request),)
        return tuple(effect for effect in effects if not isinstance(effect, AnswerLater))

    def _run_unattended(
        self, declared: Action, params: Any, context: ActionContext
    ) -> tuple[Effect, ...]:
        """Run an action for which no caller waits. If it refuses, report that to the operator."""
        try:
            return self._run(declared, params, context, strict=False)
        except TooLarge:
            raise  # the action has not refused, so it must not count as done
        except (Refused, UsageError) as error:
            fields = {"action": declared.name, "error": str(error)}
            return (Notify("agent.action.refused", Severity.WARNING, fields),)

    def _run(
        self, declared: Action, raw: Any, context: ActionContext, *, strict: bool
    ) -> tuple[Effect, ...]:
        params = declared.validate(
            raw, allow_unknown=not strict, is_final=not declared.is_effectful
        )
        if declared.is_effectful:
            values = given_arguments(params)
            begin = RunAction(
                declared.name, values, request=context.request, call_id=context.call_id
            )
            return (begin,)
        key = self._wiring.state_keys.get(declared.name)
        before = getattr(self.state, key) if key else self.state
        if declared.read_only:
            reason = f"action {declared.name} is read_only, so it cannot change entries"
            context = replace(context, entries=self.own_entries.read_only(reason))
        try:
            after, effects = apply(declared, before, params, context)
        except UnreadableEntry as error:
            self.own_entries.note_failure(error)
            raise
        finally:
            self.own_entries.end_action()
        if type(after) is not type(before):
            raise StateInvalid(
                f"action {declared.name}: returned a {type(after).__name__} as state, "
                f"expected a {type(before).__name__}"
            )
        self.state = msgspec.structs.replace(self.state, **{key: after}) if key else after
        return effects

    def _validated(self, state: Any) -> Any:
        raw = msgspec.to_builtins(state) if isinstance(state, msgspec.Struct) else state
        try:
            if is_model(type(raw)):
                return decode_state(encode_state(raw), self.state_schema)
            return convert_state(raw, self.state_schema)
        except msgspec.ValidationError as error:
            raise StateInvalid(f"state of agent {self.name}: {error}") from error


@functools.lru_cache
def action_for_failure(agent: Agent, name: str) -> str:
    """The name of the action that runs when this one has finally failed; "" if none does. A new
    method of `Agent` could shadow a user's action."""
    declared = agent._wiring.failures.get(name)  # noqa: SLF001 (of this module's class)
    return "" if declared is None else declared.name


def _missing(step: type[msgspec.Struct], target: type[msgspec.Struct], is_durable: bool) -> str:
    """A parameter that the action for the failure of a step needs and does not get; "" if there is
    none. An agent with a key is made each time it wakes, and this takes longer than all the rest.
    """
    given = {*step.__struct_fields__, "error", "may_be_done", *(["steps"] if is_durable else [])}
    needed = (param.name for param in msgspec.structs.fields(target) if param.required)
    return next((name for name in needed if name not in given), "")


def _why_no_action(target: object) -> str:
    if hasattr(target, ACTION_ATTRIBUTE):
        return "it is no method of this class"
    return "name its function" if isinstance(target, str) else "add @muster.action"


class _Wiring:
    """The declarations of an agent and its skills, brought together and checked once."""

    def __init__(self, agent: Agent) -> None:
        self.actions = dict(agent.method_actions)
        self.state_keys = dict.fromkeys(self.actions, "")
        self.outcomes: dict[str, Action] = {}
        self.failures: dict[str, Action] = {}
        self.readings: dict[str, Action] = {}
        self.schedules: list[Every] = []
        self.router: Router[Action] = Router()
        self._agent = agent
        slots = agent.async_actions_max
        if type(slots) is not int or not 1 <= slots <= ASYNC_ACTIONS_LIMIT:
            raise UsageError(
                f"{type(agent).__name__}.async_actions_max is {slots!r}: "
                f"give a whole number from 1 to {ASYNC_ACTIONS_LIMIT}"
            )
        self._add_declarations(agent, priority=0, state_key="")
        for skill in agent.skills:
            self._check_slice(skill)
            self._add_declarations(skill, priority=SKILL_PRIORITY, state_key=skill.state_key)
        for name in (*self.outcomes, *self.failures):
            if name in self.actions and self.actions[name].read_only:
                reason = "so it can have no `outcomes` or `failures`"
                raise UsageError(f"agent {agent.name}: {name} is read_only, {reason}")
        for name, target in self.failures.items():
            self._check_failure(name, target)
        for name in self.outcomes:
            if name in agent.exclusive_actions:
                reason = "so it can have no `outcomes`: let it change the state, or plan an action"
                raise UsageError(f"agent {agent.name}: {name} is exclusive, {reason}")
            try:
                self._check_step("outcomes", name)
            except UsageError as error:
                if agent.keyed or self.failures:
                    raise
                # An agent of an earlier release may have such an entry, and has to go on.
                warnings.warn(str(error), stacklevel=1)

    def _add_declarations(self, owner: Agent | Skill, *, priority: int, state_key: str) -> None:
        if isinstance(owner.actions, Action):
            raise UsageError(f"agent {self._agent.name}: `actions` is a tuple: add a comma")
        for declared in owner.actions:
            self._add_action(declared, state_key)
        for pattern, targets in owner.routes.items():
            for target in targets if isinstance(targets, Sequence) else (targets,):
                self.router.add(pattern, self._add_action(target, state_key), priority=priority)
        tables = (
            (self.outcomes, owner.outcomes),
            (self.failures, owner.failures),
            (self.readings, owner.readings),
        )
        for table, declarations in tables:
            for step, target in declarations.items():
                name = getattr(step, "__name__", step)
                if name in table:
                    raise UsageError(f"agent {self._agent.name}: {name!r} is claimed twice")
                table[name] = self._add_action(target, state_key)
        for every in owner.schedules:
            action = self._add_action(every.action, state_key)
            self.schedules.append(
                every if action is every.action else replace(every, action=action)
            )

    def _add_action(self, declared: Target, state_key: str) -> Action:
        """Add an action, unless it is known already. So an action in `routes` or another table need
        not be listed in `actions`, too."""
        if not isinstance(declared, Action) and (
            method := getattr(declared, ACTION_ATTRIBUTE, None)
        ):
            declared = self._agent.method_actions.get(method.name, declared)
        if not isinstance(declared, Action):
            name = getattr(declared, "__name__", repr(declared))
            hint = _why_no_action(declared)
            raise UsageError(f"agent {self._agent.name}: {name} is no action: {hint}")
        known = self.actions.setdefault(declared.name, declared)
        if known is not declared or self.state_keys.get(declared.name, state_key) != state_key:
            raise UsageError(f"agent {self._agent.name} has two actions named {declared.name!r}")
        self.state_keys[declared.name] = state_key
        return declared

    def _check_failure(self, name: str, target: Action) -> None:
        """A mistake here would show only when something has failed."""
        step = self._check_step("failures", name)
        if missing := _missing(step.params, target.params, step.durable):
            reason = f"{target.name} needs {missing!r}, which {name} does not have"
            raise UsageError(f"agent {self._agent.name}: failures: {reason}")

    def _check_step(self, table: str, name: str) -> Action:
        step = self.actions.get(name)
        if step is None or not step.is_effectful:
            reason = (
                "is no async action" if step else f"is not in `actions`: {', '.join(self.actions)}"
            )
            raise UsageError(f"agent {self._agent.name}: {table}: {name!r} {reason}")
        return step

    def _check_slice(self, skill: Skill) -> None:
        schema = self._agent.state_schema
        fields = (
            {} if is_model(schema) else {f.name: f.type for f in msgspec.structs.fields(schema)}
        )
        if skill.state_key and fields.get(skill.state_key) is not skill.state_schema:
            raise UsageError(
                f"agent {self._agent.name}: skill {skill.name} keeps its state in the field "
                f"{skill.state_key!r}, which the agent's state must have with the skill's type"
            )


def _passed_on(saved: Mapping[str, Any], step: Action, *, to: Action) -> dict[str, Any]:
    """The saved arguments of a step, for another action. Only a parameter of the same type is sure
    to read a datetime from its text."""
    types = {field.name: field.type for field in msgspec.structs.fields(to.params)}
    return dict(saved) | {
        field.name: as_datetimes(saved[field.name])
        for field in msgspec.structs.fields(step.params)
        if field.name in saved and types.get(field.name, field.type) != field.type
    }
