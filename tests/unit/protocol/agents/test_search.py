"""Searching the best value: how many results it takes, with and without noise."""

from __future__ import annotations

import copy
import math
import random
import statistics
from collections.abc import Callable
from typing import Any

import pytest

from muster_protocol.agents.search import (
    Number,
    SearchState,
    Values,
    checked,
    coarse,
    first,
    fits,
    learned,
    proposed,
    ranked,
    starting,
)
from muster_protocol.errors import UsageError

MIXED = {"level": Number(1, 9), "method": ["zlib", "lzma"]}


class Searching:
    """A search that measures `result(value)` with noise, and remembers which values it tried."""

    def __init__(self, values: Values, *, noise: float = 0.0, seed: int = 0) -> None:
        self.known = SearchState()
        self.tried = [first(values)]
        self._values = values
        self._noise = noise
        self._rng = random.Random(seed)

    def run(self, results: int, result: Callable[[Any], float], *, minimize: bool = False) -> Any:
        """The value that it chose most often in the second half of this run."""
        for _ in range(results):
            measured = result(self.tried[-1]) + self._rng.gauss(0.0, self._noise)
            self.known = learned(self.known, self.tried[-1], measured)
            self.tried.append(proposed(self._values, self.known, minimize=minimize))
            assert fits(self._values, self.tried[-1])
        return statistics.mode(map(repr, self.tried[-results // 2 :]))


@pytest.mark.parametrize("best", [1, 2, 37, 63, 64])
def test_a_search_finds_the_best_of_64_numbers_with_25_results(best: int) -> None:
    search = Searching(Number(1, 64))
    search.run(25, lambda value: (value - best) ** 2, minimize=True)
    assert search.tried[-1] == best


def test_a_search_comes_near_the_best_number_in_spite_of_noise() -> None:
    """The noise is a tenth of the difference between the best and the worst number."""
    off = []
    for seed in range(10):
        search = Searching(Number(0.0, 1.0, 0.01), noise=0.1, seed=seed)
        search.run(100, lambda value: -abs(value - 0.7))
        off += [abs(value - 0.7) for value in search.tried[50:]]
    assert statistics.mean(off) < 0.1


@pytest.mark.parametrize("noise", [0.0, 0.05])
def test_a_search_follows_an_optimum_that_moves(noise: float) -> None:
    search = Searching(Number(1, 64), noise=noise)
    search.run(100, lambda value: -abs(value - 10) / 64)
    search.run(100, lambda value: -abs(value - 50) / 64)
    assert statistics.median(search.tried[-50:]) == pytest.approx(50, abs=3)
    assert len(search.known.tried) < 40, "the table stays short"


def test_a_search_follows_soon_whenever_the_world_changes() -> None:
    """Also if "b" is tried again just after the change, and is better than "a" was before it."""
    search = Searching(["a", "b"], noise=0.01)
    before = {"a": 0.5, "b": 1.1}
    search.run(40, before.__getitem__, minimize=True)
    for _ in range(30):
        search.run(1, before.__getitem__, minimize=True)
        later = copy.deepcopy(search)
        later.run(80, {"a": 0.08, "b": 0.42}.__getitem__, minimize=True)
        assert later.tried[-10:].count("a") >= 9


def test_a_search_finds_a_better_option_though_the_present_one_stays_as_good() -> None:
    search = Searching(["a", "b", "c"])
    assert search.run(50, {"a": 1.0, "b": 2.0, "c": 0.0}.__getitem__) == "'b'"
    assert search.run(100, {"a": 1.0, "b": 2.0, "c": 3.0}.__getitem__) == "'c'"


def test_a_search_finds_the_best_option_in_spite_of_noise() -> None:
    search = Searching(["a", "b", "c", "d"], noise=1.0)
    assert search.run(200, {"a": 0.0, "b": 1.0, "c": 0.5, "d": 2.0}.__getitem__) == "'d'"


def test_a_lucky_result_is_no_proof_and_an_unlucky_one_ends_no_search() -> None:
    search = Searching(["a"], noise=0.1)
    search.run(50, {"a": 1.0}.__getitem__)
    assert ranked(learned(search.known, "b", 1.05), minimize=False)[0].value == "a"
    after = learned(search.known, "a", -9.0)
    assert [old.mean for old in after.tried] == [pytest.approx(1.0, abs=0.1)]
    again = learned(learned(after, "a", -9.0), "a", -9.0)
    assert [old.mean for old in again.tried] == [-9.0], "three in a row are a change"


def test_a_search_improves_the_parts_of_a_composite_in_turn() -> None:
    search = Searching(MIXED)
    cost = {"zlib": 2.0, "lzma": 1.0}
    search.run(30, lambda v: cost[v["method"]] + abs(v["level"] - 7), minimize=True)
    assert search.tried[-1] == {"level": 7, "method": "lzma"}


@pytest.mark.parametrize(
    ("values", "given", "value"),
    [
        (Number(1, 9), "4", 4),
        (Number(0.0, 1.0, 0.1), 0.1 + 0.2, 0.3),
        (["gzip", 2], "2", 2),
        (MIXED, {"level": 9, "method": "lzma"}, {"level": 9, "method": "lzma"}),
    ],
)
def test_a_value_is_taken_as_its_declaration_says(values: Values, given: Any, value: Any) -> None:
    taken = checked(values, given)
    assert (taken, type(taken)) == (value, type(value))


@pytest.mark.parametrize(
    ("values", "given", "why"),
    [
        (Number(1, 9), 10, "10 is none of the numbers from 1 to 9 in steps of 1"),
        (Number(1, 9), 2.5, "2.5 is none of the numbers from 1 to 9 in steps of 1"),
        (Number(0.0, 1e-9, 1e-10), 1.5e-10, "1.5e-10 is none of the numbers from 0.0 to 1e-09"),
        (Number(1, 9), "nan", "'nan' is none of the numbers from 1 to 9 in steps of 1"),
        (Number(1, 9), None, "None is none of the numbers from 1 to 9 in steps of 1"),
        (["gzip", "zstd"], "zip", "'zip' is none of gzip, zstd"),
        (MIXED, {"level": 0, "method": "lzma"}, "level: 0 is none of the numbers from 1 to 9"),
        (MIXED, {"level": 1}, "{'level': 1} must be an object with level, method"),
    ],
)
def test_any_other_value_is_refused_in_one_line(values: Values, given: Any, why: str) -> None:
    with pytest.raises(UsageError) as error:
        checked(values, given)
    assert str(error.value).startswith(why)


@pytest.mark.parametrize("result", [float("nan"), float("inf"), -1e200])
def test_a_result_that_would_spoil_all_means_is_refused(result: float) -> None:
    with pytest.raises(UsageError, match="must be a number between"):
        learned(SearchState(), 1, result)


@pytest.mark.parametrize(
    ("number", "count", "second", "count_before"),
    [
        (Number(0.0, 1.0), 11, 0.1, 2),
        (Number(0, 1.5), 11, 0.15, 2),
        (Number(0.1, 1.1), 11, 0.2, 2),
        (Number(0.0, 0.5), 11, 0.05, 11),
        (Number(0.0, 1.0, step=1), 2, 1.0, 2),
        (Number(0, 1), 2, 1, 2),
        (Number(0.0, 2.0), 3, 1.0, 3),
    ],
)
def test_only_a_narrow_range_of_floats_gets_a_finer_default_step(
    number: Number, count: int, second: float, count_before: int
) -> None:
    assert (number.count, number.at(1), coarse(number).count) == (count, second, count_before)


def test_numbers_without_a_choice_are_refused_unless_both_ends_are_the_same() -> None:
    with pytest.raises(UsageError, match="there are no numbers from 9 to 1 in steps of 1"):
        Number(9, 1)
    with pytest.raises(UsageError, match=r"only one of the numbers from 0.1 to 1 in steps of 1"):
        Number(0.1, 1, 1)
    assert Number(1, 1).count == 1
    assert Number(0.1, 0.3, 0.2).count == 2


@pytest.mark.parametrize("seed", range(20))
def test_a_search_without_noise_repeats_only_its_start_before_the_optimum(seed: int) -> None:
    rng = random.Random(seed)
    rate = Number(10.0 ** rng.randint(-12, -2), rng.uniform(1, 50), rng.choice([1, 1.5]), log=True)
    size = Number(rng.randint(1, 9), rng.randint(50, 5000), rng.choice([1, 2]), log=True)
    values = {"rate": rate, "size": size}
    for part in values.values():
        numbers = [part.at(index) for index in range(part.count)]
        assert [checked(part, str(number)) for number in numbers] == sorted(set(numbers))
        assert {type(number) for number in numbers} == {type(part.low)}
    best = {name: part.at(rng.randrange(part.count)) for name, part in values.items()}
    search = Searching(values)
    search.run(50, lambda value: -sum(math.log(value[name] / best[name]) ** 2 for name in best))
    way = [repr(value) for value in search.tried[1 : search.tried.index(best)]]
    assert len(way) == len(set(way))


@pytest.mark.parametrize(
    ("values", "start", "value"),
    [
        (Number(1, 9), None, 1),
        (MIXED, "middle", {"level": 5, "method": "zlib"}),
        (["low", "high", "middle"], "middle", "middle"),
        (Number(1e-5, 1e-1, log=True), None, 1e-3),
        (Number(1, 1024, 2, log=True), None, 32),
    ],
)
def test_a_search_begins_where_it_is_told(values: Values, start: Any, value: Any) -> None:
    assert starting(values, start) == value


@pytest.mark.parametrize("given", [(0, 9), (1, math.inf), (1, 9, 0.5), (1, 9, 10), (1, 9, 1.00001)])
def test_an_impossible_logarithmic_scale_is_refused(given: Any) -> None:
    with pytest.raises(UsageError):
        Number(**dict(zip(("low", "high", "step"), given, strict=False)), log=True)
