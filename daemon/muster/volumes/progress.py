"""Keeps heartbeats going during a call that blocks, such as a sync."""

from __future__ import annotations

from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor, wait
from typing import Final, TypeVar

PROGRESS_MAX_S: Final = 120
"""A call counts as progress for so long. After that, the disk is probably dead."""

T = TypeVar("T")


def with_progress(work: Callable[[], T], on_progress: Callable[[], None]) -> T:
    """Do the work in a thread, and call `on_progress` once a second meanwhile."""
    with ThreadPoolExecutor(1) as pool:
        result = pool.submit(work)
        for _ in range(PROGRESS_MAX_S):
            if wait([result], timeout=1).done:
                break
            on_progress()
        return result.result()
