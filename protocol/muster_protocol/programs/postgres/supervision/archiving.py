"""Decides when a server checks its repository and takes a base backup, and what it reports."""

from __future__ import annotations

import math
from typing import Final

from msgspec import Struct
from msgspec.structs import replace

from muster_protocol.programs.postgres.archives import DAY_S, Archive, ArchiveReport, Span
from muster_protocol.programs.postgres.coverage import SEGMENT_BYTES, Backup, Coverage

CHECK_INTERVAL_S: Final = 150.0
"""A fault is a problem within five minutes, and S3 charges for each listing."""

RETRY_INTERVAL_S: Final = 10.0
FAILURES_MIN: Final = 2
"""One check may meet a restart."""

BACKUP_RETRY_INTERVAL_S: Final = 600.0
BACKUP_PAUSE_S: Final = 30.0
"""After a failed backup, and after a complete one. A new request waits for neither."""

LOSS_SHOWN_S: Final = 3_600.0

SPANS_MAX: Final = 20
"""They are stored with each report."""

QUEUE_MIN: Final = 4


def queue_limit(free_bytes: int, waiting: int) -> int:
    """How many segments may wait for the repository. Beyond that, the oldest is dropped, because a
    full disk would stop all commits. `waiting`: their present number."""
    return max((free_bytes // SEGMENT_BYTES + waiting) // 4, QUEUE_MIN)


class Role(Struct, frozen=True):
    """`timeline`: 0 on a standby. `is_stuck`: its WAL waits, and does not get through."""

    timeline: int = 0
    is_on: bool = False
    is_stuck: bool = False


class Archiving:
    """The state of one server for one `Archive`."""

    def __init__(self, archive: Archive) -> None:
        self.archive = archive
        self.report = ArchiveReport(request=archive.request)
        self.coverage = Coverage()
        self._role = Role()
        self._check_at = -math.inf
        self._failures = 0
        self._has_checked = False
        """In this timeline. Until then, a failover explains any missing segments."""
        self._lost_at = -math.inf
        self._backup_after = -math.inf
        self._backup_error = ""

    def needs_check(self, role: Role, now: float) -> bool:
        if (role.timeline, role.is_on) != (self._role.timeline, self._role.is_on):
            self._has_checked = False
            self._backup_error = ""
            self.coverage = Coverage()
            self.report = ArchiveReport(
                request=self.archive.request,
                error=self.report.error,
                is_off=bool(role.timeline) and not role.is_on,
                is_backing_up=self.report.is_backing_up,
            )
        is_changed, self._role = role != self._role, role
        return is_changed or now >= self._check_at

    def on_repair(self, now: float) -> None:
        """Missing segments were found on this server."""
        if self._has_checked:
            self._lost_at = now

    def on_check(self, coverage: Coverage, now: float, *, wall: float) -> None:
        self._check_at = now + CHECK_INTERVAL_S
        self._failures = 0
        self._has_checked = True
        self.coverage = coverage
        newest = coverage.backups[-1] if coverage.backups else None
        self.report = replace(
            self.report,
            error="",
            backup_error=self._backup_error or (self._fault_of(newest, wall) if newest else ""),
            gap=next(iter(coverage.recent_gaps), ""),
            has_lost_wal=now < self._lost_at + LOSS_SHOWN_S,
            backup_at=newest.ended if newest else 0.0,
            is_request_done=bool(newest and newest.notes.archive.request == self.archive.request),
        )

    def _fault_of(self, newest: Backup, wall: float) -> str:
        if newest.has_damaged_pages:
            return "it has found pages with wrong checksums; see pg_amcheck"
        is_overdue = wall - newest.ended > max(3 * self.archive.interval_s, DAY_S)
        return "it does not end" if is_overdue and self.report.is_backing_up else ""

    def on_failure(self, error: str, now: float) -> None:
        self._check_at = now + RETRY_INTERVAL_S
        self._failures += 1
        if self._failures >= FAILURES_MIN:
            self.report = replace(self.report, error=error)

    def on_obstacle(self, reason: str) -> None:
        """After a check: the repository is whole, but these servers would refuse each restore."""
        self.report = replace(self.report, spans=(), backup_error=reason)

    def on_spans(self, spans: list[Span] | None) -> None:
        newest = spans and sorted(spans, key=lambda each: each.since)[-SPANS_MAX:]
        self.report = replace(self.report, spans=None if newest is None else tuple(newest))

    def begin_backup(self, now: float, *, wall: float) -> str:
        """The type of the backup to begin now, or "". It would fail without its WAL."""
        is_fit = self._role.is_on and not self._role.is_stuck and not self._failures
        is_free = not self.report.is_backing_up and now >= self._backup_after
        if not (is_fit and is_free and self._has_checked):
            return ""
        if kind := self.coverage.next_backup(self.archive, wall=wall):
            self.report = replace(self.report, is_backing_up=True)
        return kind

    def on_backup(self, error: str, now: float) -> None:
        """A check has to follow before the next decision."""
        self._check_at = now
        is_failure = bool(error and self._role.timeline)  # a former primary's does not count
        self._backup_after = now + (BACKUP_RETRY_INTERVAL_S if is_failure else BACKUP_PAUSE_S)
        self._backup_error = error if is_failure else ""
        self.report = replace(self.report, is_backing_up=False, backup_error=self._backup_error)
