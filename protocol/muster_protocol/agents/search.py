"""How a variable finds its best value: from results that were measured, one after the other.

The values that it may take are a `Number`, a sequence of options, or a mapping of names to these
two (a composite). All that is known is a table: each value that was tried, with its results.
`learned` adds a result to the table, and `proposed` reads the next value from it.

1. The value with the best mean so far is the *leader*. It is measured twice before anything else,
   unless all repetitions so far gave the same result again.
2. **Options** are all tried once. **Numbers** are tried halfway between the leader and the nearest
   one that was tried on either side, so the steps shrink by half. If nothing far from the leader is
   known any more, the search tries values there, too. In a composite, one part changes at a time.
3. If there is nothing new to try, the next value is the one that may be best: its mean plus a
   margin, which shrinks as its results add up. The margin comes from the noise that was measured,
   so without noise there are no repetitions, and no unit matters.
4. A finer number waits until the leader's margin is small against the differences in the table, or
   the table is short for the number of results. Otherwise, noise would choose the direction.
5. Old results count less and less, and a value without newer ones is soon forgotten and tried
   again. If results differ from their means by more than the noise, several in a row and in the
   same direction, the world has changed, and the search begins again.

Rule 3 with the first half of rule 5 is the discounted upper-confidence rule (Garivier and Moulines,
https://arxiv.org/abs/0805.3415). Rejected: a gradient, which needs a step size in the unit of the
result; and random trials, which make a run hard to repeat.
"""

from __future__ import annotations

import bisect
import functools
import math
from collections.abc import Iterator, Mapping, Sequence
from typing import Any, Final, cast

import msgspec

from muster_protocol.errors import UsageError

DISCOUNT: Final = 0.98
"""Each newer result leaves a result this fraction of its weight: half after 34."""

AGE_MAX: Final = 60
"""A value is forgotten after so many results of others, even if it had hundreds: it may have become
the best one since. So the table stays short, too."""

RESULT_MAX: Final = 1e100
"""Squares of larger numbers would not fit a float."""

CONFIDENCE_FACTOR: Final = 4.0
"""How many times the leader's margin must fit into the differences in the table (rule 4)."""

DRIFT_SMOOTHING: Final = 0.3
"""The weight of the newest result in `SearchState.drift`."""

DRIFT_FACTOR: Final = 1.5
"""How many times the noise the drift must be to begin again. Randomness alone moves it by about 0.5
times the noise."""

OUTLIER: Final = 2.0
"""A result that is off by more than this many times the allowed drift counts as if it were so far
off. So one bad result, perhaps of a host that was busy, rarely ends a search. Three in a row do."""

LOG_STEPS_PER_DECADE: Final = 10
LOG_STEPS_MIN: Final = 20
"""By default, neighbours on a logarithmic scale differ by 26%, or by less in a narrow range."""

LOG_STEPS_MAX: Final = 10_000
"""Such a scale is a table in memory, because rounding makes some of its numbers equal."""

NARROW_STEPS: Final = 10
"""By default, a range of floats that is too narrow for the step 1 has so many steps."""

MIDDLE: Final = "middle"
"""As a start: the middle of each `Number`."""


class Number(msgspec.Struct, frozen=True, dict=True):
    """A range of numbers for `Variable.values`: from `low` to `high` inclusive, in steps of `step`.
    They are integers if `low` and `step` are.

        muster.Number(0.0, 1.0)  # 0.0, 0.1, 0.2, ...
        muster.Number(0.0, 1.0, step=0.05)
        muster.Number(1e-5, 1e-1, log=True)  # ten numbers for each power of ten
        muster.Number(1, 1024, step=2, log=True)  # 1, 2, 4, 8, ...

    The default `step` is 1, or a tenth of the range if that is less than 2 wide, and one of its
    ends is a float. With `log=True`, a `step` above 1 is the factor between neighbours.

    Errors: UsageError if the range is empty, or `step` is not positive or exceeds the range; with
    `log`, also if `low` is not positive, or `step` is below 1.
    """

    low: float
    high: float
    step: float = cast("float", None)  # `__post_init__` fills it in
    log: bool = False

    def __post_init__(self) -> None:
        for name in ("low", "high", "step"):
            msgspec.structs.force_setattr(self, name, plain(getattr(self, name)))
        if cast("float | None", self.step) is None:
            width = self.high - self.low
            is_narrow = isinstance(width, float) and 0 < width < 2 - 1e-9 and not self.log
            step = float(f"{width / NARROW_STEPS:.12g}") if is_narrow else 1
            msgspec.structs.force_setattr(self, "step", step)
            vars(self)["had_step_1"] = is_narrow and width > 1 - 1e-9
        if self.step <= 0 or self.high < self.low:
            raise UsageError(f"there are no {self}")
        if self.log and not (self.low > 0 and math.isfinite(self.high / self.low)):
            raise UsageError(f"there are no {self}: it needs finite numbers above 0")
        if self.log and not 1 <= self.step < math.inf:
            raise UsageError(f"with log=True, step is a factor above 1, not {self.step}")
        if self.count == 1 and self.low < self.high:
            other = ", or log=True" if self.low > 0 and not self.log else ""
            raise UsageError(f"there is only one of the {self}: name a smaller step{other}")

    def __str__(self) -> str:
        if self.log:
            factor = f" with the factor {self.step}" if self.step != 1 else ""
            return f"numbers from {self.low} to {self.high} on a logarithmic scale{factor}"
        return f"numbers from {self.low} to {self.high} in steps of {self.step}"

    @property
    def _scale(self) -> tuple[float, ...]:
        return _log_scale(self.low, self.high, self.step)

    @property
    def count(self) -> int:
        """How many numbers the range has."""
        if self.log:
            return len(self._scale)
        return int((self.high - self.low) / self.step + 1e-9) + 1

    def at(self, index: int) -> float:
        """The number at this position, counted from 0."""
        if self.log:
            return self._scale[index]
        number = self.low + index * self.step
        return number if isinstance(number, int) else float(f"{number:.12g}")

    def index(self, number: float) -> int:
        """The position of the nearest step."""
        if self.log:
            above = min(bisect.bisect_left(self._scale, number), self.count - 1)
            return min(max(above - 1, 0), above, key=lambda index: abs(self.at(index) - number))
        return round((number - self.low) / self.step)


@functools.lru_cache(typed=True)
def _log_scale(low: float, high: float, factor: float) -> tuple[float, ...]:
    """The numbers of a logarithmic `Number`, each once. Errors: UsageError."""
    decades = math.log10(high / low)
    if factor == 1:
        steps = max(LOG_STEPS_MIN, round(LOG_STEPS_PER_DECADE * decades))
        inner = (float(f"{low * 10 ** (decades * at / steps):.4g}") for at in range(1, steps))
        numbers = [float(low), *inner, float(high)]
    else:
        steps = int(decades / math.log10(factor) + 1e-9)
        if steps > LOG_STEPS_MAX:
            raise UsageError(f"the factor {factor} makes {steps} steps, and {LOG_STEPS_MAX} fit")
        exact = (low * factor**at for at in range(1, steps + 1))
        numbers = [low, *(n if isinstance(n, int) else float(f"{n:.12g}") for n in exact)]
    if isinstance(low, int) and isinstance(factor, int):
        numbers = [round(number) for number in numbers]
    return tuple(sorted({number for number in numbers if low <= number <= high}))


Part = Number | Sequence[Any]
Values = Part | Mapping[str, Part]
"""A sequence lists options: texts or numbers."""


class Tried(msgspec.Struct, frozen=True):
    """One value and its results. `weight`: the number of its results, where old ones count less.
    `spread`: the sum of their squared distances from the mean. `age`: how many results of other
    values are newer."""

    value: Any
    weight: float = 0.0
    mean: float = 0.0
    spread: float = 0.0
    age: int = 0


class SearchState(msgspec.Struct, frozen=True):
    """All that was learned. `drift`: how far repeated results are from their means of late, on
    average."""

    tried: tuple[Tried, ...] = ()
    drift: float = 0.0


def plain(values: Any) -> Any:
    """Values, or one value, with Python's own types in place of numpy's scalars and arrays."""
    if hasattr(values, "tolist"):
        return values.tolist()
    if isinstance(values, Mapping):
        return {name: plain(part) for name, part in values.items()}
    if isinstance(values, list | tuple) and any(hasattr(each, "tolist") for each in values):
        return [plain(each) for each in values]
    return values


def coarse(values: Values) -> Values:
    """The values as releases up to 0.4.0 read them, in which the default step was always 1."""
    if isinstance(values, Mapping):
        return {name: cast("Part", coarse(part)) for name, part in values.items()}
    if isinstance(values, Number) and vars(values).get("had_step_1"):
        return Number(values.low, values.high, 1)
    return values


def starting(values: Values, start: Any) -> Any:
    """The first value of a variable with this `start`. Errors: UsageError."""
    default = first(values, in_middle=start == MIDDLE)
    parts = values.values() if isinstance(values, Mapping) else (values,)
    is_middle = start == MIDDLE and any(isinstance(part, Number) for part in parts)
    return checked(values, default if start is None or is_middle else start)


def first(values: Values, *, in_middle: bool = False) -> Any:
    """The first option, and the lowest number or that in the middle. A logarithmic scale always
    begins in the middle. Errors: UsageError if these are no `Values`."""
    if isinstance(values, Mapping) and values:
        return {name: _first_of_part(part, in_middle) for name, part in values.items()}
    return _first_of_part(values, in_middle)


def _first_of_part(part: Any, in_middle: bool) -> Any:
    if isinstance(part, Number):
        return part.at((part.count - 1) // 2) if in_middle or part.log else part.low
    if isinstance(part, Sequence) and not isinstance(part, str) and part:
        return part[0]
    raise UsageError(
        f"`values` must be a muster.Number, a list of options, or both by name, not {part!r}"
    )


def checked(values: Values, given: Any) -> Any:
    """`given`, perhaps a text from a command line, as one of the values. Errors: UsageError."""
    if isinstance(values, Mapping):
        if not isinstance(given, Mapping) or given.keys() != values.keys():
            raise UsageError(f"{given!r} must be an object with {', '.join(values)}")
        return {
            name: _checked_part(part, given[name], f"{name}: ") for name, part in values.items()
        }
    return _checked_part(values, given, "")


def _checked_part(part: Part, given: Any, where: str) -> Any:
    if not isinstance(part, Number):
        for option in part:
            if given in (option, str(option)):
                return option
        raise UsageError(f"{where}{given!r} is none of {', '.join(map(str, part))}")
    hint = ""
    try:
        number = float(given)
        index = part.index(number)
        tolerance = 1e-6 * (part.at(index) if part.log else part.step)
        if 0 <= index < part.count and abs(part.at(index) - number) <= tolerance:
            return part.at(index)
        if part.log:
            hint = f": the nearest is {part.at(index)}"
    except (TypeError, ValueError, OverflowError):
        pass
    raise UsageError(f"{where}{given!r} is none of the {part}{hint}")


def fits(values: Values, value: Any) -> bool:
    """Whether this is one of the values."""
    try:
        return bool(checked(values, value) == value)
    except UsageError:
        return False


def only(known: SearchState, values: Values) -> SearchState:
    """Forget all other values."""
    tried = tuple(old for old in known.tried if fits(values, old.value))
    return SearchState(tried, known.drift)


def checked_result(result: float) -> float:
    """The result as a float: True is 1. Errors: UsageError."""
    if not -RESULT_MAX < result < RESULT_MAX:
        raise UsageError(f"the result {result} must be a number between -1e100 and 1e100")
    return float(result)


def learned(known: SearchState, value: Any, result: float) -> SearchState:
    """Add a result. Errors: UsageError."""
    result = checked_result(result)
    old = next((tried for tried in known.tried if tried.value == value), None)
    if old is None:
        return SearchState((*_aged(known.tried), Tried(value, 1.0, result)), known.drift)
    limit = _drift_max(known.tried)
    deviation = max(-OUTLIER * limit, min(OUTLIER * limit, result - old.mean))
    drift = known.drift + DRIFT_SMOOTHING * (deviation - known.drift)
    if abs(drift) > limit:
        return SearchState((Tried(value, 1.0, result),))
    weight = old.weight * DISCOUNT + 1.0
    spread = old.spread * DISCOUNT + deviation * deviation * (1.0 - 1.0 / weight)
    new = Tried(value, weight, old.mean + deviation / weight, spread)
    return SearchState((*_aged([tried for tried in known.tried if tried is not old]), new), drift)


def _aged(table: Sequence[Tried]) -> Iterator[Tried]:
    for tried in table:
        if tried.age < AGE_MAX:
            weight = tried.weight * DISCOUNT
            spread = tried.spread * DISCOUNT
            yield Tried(tried.value, weight, tried.mean, spread, tried.age + 1)


def proposed(
    values: Values, known: SearchState, *, minimize: bool, under_way: Sequence[Any] = ()
) -> Any:
    """The value to measure next. `under_way`: the values that are being measured. There is at least
    one of these, or one result."""
    table = _expected(known.tried, under_way)
    leader = _by_merit(table, minimize=minimize, margins=0.0)[0]
    if leader.weight < 1.5 and not _is_exact(known.tried):
        return leader.value
    total = sum(tried.weight for tried in table)
    is_clear = CONFIDENCE_FACTOR * _margin(table) / math.sqrt(leader.weight) <= _range(table)
    may_refine = is_clear or len(table) ** 2 < total
    new = next(_untried(values, leader.value, [t.value for t in table], may_refine), None)
    return _by_merit(table, minimize=minimize, margins=1.0)[0].value if new is None else new


def _is_exact(table: Sequence[Tried]) -> bool:
    """Whether a value was measured again, and no result has differed from an earlier one."""
    has_repeated = any(tried.weight > 1.1 * DISCOUNT**tried.age for tried in table)
    return has_repeated and not any(tried.spread for tried in table)


def _expected(table: tuple[Tried, ...], under_way: Sequence[Any]) -> tuple[Tried, ...]:
    """The table with one more result for each value under way: its mean so far, or for a new value
    the mean of the table. So several hosts try different values."""
    mean = sum(tried.mean for tried in table) / max(len(table), 1)
    for value in under_way:
        old = next((tried for tried in table if tried.value == value), Tried(value, mean=mean))
        new = msgspec.structs.replace(old, weight=old.weight + 1.0)
        table = (*(tried for tried in table if tried is not old), new)
    return table


def ranked(known: SearchState, *, minimize: bool) -> list[Tried]:
    """The table in the order in which its values are proven: the first is the best one even if its
    results were lucky."""
    return _by_merit(known.tried, minimize=minimize, margins=-1.0)


def _by_merit(table: Sequence[Tried], *, minimize: bool, margins: float) -> list[Tried]:
    """The best value first, if the truth is so many margins better than the mean."""
    sign = -1.0 if minimize else 1.0
    margin = margins * _margin(table)
    return sorted(table, key=lambda tried: -sign * tried.mean - margin / math.sqrt(tried.weight))


def _margin(table: Sequence[Tried]) -> float:
    """The margin of a value with one result."""
    total = sum(tried.weight for tried in table)
    return _noise(table) * math.sqrt(math.log(max(total, 1.0)) / 2.0)


def _untried(values: Values, best: Any, known: Sequence[Any], may_refine: bool) -> Iterator[Any]:
    """New values, the most useful ones first. In a composite, they differ from the best one in one
    part."""
    if not isinstance(values, Mapping):
        yield from _untried_part(values, best, known, may_refine)
        return
    for name, part in values.items():
        same_line = [value[name] for value in known if value | {name: best[name]} == best]
        for new in _untried_part(part, best[name], same_line, may_refine):
            yield best | {name: new}


def _untried_part(part: Part, best: Any, known: Sequence[Any], may_refine: bool) -> Iterator[Any]:
    if not isinstance(part, Number):
        yield from (option for option in part if option not in known)
        return
    at = part.index(best)
    others = [part.index(number) for number in known]
    end = part.count
    steps = []
    # Nothing is known beyond the first quarter of the way from the leader to the upper end: try
    # halfway between the highest known number and the end. The same below.
    if 4 * (max(others) - at) < end - at:
        steps.append((max(others) + end) // 2)
    if 4 * (at - min(others)) < at + 1:
        steps.append(min(others) // 2)
    # Halfway between the leader and the nearest known number above it, or the end. The same below.
    if may_refine:
        steps.append((at + min((index for index in others if index > at), default=end)) // 2)
        steps.append((at + max((index for index in others if index < at), default=-1) + 1) // 2)
    yield from (part.at(step) for step in steps if step not in others)


def _noise(table: Sequence[Tried]) -> float:
    """The standard deviation of the results of one value."""
    repeated = sum(tried.weight for tried in table) - len(table)
    return math.sqrt(sum(tried.spread for tried in table) / max(repeated, 1.0))


def _range(table: Sequence[Tried]) -> float:
    means = [tried.mean for tried in table]
    return max(means) - min(means)


def _drift_max(table: Sequence[Tried]) -> float:
    """With more drift, the table is worth nothing any more."""
    repeated = sum(tried.weight for tried in table) - len(table)
    limit = max(DRIFT_FACTOR * _noise(table), _range(table) / 10.0)
    return limit if repeated > 3.0 and limit > 0.0 else RESULT_MAX
