"""A variable: an agent that holds one value for everybody, and improves it from measured results.

    class Threads(muster.Variable):
        values = muster.Number(1, 64)

A program begins a trial (`Ask`), works with its value, and reports the result (`Tell`). Or it reads
the value (`Get`), and reports with `Feedback`, which answers with the value to try next. Each
change of the value is published as `variable.value.changed` with `name` and `value`, for agents
that depend on it, and for the replica that every host has (`client.variable_handle`). In
`muster_protocol.agents`, `strategies` chooses the values, `trial_ledger` lets each trial count
once, and `trials` has the stored form.

All that a variable knows is in its state and its entries, so it moves as any other agent does.
Nothing is sent to stop or resume it:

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
import warnings
from collections.abc import Callable, Mapping
from functools import cached_property
from typing import Any, ClassVar, Final

import msgspec
from msgspec.structs import replace

from muster.runtime._variable_entries import VariableEntries
from muster.runtime.actions import ActionContext, NoParams, action
from muster.runtime.agent import Agent
from muster_protocol.agents import search, trial_ledger
from muster_protocol.agents.bandit import Bandit
from muster_protocol.agents.result_history import Point
from muster_protocol.agents.strategies import Knowledge, Sampling, Search
from muster_protocol.agents.trial_ledger import Issuer, Ledger
from muster_protocol.agents.value_codes import digest
from muster_protocol.effects import Effect, Emit, Notify
from muster_protocol.errors import UsageError
from muster_protocol.shared.values import VARIABLE_CHANGED
from muster_protocol.types import Rng, Severity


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

    result: float | bool
    value: Any = None


class TrialResult(msgspec.Struct, frozen=True):
    """The parameters of `Tell`."""

    id: str
    result: float | bool


class Sides(msgspec.Struct, frozen=True):
    """The parameters of `Merge`: the state of the other side, and the one before the partition."""

    other: VariableState
    before: VariableState


Step = tuple[VariableState, tuple[Effect, ...]]

LOST_PIN: Final = "a new version has dropped its pinned value, so it explores: call Set or Adapt"


class Variable(Agent):
    """An agent that holds one value for all hosts, and tunes it from measured results.

        class Threads(muster.Variable):
            values = muster.Number(1, 64)
            minimize = True  # the results are seconds

    Deploy it with `muster run threads.py`. Agents and programs use `cluster.variable("threads")`,
    or call these actions:

    - `Ask` begins a trial, and returns its `id` and its `value`. `Tell(id=..., result=...)` reports
      its result, a number or a boolean. Each trial counts once.
    - `Best` returns the best value so far, and `Tried` lists the measured values, best first.
    - `Set(value=...)` pins a value; without one, the best so far. `Adapt` resumes the search.
    - `Get` returns the current value. `Feedback(value=..., result=...)` reports a measurement
      without a trial, and returns the value to try next.

    After `Tell`, the current value is the best one; after `Feedback`, it is the one to try next.
    Each change is published as the signal `variable.value.changed`.

    Any of the `values` may be tried, so leave out harmful ones.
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
    strategy: ClassVar[Bandit | None] = None
    """`muster.Bandit()` for noisy results, such as success or failure. The default is a search for
    measurements with little noise, which assumes that numbers have a single optimum."""
    has_fine_steps = True
    """For the runtime: the cluster has `features.FINE_STEPS`."""

    def __init__(self, *, name: str = "", state: Any = None) -> None:
        """Create a variable, as in a test. Errors: UsageError if `values` is empty, does not
        contain `start`, or is too large for the strategy."""
        if hasattr(self, "minimise"):
            raise UsageError("write `minimize`, not `minimise`")
        self._declared_values: search.Values = search.plain(self.values)
        self._first = search.starting(self._declared_values, search.plain(self.start))
        self._strategy = self._strategy_for(self._declared_values)
        self.actions = (
            *self.actions,
            action(name="Get")(self._get),
            action(name="Set", params=Value)(self._set),
            action(name="Feedback", params=Result)(self._learn),
            action(name="Adapt")(self._adapt),
            action(name="Tried")(self._tried),
        )
        self._add_unless_own("Merge", self._merge, Sides)
        self._add_unless_own("Ask", self._ask)
        self._add_unless_own("Tell", self._tell, TrialResult)
        self._add_unless_own("Best", self._get_best, read_only=True)
        super().__init__(name=name, state=state)
        entries = VariableEntries(self.entry_schema)
        entries.migrate = self.own_entries.migrate
        entries.takes_receipts = False
        self.own_entries = entries

    def _add_unless_own(
        self,
        name: str,
        function: Callable[..., Step],
        params: type[msgspec.Struct] = NoParams,
        *,
        read_only: bool = False,
    ) -> None:
        if name not in (*self.method_actions, *(declared.name for declared in self.actions)):
            declared = action(name=name, params=params, read_only=read_only)(function)
            self.actions = (*self.actions, declared)

    def _strategy_for(self, values: search.Values) -> Search | Sampling:
        given: object = self.strategy
        if isinstance(given, Bandit):
            return Sampling(values, given, minimize=self.minimize)
        if given is Bandit:
            raise UsageError("write `strategy = muster.Bandit()`, with the parentheses")
        if given is not None:  # a class of an earlier release may use the name for something else
            text = f"{type(self).__name__}.strategy is ignored, because it is no muster.Bandit()"
            warnings.warn(text, stacklevel=1)
        return Search(values, minimize=self.minimize)

    def mount(self, *, now: float) -> tuple[Effect, ...]:
        """Begin with a valid value, and forget the results of values that this version does not
        have. Publish the value: the signal of its last change may have got lost with its host."""
        saved = Knowledge.of(self.state.known)
        is_of_earlier_release = saved.trials.coarse_for is None and self.state.value is not None
        known = self._choose_step(saved, is_of_earlier_release=is_of_earlier_release)
        known = self._strategy.adopted(known)
        notices = []
        if count := saved.value_count - known.value_count:
            fields = {"values": count, "reason": "this version cannot use their results"}
            notices.append(Notify("variable.results.discarded", Severity.WARNING, fields))
        if self._strategy.values != self._declared_values:
            hint = "it keeps the step 1 of release 0.4.0: give `Number` a `step` to change that"
            notices.append(Notify("variable.step.kept", Severity.INFO, {"reason": hint}))
        state = self._knowing(self.state, known)
        has_turned = not is_of_earlier_release and saved.trials.history.minimize != self.minimize
        if not search.fits(self._strategy.values, state.value):
            if state.is_kept:
                notice = Notify("variable.pin.released", Severity.WARNING, {"reason": LOST_PIN})
                notices.append(notice)
                state = _noting_lost_pin(state, has_lost_pin=True)
            state = replace(state, value=self._successor(saved, known), is_kept=False)
        elif has_turned and not state.is_kept:
            state = replace(state, value=self._best(state))
        self.state = state
        return (*super().mount(now=now), _changed(self.name, state.value), *notices)

    def _successor(self, saved: Knowledge, known: Knowledge) -> Any:
        """The value that replaces a saved one which this version does not have: the best one that
        remains, but a search that gets only `Feedback` begins again at the first one. If no results
        remain, it is the first one, with the remaining parts of the pinned or best one."""
        if known.value_count:
            uses_only_feedback = not (known.trials.arms or known.trials.history.asked)
            return self._first if uses_only_feedback else next(self._strategy.ranked(known)).value
        old, values = self.state.value, self._strategy.values
        if not (isinstance(old, Mapping) and isinstance(values, Mapping)):
            return self._first
        if not self.state.is_kept:
            old = saved.best_parts(old, self._strategy.codes, minimize=self.minimize)
        shared = (name for name in values if name in old and search.fits(values[name], old[name]))
        return search.checked(values, self._first | {name: old[name] for name in shared})

    @property
    def own_trouble(self) -> str:
        """Reports a pin that a new version has released."""
        return LOST_PIN if Knowledge.of(self.state.known).trials.has_lost_pin else ""

    def _choose_step(self, known: Knowledge, *, is_of_earlier_release: bool) -> Knowledge:
        """Keep the step of releases up to 0.4.0 until the values change. Also use it while the
        variable may move to such a release, which would drop all other values."""
        coarse = search.coarse(self._declared_values)
        if coarse == self._declared_values:
            return known.with_trials(coarse_for="")
        parts = coarse if isinstance(coarse, Mapping) else {"": coarse}
        mark = digest([(name, str(parts[name])) for name in sorted(parts)])
        stored = (self.state.value, *(tried.value for tried in known.table.tried))
        is_unchanged = is_of_earlier_release and all(search.fits(coarse, each) for each in stored)
        keeps_step = is_unchanged or known.trials.coarse_for == mark
        runs_there = isinstance(self._strategy, Search) and search.fits(coarse, self._first)
        if keeps_step or (runs_there and not self.has_fine_steps):
            self._strategy = self._strategy_for(coarse)
            if not search.fits(coarse, self._first):
                self._first = search.first(coarse)
        return known.with_trials(coarse_for=mark if keeps_step else "")

    @cached_property
    def _rng(self) -> Rng:
        assert self.surroundings is not None, "only a variable that runs has trials"
        return self.surroundings.entropy.stream(f"{self.name}/{self.surroundings.clock.wall()}")

    @cached_property
    def _issuer(self) -> Issuer:
        return Issuer(self._rng)

    def _ledger(self, known: Knowledge) -> tuple[Knowledge, Ledger]:
        """The ledger, and the knowledge to save after a change of it."""
        entries = self.own_entries
        if not entries.why_not:
            return known, Ledger(entries.encoded, trial_ledger.PAGES_MAX, known.trials.pages)
        pages = dict(known.trials.pages)
        ledger = Ledger(pages, trial_ledger.STATE_PAGES_MAX, entries.encoded)
        return known.with_trials(pages=pages), ledger

    def _get(self, state: VariableState, _params: Any, context: ActionContext) -> Step:
        return state, (context.reply(state.value),)

    def _get_best(self, state: VariableState, _params: Any, context: ActionContext) -> Step:
        value = state.value if state.is_kept else self._best(state)
        return state, (context.reply(value),)

    def _set(self, state: VariableState, params: Value, context: ActionContext) -> Step:
        if params.value is None:
            value = self._best(state)
        else:
            value = search.checked(self._strategy.values, params.value)
        state = _noting_lost_pin(replace(state, is_kept=True), has_lost_pin=False)
        return _with_value(state, value, context)

    def _ask(self, state: VariableState, _params: Any, context: ActionContext) -> Step:
        known = Knowledge.of(state.known)
        value = self._next(state, known)
        known, ledger = self._ledger(known)
        trial = self._issuer.issue(self._strategy.codes.code(value), ledger, wall=context.wall)
        # The runtime remembers the reply of a call that changes the state. So thanks to this count,
        # a retried action gets the same trial again.
        history = replace(known.trials.history, asked=known.trials.history.asked + 1)
        known = self._strategy.begun(known.with_trials(history=history), value, wall=context.wall)
        state = replace(state, known=known.stored)
        return state, (context.reply({"id": trial.text(context.agent), "value": value}),)

    def _tell(self, state: VariableState, params: TrialResult, context: ActionContext) -> Step:
        trial = trial_ledger.parsed(params.id, context.agent)
        result = search.checked_result(params.result)
        try:
            value = self._strategy.codes.value(trial.code)
        except LookupError:  # an error would fail the requests that a new version has overtaken
            fields = {"trial": params.id, "reason": "this version does not have its value"}
            notice = Notify("variable.result.dropped", Severity.WARNING, fields)
            return state, (notice, context.reply(value=False))
        known, ledger = self._ledger(Knowledge.of(state.known))
        if not ledger.record(trial):
            return state, (context.reply(value=False),)
        state = self._knowing(state, self._learned(known, value, result, params.id, context.wall))
        best = state.value if state.is_kept else self._best(state)
        changed = () if best == state.value else (_changed(context.agent, best),)
        return replace(state, value=best), (*changed, context.reply(value=True))

    def _learn(self, state: VariableState, params: Result, context: ActionContext) -> Step:
        value = state.value
        if params.value is not None:
            value = search.checked(self._strategy.values, params.value)
        result = search.checked_result(params.result)
        known = Knowledge.of(state.known)
        known = self._learned(known, value, result, context.call_id, context.wall)
        proposed = self._next(state, known)
        known = self._strategy.begun(known, proposed, wall=context.wall)
        return _with_value(self._knowing(state, known), proposed, context)

    def _adapt(self, state: VariableState, _params: Any, context: ActionContext) -> Step:
        state = _noting_lost_pin(replace(state, is_kept=False), has_lost_pin=False)
        return _with_value(state, self._resumed(state), context)

    def _merge(self, state: VariableState, sides: Sides, context: ActionContext) -> Step:
        """Learn what the other side of a partition has learned. If only one side has called `Set`
        or `Adapt`, that counts. If both have, a value that was set wins."""
        other = sides.other
        before = sides.before
        if other.kept != before.kept and (not state.is_kept or state.kept == before.kept):
            value = search.checked(self._strategy.values, other.value)
            state = replace(state, value=value, is_kept=other.is_kept)
            state = _noting_lost_pin(state, has_lost_pin=False)
        theirs = self._strategy.adopted(Knowledge.of(other.known))
        common = self._strategy.adopted(Knowledge.of(before.known))
        known, ledger = self._ledger(Knowledge.of(state.known))
        ledger.merge(theirs.trials.pages)
        history = known.trials.history.merged(theirs.trials.history, common.trials.history)
        known = self._strategy.merged(known, theirs, common).with_trials(history=history)
        state = self._knowing(state, known)
        value = self._resumed(state)
        # Both sides have published a value. Now this one counts.
        return replace(state, value=value), (_changed(context.agent, value), context.reply(value))

    def _tried(self, state: VariableState, _params: Any, context: ActionContext) -> Step:
        rows = [
            {"value": tried.value, "mean": tried.mean, "results": math.ceil(tried.weight)}
            for tried in self._strategy.ranked(Knowledge.of(state.known))
        ]
        return state, (context.reply(rows),)

    def _learned(
        self, known: Knowledge, value: Any, result: float, call_id: str, wall: float
    ) -> Knowledge:
        known = self._strategy.learned(known, value, result, wall=wall, call_id=call_id)
        if known.trials.arms and not self.own_entries.why_not:
            # A bandit needs these only for a merge, and an agent with entries is never alone.
            known = known.with_trials(results=())
        return known.with_trials(history=known.trials.history.added(Point(wall, 1, result)))

    def _knowing(self, state: VariableState, known: Knowledge) -> VariableState:
        """The state with this knowledge, and with its summary for the status page."""
        ranked = self._strategy.ranked(known)
        history = known.trials.history.showing(ranked, known.weight, minimize=self.minimize)
        return replace(state, known=known.with_trials(history=history).stored)

    def _best(self, state: VariableState) -> Any:
        ranked = self._strategy.ranked(Knowledge.of(state.known))
        return next((tried.value for tried in ranked), state.value)

    def _next(self, state: VariableState, known: Knowledge) -> Any:
        if state.is_kept:
            return state.value
        return self._strategy.proposed(known, state.value, self._rng)

    def _resumed(self, state: VariableState) -> Any:
        """The current value after `Adapt` or `Merge`. A bandit has no particular next value."""
        known = Knowledge.of(state.known)
        if state.is_kept or not known.weight:
            return state.value
        return self._best(state) if known.trials.arms else self._next(state, known)


def _noting_lost_pin(state: VariableState, *, has_lost_pin: bool) -> VariableState:
    known = Knowledge.of(state.known).with_trials(has_lost_pin=has_lost_pin)
    return replace(state, known=known.stored)


def _with_value(state: VariableState, value: Any, context: ActionContext) -> Step:
    """Change the state to `value`, and answer with it. If it differs from the old one, publish
    it."""
    reply = context.reply(value)
    if value == state.value:
        return state, (reply,)
    state = replace(state, value=value)
    return state, (_changed(context.agent, value), reply)


def _changed(name: str, value: Any) -> Emit:
    return Emit(VARIABLE_CHANGED, {"name": name, "value": value})
