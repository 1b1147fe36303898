"""The figures of a host's programs go to the leader with the renewals of its worker."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

from muster.scheduler.host_metrics import HostMetrics
from muster_protocol.agents.recent_calls import RecentCalls
from muster_protocol.programs.exchange import (
    HostFacts,
    HostLoad,
    InstanceState,
    Phase,
    WorkerRenewal,
)
from testkit.fake_node import FakeNode


def test_a_start_after_a_failure_is_a_restart_and_counts_once() -> None:
    calls = RecentCalls()
    calls.observe(0.05, has_failed=True, now=1.0)
    node = FakeNode(recent_calls=lambda: {"web": calls}, clock=SimpleNamespace(now=lambda: 2.0))
    figures = HostMetrics(node, emit=[].append)

    def restarts(*states: InstanceState) -> int:
        renew = WorkerRenewal(1, "5" * 32, False, HostFacts("b"), HostLoad(), states)
        newest = figures.complete(renew).states[-1]
        assert newest.calls == calls.figures(2.0)
        return newest.restarts

    def copy(epoch: int, phase: Phase, code: int | None = None, **more: Any) -> InstanceState:
        return InstanceState("web", "0", epoch, phase, 1.0, code, **more)

    failed = copy(5, Phase.ENDED, 3)
    assert restarts(copy(5, Phase.RUNNING)) == 0
    assert restarts(failed) == 0
    assert restarts(failed, copy(8, Phase.STARTING)) == 1
    assert restarts(failed, copy(8, Phase.RUNNING)) == 1
    assert restarts(copy(8, Phase.ENDED, -15, was_asked_to_stop=True)) == 1
    assert restarts(copy(9, Phase.RUNNING)) == 1, "people have restarted it"
