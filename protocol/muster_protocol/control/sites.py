"""The control methods about the figures of routes and databases. See `methods`."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Annotated, Final

import msgspec

from muster_protocol.control.bases import (
    USE,
    VIEW,
    VIEW_NAME,
    DoneResult,
    Method,
    Params,
    Result,
)
from muster_protocol.health.database_figures import DatabaseFigures
from muster_protocol.health.day import DAY_S
from muster_protocol.health.traffic import Traffic
from muster_protocol.programs.records import ProgramName

PLOTTED_MAX: Final = 12
"""So many routes get a history in one reply."""


class SitesParams(Params, frozen=True, kw_only=True):
    """`program`: only its figures; "" for those of all. `last_s`: how far back, as far as this
    daemon has run. `points`: the most values in a history; 0 for none."""

    program: str = ""
    last_s: Annotated[float, msgspec.Meta(ge=60, le=DAY_S)] = DAY_S
    points: Annotated[int, msgspec.Meta(ge=0, le=360)] = 0


class TrafficRow(Result, frozen=True, kw_only=True):
    """The requests of one period on all hosts. `errors`: those with a status from 500. `mean_s`:
    the time until a backend's response has begun; None if there was none. `abandoned`: those whose
    client has left before that."""

    requests: int
    errors: int
    mean_s: float | None
    abandoned: int = 0


class RouteTraffic(TrafficRow, frozen=True, kw_only=True):
    """`route`: its name and path. `history`: the same for equal parts of the period.
    `last_minute` comes with it."""

    route: str
    program: str
    history: list[TrafficRow] = []
    last_minute: TrafficRow | None = None


class PrimaryRow(Result, frozen=True, kw_only=True):
    """The figures of the database `name`, as its primary on the host `node` has measured them."""

    name: str
    node: str
    figures: DatabaseFigures


class SitesResult(Result, frozen=True, kw_only=True):
    """`routes`: those that have had requests, the busiest first. `last_s`: their period, of which
    `ahead_s` have not passed yet. `known_s`: this daemon has counted only for so long."""

    schema: str = "muster.sites/1"
    last_s: float
    routes: list[RouteTraffic]
    databases: list[PrimaryRow]
    ahead_s: float = 0.0
    known_s: float = DAY_S


class TrafficParams(Params, frozen=True, kw_only=True):
    """The new responses of each route. A retry has the same `batch`."""

    batch: Annotated[str, msgspec.Meta(max_length=64)]
    routes: dict[str, Traffic]


class FiguresParams(Params, frozen=True, kw_only=True):
    """The figures of the server of this database on the daemon's own host."""

    name: ProgramName
    figures: DatabaseFigures


SITE_METHODS: Final[Mapping[str, Method]] = {
    "health.sites": Method(
        "read",
        VIEW,
        SitesParams,
        SitesResult,
        "Return the requests, errors and response times of routes, and the figures of databases.",
        typed="sites",
    ),
    # The daemon answers these only for the tokens of the ingress and of that database.
    "ingress.traffic": Method("idempotent", USE, TrafficParams, DoneResult),
    "patroni.figures": Method("idempotent", VIEW_NAME, FiguresParams, DoneResult),
}
