"""Wait for a condition, or fail the test."""

from __future__ import annotations

import time
from collections.abc import Callable
from typing import Final, TypeVar

T = TypeVar("T")

TIMEOUT_S: Final = 180.0
"""This only ends a test that hangs. A test of a promised time states that time itself."""

FIRST_PAUSE_S: Final = 0.05
PAUSE_SHARE: Final = 3
"""A poll that runs a command takes CPU time from the hosts. So the pause after it is this many
times as long as the poll, up to `PAUSE_MAX_S`."""
PAUSE_MAX_S: Final = 1.0


class Failed(AssertionError):
    """A command has failed, or a condition has not become true."""


def until(condition: Callable[[], T | None], what: str, within_s: float = TIMEOUT_S) -> T:
    """The first true value of `condition`. `what` describes the failure. Errors: Failed."""
    deadline = time.monotonic() + within_s
    while True:
        began = time.monotonic()
        if value := condition():
            return value
        if began > deadline:
            raise Failed(f"after {within_s:g} s, {what}")
        time.sleep(min(FIRST_PAUSE_S + PAUSE_SHARE * (time.monotonic() - began), PAUSE_MAX_S))
