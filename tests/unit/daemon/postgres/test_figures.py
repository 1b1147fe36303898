"""A server reports its figures for the metrics."""

import time

from muster.postgres.server import figures
from muster_protocol.health.database_figures import MEASURE_INTERVAL_S, DatabaseFigures


def test_a_primary_that_stops_withdraws_its_figures_at_once(monkeypatch) -> None:
    """During a switchover, it cannot be measured, and the metrics would show two primaries."""
    as_primary = DatabaseFigures(is_primary=True, connections=4, connections_max=97, size_bytes=9)
    server = {"runs": True}
    for check in ("is_ready", "has_files_of_primary"):
        monkeypatch.setattr(figures, check, lambda _: server["runs"])
    monkeypatch.setattr(figures.Figures, "_measure", lambda _: as_primary)
    source = figures.Figures(place=None, archive=lambda: None)
    now = time.monotonic() + MEASURE_INTERVAL_S
    assert [source.due(now), source.due(now + 1)] == [as_primary, None]

    server["runs"] = False
    withdrawn = DatabaseFigures(is_primary=False, connections=0, connections_max=97)
    assert [source.due(now + 2), source.due(now + MEASURE_INTERVAL_S)] == [withdrawn, None]
