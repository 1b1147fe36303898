"""How the calls of one agent went in the last ten minutes, in bounded memory.

The times are counted in histogram buckets that grow by up to 10 %, so a median is at most 5 % off.
An agent's calls take similar times, and fill some ten buckets. Counts expire after ten minutes, two
minutes at a time.
"""

from __future__ import annotations

import math
from bisect import bisect_left
from collections import Counter, deque
from itertools import accumulate
from typing import Final

from muster_protocol.programs.exchange import CallStats
from muster_protocol.programs.targets import BUCKET_BOUNDS_S, bucket_of

SPAN_S: Final = 120.0
SPANS: Final = 5

Counts = Counter[tuple[int, bool]]
"""Calls by the bucket of their time, and by whether they have failed."""


class RecentCalls:
    """Counts the calls of one agent. `total`, `errors`: since the first one."""

    def __init__(self) -> None:
        self.total = 0
        self.errors = 0
        self._counts: Counts = Counter()
        self._spans: deque[tuple[float, Counts]] = deque()
        """The counts by spans of two minutes, with the number of the span in which they expire."""
        self._figures: CallStats | None = None
        """Cached, because each renewal of the worker asks for them."""
        self._figures_key = (0, 0.0)
        """The `total` and the span for which they hold."""

    def observe(self, seconds: float, *, has_failed: bool, now: float) -> None:
        """Count a call that has ended."""
        self.total += 1
        if has_failed:
            self.errors += 1
        expires = now // SPAN_S + SPANS
        if not self._spans or self._spans[-1][0] != expires:
            self._spans.append((expires, Counter()))
        call = bucket_of(seconds), has_failed
        self._counts[call] += 1
        self._spans[-1][1][call] += 1

    def figures(self, now: float) -> CallStats | None:
        """The calls of the last ten minutes; None if there were none."""
        span = now // SPAN_S
        if self._figures_key != (self.total, span):
            while self._spans and self._spans[0][0] <= span:
                _, expired = self._spans.popleft()
                self._counts -= expired
            self._figures = _figures(self._counts) if self._counts else None
            self._figures_key = (self.total, span)
        return self._figures


def _figures(counts: Counts) -> CallStats:
    keys = sorted(counts)
    ranks = [*accumulate(counts[key] for key in keys)]
    total = ranks[-1]

    def quantile_s(fraction: float) -> float:
        bucket, _ = keys[bisect_left(ranks, fraction * total)]
        return math.sqrt(BUCKET_BOUNDS_S[max(0, bucket - 1)] * BUCKET_BOUNDS_S[bucket])

    errors = sum(count for (_, has_failed), count in counts.items() if has_failed)
    histogram = {bucket: counts[bucket, False] + counts[bucket, True] for bucket, _ in keys}
    return CallStats(total, errors, quantile_s(0.5), quantile_s(0.99), histogram)
