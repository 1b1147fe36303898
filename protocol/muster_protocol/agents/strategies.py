"""The two strategies of a variable, behind one interface: the search, and the bandit.

Each takes over what the other one has learned, so a new version may change its strategy.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping
from typing import Any, Final

import msgspec
from msgspec.structs import replace

from muster_protocol.agents import bandit, search
from muster_protocol.agents.bandit import Arm, Bandit
from muster_protocol.agents.search import Number, SearchState, Tried, Values
from muster_protocol.agents.trials import Result, Trials, joined, newest, split
from muster_protocol.agents.value_codes import ValueCodes
from muster_protocol.errors import UsageError
from muster_protocol.types import Rng

TABLE_BYTES_MAX: Final = 98_304
"""Half of what fits the state. With very long values, the search forgets its oldest rows sooner."""


class Knowledge(msgspec.Struct, frozen=True):
    """All that a variable has learned. A bandit has no table, but `trials.arms`, and its
    `trials.results` have codes in place of values."""

    table: SearchState
    trials: Trials

    @classmethod
    def of(cls, known: SearchState) -> Knowledge:
        """Take the stored form apart."""
        return cls(*split(known))

    @property
    def stored(self) -> SearchState:
        return joined(self.table, self.trials)

    @property
    def weight(self) -> float:
        """The number of results, of which old ones may count less."""
        rows: tuple[Tried | Arm, ...] = (*self.table.tried, *self.trials.arms.values())
        return sum(row.weight for row in rows)

    @property
    def value_count(self) -> int:
        """The number of values that have results."""
        return len(self.table.tried) + len(self.trials.arms)

    def best_parts(
        self, present: Mapping[str, Any], codes: ValueCodes, *, minimize: bool
    ) -> Mapping[str, Any]:
        """The best composite of another version, whose current value was `present`. A bandit knows
        only the parts that `codes` still has."""
        if arms := self.trials.arms:
            return codes.remaining(bandit.ranked(arms, sign=-1.0 if minimize else 1.0)[0], present)
        ranked = search.ranked(self.table, minimize=minimize)
        return ranked[0].value if ranked else present

    def with_trials(self, **changes: Any) -> Knowledge:
        return replace(self, trials=replace(self.trials, **changes))


class Search:
    """The default strategy, with the rules of `search`."""

    def __init__(self, values: Values, *, minimize: bool) -> None:
        self.values = values
        self.codes = ValueCodes(values)
        self._minimize = minimize

    def adopted(self, known: Knowledge) -> Knowledge:
        """Return the part of another version's knowledge that still counts."""
        if not known.trials.arms:
            return Knowledge(search.only(known.table, self.values), known.trials.only(self.values))
        table = SearchState(tuple(_rows(known.trials.arms, self.codes))[: search.AGE_MAX])
        results = split(table)[1].results
        return Knowledge(table, replace(known.trials, arms={}, results=results))

    def learned(
        self, known: Knowledge, value: Any, result: float, *, wall: float, call_id: str
    ) -> Knowledge:
        trials = known.trials.ended(value, result, wall=wall, call_id=call_id)
        table = search.learned(known.table, value, result)
        tried = newest(table.tried, len(table.tried), TABLE_BYTES_MAX)
        return Knowledge(replace(table, tried=tried or table.tried[-1:]), trials)

    def proposed(self, known: Knowledge, present: Any, _rng: Rng) -> Any:
        """The value to try next."""
        under_way = [value for value, _ in known.trials.under_way]
        if not (known.table.tried or under_way):
            return present
        return search.proposed(
            self.values, known.table, minimize=self._minimize, under_way=under_way
        )

    def begun(self, known: Knowledge, value: Any, *, wall: float) -> Knowledge:
        """Note that somebody measures this value."""
        return replace(known, trials=known.trials.begun(value, wall=wall))

    def ranked(self, known: Knowledge) -> Iterator[Tried]:
        """The values with results, the best one first."""
        return iter(search.ranked(known.table, minimize=self._minimize))

    def merged(self, known: Knowledge, other: Knowledge, _before: Knowledge) -> Knowledge:
        """Add what the other side of a partition has learned."""
        trials = known.trials.merged(other.trials.results)
        return Knowledge(trials.learned(), trials)


class Sampling:
    """The strategy `Bandit`. Its methods are those of `Search`. Errors: UsageError."""

    def __init__(self, values: Values, options: Bandit, *, minimize: bool) -> None:
        self.values = values
        self.codes = ValueCodes(values)
        parts = self.codes.parts.values()
        count = math.prod(part.count if isinstance(part, Number) else len(part) for part in parts)
        if count > bandit.ARMS_MAX:
            raise UsageError(
                f"a Bandit compares at most {bandit.ARMS_MAX:,} values or combinations, and "
                f"`values` has {count:,}: use larger steps, or several variables"
            )
        self._choices = self.codes.choices()
        self._options = options
        self._sign = -1.0 if minimize else 1.0

    def adopted(self, known: Knowledge) -> Knowledge:
        trials = known.trials
        rows = (*_rows(trials.arms, self.codes), *search.only(known.table, self.values).tried)
        arms = {self.codes.code(row.value): Arm(row.weight, row.mean, row.spread) for row in rows}
        results = tuple(each for each in trials.results if trials.arms and each.value in arms)
        return Knowledge(SearchState(), replace(trials, arms=arms, results=results, under_way=()))

    def learned(
        self, known: Knowledge, value: Any, result: float, *, wall: float, call_id: str
    ) -> Knowledge:
        code = self.codes.code(value)
        faded = known.trials.arms, self._options.fading(1)
        arms = bandit.combined(faded, ({code: Arm(1.0, result)}, 1.0))
        trials = known.trials.ended(code, result, wall=wall, call_id=call_id)
        return replace(known, trials=replace(trials, arms=arms))

    def proposed(self, known: Knowledge, _present: Any, rng: Rng) -> Any:
        code = bandit.sampled(known.trials.arms, self._choices, sign=self._sign, rng=rng)
        return self.codes.value(code)

    def begun(self, known: Knowledge, _value: Any, *, wall: float) -> Knowledge:  # noqa: ARG002 (as in `Search`)
        return known

    def ranked(self, known: Knowledge) -> Iterator[Tried]:
        arms = known.trials.arms
        for code in bandit.ranked(arms, sign=self._sign):
            yield from _rows({code: arms[code]}, self.codes)

    def merged(self, known: Knowledge, other: Knowledge, before: Knowledge) -> Knowledge:
        """Add the arms of the other side, without the results that both sides have."""
        theirs = other.trials
        fading = self._options.fading
        since = max(0, theirs.history.count - before.trials.history.count)
        tables = [(known.trials.arms, 1.0), (theirs.arms, 1.0)]
        tables.append((before.trials.arms, -fading(since)))
        both = _calls(known.trials.results) - _calls(before.trials.results)
        for age, each in enumerate(reversed(theirs.results)):
            if each.call in both:
                tables.append(({each.value: Arm(1.0, each.result)}, -fading(age)))
        trials = known.trials.merged(theirs.results)
        return replace(known, trials=replace(trials, arms=bandit.combined(*tables)))


def _calls(results: tuple[Result, ...]) -> set[int]:
    return {result.call for result in results}


def _rows(arms: bandit.Arms, codes: ValueCodes) -> Iterator[Tried]:
    """The arms as rows of a table, those with the most results first. Values that this version
    lacks are left out."""
    for code, arm in sorted(arms.items(), key=lambda item: -item[1].weight):
        try:
            value = codes.value(code)
        except LookupError:
            continue
        yield Tried(value, arm.weight, arm.mean, arm.spread)
