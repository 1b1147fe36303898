"""The control methods about the health of hosts, and about the causes of slow requests. `muster
top` and the status page show the hosts' health."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Annotated, Final

import msgspec

from muster_protocol.control.bases import VIEW_ALL, Method, NoParams, Params, Result
from muster_protocol.control.programs import ProgramRow

HISTORY_S_MAX = 86_400.0


class HistoryParams(Params, frozen=True, kw_only=True):
    """The values of some vital signs of all hosts, for plots. `last_s`: how far back. `points`: how
    many values at most for each sign and host."""

    signs: Annotated[list[str], msgspec.Meta(max_length=16)]
    last_s: Annotated[float, msgspec.Meta(gt=0, le=HISTORY_S_MAX)] = 3_600.0
    points: Annotated[int, msgspec.Meta(ge=2, le=1_440)] = 120


class ProblemRow(Result, frozen=True, kw_only=True):
    """A problem. `key`: such as `disk:/var`. `next`: what to do."""

    key: str
    node: str
    severity: str
    text: str
    next: str = ""
    age_s: float = 0.0


class HostHealth(Result, frozen=True, kw_only=True):
    """A member. `signs`: its newest vital signs, by the names in `muster_protocol.health.signs`.
    `age_s`: since they were read; None if it has reported none. `limits`: the thresholds that its
    administrator has set."""

    name: str
    address: str
    state: str
    role: str
    signs: dict[str, float] = {}
    age_s: float | None = None
    limits: dict[str, float] = {}


class HealthResult(Result, frozen=True, kw_only=True):
    """All members."""

    schema: str = "muster.health/1"
    hosts: list[HostHealth]


class Series(Result, frozen=True, kw_only=True):
    """The values of one vital sign of one host, equally far apart, up to now. None: it was not
    read."""

    host: str
    sign: str
    values: list[float | None]


class HistoryResult(Result, frozen=True, kw_only=True):
    """`step_s`: the time between two values."""

    schema: str = "muster.health-history/1"
    step_s: float
    series: list[Series]


class PaceRow(Result, frozen=True, kw_only=True):
    """A request rate and its latency. `what`: "writes", "calls" or "signals", of the whole cluster
    in the last `last_s`. `mean_s`: the mean time until a reply."""

    what: str
    last_s: float
    per_s: float
    mean_s: float


class LearntRow(Result, frozen=True, kw_only=True):
    """What became of earlier advice."""

    text: str
    age_s: float


class PerformanceResult(Result, frozen=True, kw_only=True):
    """How fast the cluster is. `paces`: the rate and latency of each kind of request that has
    occurred. `advice`: what it waits for now, and what to do. `lately`: what became of earlier
    advice. `programs`: `muster performance` adds them, with their figures."""

    schema: str = "muster.performance/1"
    paces: list[PaceRow]
    advice: list[ProblemRow]
    lately: list[LearntRow]
    programs: list[ProgramRow] = []


HEALTH_METHODS: Final[Mapping[str, Method]] = {
    "health": Method(
        "read", VIEW_ALL, NoParams, HealthResult, "List all members with their newest vital signs."
    ),
    "health.history": Method(
        "read",
        VIEW_ALL,
        HistoryParams,
        HistoryResult,
        "Return up to `points` values of each of these vital signs on each host, over the past "
        "`last_s` seconds.",
        typed="history",
    ),
    "health.performance": Method(
        "read",
        VIEW_ALL,
        NoParams,
        PerformanceResult,
        "Report how fast the cluster is, and what would make it faster.",
        typed="performance",
    ),
}
