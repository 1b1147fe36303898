"""The watchdog silences a primary before its key expires, but spares the failsafe mode."""

from __future__ import annotations

import pytest

from muster_protocol.programs.postgres.listing import Timing
from muster_protocol.programs.postgres.supervision import messages as m
from muster_protocol.programs.postgres.supervision.watchdog import Watchdog

TIMINGS = (
    Timing(ttl=20, loop_wait=2, retry_timeout=5),
    Timing(ttl=60, loop_wait=2, retry_timeout=25),
)


def renewed_at_0(timing: Timing) -> Watchdog:
    watchdog = Watchdog([])
    watchdog.start()
    watchdog.on_deadline(0)
    watchdog.handle(m.PatroniAsked(timing), 0)
    watchdog.handle(m.PatroniAnswered(), 0)
    return watchdog


@pytest.mark.parametrize("timing", TIMINGS)
def test_retries_do_not_let_a_primary_outlive_its_key(timing: Timing) -> None:
    watchdog = renewed_at_0(timing)
    for now in range(timing.loop_wait, timing.loop_wait + timing.retry_timeout + 1):
        watchdog.handle(m.PatroniAsked(timing), now)
    assert watchdog.timer_at < timing.ttl


@pytest.mark.parametrize("timing", [*TIMINGS, Timing(), Timing(20, 10, 5)])
def test_a_patroni_in_failsafe_mode_is_left_alone(timing: Timing) -> None:
    """Between two loops, it waits up to 2 s for the other servers."""
    watchdog = renewed_at_0(timing)
    for now in range(0, 600, timing.loop_wait + 2):
        assert now < watchdog.deadline
        watchdog.handle(m.PatroniAsked(timing), now)
