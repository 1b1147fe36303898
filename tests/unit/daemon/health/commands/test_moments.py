"""The periods that people type for a search."""

import datetime
import time

import pytest

from muster.health.commands.moments import period, search_time
from muster_protocol.errors import UsageError


@pytest.fixture(autouse=True)
def _berlin_at_noon():
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("TZ", "CET-1")
        patch.setattr(time, "time", lambda: wall("06 12:00"))
        time.tzset()
        yield
    time.tzset()


def wall(text):
    return datetime.datetime.fromisoformat(f"2027-01-{text}+01:00").timestamp()


@pytest.mark.parametrize(
    ("since", "until", "start", "end"),
    [
        ("yesterday", "today", "05 00:00", "06 00:00"),
        ("yesterday 16:10", "16:15", "05 16:10", "05 16:15"),
        ("2027-01-02 23:50", "0:10", "02 23:50", "03 00:10"),
        ("2d", "9:00", "04 12:00", "06 09:00"),
        ("9:13", "9:13", "06 09:13", "06 09:14"),
        ("08:13 UTC", "now", "06 09:13", "06 12:00"),
        ("1799229600.5", "1m", "06 11:00:00.5", "06 11:59"),
    ],
)
def test_a_period_is_what_its_author_means(since, until, start, end):
    found = period(search_time(since), search_time(until), follows=False)
    assert found == pytest.approx((wall(start), wall(end)), abs=0.01)


@pytest.mark.parametrize(("since", "until"), [("1m", "5m"), ("9:15", "9:10")])
def test_an_empty_period_is_refused(since, until):
    with pytest.raises(UsageError, match="not later"):
        period(since, until, follows=False)
