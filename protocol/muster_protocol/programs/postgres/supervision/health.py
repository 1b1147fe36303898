"""Judges a server by new connections. Patroni keeps its own sessions open, so it takes a server
that admits nobody for a healthy one."""

from __future__ import annotations

from typing import Final

from msgspec.structs import replace

from muster_protocol.programs.postgres.generations import Report
from muster_protocol.programs.postgres.supervision import messages as m
from muster_protocol.programs.postgres.supervision.standstill import Standstill

KILLED: Final = "its postmaster answered no new connection, so it was killed"

CHECK_INTERVAL_S: Final = 5.0
"""From the end of one check to the next. Only an attempt reveals a changed firewall."""

FAILURES_MIN: Final = 2
"""One check may meet a restart."""

HANGS_MIN: Final = 4
"""This takes as long as the failover of a dead host. It counts checks and not seconds, because a
paused host lets time pass without any."""


class Health:
    """The results of the checks."""

    def __init__(self) -> None:
        self.standstill = Standstill()
        self._closed_ports: dict[str, int] = {}
        self._admission = m.Admission(outcome="down")
        """The newest one, apart from a single one that has met an attempt to start."""
        self._was_starting = False
        self._downs = 0
        self._refusals = 0
        self._hangs = 0
        """These three count the newest checks in a row."""
        self.was_killed = False
        """It hung, and has not started again."""

    @property
    def interval_s(self) -> float:
        """Until the next check. One that finds a hang has waited for seconds itself."""
        return 0.0 if self._hangs else CHECK_INTERVAL_S

    @property
    def refuses_all(self) -> bool:
        return self._refusals >= FAILURES_MIN and self._admission.outcome == "refuses-all"

    @property
    def is_silent(self) -> bool:
        return self._hangs >= FAILURES_MIN

    @property
    def hangs(self) -> bool:
        return self._hangs >= HANGS_MIN

    def on_check(self, checked: m.Checked, now: float) -> None:
        self._closed_ports = checked.closed_ports
        outcome = checked.admission.outcome
        is_refusal = outcome in ("refuses-one", "refuses-all", "hangs")
        self._refusals = self._refusals + 1 if is_refusal else 0
        self._hangs = self._hangs + 1 if outcome == "hangs" else 0
        if outcome != "starting" or self._was_starting:
            self._admission = checked.admission
            self._downs = self._downs + 1 if outcome == "down" else 0
        self._was_starting = outcome == "starting"
        self.was_killed &= outcome in ("down", "hangs")
        self.standstill.on_check(checked.replication, now)

    def on_end(self) -> None:
        """The checks were about processes that are gone."""
        self._downs = self._refusals = self._hangs = 0
        self._closed_ports = {}
        self.standstill.error = ""
        self.standstill.reset()

    def added_to(self, report: Report) -> Report:
        report = replace(report, closed_ports=self._closed_ports)
        note = self._admission.error
        if self.was_killed and not report.is_serving:
            return replace(report, note=KILLED)
        if self._refusals >= FAILURES_MIN:
            is_one = self._admission.outcome == "refuses-one"
            return replace(report, fault="refuses-one" if is_one else "refuses-all", note=note)
        if self._downs >= FAILURES_MIN and note and not report.is_serving:
            return replace(report, fault="cannot-start", note=note)
        if self.standstill.error and report.role != "primary":
            return replace(report, fault="cannot-stream", note=self.standstill.error)
        return report
