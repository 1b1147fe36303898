"""The periods that people type for a search."""

import datetime
import shlex
import time

import pytest

from muster.health.commands.moments import period, search_time
from muster.ingress.commands.requests import _logs_command
from muster_protocol.errors import UsageError
from muster_protocol.programs.access_log import Request


@pytest.fixture(autouse=True)
def _berlin_at_noon():
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("TZ", "CET-1CEST,M3.5.0,M10.5.0/3")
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
        ("yesterday 15:10 UTC", "15:15", "05 16:10", "05 16:15"),
        ("1799229600.5", "1m", "06 11:00:00.5", "06 11:59"),
    ],
)
def test_a_period_is_what_its_author_means(since, until, start, end):
    found = period(search_time(since), search_time(until), follows=False)
    assert found == pytest.approx((wall(start), wall(end)), abs=0.01)


@pytest.mark.parametrize(
    ("since", "minutes"), [("2026-03-28 23:50", 20), ("2026-10-25 00:30", 25 * 60 - 20)]
)
def test_an_end_after_midnight_is_on_the_next_day_when_the_clocks_change(since, minutes):
    start, end = period(since, "0:10", follows=False)
    assert end - start == 60 * minutes


@pytest.mark.parametrize("utc", ["00:30:00", "00:59:59", "01:30:00", "09:00:00"])
def test_the_hinted_period_has_the_error_also_in_the_hour_that_repeats(utc):
    at = datetime.datetime.fromisoformat(f"2026-10-25 {utc}Z").timestamp()
    hint = _logs_command(Request(at, "n1", "", "", "GET", "/", 500, 0, 0.0, "shop", "", "--"))
    *_, since, _, until = shlex.split(hint)
    assert period(since, until, follows=False) == (at - 2, at + 2)


@pytest.mark.parametrize(
    ("since", "until"), [("1m", "5m"), ("9:15", "9:10"), ("yesterday", "yesterday")]
)
def test_an_empty_period_is_refused(since, until):
    with pytest.raises(UsageError, match="not later"):
        period(search_time(since), search_time(until), follows=False)
