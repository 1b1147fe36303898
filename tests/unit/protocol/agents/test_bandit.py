"""How well a bandit chooses, in seeded runs."""

from __future__ import annotations

import random
import statistics

import msgspec
import pytest

from muster_protocol.agents.bandit import Arm, Bandit
from muster_protocol.agents.result_history import POINTS_MAX, History, Point
from muster_protocol.agents.search import Number, SearchState
from muster_protocol.agents.strategies import Knowledge, Sampling
from muster_protocol.agents.value_codes import ValueCodes

RATES = {"a": 0.5, "b": 0.6, "c": 0.7, "d": 0.8}


class Run:
    def __init__(self, seed, values=tuple(RATES), *, half_life=None, minimize=False):
        self.strategy = Sampling(values, Bandit(half_life=half_life), minimize=minimize)
        self.known = Knowledge.of(SearchState())
        self.rng = random.Random(seed)
        self.chosen = []

    def requests(self, count, result, *, at_a_time=1):
        for _ in range(count // at_a_time):
            values = [self.strategy.proposed(self.known, None, self.rng) for _ in range(at_a_time)]
            for value in values:
                outcome = float(result(value, self.rng))
                known = self.strategy.learned(self.known, value, outcome, wall=0.0, call_id="-")
                self.known = known.with_trials(results=())
            self.chosen += values
        return self

    def failed_over(self):
        """Go on with only what was saved."""
        saved = msgspec.msgpack.encode(self.known.stored)
        known = Knowledge.of(msgspec.msgpack.decode(saved, type=SearchState))
        self.known = self.strategy.adopted(known)
        return self

    def share(self, value):
        return self.chosen[-200:].count(value) / 200

    @property
    def best(self):
        return next(self.strategy.ranked(self.known)).value


def succeeds(value, rng):
    return rng.random() < RATES[value]


@pytest.mark.slow
@pytest.mark.parametrize("at_a_time", [1, 50])
def test_the_best_of_four_gets_95_percent_of_requests_801_to_1000(at_a_time):
    def run(seed):
        half = Run(seed).requests(500, succeeds, at_a_time=at_a_time).failed_over()
        return half.requests(500, succeeds, at_a_time=at_a_time)

    assert statistics.median(run(seed).share("d") for seed in range(20)) >= 0.95


@pytest.mark.slow
@pytest.mark.parametrize(("half_life", "follows"), [(200, True), (None, False)])
def test_only_a_fading_bandit_notices_that_a_bad_option_has_become_the_best(half_life, follows):
    def changed(value, rng):
        return rng.random() < (RATES | {"a": 0.95})[value]

    runs = [Run(seed, half_life=half_life).requests(1_000, succeeds) for seed in range(3)]
    shares = [run.requests(1_000, changed).share("a") for run in runs]
    assert (statistics.median(shares) > 0.8) == follows, shares


@pytest.mark.parametrize(("unit", "offset"), [(1e-9, 0.0), (1e6, 0.0), (1.0, 1e9)])
def test_numbers_in_any_unit_are_minimized(unit, offset):
    def seconds(value, rng):
        return offset + unit * rng.gauss(RATES[value], 0.1)

    run = Run(1, minimize=True).requests(400, seconds)
    assert (run.best, run.share("a") > 0.9) == ("a", True)


@pytest.mark.slow
def test_a_composite_gives_a_bad_prompt_up_and_finds_a_good_temperature():
    def rate(value):
        return RATES[value["prompt"]] - 0.6 * (value["temperature"] - 0.3) ** 2

    values = {"prompt": tuple(RATES), "temperature": Number(0.0, 1.0)}
    runs = [Run(seed, values).requests(600, lambda v, r: r.random() < rate(v)) for seed in range(3)]
    assert statistics.median(rate(run.best) for run in runs) > 0.77
    assert statistics.mean(rate(value) for run in runs for value in run.chosen[-200:]) > 0.7


@pytest.mark.parametrize("seed", range(10))
def test_arms_add_and_subtract_like_their_lists_of_results(seed):
    rng = random.Random(seed)
    one, other = ([rng.gauss(5, 3) for _ in range(rng.randint(1, 30))] for _ in range(2))

    def arm(results):
        spread = statistics.pvariance(results) * len(results)
        return Arm(len(results), statistics.mean(results), spread)

    fields = msgspec.structs.astuple
    assert fields(arm(one).plus(arm(other))) == pytest.approx(fields(arm(one + other)))
    rest = arm(one + other).plus(arm(other).times(-1))
    assert fields(rest) == pytest.approx(fields(arm(one)), abs=1e-6)


@pytest.mark.parametrize(
    "part",
    [Number(-5, 5), Number(-1.0, 0.0), Number(1e-30, 1e30, log=True), ["a_b", 1, "1", None, 2.5]],
)
def test_each_value_has_its_own_code_which_a_renamed_composite_refuses(part):
    codes = ValueCodes({"x": part, "y": ["on"]})
    options = [part.at(at) for at in range(part.count)] if isinstance(part, Number) else part
    for value in ({"x": option, "y": "on"} for option in options):
        assert repr(codes.value(codes.code(value))) == repr(value)
        with pytest.raises(LookupError):
            ValueCodes({"w": part, "y": ["on"]}).value(codes.code(value))


def test_the_history_stays_short_and_has_all_results_in_equal_points():
    history = History()
    for at in range(5_000):
        history = history.added(Point(at, 1, at))
        assert len(history.points) <= POINTS_MAX
    assert history.count == 5_000
    assert {point.count for point in history.points[:-1]} == {128}
    assert history.points[1] == Point(255, 128, pytest.approx(191.5))
