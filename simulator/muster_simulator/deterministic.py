"""Run trio deterministically: the same seed gives the same run.

Trio shuffles the tasks of each scheduler turn, so that nobody depends on their order. It takes this
order from a random generator of its own, and from an unordered set unless a private switch is set.
Trio provides both controls for such runs (its Hypothesis plugin uses them). Only this module
touches them, and `tests/unit/simulator/test_deterministic.py` notices if a new trio removes them.
"""

from __future__ import annotations

import contextlib
from collections.abc import Awaitable, Callable, Iterator
from typing import TypeVar

import trio
import trio.testing
from trio._core import _run

from muster.base.world import SeededEntropy

T = TypeVar("T")


def run_seeded(work: Callable[[], Awaitable[T]], *, seed: str) -> T:
    """Run `work` on virtual time, which jumps to the next deadline whenever all tasks wait.

    Virtual time begins at 0.0. Only one such run may be active in a process. It raises the
    exceptions of `work`.
    """
    with seeded_scheduler(seed):
        return trio.run(work, clock=trio.testing.MockClock(autojump_threshold=0))


@contextlib.contextmanager
def seeded_scheduler(seed: str) -> Iterator[None]:
    """During a block, trio takes the order of its tasks from this seed."""
    scheduler = vars(_run)
    private = {
        "_ALLOW_DETERMINISTIC_SCHEDULING": True,
        "_r": SeededEntropy(seed).stream("scheduler"),
    }
    before = {name: scheduler[name] for name in private}
    scheduler.update(private)
    try:
        yield
    finally:
        scheduler.update(before)
