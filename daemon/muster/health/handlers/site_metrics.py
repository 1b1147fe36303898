"""Reads the metrics of this host's ingress and database servers. `metrics` names them."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import TYPE_CHECKING, Final

from muster.health.handlers.exposition import Line, Sample, number
from muster_protocol.health.traffic import CLASSES

if TYPE_CHECKING:
    from muster.health.handlers.ports import HealthHandlerContext
    from muster_protocol.health.database_figures import DatabaseFigures, Lag
    from muster_protocol.health.traffic import Traffic

BUCKETS_MS: Final = (5, 10, 25, 50, 100, 250, 500, 1_000, 2_500, 5_000, 10_000)
"""Prometheus's usual ones. Each is among `traffic.BOUNDS_MS`."""

Read = Callable[["HealthHandlerContext"], Iterable[Sample]]


def _routes(node: HealthHandlerContext) -> Mapping[str, Traffic]:
    monitor = node.health_monitor()
    return monitor.cluster.own_traffic.routes if monitor is not None else {}


def route_requests(node: HealthHandlerContext) -> Iterable[Sample]:
    for route, traffic in _routes(node).items():
        for status, count in zip(CLASSES, traffic.statuses, strict=True):
            yield (route, traffic.program, status), count


def route_seconds(node: HealthHandlerContext) -> Iterator[Line]:
    for route, traffic in _routes(node).items():
        labels = [("route", route), ("program", traffic.program)]
        for bound_ms in BUCKETS_MS:
            count = sum(count for ms, count in traffic.times.items() if ms <= bound_ms)
            yield "_bucket", [*labels, ("le", number(bound_ms / 1e3))], count
        yield "_bucket", [*labels, ("le", "+Inf")], sum(traffic.times.values())
        yield "_count", labels, sum(traffic.times.values())
        yield "_sum", labels, traffic.seconds


def _servers(node: HealthHandlerContext) -> Iterator[tuple[str, DatabaseFigures]]:
    if (monitor := node.health_monitor()) is not None:
        for name, (_, figures) in monitor.cluster.own_databases.current(node.clock.now()).items():
            yield name, figures


def databases(read: Callable[[DatabaseFigures], float | None]) -> Read:
    def samples(node: HealthHandlerContext) -> Iterable[Sample]:
        for name, figures in _servers(node):
            if (value := read(figures)) is not None:
                yield (name,), value

    return samples


def standbys(read: Callable[[Lag], float]) -> Read:
    def samples(node: HealthHandlerContext) -> Iterable[Sample]:
        for name, figures in _servers(node):
            for host, lag in figures.lags.items():
                yield (name, host), read(lag)

    return samples
