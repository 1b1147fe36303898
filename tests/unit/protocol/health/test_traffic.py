"""The totals of routes, and when their errors are a problem."""

from __future__ import annotations

import random

import msgspec
import pytest

from muster_protocol.health.traffic import BOUNDS_MS, ClusterTraffic, OwnTraffic, Totals, Traffic
from muster_protocol.limits import SIGNAL_BYTES_MAX
from muster_protocol.types import Severity

ROUTES = [("shop.test", "shop")]


def test_each_request_is_reported_once_although_batches_repeat_and_reports_are_bounded():
    own, cluster = OwnTraffic(), ClusterTraffic()
    routes = {f"{number}.{'x' * 200}": Traffic("shop", (0, 3, 0, 0, 1, 0)) for number in range(300)}
    for batch in "aabcc":
        own.add(batch, routes)
    now = 1_000.0
    while report := own.take_report():
        assert len(msgspec.msgpack.encode(report)) < SIGNAL_BYTES_MAX / 4
        cluster.add(report, now=(now := now + 10))
    assert {each.statuses for each in own.routes.values()} == {(0, 9, 0, 0, 3, 0)}
    for last_s in (600, 86_400):
        found = {cluster.history(name, last_s, 1, now=now)[0].values[:2] for name in routes}
        assert found == {(12, 3)}


@pytest.mark.parametrize("median_ms", [4, 30, 200, 2_000])
def test_the_estimated_mean_is_within_a_tenth(median_ms):
    chance = random.Random(median_ms)
    times_ms = [round(median_ms * chance.lognormvariate(0, 0.7)) for _ in range(1_000)]
    buckets = [next(bound for bound in BOUNDS_MS if ms <= bound) for ms in times_ms]
    traffic = Traffic("shop", times={bound: buckets.count(bound) for bound in buckets})
    assert traffic.seconds * 1e3 == pytest.approx(sum(times_ms), rel=0.1)


def severities(steps):
    """The problem's severity after each 10 s, for their numbers of requests and errors."""
    cluster = ClusterTraffic()
    known = {}
    found = []
    for number, (requests, errors) in enumerate(steps):
        now = 5_000.0 + 10 * number
        cluster.add({"shop.test": Totals("shop", requests, errors)}, now=now)
        known = {each.key: each for each in cluster.problems(ROUTES, known, now=now, wall=now)}
        found.append(next((each.severity for each in known.values()), None))
    return found


@pytest.mark.parametrize(
    "steps",
    [
        [(100, 0)] * 10 + [(100, 100)] * 3 + [(100, 0)] * 30,  # a failover
        [(100, 1)] * 100,  # a rare bug
        [(1, 1)] + [(0, 0)] * 100,
    ],
)
def test_a_short_or_a_small_share_of_errors_is_no_problem(steps):
    assert not any(severities(steps))


def test_a_bad_release_is_an_error_after_a_minute_and_over_two_minutes_after_its_rollback():
    found = severities([(1_000, 0)] * 60 + [(10, 10)] * 12 + [(10, 0)] * 13)[60:]
    assert found[:12] == [None] * 6 + [Severity.ERROR] * 6
    assert found[15] is Severity.WARNING
    assert found[-1] is None


def test_a_stray_error_neither_dilutes_an_outage_nor_prolongs_a_failover():
    before = [(10, 1)] + [(10, 0)] * 20
    assert severities(before + [(10, 9)] * 7)[-1] is Severity.ERROR
    assert not any(severities(before + [(10, 9)] * 3 + [(10, 0)] * 10))


def test_a_burst_of_successes_does_not_dilute_the_errors_around_it():
    cluster = ClusterTraffic()
    for number, step in enumerate([(20, 2)] * 7 + [(6_000, 2)] + [(20, 2)] * 7):
        cluster.add({"shop.test": Totals("shop", *step)}, now=(now := 5_000.0 + 10 * number))
    (problem,) = cluster.problems(ROUTES, {}, now=now, wall=now)
    assert "has answered 10 % of its requests" in problem.text


def test_a_broken_page_of_a_site_that_works_otherwise_is_a_warning():
    assert severities([(100, 10)] * 30)[-1] is Severity.WARNING


def test_a_broken_site_with_few_visitors_stays_an_error_between_their_requests():
    assert set(severities(([(1, 1)] + [(0, 0)] * 14) * 8)[45:]) == {Severity.ERROR}
