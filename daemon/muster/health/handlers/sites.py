"""Control methods about the figures of routes and databases. They need no leader."""

from __future__ import annotations

import math
from typing import Final

from msgspec.structs import asdict, replace

from muster.control.requests import Caller, Handlers
from muster.health.handlers.ports import HealthHandlerContext
from muster_protocol.control import sites as p
from muster_protocol.control.bases import DoneResult
from muster_protocol.errors import Refused
from muster_protocol.health.cluster_health import ClusterHealth
from muster_protocol.health.day import FINE_STEP_S, HOUR_S, STEP_S
from muster_protocol.health.traffic import Totals
from muster_protocol.programs import ingress

PERIOD_MIN_S: Final = 600.0
"""The charts of a daemon that has just started have this length."""


class SiteHandlers(Handlers[HealthHandlerContext]):
    """Answers the page, and takes the figures of this host's ingress and databases."""

    def _cluster(self) -> ClusterHealth:
        monitor = self._node.health_monitor()
        if monitor is None:
            raise Refused("unsupported", "the component `health` is switched off on this node")
        return monitor.cluster

    async def health_sites(self, params: p.SitesParams, caller: Caller) -> p.SitesResult:
        def is_shown(program: str) -> bool:
            return params.program in ("", program) and caller.rights.covers("view", program)

        cluster = self._cluster()
        traffic = cluster.traffic
        now = self._clock.now()
        known_s = now - self._node.started_at
        # Each point has whole minutes, because a shorter one may get a report more than the next.
        minutes = math.ceil(min(params.last_s, max(known_s + STEP_S, PERIOD_MIN_S)) / STEP_S)
        per_point = math.ceil(minutes / (params.points or minutes))
        points = math.ceil(minutes / per_point)
        last_s = points * per_point * STEP_S
        totals = {
            name: traffic.history(name, last_s, 1, now=now)[0]
            for name, program in traffic.programs.items()
            if is_shown(program)
        }
        routes = [
            p.RouteTraffic(route=name, program=each.program, **asdict(_row(each)))
            for name, each in sorted(totals.items(), key=lambda item: -item[1].requests)
        ]
        for place, row in enumerate(routes[: p.PLOTTED_MAX if params.points else 0]):
            history = traffic.history(row.route, last_s, points, now=now)
            (minute,) = traffic.history(row.route, STEP_S, 1, now=now)
            routes[place] = replace(row, history=list(map(_row, history)), last_minute=_row(minute))
        names = self._node.names()
        databases = [
            p.PrimaryRow(name=name, node=names.get(node, node[:8]), figures=figures)
            for name, (node, figures) in cluster.primaries.current(now).items()
            if is_shown(name)
        ]
        ahead_s = -now % (FINE_STEP_S if last_s <= HOUR_S else STEP_S)
        return p.SitesResult(
            last_s=last_s, routes=routes, databases=databases, ahead_s=ahead_s, known_s=known_s
        )

    async def ingress_traffic(self, params: p.TrafficParams, caller: Caller) -> DoneResult:
        _require_program(caller, ingress.NAME, ingress.FRONT)
        self._cluster().own_traffic.add(params.batch, params.routes)
        return DoneResult(message="the requests are counted")

    async def patroni_figures(self, params: p.FiguresParams, caller: Caller) -> DoneResult:
        _require_program(caller, params.name)
        now = self._clock.now()
        self._cluster().own_databases.add(params.name, self._node.me, params.figures, now=now)
        return DoneResult(message="the figures are noted")


def _row(totals: Totals) -> p.TrafficRow:
    requests, errors = round(totals.requests), round(totals.errors)
    return p.TrafficRow(
        requests=requests, errors=errors, mean_s=totals.mean_s, abandoned=round(totals.abandoned)
    )


def _require_program(caller: Caller, *names: str) -> None:
    if caller.kind != "program" or caller.name not in names:
        raise Refused("permission", f"only the program {names[0]} makes this request")
