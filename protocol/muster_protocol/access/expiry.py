"""Decides which tokens get a warning that they expire.

A token gets one if clients still use it near its end. Both "still" and "near" are measured by a
third of its lifetime. So a token that was made for one short job expires without a warning, while
a token of 90 days counts as in use even if a job needs it only every few weeks.

The warning outlasts the token, because its end would otherwise read as good news.
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from typing import Final

from muster_protocol.access.table import AccessTable, Entry

NOTICE_S_MAX: Final = 10 * 86_400.0
"""The longest notice before a token expires."""

NOTICE_S_MIN: Final = 60.0
"""A shorter warning might end before all members have it."""

WARNINGS_MAX: Final = 16
"""A node reports at most 64 problems, and tokens must not crowd out the others."""


def expiring(table: AccessTable, used: Mapping[bytes, float], *, wall: float) -> list[Entry]:
    """The tokens in use that expire soon, or have expired. `used`: the wall time at which a client
    last presented each token, by its digest."""
    tokens = []
    for entry in table.entries:
        if entry.expires is not None:
            period_s = max((entry.expires - entry.wall) / 3, NOTICE_S_MIN)
            is_in_use = wall - used.get(entry.digest, -math.inf) <= period_s
            if is_in_use and entry.expires - wall <= min(period_s, NOTICE_S_MAX):
                tokens.append(entry)
    return sorted(tokens, key=lambda entry: entry.has_expired(wall))[:WARNINGS_MAX]
