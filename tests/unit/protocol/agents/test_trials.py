"""The trials of a variable: what is under way, and what both sides of a partition have learned."""

from __future__ import annotations

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from muster_protocol.agents.search import Number, SearchState, learned
from muster_protocol.agents.trials import (
    BYTES_MAX,
    RESULTS_MAX,
    UNDER_WAY_MAX,
    Trials,
    joined,
    split,
)
from muster_protocol.base.wire.framing import encode

NONE = Trials()

Came = tuple[int, float, int]
"""A result: its value, when it came, and the number of its call."""


def after(results: list[Came], trials: Trials = NONE) -> Trials:
    """`trials` after these results, each of which is its value."""
    for value, wall, call in sorted(results, key=lambda came: came[1]):
        trials = trials.ended(value, float(value), wall=wall, call_id=str(call))
    return trials


def values(trials: Trials) -> list[int]:
    return [value for value, _ in trials.under_way]


def test_a_value_is_under_way_until_its_result_comes() -> None:
    trials = Trials().begun(1, wall=0.0).begun(2, wall=0.0).begun(1, wall=0.0)
    trials = trials.ended(1, 0.0, wall=1.0, call_id="a")
    assert values(trials) == [2, 1]
    assert values(trials.ended(3, 0.0, wall=1.0, call_id="b")) == [2, 1]


@pytest.mark.parametrize(("wall", "left"), [(100.0, [2]), (111.0, []), (-111.0, [])])
def test_a_value_is_under_way_for_ten_times_the_usual_time(wall: float, left: list[int]) -> None:
    """Also if somebody has set the clock."""
    trials = Trials().begun(1, wall=-10.0).begun(2, wall=0.0).ended(1, 0.0, wall=0.0, call_id="a")
    assert trials.usual_s == 10.0
    assert values(trials.ended(3, 0.0, wall=wall, call_id="b")) == left


def test_trials_stay_small() -> None:
    trials = Trials()
    for number in range(100):
        text = f"{number % 2}" * 1_000
        trials = trials.ended(text, 0.0, wall=0.0, call_id=str(number)).begun(text, wall=0.0)
        trials = trials.begun(text, wall=0.0)
    for each in (trials.results, trials.under_way):
        assert BYTES_MAX * 0.9 < len(encode(each)) <= BYTES_MAX
    few = Trials()
    for number in range(300):
        few = few.ended(1, 0.0, wall=0.0, call_id=str(number)).begun(2, wall=0.0)
    assert (len(few.results), len(few.under_way)) == (RESULTS_MAX, UNDER_WAY_MAX)


CAME = st.lists(
    st.tuples(st.integers(1, 9), st.floats(0.0, 1e6), st.integers(0, 10**9)),
    max_size=40,
    unique_by=(lambda came: came[1], lambda came: came[2]),
)


@pytest.mark.slow
@given(CAME, st.data())
def test_both_sides_of_a_split_learn_the_same_from_each_other(
    results: list[Came], data: st.DataObject
) -> None:
    """As if there had been no split."""
    sides = data.draw(st.lists(st.integers(0, 2), min_size=len(results), max_size=len(results)))
    # 0: both know it, from before the split.
    here, there = (
        after([came for came, at in zip(results, sides, strict=True) if at != away])
        for away in (1, 2)
    )
    one = here.merged(there.results)
    other = there.merged(here.results)
    assert one.results == other.results == after(results).results
    assert one.learned() == other.learned() == after(results).learned()
    assert one.merged(there.results) == one


def test_trials_survive_a_save_and_what_an_earlier_release_has_learned_stays() -> None:
    known = learned(SearchState(), 3, 1.0)
    table, trials = split(known)
    assert (table, trials.learned()) == (known, known)
    trials = after([(5, 1.0, 1)], trials)
    saved = msgspec.msgpack.decode(encode(joined(trials.learned(), trials)), type=SearchState)
    assert split(saved) == (trials.learned(), trials)
    assert [tried.value for tried in trials.learned().tried] == [3, 5]
    assert [tried.value for tried in trials.only(Number(5, 9)).learned().tried] == [5]
    assert split(joined(SearchState(), Trials())) == (SearchState(), Trials())
