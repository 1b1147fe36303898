"""A simulation never reports "ok" for a run with a failure."""

from __future__ import annotations

from typing import Any

import pytest

from muster.store import quorum as partition
from muster.store.component import ConsistencyManager
from muster_protocol.errors import Refused
from muster_simulator import simulation as simulation_module
from muster_simulator.checkers.history import Verdict
from muster_simulator.checkers.verdict import HistoryResult
from muster_simulator.simulation import Simulation, SimulationPlan, SimulationReport

PLAN = SimulationPlan(seed="1", nodes=3, for_s=10.0)


def run() -> SimulationReport:
    return Simulation(PLAN).run()


@pytest.mark.slow
def test_a_cluster_that_refuses_everything(monkeypatch: pytest.MonkeyPatch) -> None:
    async def refuse(*_: Any, **__: Any) -> None:
        raise Refused("not-quorate", "no")

    monkeypatch.setattr(ConsistencyManager, "submit", refuse)
    report = run()
    assert (report.verdict, report.checker) == ("violated", "liveness")
    assert report.what == "n1 does not answer a write and a read"


def test_a_component_that_fails_and_is_restarted(monkeypatch: pytest.MonkeyPatch) -> None:
    def fail(*_: Any) -> None:
        raise AssertionError("planted")

    monkeypatch.setattr(partition, "EvidenceSeen", fail)
    report = run()
    assert report.verdict == "violated", report
    assert "partition" in report.what
    assert "planted" in report.what


@pytest.mark.slow
def test_a_history_that_nobody_could_check(monkeypatch: pytest.MonkeyPatch) -> None:
    given_up = HistoryResult(Verdict.UNKNOWN, why_unknown="the search was given up")
    monkeypatch.setattr(simulation_module, "check_history", lambda _: given_up)
    report = run()
    assert (report.verdict, report.what) == ("undecided", "the search was given up")
