"""Keeps heartbeats going during a call that blocks, such as a sync."""

from __future__ import annotations

import contextlib
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor, wait
from pathlib import Path
from typing import Final, TypeVar

from muster.volumes.messages import HEARTBEAT_INTERVAL_S, Report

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


@contextlib.contextmanager
def reporting_traffic(on_report: Callable[[Report], None]) -> Iterator[None]:
    """Report each second how much this process has written and read in this block."""
    began = _traffic()
    has_ended = threading.Event()

    def repeat() -> None:
        while not has_ended.wait(HEARTBEAT_INTERVAL_S):
            written, read = (now - then for now, then in zip(_traffic(), began, strict=True))
            on_report(Report(is_busy=True, size_bytes=written, read_bytes=read))

    with ThreadPoolExecutor(1) as pool:
        repeating = pool.submit(repeat)
        try:
            yield
        finally:
            has_ended.set()
        repeating.result()


def _traffic() -> tuple[int, int]:
    """The bytes that this process has written and read. Some kernels do not count them."""
    path = Path("/proc/self/io")
    words = path.read_text().split() if path.exists() else []
    counts = dict(zip(words[::2], words[1::2], strict=True))
    return int(counts.get("wchar:", 0)), int(counts.get("rchar:", 0))
