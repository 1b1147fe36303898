"""A node reports suspensions of its host and steps of its wall clock."""

from __future__ import annotations

from typing import cast

from muster.base.world import Clock
from muster.node.periodic import TimeWatch


class Times:
    """Three clocks, set by the test."""

    def __init__(self) -> None:
        self.monotonic, self.since_1970, self.since_boot = 100.0, 1_700_000_000.0, 500.0

    def now(self) -> float:
        return self.monotonic

    def wall(self) -> float:
        return self.since_1970

    def boot(self) -> float:
        return self.since_boot

    def passes(self, seconds: float, *, unseen: bool = False) -> None:
        self.monotonic += 0.0 if unseen else seconds
        self.since_1970 += seconds
        self.since_boot += seconds


def watched() -> tuple[Times, TimeWatch]:
    times = Times()
    return times, TimeWatch(cast(Clock, times))


def test_time_that_passes_is_nothing_to_report() -> None:
    times, watch = watched()
    for _ in range(100):
        times.passes(1.001)
        assert watch.check() == ()


def test_a_suspended_host_is_reported_once_and_its_wall_clock_did_not_step() -> None:
    times, watch = watched()
    times.passes(3_600.0, unseen=True)
    (notice,) = watch.check()
    assert (notice.event, notice.fields) == ("host.suspended", {"seconds": 3600.0})
    assert watch.check() == ()


def test_a_step_of_the_wall_clock_is_reported_once_in_either_direction() -> None:
    times, watch = watched()
    for step_s in (3_600.0, -3_600.0):
        times.since_1970 += step_s
        (notice,) = watch.check()
        assert (notice.event, notice.fields) == ("clock.stepped", {"seconds": step_s})
        assert watch.check() == ()


def test_a_pause_of_the_process_is_neither() -> None:
    """SIGSTOP: all three clocks go on."""
    times, watch = watched()
    times.passes(60.0)
    assert watch.check() == ()
