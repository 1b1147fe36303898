"""The requests of each route: how many, how many errors, and how fast.

    HAProxy ── counters ─▶ the ingress ── Traffic ─▶ its daemon ── HealthReport ─▶ all daemons

Each step passes on only what is new. A daemon sums its own host's counts for the metrics, and
those of all hosts for a day. So the charts outlive the host that has served the requests. There are
only totals for declared routes: nothing here comes from a visitor.
"""

from __future__ import annotations

import itertools
import operator
from collections.abc import Iterator, Mapping, Sequence
from typing import Annotated, Final

import msgspec

from muster_protocol.health.day import DAY_S, FINE_STEP_S, HOUR_S, STEP_S, Ring
from muster_protocol.health.problems import Problem
from muster_protocol.types import Severity, UInt
from muster_protocol.units import rounded_duration

CLASSES: Final = ("1xx", "2xx", "3xx", "4xx", "5xx", "none")
"""The last one is for a client that has left before the response."""

BOUNDS_MS: Final = (
    *(0, 1, 2, 3, 5, 7, 10, 15, 20, 25, 35, 50, 70, 100, 150, 200, 250, 350, 500, 700, 1_000),
    *(1_500, 2_000, 2_500, 3_500, 5_000, 7_000, 10_000, 15_000, 20_000, 30_000, 60_000, 120_000),
)
"""The upper bounds of the buckets of response times. The last one also takes all slower responses.
HAProxy cannot sum times, so the middles of the buckets give the mean, within about a tenth."""

MIDDLES_S: Final = {
    high: (low + 1 + high) / 2e3 for low, high in itertools.pairwise((-1, *BOUNDS_MS))
}

REPORTED_CHARS_MAX: Final = 8_000
"""For the routes in a `HealthReport`, which has to fit into a signal. Others wait for the next."""

ROUTES_MAX: Final = 1_200
"""All routes of a cluster, and some that were removed within the day."""

ERRORS_KEY: Final = "route-errors"
WINDOW_S: Final = 600.0
RECENT_S: Final = 60.0
QUIET_S: Final = 120.0
FAILING_STEPS_MIN: Final = 4
GAP_STEPS: Final = 3
GAP_REQUESTS: Final = 60
ERROR_SHARE: Final = 0.05
OUTAGE_SHARE: Final = 0.5
"""These decide when the errors of a route are a problem, and when that is an outage."""


class Traffic(msgspec.Struct, frozen=True, array_like=True):
    """The responses of one route, by their class of status and by the bucket of their time."""

    program: str
    statuses: Annotated[tuple[UInt, ...], msgspec.Meta(min_length=6, max_length=6)] = (0,) * 6
    times: dict[int, UInt] = {}

    def plus(self, newer: Traffic) -> Traffic:
        times = {x: self.times.get(x, 0) + newer.times.get(x, 0) for x in self.times | newer.times}
        statuses = tuple(map(operator.add, self.statuses, newer.statuses))
        return Traffic(newer.program, statuses, times)

    @property
    def seconds(self) -> float:
        """An estimate for the sum of the times."""
        return sum(MIDDLES_S.get(bound, 0.0) * count for bound, count in self.times.items())


class Totals(msgspec.Struct, frozen=True, array_like=True):
    """`errors`: responses with a status from 500. `seconds`: the sum of the `timed` ones' times.
    `abandoned`: requests whose client has left before the response."""

    program: str
    requests: float = 0.0
    errors: float = 0.0
    timed: float = 0.0
    seconds: float = 0.0
    abandoned: float = 0.0

    @property
    def values(self) -> tuple[float, ...]:
        return self.requests, self.errors, self.timed, self.seconds, self.abandoned

    @property
    def mean_s(self) -> float | None:
        return self.seconds / self.timed if self.timed else None


class OwnTraffic:
    """The requests that the ingress of this host has served."""

    def __init__(self) -> None:
        self.routes: dict[str, Traffic] = {}
        """Since the daemon has started."""
        self._unreported: dict[str, Traffic] = {}
        self._batch = ""

    def add(self, batch: str, routes: Mapping[str, Traffic]) -> None:
        """`routes` has all that exist. The ingress repeats a batch if it gets no reply."""
        if batch == self._batch:
            return
        self._batch = batch
        self.routes = {name: self.routes.get(name, _none(x)).plus(x) for name, x in routes.items()}
        for name, new in routes.items():
            if any(new.statuses) or new.times:
                self._unreported[name] = self._unreported.get(name, _none(new)).plus(new)

    def take_report(self) -> dict[str, Totals]:
        """What is new since the last call, beginning with the routes that have waited longest."""
        report = {}
        free_chars = REPORTED_CHARS_MAX
        for name, new in list(self._unreported.items()):
            if free_chars <= 0:
                break
            free_chars -= len(name) + len(new.program) + 40
            *_, errors, abandoned = new.statuses
            counts = sum(new.statuses), errors, sum(new.times.values())
            report[name] = Totals(new.program, *counts, new.seconds, abandoned)
            del self._unreported[name]
        return report


def _none(like: Traffic) -> Traffic:
    return Traffic(like.program)


class _Failure(msgspec.Struct, frozen=True, order=True):
    """A route's errors were this `share` of its requests for `span_s`, until `quiet_s` ago."""

    is_down: bool
    share: float
    span_s: float
    quiet_s: float


class _RouteDay:
    """The `Totals.values` of one route: of each 10 s for an hour, and of each minute for a day."""

    def __init__(self) -> None:
        self.program = ""
        self.added_at = 0.0
        self._fine = [Ring(HOUR_S, step_s=FINE_STEP_S, of_sums=True) for _ in range(5)]
        self._coarse = [Ring(DAY_S, step_s=STEP_S, of_sums=True) for _ in range(5)]

    def add(self, totals: Totals, *, now: float) -> None:
        self.program = totals.program
        self.added_at = now
        for rings in (self._fine, self._coarse):
            for ring, value in zip(rings, totals.values, strict=True):
                ring.add(value, now=now)

    def history(self, last_s: float, points: int, *, now: float) -> list[Totals]:
        """The totals of `points` equal parts of the last time."""
        rings = self._fine if last_s <= HOUR_S else self._coarse
        rows = [ring.last(last_s, now=now) for ring in rings]
        cuts = [len(rows[0]) * point // points for point in range(points + 1)]
        return [
            Totals(self.program, *(sum(row[start:end]) for row in rows))
            for start, end in itertools.pairwise(cuts)
        ]

    def failure(self, *, is_known: bool, now: float) -> _Failure | None:
        """None unless the route keeps failing: in several steps over at least `RECENT_S`, errors
        are `ERROR_SHARE` of its requests. So a release or a failover alone is no problem. One that
        `is_known` lasts until there are successes, and no failing step for `QUIET_S`."""
        requests, errors = (ring.last(WINDOW_S, now=now)[::-1] for ring in self._fine[:2])
        used = [age for age, count in enumerate(requests) if count]
        failing: list[int] = []
        good: list[int] = []
        for age in used:
            if errors[age] >= requests[age] * ERROR_SHARE:
                failing.append(age)
                good = []
            elif failing:
                good.append(age)
                if len(good) >= GAP_STEPS and sum(requests[x] for x in good) >= GAP_REQUESTS:
                    break  # older errors belong to another incident
        if not failing:
            return None

        def share(ages: Sequence[int]) -> float:
            return sum(errors[age] for age in ages) / sum(requests[age] for age in ages)

        newest = failing[0]
        while len(failing) > 1 and share(range(newest, failing[-1] + 1)) < ERROR_SHARE:
            failing.pop()  # a burst of successes also separates incidents
        oldest = failing[-1]
        overall = share(range(newest, oldest + 1))
        quiet_s = newest * FINE_STEP_S
        if is_known:
            is_failing = quiet_s < QUIET_S or newest == used[0]
        else:
            is_long = (
                len(failing) >= FAILING_STEPS_MIN and oldest - newest >= RECENT_S / FINE_STEP_S
            )
            is_failing = is_long and quiet_s < RECENT_S
        is_down = min(overall, share(used[:2])) > OUTAGE_SHARE
        span_s = (oldest - newest + 1) * FINE_STEP_S
        return _Failure(is_down, overall, span_s, quiet_s) if is_failing else None


class ClusterTraffic:
    """The requests of all hosts in the last day. A route that has had any takes 35 KiB."""

    def __init__(self) -> None:
        self._routes: dict[str, _RouteDay] = {}

    def add(self, report: Mapping[str, Totals], *, now: float) -> None:
        if not report.keys() <= self._routes.keys():
            self._routes = {x: day for x, day in self._routes.items() if now - day.added_at < DAY_S}
        for name, totals in report.items():
            if name not in self._routes and len(self._routes) < ROUTES_MAX:
                self._routes[name] = _RouteDay()
            if name in self._routes:
                self._routes[name].add(totals, now=now)

    @property
    def programs(self) -> dict[str, str]:
        """By route."""
        return {name: day.program for name, day in self._routes.items()}

    def history(self, route: str, last_s: float, points: int, *, now: float) -> list[Totals]:
        return self._routes[route].history(last_s, points, now=now)

    def problems(
        self,
        routes: Sequence[tuple[str, str]],
        known: Mapping[str, Problem],
        *,
        now: float,
        wall: float,
    ) -> Iterator[Problem]:
        """One for each program with a route that keeps answering with errors. `routes`: those that
        have backends, each with its program. `known`: the problems so far, by key."""
        worst: dict[str, tuple[_Failure, str]] = {}
        for name, program in routes:
            day = self._routes.get(name)
            is_known = f"{ERRORS_KEY}:{program}" in known
            if day is not None and (found := day.failure(is_known=is_known, now=now)):
                worst[program] = max(worst.get(program, (found, name)), (found, name))
        for program, (failure, name) in worst.items():
            key = f"{ERRORS_KEY}:{program}"
            text = (
                f"{name} has answered {failure.share * 100:.0f} % of its requests with a server "
                f"error for {rounded_duration(failure.span_s)}"
            )
            if failure.quiet_s >= RECENT_S / 2:
                text += f", until {rounded_duration(failure.quiet_s)} ago"
            yield Problem(
                key,
                "",
                Severity.ERROR if failure.is_down else Severity.WARNING,
                text,
                f"if a release began it, roll {program} back; to find the errors: "
                f"muster logs {program}, or with an access log: "
                f"muster requests {program} --status 5xx",
                known[key].since if key in known else wall - failure.span_s,
            )
