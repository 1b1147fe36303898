"""How long work waits that visits all programs or all instances.

A renewal describes all instances of a host, and a decision of the leader reads all records. If each
change caused one, a burst of N changes would cost N times N. So after such work, the next changes
wait for a time that grows with its size, and are then handled together. That bounds its part of a
core, whatever the size of the cluster. A change after a quiet time does not wait.
"""

from __future__ import annotations

from typing import Final

UNPACED_MAX: Final = 20
"""Work on so few items costs little more than its messages, and never waits."""

RENEWAL_PAUSE_S: Final = 0.001
"""For each instance and check. All processes together need a twentieth of this for one."""

DECISION_PAUSE_S: Final = 0.0003
"""For each program. A decision needs about a thirtieth of this for one."""

PAUSE_MAX_S: Final = 0.25
"""The leader decides this often anyway, and a failover must not wait for longer."""


def pause_s(items: int, *, each_s: float) -> float:
    """How long changes wait after work on so many items."""
    return min(PAUSE_MAX_S, max(0, items - UNPACED_MAX) * each_s)
