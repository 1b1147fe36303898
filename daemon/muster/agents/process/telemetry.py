"""Sets up OpenTelemetry in the processes that muster starts for the user's code, and flushes it."""

from __future__ import annotations

import importlib.util
import os
import sys
from typing import Final

from muster.client import _spans

EXPORTER_VARIABLE: Final = "OTEL_TRACES_EXPORTER"

FLUSH_TIMEOUT_S: Final = 2.0
"""A process that stops waits so long for its last export. A collector that is down must not hold up
a move or a rollout."""


def set_up_from_environment() -> None:
    """Do what `opentelemetry-instrument` does for a command, if the program's variables name an
    exporter, and there is no tracer provider yet. Call this before the user's code is imported,
    because `from ... import` would keep the originals of what the instrumentations replace."""
    if os.environ.get(EXPORTER_VARIABLE, "") in ("", "none") or _spans.are_recorded():
        return
    if all(map(importlib.util.find_spec, ("opentelemetry", "opentelemetry.distro"))):
        from opentelemetry.instrumentation import auto_instrumentation

        auto_instrumentation.initialize()  # it logs its errors, so the program runs in any case
    else:
        hint = "add opentelemetry-distro and an exporter to the program's packages"
        sys.stderr.write(f"warning: {EXPORTER_VARIABLE} has no effect: {hint}\n")
