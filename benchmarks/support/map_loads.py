"""The functions of the benchmark `map`."""

from __future__ import annotations

import time


def tiny(number: int) -> int:
    return number * number


def second(number: int) -> int:
    """Use one second of CPU time, however many processes share the core."""
    until = time.thread_time() + 1.0
    while time.thread_time() < until:
        sum(range(10_000))
    return tiny(number)
