"""A variable: an agent that holds one value for everybody, and improves it from measured results.

    class Threads(muster.Variable):
        values = muster.Number(1, 64)

A program asks for the value (`Get`), works with it, and reports how well that went (`Feedback`),
which answers with the value to try next. `Set` pins a value, by default the best one so far, until
`Adapt` lets the variable search again. `Tried` shows what it has learned. Each change is published
as `variable.value.changed` with `name` and `value`, for agents that depend on it, and for the
replica that every host has (`client.variable_handle`). `muster_protocol.agents.search` has the
rules of the search, and `trials` those for several hosts and for both sides of a partition.

All that a variable knows is its state, so it moves as any other agent does. Nothing is sent to stop
or resume it:

| the eight steps of a move      | what does it                                                |
|--------------------------------|-------------------------------------------------------------|
| pause the adaptation           | the old host takes no more calls, so no `Feedback` comes in |
| notify those that depend on it | not needed: they use its name, and their calls wait         |
| bring its knowledge up to date | each answer leaves only after the state behind it is saved  |
| make a checkpoint              | the saved state is one                                      |
| transfer it                    | one commit names the new host, and locks out the old one    |
| restore its knowledge          | the new host begins with the saved state                    |
| resume the adaptation          | the calls that waited are done                              |
| check the result               | `mount`, here: a new version may have other values          |
"""

from __future__ import annotations

import math
from typing import Any, ClassVar

import msgspec

from muster.runtime.actions import ActionContext, action
from muster.runtime.agent import Agent
from muster_protocol.agents import search
from muster_protocol.agents.trials import Trials, joined, split
from muster_protocol.effects import Effect, Emit
from muster_protocol.errors import UsageError


class VariableState(msgspec.Struct, frozen=True):
    """`is_kept`: a `Set` has pinned the value, so results do not change it until `Adapt`. `known`:
    see `trials.joined`."""

    value: Any = None
    is_kept: bool = False
    known: search.SearchState = search.SearchState()

    @property
    def kept(self) -> Any:
        """The value that a `Set` has pinned."""
        return self.value if self.is_kept else None


class Value(msgspec.Struct, frozen=True):
    """The parameters of `Set`. Without a value, it pins the best one so far."""

    value: Any = None


class Result(msgspec.Struct, frozen=True):
    """The parameters of `Feedback`. `value`: the one that was measured; without it, the present
    one."""

    result: float
    value: Any = None


class Sides(msgspec.Struct, frozen=True):
    """The parameters of `Merge`: the state of the other side, and the one before the partition."""

    other: VariableState
    before: VariableState


Step = tuple[VariableState, tuple[Effect, ...]]


class Variable(Agent):
    """An agent that holds one value for all hosts, and tunes it from measured results.

        class Threads(muster.Variable):
            values = muster.Number(1, 64)
            minimize = True  # the results are seconds

    Deploy it with `muster run threads.py`. Programs call these actions:

    - `Get` returns the current value.
    - `Feedback(value=..., result=...)` reports a measurement, and returns the value to try next.
    - `Tried` lists the measured values, best first.
    - `Set(value=...)` pins a value; without one, the best so far. `Adapt` resumes the search.

    A program that only reads the value uses `cluster.variable("threads").value`. Each change is
    published as the signal `variable.value.changed`.

    Any of the `values` may be tried, so leave out harmful ones. The search assumes that numbers
    have a single optimum.
    """

    state_schema = VariableState
    values: ClassVar[search.Values] = ()
    """The search space: a `muster.Number`, a list of options (strings or numbers), or a dict that
    maps names to either."""
    start: ClassVar[Any] = None
    """The first value, or "middle" for the middle of each `Number`. By default, it is the lowest
    number, the middle of a logarithmic scale, or the first option. A saved value stays."""
    minimize: ClassVar[bool] = False
    """True if lower results are better."""

    def __init__(self, *, name: str = "", state: Any = None) -> None:
        """Create a variable, as in a test. Errors: UsageError if `values` is empty, or does not
        contain `start`."""
        if hasattr(self, "minimise"):
            raise UsageError("write `minimize`, not `minimise`")
        self.actions = (
            *self.actions,
            action(name="Get")(self._get),
            action(name="Set", params=Value)(self._set),
            action(name="Feedback", params=Result)(self._learn),
            action(name="Adapt")(self._adapt),
            action(name="Tried")(self._tried),
        )
        if all(declared.name != "Merge" for declared in self.actions):
            self.actions = (*self.actions, action(name="Merge", params=Sides)(self._merge))
        self._first = search.starting(self.values, self.start)
        super().__init__(name=name, state=state)

    def mount(self, *, now: float) -> tuple[Effect, ...]:
        """Begin with a valid value, and forget the results of values that this version does not
        have. Publish the value: the signal of its last change may have got lost with its host."""
        known, trials = split(self.state.known)
        known = joined(search.only(known, self.values), trials.only(self.values))
        self.state = msgspec.structs.replace(self.state, known=known)
        if not search.fits(self.values, self.state.value):
            self.state = msgspec.structs.replace(self.state, value=self._first, is_kept=False)
        return (*super().mount(now=now), _changed(self.name, self.state.value))

    def _get(self, state: VariableState, _params: Any, context: ActionContext) -> Step:
        return state, (context.reply(state.value),)

    def _set(self, state: VariableState, params: Value, context: ActionContext) -> Step:
        value = state.value
        known, _ = split(state.known)
        if params.value is not None:
            value = search.checked(self.values, params.value)
        elif known.tried:
            value = search.proven(known, minimize=self.minimize)
        return _with_value(msgspec.structs.replace(state, is_kept=True), value, context)

    def _learn(self, state: VariableState, params: Result, context: ActionContext) -> Step:
        value = state.value
        known, trials = split(state.known)
        if params.value is not None:
            value = search.checked(self.values, params.value)
        known = search.learned(known, value, params.result)
        trials = trials.ended(value, params.result, wall=context.wall, call_id=context.call_id)
        proposed = self._next(state, known, trials)
        trials = trials.begun(proposed, wall=context.wall)
        state = msgspec.structs.replace(state, known=joined(known, trials))
        return _with_value(state, proposed, context)

    def _adapt(self, state: VariableState, _params: Any, context: ActionContext) -> Step:
        state = msgspec.structs.replace(state, is_kept=False)
        return _with_value(state, self._next(state, *split(state.known)), context)

    def _merge(self, state: VariableState, sides: Sides, context: ActionContext) -> Step:
        """Learn what the other side of a partition has learned. If only one side has called `Set`
        or `Adapt`, that counts. If both have, a value that was set wins."""
        other = sides.other
        before = sides.before
        value = state.value
        is_kept = state.is_kept
        if other.kept != before.kept and (not is_kept or state.kept == before.kept):
            value = search.checked(self.values, other.value)
            is_kept = other.is_kept
        _, theirs = split(other.known)
        _, trials = split(state.known)
        trials = trials.merged(theirs.only(self.values).results)
        known = trials.learned()
        state = msgspec.structs.replace(state, value=value, is_kept=is_kept)
        value = self._next(state, known, trials)
        state = msgspec.structs.replace(state, value=value, known=joined(known, trials))
        # Both sides have published a value. Now this one counts.
        return state, (_changed(context.agent, value), context.reply(value))

    def _tried(self, state: VariableState, _params: Any, context: ActionContext) -> Step:
        known, _ = split(state.known)
        best_first = sorted(known.tried, key=lambda tried: tried.mean, reverse=not self.minimize)
        rows = [
            {"value": tried.value, "mean": tried.mean, "results": math.ceil(tried.weight)}
            for tried in best_first
        ]
        return state, (context.reply(rows),)

    def _next(self, state: VariableState, known: search.SearchState, trials: Trials) -> Any:
        if state.is_kept or not known.tried:
            return state.value
        under_way = [value for value, _ in trials.under_way]
        return search.proposed(self.values, known, minimize=self.minimize, under_way=under_way)


def _with_value(state: VariableState, value: Any, context: ActionContext) -> Step:
    """Change the state to `value`, and answer with it. If it differs from the old one, publish
    it."""
    reply = context.reply(value)
    if value == state.value:
        return state, (reply,)
    state = msgspec.structs.replace(state, value=value)
    return state, (_changed(context.agent, value), reply)


def _changed(name: str, value: Any) -> Emit:
    return Emit("variable.value.changed", {"name": name, "value": value})
