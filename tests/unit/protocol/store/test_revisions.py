"""The first revision of a new cluster, with right and wrong clocks."""

from __future__ import annotations

import random

import pytest

from muster_protocol.store.revisions import clock_warning, first_revision

NOW = 1.8e9
DAY_S = 86_400.0
CHANGES_PER_S = 100_000


@pytest.mark.parametrize("seed", range(20))
def test_with_right_clocks_any_backup_begins_above_all_earlier_clusters(seed: int) -> None:
    choices = random.Random(seed)
    wall = NOW
    highest = choices.randrange(100) * 10**12 + 7  # as restores by 0.6.0 have left it
    backups = [(7, wall - DAY_S), (highest, wall)]
    for _ in range(50):
        wall += choices.choice([0.1, 60.0, 400 * DAY_S])
        known, written_wall = choices.choice(backups)
        first = first_revision(known, written_wall=written_wall, wall=wall)
        assert highest < first < 2**53
        assert not clock_warning(first, wall=wall)
        ran_s = choices.uniform(0, DAY_S)
        wall += ran_s
        highest = first + int(ran_s * CHANGES_PER_S)
        backups.append((highest, wall + choices.uniform(-50, 50)))


@pytest.mark.parametrize("wrong", [-5.0, 0.0, 40.0, NOW - 3_600, NOW - 900 * DAY_S, 5e9, 1e12])
def test_a_wrong_clock_is_reported_and_still_begins_above_a_recent_restore(wrong: float) -> None:
    earlier = first_revision(7, written_wall=NOW, wall=NOW + 7 * DAY_S)
    first, second = (first_revision(7, written_wall=NOW, wall=wrong + s) for s in (1, 11))
    assert earlier < first < second - 1_000 < 2**52
    assert str(first) in clock_warning(first, wall=wrong + 1)


def test_revisions_that_a_clock_has_put_years_ahead_rise_with_each_restore() -> None:
    ahead = first_revision(7, written_wall=NOW, wall=NOW + 3_000 * DAY_S)
    firsts = [first_revision(ahead, written_wall=NOW, wall=NOW + n * DAY_S) for n in range(40)]
    assert ahead + 10**12 <= firsts[0]
    assert firsts == sorted(set(firsts))


@pytest.mark.parametrize("seed", range(5))
def test_no_clocks_take_a_chain_of_recoveries_down_or_beyond_exact_doubles(seed: int) -> None:
    choices = random.Random(seed)
    known = 7
    for _ in range(30):
        written_wall, wall = choices.choices([0.0, 40.0, NOW, 4.4e9, 1e12], k=2)
        first = first_revision(known, written_wall=written_wall, wall=wall)
        assert known + 10**6 < first < 2**53
        known = first
