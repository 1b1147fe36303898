"""The figures of a database. They change all the time, so they travel with the vital signs of
their host, and not through the store."""

from __future__ import annotations

from typing import Final

import msgspec

from muster_protocol.types import NodeId, UInt

MEASURE_INTERVAL_S: Final = 10.0
FRESH_S: Final = 35.0
"""Older figures are dropped, because their server has ended or hangs."""


class Lag(msgspec.Struct, frozen=True):
    """How far a standby's replay is behind its primary."""

    bytes: UInt
    seconds: float


class DatabaseFigures(msgspec.Struct, frozen=True, kw_only=True):
    """Those of one server. Only a primary has the fields after `connections_max`."""

    is_primary: bool
    connections: UInt
    connections_max: UInt
    """Without those that are reserved for superusers."""
    size_bytes: UInt | None = None
    """Of all its databases."""
    lags: dict[str, Lag] = {}
    """By the host of each standby that streams."""
    archive_age_s: float | None = None
    """How long its oldest finished WAL segment has waited for the archive; None without one."""
    backup_wall: float | None = None
    """When the archive's newest base backup has ended."""
    promoted_wall: float | None = None
    """When its timeline began, as by a failover or a switchover."""


class RecentFigures:
    """The newest figures of each database, each with the id of its host."""

    def __init__(self) -> None:
        self._newest: dict[str, tuple[float, NodeId, DatabaseFigures]] = {}

    def add(self, name: str, host: NodeId, figures: DatabaseFigures, *, now: float) -> None:
        self._newest = {x: each for x, each in self._newest.items() if now - each[0] < FRESH_S}
        self._newest[name] = now, host, figures

    def current(self, now: float) -> dict[str, tuple[NodeId, DatabaseFigures]]:
        newest = self._newest.items()
        return {name: (host, each) for name, (at, host, each) in newest if now - at < FRESH_S}
