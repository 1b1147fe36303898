"""Let daemons report problems sooner, because most rules must hold for minutes.

The hook makes the clock of the health rules run ten times as fast, and shortens four other times.
All else takes as long as always.
"""

from __future__ import annotations

import os
from pathlib import Path
from typing import Final

HOOK: Final = """
import sys
if "muster" in sys.orig_argv:  # and not in programs
    from muster.base.vitals import links, maintenance
    from muster.health.monitor import capacity
    from muster_protocol.health import alert_policy
    from muster_protocol.health.evaluation import HostEvaluator
    handle = HostEvaluator.handle
    HostEvaluator.handle = lambda *arguments, now, **more: handle(*arguments, now=now * 10, **more)
    maintenance.COMMAND_TIMEOUT_S *= 10  # or one missed reading would count as ten
    links.DECAY = 0.75
    capacity.SHORTAGE_MIN_S = 60.0
    alert_policy.ALERT_DELAY_S["stopped"] = 60.0
    alert_policy.CONFIRM_TIMEOUT_S = 120.0
"""


def fast_clock(directory: Path) -> tuple[str, ...]:
    """The beginning of a command line that loads the hook. `directory`: for its file."""
    (directory / "sitecustomize.py").write_text(HOOK)
    return ("env", f"PYTHONPATH={directory}:{os.environ.get('PYTHONPATH', '')}")
