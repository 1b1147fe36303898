"""Thompson sampling: each value gets trials in proportion to the chance that it is the best one.

Each value is an *arm*, with the weight, the mean and the spread of its results. For each trial, a
plausible mean is sampled for every arm, and the best sample wins (Russo et al.,
https://arxiv.org/abs/1707.02038). That needs no record of open trials, so callers that ask before
any result has come get different values, and results may come in any order.

1. The belief about an arm is a normal distribution. Before its first result, it is that of all
   results together. So no unit matters, and booleans are just 0 and 1.
2. An arm's noise is at least that of all results. Otherwise, a few equal results would look exact.
3. In a composite, the belief begins at what the arm's parts have achieved in all combinations. So a
   bad prompt is given up without a trial at each temperature. The arm's own results outweigh that.
4. The ranking is by a lower confidence bound, so that a few lucky results do not lead it.
5. With a half-life, each result takes a little weight from all earlier ones.
"""

from __future__ import annotations

import functools
import itertools
import math
from collections.abc import Iterable, Mapping, Sequence
from typing import Final

import msgspec

from muster_protocol.agents.value_codes import SEPARATOR
from muster_protocol.errors import UsageError
from muster_protocol.types import Rng

ARMS_MAX: Final = 1_000
"""Each trial samples all arms, and each result saves them."""

HALF_LIFE_MIN: Final = 10
"""With less memory, the choice would be little better than a random one."""

SAMPLE_WIDTH: Final = 0.85
"""Samples stay this much closer to the mean than the belief says. That explores less, and loses
less over a few thousand trials (Chapelle and Li, "An Empirical Evaluation of Thompson Sampling").
"""

PARTS_WEIGHT: Final = 8.0
"""The belief from the parts of a composite counts as this many results of the arm itself."""

PARTS_SHARE: Final = 0.9
"""The other trials ignore the parts, and so find a good combination of otherwise bad parts."""

RANKING_ERRORS: Final = 2.0
"""The lower confidence bound is this many standard errors below the mean."""


class Bandit(msgspec.Struct, frozen=True, kw_only=True):
    """A `Variable.strategy` for values with noisy results, such as prompts that succeed or fail. It
    uses Thompson sampling: the likelier a value is the best one, the more trials it gets.

        class Knobs(muster.Variable):
            values = {"prompt": ["Be brief.", "Think."], "temperature": muster.Number(0.0, 1.0)}
            strategy = muster.Bandit()

    With `half_life`, a result loses half of its weight after that many newer results, so that the
    variable follows a change of the best value. Without it, all results count alike.

    Errors: UsageError if `half_life` is below 10. The variable refuses more than 1,000 values or
    combinations.
    """

    half_life: float | None = None

    def __post_init__(self) -> None:
        given = self.half_life
        if given is not None and not (isinstance(given, int | float) and given >= HALF_LIFE_MIN):
            rule = f"half_life is a number of results, at least {HALF_LIFE_MIN}"
            raise UsageError(f"{rule}, but not {given!r}")

    def fading(self, results: int) -> float:
        """The fraction of its weight that a result keeps after so many newer ones."""
        return 1.0 if self.half_life is None else float(0.5 ** (results / self.half_life))


class Arm(msgspec.Struct, frozen=True, array_like=True):
    """`weight`: the number of results, of which faded ones count less. `spread`: the sum of their
    squared distances from the mean."""

    weight: float = 0.0
    mean: float = 0.0
    spread: float = 0.0

    def plus(self, other: Arm) -> Arm:
        """The results of both. A negative weight takes results away."""
        weight = self.weight + other.weight
        if weight < 1e-6:
            return Arm()
        shift = other.mean - self.mean
        share = other.weight / weight
        spread = self.spread + other.spread + shift * shift * self.weight * share
        return Arm(weight, self.mean + shift * share, max(spread, 0.0))

    def times(self, factor: float) -> Arm:
        return Arm(self.weight * factor, self.mean, self.spread * factor)


Arms = Mapping[str, Arm]
"""By the code of the value. An arm without results is missing."""

_UNTRIED: Final = Arm()


def combined(*weighted: tuple[Arms, float]) -> dict[str, Arm]:
    """The sum of several tables, each with a factor for its weights."""
    arms: dict[str, Arm] = {}
    for table, factor in weighted:
        for code, arm in table.items():
            scaled = arm if factor == 1 else arm.times(factor)
            arms[code] = arms[code].plus(scaled) if code in arms else scaled
    return {code: arm for code, arm in arms.items() if arm.weight >= 1e-6}


def sampled(arms: Arms, choices: Sequence[Sequence[str]], *, sign: float, rng: Rng) -> str:
    """The code of the value to try. `choices`: as in `ValueCodes`. `sign`: -1 to minimize."""
    overall = _pooled(arms.values())
    if not overall.spread:  # nothing tells the values apart yet
        return SEPARATOR.join(codes[rng.randrange(len(codes))] for codes in choices)

    def sample(arm: Arm, prior: float, prior_weight: float) -> float:
        mean, error = _belief(arm, overall, prior, prior_weight)
        return mean + SAMPLE_WIDTH * error * _normal(rng)

    effects: list[dict[str, float]] = [dict.fromkeys(codes, 0.0) for codes in choices]
    uses_parts = sum(len(codes) > 1 for codes in choices) > 1 and rng.random() < PARTS_SHARE
    if uses_parts:
        for effect, parts in zip(effects, _by_part(arms, len(choices)), strict=True):
            for code in effect if len(effect) > 1 else ():
                effect[code] = sample(parts.get(code, _UNTRIED), overall.mean, 1.0) - overall.mean

    def score(codes: tuple[str, ...]) -> float:
        prior = overall.mean + sum(map(dict.__getitem__, effects, codes))
        arm = arms.get(SEPARATOR.join(codes), _UNTRIED)
        return sign * sample(arm, prior, PARTS_WEIGHT if uses_parts else 1.0)

    best = max(itertools.product(*choices), key=score)
    return SEPARATOR.join(best)


def ranked(arms: Arms, *, sign: float) -> list[str]:
    """The codes of the values with results, the best one first."""
    overall = _pooled(arms.values())

    def bound(code: str) -> float:
        mean, error = _belief(arms[code], overall, overall.mean, 1.0)
        return sign * mean - RANKING_ERRORS * error

    return sorted(arms, key=bound, reverse=True)


def _belief(arm: Arm, overall: Arm, prior: float, prior_weight: float) -> tuple[float, float]:
    """The expected mean of an arm, and its standard error."""
    variance = overall.spread / overall.weight
    belief = Arm(prior_weight, prior, prior_weight * variance).plus(arm)
    return belief.mean, math.sqrt(max(variance, belief.spread / belief.weight) / belief.weight)


def _by_part(arms: Arms, positions: int) -> list[dict[str, Arm]]:
    """For each position of the codes, the results of each of its choices."""
    parts: list[dict[str, Arm]] = [{} for _ in range(positions)]
    for codes, arm in arms.items():
        for part, code in zip(parts, codes.split(SEPARATOR), strict=True):
            part[code] = part.get(code, _UNTRIED).plus(arm)
    return parts


def _pooled(arms: Iterable[Arm]) -> Arm:
    return functools.reduce(Arm.plus, arms, _UNTRIED)


def _normal(rng: Rng) -> float:
    """A sample of the standard normal distribution, by the Box-Muller transform."""
    return math.sqrt(-2.0 * math.log(1.0 - rng.random())) * math.cos(math.tau * rng.random())
