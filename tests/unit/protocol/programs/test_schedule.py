"""When a program with a cron expression is due."""

from __future__ import annotations

import datetime as dt
from zoneinfo import ZoneInfo

import pytest

from muster_protocol.errors import UsageError
from muster_protocol.programs.schedule import MISSED_MAX, Due, delay_of, due, next_run, why_never

BERLIN = "Europe/Berlin"
MINUTE, HOUR = 60.0, 3_600.0


def wall(text: str, *, fold: int = 0) -> float:
    """A time in Berlin. `fold`: 1 for the second one in the night in which an hour comes twice."""
    return dt.datetime.fromisoformat(text).replace(tzinfo=ZoneInfo(BERLIN), fold=fold).timestamp()


def runs(cron: str, first: str, last: str) -> list[str]:
    """The planned times of all runs, if the leader looks every ten minutes."""
    after = now = wall(first)
    found = []
    while now < wall(last):
        now += 10 * MINUTE
        if run := due(cron, BERLIN, after=after, now=now):
            after = run.planned
            time = dt.datetime.fromtimestamp(run.planned, ZoneInfo(BERLIN))
            found.append(time.strftime("%d %H:%M %Z"))
    return found


def test_a_run_is_due_from_its_planned_time_on() -> None:
    at = wall("2026-01-10 03:00")
    assert due("0 3 * * *", BERLIN, after=at - HOUR, now=at - 0.001) is None
    assert due("0 3 * * *", BERLIN, after=at - HOUR, now=at) == Due(at, missed=0)
    assert due("0 3 * * *", BERLIN, after=at, now=at + HOUR) is None


def test_a_delay_is_always_the_same_for_a_program_and_differs_between_them() -> None:
    delays = [delay_of(f"job-{n}", 600.0) for n in range(200)]
    assert delays == [delay_of(f"job-{n}", 600.0) for n in range(200)]
    assert all(0 <= each <= 600 and each == int(each) for each in delays)
    assert min(delays) < 60 < 540 < max(delays)


def test_a_delayed_run_is_due_once_and_at_its_later_time() -> None:
    at, late_s = wall("2026-01-10 03:00"), 437.0
    assert next_run("0 3 * * *", BERLIN, after=at, delay_s=late_s) == at + late_s
    assert due("0 3 * * *", BERLIN, after=at, now=at + late_s - 0.001, delay_s=late_s) is None
    run = due("0 3 * * *", BERLIN, after=at, now=at + late_s, delay_s=late_s)
    assert run == Due(at + late_s, missed=0)
    assert due("0 3 * * *", BERLIN, after=run.planned, now=at + HOUR, delay_s=late_s) is None


def test_only_the_newest_of_the_missed_runs_is_due() -> None:
    friday, monday = wall("2026-01-09 18:00"), wall("2026-01-12 08:30")
    assert due("0 * * * *", BERLIN, after=friday, now=monday) == Due(monday - HOUR / 2, missed=61)


@pytest.mark.parametrize(
    ("cron", "spring", "autumn"),
    [
        ("30 2 * * *", ["29 03:00 CEST"], ["25 02:30 CEST"]),
        ("0 2 * * *", ["29 03:00 CEST"], ["25 02:00 CEST"]),
        ("30 3 * * *", ["29 03:30 CEST"], ["25 03:30 CET"]),
        (
            "0 1-3 * * *",
            ["29 01:00 CET", "29 03:00 CEST"],
            ["25 01:00 CEST", "25 02:00 CEST", "25 03:00 CET"],
        ),
        (
            "0 * * * *",
            ["29 01:00 CET", "29 03:00 CEST", "29 04:00 CEST"],
            ["25 01:00 CEST", "25 02:00 CEST", "25 02:00 CET", "25 03:00 CET", "25 04:00 CET"],
        ),
    ],
)
def test_the_nights_in_which_the_clocks_change(
    cron: str, spring: list[str], autumn: list[str]
) -> None:
    """A nightly job runs once. One that runs each hour runs each hour."""
    assert runs(cron, "2026-03-29 00:30", "2026-03-29 04:30") == spring
    assert runs(cron, "2026-10-25 00:30", "2026-10-25 04:30") == autumn


def test_a_run_is_due_also_if_a_leader_first_checks_in_the_hour_that_comes_again() -> None:
    planned = wall("2026-10-25 02:30")
    now = wall("2026-10-25 02:10", fold=1)
    assert due("30 2 * * *", BERLIN, after=planned - HOUR, now=now) == Due(planned, missed=0)


def test_a_job_that_is_deployed_in_the_hour_that_comes_again_does_not_repeat_its_run() -> None:
    """It has run at the first 02:30, forty minutes ago."""
    now = wall("2026-10-25 02:10", fold=1)
    assert next_run("30 2 * * *", BERLIN, after=now) == wall("2026-10-26 02:30")
    assert due("30 2 * * *", BERLIN, after=now, now=now + HOUR) is None


@pytest.mark.parametrize("start", ["2026-10-04 01:00+10:30", "2026-04-05 01:00+11:00"])
@pytest.mark.parametrize("cron", ["30 * * * *", "0 * * * *", "*/10 * * * *", "15 2 * * *"])
def test_no_run_is_missed_where_the_clocks_change_by_half_an_hour(cron: str, start: str) -> None:
    after = now = dt.datetime.fromisoformat(start).timestamp()
    for _ in range(5 * 60):
        now += MINUTE
        if run := due(cron, "Australia/Lord_Howe", after=after, now=now):
            assert run.missed == 0
            after = run.planned


def test_the_zone_counts() -> None:
    after = wall("2026-07-01 00:00")
    assert next_run("0 3 * * *", BERLIN, after=after) == wall("2026-07-01 03:00")
    assert next_run("0 3 * * *", "UTC", after=after) == wall("2026-07-01 05:00")
    assert next_run("0 3 * * *", "Asia/Kolkata", after=after) == wall("2026-07-01 23:30")


def test_a_job_of_each_minute_is_not_counted_through_a_month() -> None:
    """The leader looks four times a second, and a month has 43,200 minutes."""
    first, last = wall("2026-05-01 00:00"), wall("2026-06-01 00:00")
    assert due("* * * * *", BERLIN, after=first, now=last) == Due(last, missed=MISSED_MAX)


@pytest.mark.parametrize(
    ("cron", "zone", "why"),
    [
        ("every night", BERLIN, "cron 'every night': it needs five fields"),
        ("0 0 3 * * *", BERLIN, "it needs five fields"),
        ("61 * * * *", BERLIN, "Bad minute"),
        ("0 0 30 2 *", BERLIN, "Bad day-of-month"),
        ("0 0 */29 2 MON#5", BERLIN, "there is no such day"),
        ("0 3 * * *", "Mars/Base", "time zone 'Mars/Base' is unknown here"),
        ("0 3 * * *", "Europe", "time zone 'Europe' is unknown here"),
        ("0 3 * * *", "../../etc/passwd", "is unknown here"),
        ("0 3 * * *", "", "time zone '' is unknown here"),
    ],
)
def test_a_schedule_that_is_never_due(cron: str, zone: str, why: str) -> None:
    assert why in why_never(cron, zone)
    assert due(cron, zone, after=0.0, now=1e9) is None
    with pytest.raises(UsageError) as refused:
        next_run(cron, zone, after=0.0)
    assert "\n" not in str(refused.value)
