"""Time for the blocking client, in tests that need both a reply and a short timeout."""

from __future__ import annotations

import time
from collections.abc import Callable
from types import SimpleNamespace

import pytest

from muster.client import blocking_base


def hold_time(monkeypatch: pytest.MonkeyPatch, until: Callable[[], object] = lambda: False) -> None:
    """Until the condition holds, only the client's own pauses move its clock, and they end at once.
    So a fake daemon is never late, however busy the machine is."""
    began = time.monotonic()
    pauses_s: list[float] = []

    def monotonic() -> float:
        return (time.monotonic() if until() else began) + sum(pauses_s)

    clock = SimpleNamespace(monotonic=monotonic, sleep=pauses_s.append)
    monkeypatch.setattr(blocking_base, "time", clock)
