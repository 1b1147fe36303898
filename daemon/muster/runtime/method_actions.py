"""Actions as methods: `@muster.action` without a name, in the body of an agent's class.

    class Cart(muster.Agent):
        state: State

        @muster.action
        def add(self, item: str, count: int = 1) -> dict[str, int]:
            self.state.items[item] = self.state.items.get(item, 0) + count
            return self.state.items

`declared` makes each of them an ordinary `Action` once, when the class is made: its parameters are
those of the method, and its function calls the method with the agent of the context. So nothing
else in the runtime knows two kinds of actions. The method itself stays as it is, and has its
`Action` in the attribute `muster_action`, from which callers know its name and its reply's type.

An `async` method runs beside the agent. So it gets a copy of the agent, with a copy of the state.
"""

from __future__ import annotations

import contextlib
import copy
import functools
import inspect
import logging
import sys
import typing
from collections.abc import Callable, Iterator, Mapping
from dataclasses import replace
from datetime import timedelta
from types import SimpleNamespace
from typing import Any

import msgspec

from muster.base.introspection import annotations_of, parameters_of, without_alias
from muster.runtime import _constraints, _inference, generators
from muster.runtime._arguments import copied
from muster.runtime._capacity import ActionEffects, check_plan
from muster.runtime._saved_form import SavedForm, copy_of, with_rebuilt_sets
from muster.runtime._saved_steps import Attempt, StepLog
from muster.runtime.actions import (
    Action,
    ActionContext,
    OtherAgents,
    SerializationError,
    given_arguments,
)
from muster.runtime.actions import PureActionInvalid as PureActionInvalid
from muster.runtime.directives import Cancel, Invoke, Reply, Schedule, TurnResult, is_answer
from muster.runtime.entries import AgentEntries
from muster_protocol.agents import values
from muster_protocol.agents.entries import TooLarge
from muster_protocol.agents.method_calls import ACTION_ATTRIBUTE, Called, P, Plain
from muster_protocol.agents.type_hints import is_model, is_pydantic_value
from muster_protocol.base.wire.framing import CannotEncode
from muster_protocol.effects import Effect, Emit
from muster_protocol.errors import UsageError


class Acting:
    """The part of `Agent` that belongs to the running action, for the methods of agents. An
    agent may have a helper called `do`, so these methods do not call `self.do`."""

    context: Callable[..., ActionContext]

    @functools.cached_property
    def current(self) -> ActionContext:
        """The `ActionContext` of the running action, with `wall` (Unix time), `node`, `call_id` and
        `signal`."""
        return self.context(None, 0.0)

    @functools.cached_property
    def cluster(self) -> OtherAgents:
        """Access to other agents and to shared data, in `async` actions only.

        It has `agent(name, key)`, `queue(name)`, `variable(name)`, `executor(name)` and `shared`,
        but no `kv` or `lock`. To add a job, use `await self.cluster.queue("mails").put("anna")`.
        """
        return self.current.cluster

    @functools.cached_property
    def entries(self) -> AgentEntries:
        """A durable mapping from strings to values, sorted by key, for data that outgrows the
        state.

        An entry is written only when it changes, in the same commit as the state. A read returns a
        copy, so assign a changed value again. `async` actions can only read entries, unless they
        are `exclusive`. `entry_schema` declares the type of the values.

        `entries.delete_range(start, stop)` deletes the entries with `start <= key < stop`, and
        `entries.clear()` deletes all. Each counts as one change, however many entries it deletes.
        A change that exceeds a limit raises `Refused("too-large")` at once, and changes nothing.
        """
        return typing.cast("AgentEntries", self.current.entries)

    def do(self, effect: Effect) -> None:
        """Carry out an effect once this action has succeeded. `emit`, `plan` and `forget` cover the
        usual ones; use this for an `Emit` with a `subject`, for example.

        Errors: UsageError in an `async` action that is not `exclusive`.
        """
        effects: ActionEffects | None = vars(self).setdefault("_effects", ActionEffects())
        if effects is None:
            hint = "declare it with exclusive=True, or let the action that `outcomes` names do this"
            raise UsageError(f"an async action only returns a result: {hint}")
        if effects.has_ended:
            raise UsageError("a task cannot plan or emit once its turn has ended: await the task")
        if isinstance(effect, Schedule) and isinstance(effect.event, Invoke):
            check_plan(self, effect.event)
            event = replace(effect.event, params=copied(effect.event.params))
            effect = replace(effect, event=event)
        elif isinstance(effect, Emit):
            effect = replace(effect, data=copied(effect.data))
        effects.append(effect)

    def emit(self, signal: str, data: Mapping[str, Any] | None = None) -> None:
        """Publish a signal to the whole cluster, once this action has succeeded.

        - `signal`: its type, a dotted lower-case name that ends in the past tense.
        - `data`: its fields, which become the arguments of the actions that `routes` names.

        Delivery is best effort: a signal can be lost when a host dies.

            self.emit("door.lock.opened", {"door": 3})

        Errors: UsageError in an `async` action that is not `exclusive`.
        """
        Acting.do(self, Emit(signal, data or {}))

    def plan(
        self,
        delay_s: float | timedelta,
        action: Plain[P, Any],
        /,
        *args: P.args,
        **params: P.kwargs,
    ) -> None:
        """Run an action of this agent with these arguments, after `delay_s` seconds or a
        `timedelta`.

        The timer is saved with the state, so it survives a failover. `muster.cancel` cancels it.
        With a delay of 0, this starts an `async` action from a plain one. The arguments are copied.

            self.plan(60.0, Counter.add, amount=2)

        Errors: UsageError in an `async` action that is not `exclusive`, or if `action` has no
        `@muster.action`; Refused("too-large") if the planned actions would not fit.
        """
        called = Called(action, args, params)
        delay_s = delay_s.total_seconds() if isinstance(delay_s, timedelta) else delay_s
        Acting.do(self, Schedule(Invoke(called.name, called.params), delay_s))

    def forget(self) -> None:
        """Delete this agent's state, entries and planned actions, once this action has succeeded.

        The next call starts from the default state. A keyed agent leaves nothing in the store.
        Results of `async` actions that are still running are discarded.

        Errors: UsageError in an `async` action that is not `exclusive`.
        """
        Acting.do(self, self.current.forget())


def cancel(agent: Acting, action: Any, /, *args: Any, **params: Any) -> None:
    """Cancel timers that `self.plan` has set, once the running action has succeeded.

        muster.cancel(self, Orders.lapse, order="17")

    This cancels each timer of `action` that has the given arguments; without any, all of them. It
    is no error if there is none. A planned action that has begun is not cancelled.

    Errors: UsageError in an `async` action that is not `exclusive`, or if the agent has no such
    action or parameter.
    """
    if not isinstance(agent, Acting):
        raise UsageError("muster.cancel takes the agent first: muster.cancel(self, ACTION, ...)")
    called = Called(action, args, params)
    target: Action = typing.cast("Any", agent).action(called.name)
    if unknown := [name for name in called.params if name not in target.params.__struct_fields__]:
        raise UsageError(f"action {target.name}: unknown parameter {unknown[0]!r}")
    wanted = values.as_sent(called.params)

    def match(planned: Mapping[str, Any]) -> bool:
        try:
            typed = target.validate(planned, allow_unknown=True)
        except UsageError:  # an earlier version has planned it
            return not wanted
        given = given_arguments(typed)
        return bool(values.as_sent({name: given.get(name) for name in wanted}) == wanted)

    Acting.do(agent, Cancel(target.name, match))


def declared(kind: type, base: type, names: Mapping[str, Any]) -> dict[str, Action]:
    """The actions among the methods of a class, by name. `base`: the class of all agents. `names`:
    those that its annotations may use. Errors: UsageError."""
    actions: dict[str, Action] = {}
    for cls in reversed(kind.__mro__):
        for name, value in vars(cls).items():
            function = getattr(value, "__func__", value)  # that of a static method
            if (action := getattr(function, "__dict__", {}).get(ACTION_ATTRIBUTE)) is None:
                if name in actions:
                    raise UsageError(f"{kind.__name__}.{name} hides an action: add @muster.action")
                continue
            is_taken = hasattr(base, name) or name in inspect.get_annotations(base)
            if is_taken and name != "migrate_entry":  # older agents may have such an action
                reason = "each agent has something else of this name"
                raise UsageError(f"{kind.__name__}.{name} cannot be an action: {reason}")
            if not action.name:
                known = names if cls is kind else {}
                action = _completed(action, value, f"{kind.__name__}.{name}", known)
                vars(value)[ACTION_ATTRIBUTE] = action
            actions[name] = action
    return actions


def state_type(kind: type, names: Mapping[str, Any]) -> type[msgspec.Struct] | None:
    """The type of `state: State` in the body of a class, if it has that. Errors: UsageError."""
    annotations = annotations_of(kind)
    if "state" not in annotations:
        return None
    place = f"{kind.__name__}.state"
    stated = SimpleNamespace(__annotations__={"state": annotations["state"]})
    schema = _types(stated, place, names)["state"]
    if typing.get_origin(schema) is not None:
        raise UsageError(f"{place}: its type must be a msgspec.Struct, without type arguments")
    if is_model(schema):
        with _checking_types(place):
            values.check_annotations(schema)
        if issubclass(schema, sys.modules["pydantic"].RootModel):
            raise UsageError(f"{place}: a state needs named fields, so it cannot be a RootModel")
    elif not (isinstance(schema, type) and issubclass(schema, msgspec.Struct)):
        raise UsageError(f"{place}: its type must be a msgspec.Struct or a pydantic model")
    return typing.cast("type[msgspec.Struct]", schema)


def _completed(action: Action, method: Any, place: str, names: Mapping[str, Any]) -> Action:
    """The action of a method, with all that its signature says."""
    parameters = [*parameters_of(method).values()] if inspect.isfunction(method) else []
    if inspect.isgeneratorfunction(method):
        raise UsageError(f"{place}: an action cannot yield unless it is `async def`")
    if not parameters or parameters.pop(0).name != "self":
        raise UsageError(f"{place}: an action is a method with `self`, and returns its answer")
    types = _types(method, place, names)
    fields = list[Any]()
    for parameter in parameters:
        if parameter.kind not in (parameter.POSITIONAL_OR_KEYWORD, parameter.KEYWORD_ONLY):
            raise UsageError(
                f"{place}: callers give each parameter by its name, but not {parameter}"
            )
        if parameter.name == "timeout_s":
            raise UsageError(f"{place}: timeout_s is a parameter of each call: take another name")
        with _checking_types(f"{place}, parameter {parameter.name}"):
            default = () if parameter.default is parameter.empty else (parameter.default,)
            kind = types.get(parameter.name, Any)
            fields.append((parameter.name, *_constraints.parameter(kind, *default)))
    params = msgspec.defstruct(method.__name__, fields, frozen=True, kw_only=True)
    reply = types.get("return", Any)
    if is_stream := inspect.isasyncgenfunction(method):
        reply = generators.item_type(reply, place)
        method = generators.as_coroutine(method)
    is_async = inspect.iscoroutinefunction(method)
    with _checking_types(place):
        values.check_annotations(params, reply)
    if action.batch is not None:
        _inference.check_batched(place, [types.get(each.name) for each in parameters], reply)
    action = replace(action, name=method.__name__, params=params, answer=reply)
    return replace(
        action, function=_as_function(action, method), asyncio=is_async, is_stream=is_stream
    )


def _as_function(action: Action, method: Callable[..., Any]) -> Callable[..., Any]:
    """The function `(state, params, context)` that calls the method."""
    if action.threads:
        method = _inference.Inference(
            method,
            threads=action.threads,
            batch=action.batch,
            timeout_s=action.timeout_s,
            timed_out=action.timed_out,
        ).as_coroutine()
    if inspect.iscoroutinefunction(method):
        return _as_effectful(method, action)
    return _as_pure(method)


def _types(annotated: Any, place: str, names: Mapping[str, Any]) -> dict[str, Any]:
    try:
        types = typing.get_type_hints(annotated, localns=dict(names), include_extras=True)
        return {
            name: kind if is_pydantic_value(kind) else without_alias(kind)
            for name, kind in types.items()
        }
    except (NameError, AttributeError, SyntaxError, TypeError) as error:
        raise UsageError(f"{place}: its types must be known when it runs: {error}") from None


@contextlib.contextmanager
def _checking_types(place: str) -> Iterator[None]:
    """Errors: UsageError if the block finds types whose values cannot be sent."""
    try:
        yield
    except NameError as error:
        raise UsageError(f"{place}: its types must be known when it runs: {error}") from None
    except RecursionError:
        raise UsageError(f"{place}: a type alias cannot contain itself: use Any") from None
    except TypeError as error:
        raise UsageError(f"{place}: {error}") from None


def _begin(agent: Any, state: Any, context: ActionContext, effects: ActionEffects | None) -> None:
    attributes = {"current": context, "cluster": context.cluster, "entries": context.entries}
    vars(agent).update(attributes, state=state, _effects=effects)


def _as_pure(method: Callable[..., Any]) -> Callable[..., Any]:
    def decide(state: Any, params: Any, context: ActionContext) -> tuple[Any, tuple[Effect, ...]]:
        agent = context.instance
        effects = ActionEffects()
        request = context.request
        _begin(agent, state, context, effects)
        reply = method(agent, **msgspec.structs.asdict(params))
        if request is not None and not any(is_answer(effect, request) for effect in effects):
            # The agent keeps the list until its next action, and a reply may have gigabytes.
            return agent.state, (*effects, Reply(request, reply))
        if inspect.iscoroutine(reply):  # no caller would notice that its code has not run
            reply.close()
            hint = "declare it, and the wrapper of each of its decorators, with `async def`"
            raise PureActionInvalid(f"action {method.__name__} has returned a coroutine: {hint}")
        return agent.state, tuple(effects)

    return decide


def _inputs_of(action: Action, state: Any, params: Any) -> Any:
    """Each attempt of a durable turn has to find its sets in the same order."""
    return with_rebuilt_sets((state, params)) if action.durable else (state, params)


def _as_effectful(method: Callable[..., Any], action: Action) -> Callable[..., Any]:
    @functools.cache
    def warn_once(attribute: str) -> None:
        hint = "keep a model or a pool in a @muster.resource, and a count in the state"
        kind = "runs in a thread" if action.threads else "is async"
        what = f"action {method.__name__} {kind}, so its change of self.{attribute} is lost"
        logging.getLogger("muster").warning("%s: %s", what, hint)

    async def call(agent: Any, params: Any) -> Any:
        before = {**vars(agent)}
        reply = await method(agent, **msgspec.structs.asdict(params))
        for name, value in vars(agent).items():
            if name != "state" and (name not in before or before[name] is not value):
                warn_once(name)
        return reply

    async def act(state: Any, params: Any, context: ActionContext) -> Any:
        agent = copy.copy(context.instance)
        _begin(agent, state, context, None)
        reply = await call(agent, params)
        if not isinstance(state, msgspec.Struct):
            vars(state).update(vars(agent.state))
            return reply
        for name, value in msgspec.structs.asdict(agent.state).items():
            msgspec.structs.force_setattr(state, name, value)  # `attempt` warns of lost changes
        return reply

    async def take_turn(state: Any, params: Any, context: ActionContext) -> TurnResult:
        agent = copy.copy(context.instance)
        entries = agent.own_entries.fork()
        effects = ActionEffects()
        # A retry gets the same `state`, and must not see what this try has done to it.
        own_state, params = _inputs_of(action, copy_of(state), params)
        _begin(agent, own_state, replace(context, entries=entries), effects)
        turn = call(agent, params)
        if action.durable:
            turn = Attempt(context.steps or StepLog(agent.name, context.call_id, {})).run(turn)
        try:
            reply = await turn
        except TooLarge as error:  # it fails like a turn whose end cannot be saved
            return TurnResult(None, b"", {}, (), too_large=error)
        finally:
            effects.has_ended = True
        try:
            form = SavedForm(vars(context.instance))
            after = form.settle_if_valid(agent)  # the end of the turn checks its type
        except CannotEncode as error:  # a mistake of the agent, not of its caller
            raise SerializationError(f"action {method.__name__}: {error}") from None
        changed = entries.encoded
        return TurnResult(reply, after, changed.changes(), tuple(effects), changed.deleted_ranges)

    return take_turn if action.exclusive else act
