"""Measures this server, and passes its figures to the daemon, for the metrics and the page."""

from __future__ import annotations

import contextlib
import math
import time
from collections.abc import Callable
from typing import Final

import msgspec
from msgspec.structs import replace

from muster.client.blocking import Client
from muster.postgres.server.keys import REQUEST_TIMEOUT_S
from muster.postgres.server.patroni import has_files_of_primary, is_ready
from muster.postgres.server.place import PSQL, Place, log, run_tool
from muster.postgres.server.repairs import SESSION, USABLE_CONNECTIONS, run_sql
from muster_protocol.errors import MusterError
from muster_protocol.health.database_figures import MEASURE_INTERVAL_S, DatabaseFigures
from muster_protocol.programs.postgres.archives import ArchiveReport

POLL_INTERVAL_S: Final = 0.5
"""A primary that stops withdraws its figures within this time, before its successor has any."""

SIZE_INTERVAL_S: Final = 60.0
"""PostgreSQL visits each file for that."""

SIZE_TIMEOUT_S: Final = 20.0

SIZE: Final = "SELECT sum(pg_database_size(oid)) FROM pg_database"

FIGURES: Final = f"""
SELECT json_build_object(
    'is_primary', NOT pg_is_in_recovery(),
    'connections', (
        SELECT count(*) FROM pg_stat_activity
        WHERE backend_type = 'client backend' AND pid <> pg_backend_pid()
    ),
    'connections_max', {USABLE_CONNECTIONS},
    'lags', CASE WHEN pg_is_in_recovery() THEN '{{}}' ELSE (
        SELECT coalesce(json_object_agg(application_name, json_build_object(
            'bytes', greatest(pg_current_wal_lsn() - replay_lsn, 0),
            'seconds', coalesce(extract(epoch FROM replay_lag), 0)
        )), '{{}}')
        FROM pg_stat_replication WHERE usename = 'replicator' AND replay_lsn IS NOT NULL
    ) END
)
"""  # noqa: S608 (constants)


class Figures:
    """Runs in a thread of its own, so that a slow measurement delays no check."""

    def __init__(self, place: Place, archive: Callable[[], ArchiveReport | None]) -> None:
        """`archive` returns None without one."""
        self._place = place
        self._archive = archive
        self._size_bytes: int | None = None
        self._sized_at = -math.inf
        self._measure_at = time.monotonic() + MEASURE_INTERVAL_S
        self._sent: DatabaseFigures | None = None

    def run(self) -> None:
        client = Client(timeout_s=REQUEST_TIMEOUT_S)
        failures = 0
        while True:
            time.sleep(POLL_INTERVAL_S)  # a poll of this server's role
            try:
                if figures := self.due(time.monotonic()):
                    client.call("patroni.figures", name=self._place.name, figures=figures)
                    failures = 0
            except (MusterError, OSError, msgspec.DecodeError) as error:
                failures += 1
                if failures == 3:  # one or two belong to any restart
                    log(f"the metrics of this server are missing: {error}")

    def due(self, now: float) -> DatabaseFigures | None:
        """The figures to send now. Errors: MusterError, OSError, DecodeError."""
        if self._sent and self._sent.is_primary and not has_files_of_primary(self._place):
            limit = self._sent.connections_max
            self._sent = DatabaseFigures(is_primary=False, connections=0, connections_max=limit)
            return self._sent
        if now < self._measure_at:
            return None
        self._measure_at = now + MEASURE_INTERVAL_S
        if not is_ready(self._place):
            return None
        self._sent = self._measure()
        return self._sent

    def _measure(self) -> DatabaseFigures:
        figures = msgspec.json.decode(run_sql(FIGURES), type=DatabaseFigures)
        if not figures.is_primary:
            return figures
        archive = self._archive()
        timelines = sorted(self._place.data.glob("pg_wal/*.history"))
        return replace(
            figures,
            size_bytes=self._size(),
            archive_age_s=None if archive is None else self._place.archive_age_s(time.time()),
            backup_wall=(archive and archive.backup_at) or None,
            promoted_wall=timelines[-1].stat().st_mtime if timelines else None,
        )

    def _size(self) -> int | None:
        """The last known one, because the other figures matter most while the disk is slow."""
        if time.monotonic() >= self._sized_at + SIZE_INTERVAL_S:
            self._sized_at = time.monotonic()
            with contextlib.suppress(MusterError):
                text = run_tool(*PSQL, text=SIZE, timeout_s=SIZE_TIMEOUT_S, variables=SESSION)
                self._size_bytes = int(text)
        return self._size_bytes
