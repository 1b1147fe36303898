"""The readings of the last day, in bounded memory.

Each vital sign has two ring buffers of means: 10 s each for the newest hour, and one minute each
for a day. That is 7 KiB for each vital sign, so 30 vital signs take 211 KiB. A step without a
reading holds NaN.
"""

from __future__ import annotations

import math
from array import array
from collections.abc import Iterator
from typing import Final

from muster_protocol.health.signs import Reading

DAY_S: Final = 86_400.0
HOUR_S: Final = 3_600.0
FINE_STEP_S: Final = 10.0
STEP_S: Final = 60.0


class Ring:
    """The mean of each step's values, for the newest `span_s`. `of_peaks`: the highest value
    instead. `of_sums`: their sum instead, and 0 for a step without any."""

    def __init__(
        self, span_s: float, *, step_s: float, of_peaks: bool = False, of_sums: bool = False
    ) -> None:
        self.step_s = step_s
        self._of_peaks = of_peaks
        self._of_sums = of_sums
        self._empty = 0.0 if of_sums else math.nan
        self._means = array("f", [self._empty]) * int(span_s / step_s)
        self._newest = -1
        """The number of the newest step, counted from time 0."""
        self._count = 0

    @property
    def bytes(self) -> int:
        return len(self._means) * self._means.itemsize

    @property
    def newest_at(self) -> float:
        """When the newest step began."""
        return self._newest * self.step_s

    def add(self, value: float, *, now: float) -> None:
        step = int(now / self.step_s)
        if step != self._newest:
            for skipped in range(max(self._newest + 1, step - len(self._means) + 1), step + 1):
                self._means[skipped % len(self._means)] = self._empty
            self._newest = step
            self._count = 0
        index = step % len(self._means)
        if self._of_sums:
            self._means[index] += value
            return
        before = self._means[index] if self._count else value
        self._count += 1
        mean = before + (value - before) / self._count
        self._means[index] = max(before, value) if self._of_peaks else mean

    def between(self, since: float, until: float) -> Iterator[tuple[float, float]]:
        """The time of each step's middle, and its mean."""
        first = max(int(since / self.step_s), self._newest - len(self._means) + 1, 0)
        for step in range(first, min(int(until / self.step_s), self._newest) + 1):
            mean = self._means[step % len(self._means)]
            if not math.isnan(mean):
                yield (step + 0.5) * self.step_s, mean

    def last(self, span_s: float, *, now: float) -> array[float]:
        """The means of all steps of this span up to now, NaN where there is none. For a whole day,
        this is much faster than `between`."""
        size = len(self._means)
        until = int(now / self.step_s) + 1
        first = until - min(int(span_s / self.step_s), size)
        stored_from = max(first, self._newest + 1 - size)
        stored_until = min(until, self._newest + 1)
        if stored_from >= stored_until:
            return array("f", [self._empty]) * (until - first)
        begin = stored_from % size
        end = (stored_until - 1) % size + 1
        means = self._means
        stored = means[begin:end] if begin < end else means[begin:] + means[:end]
        gap = array("f", [self._empty])
        return gap * (stored_from - first) + stored + gap * (until - stored_until)

    def is_past(self, now: float) -> bool:
        """Whether all its steps are too old."""
        return int(now / self.step_s) - self._newest >= len(self._means)


class Day:
    """The vital signs of one host in the last day."""

    def __init__(self) -> None:
        self._signs: dict[str, tuple[Ring, Ring]] = {}

    @property
    def bytes(self) -> int:
        return sum(ring.bytes for rings in self._signs.values() for ring in rings)

    @property
    def signs(self) -> tuple[str, ...]:
        return tuple(self._signs)

    def add(self, reading: Reading, *, now: float) -> None:
        """Add a reading. Times never go back."""
        if not reading.keys() <= self._signs.keys():
            self._update_rings(reading, now)
        for sign, value in reading.items():
            for ring in self._signs[sign]:
                ring.add(value, now=now)

    def between(self, sign: str, since: float, until: float) -> list[tuple[float, float]]:
        """The times and values of a vital sign, oldest first: every 10 s if all of it is from the
        last hour, or else every minute. Empty for an unknown vital sign."""
        if sign not in self._signs:
            return []
        fine, coarse = self._signs[sign]
        newest = coarse.newest_at
        return list((fine if since > newest - HOUR_S else coarse).between(since, until))

    def last(self, sign: str, span_s: float, *, now: float) -> array[float]:
        """The newest values. Empty for an unknown vital sign."""
        if sign not in self._signs:
            return array("f")
        fine, coarse = self._signs[sign]
        return (fine if span_s <= HOUR_S else coarse).last(span_s, now=now)

    def _update_rings(self, reading: Reading, now: float) -> None:
        """Forget disks and the like that are gone for a day, when new ones come."""
        for sign in [sign for sign, (_, day) in self._signs.items() if day.is_past(now)]:
            del self._signs[sign]
        for sign in reading:
            if sign not in self._signs:
                self._signs[sign] = (
                    Ring(HOUR_S, step_s=FINE_STEP_S),
                    Ring(DAY_S, step_s=STEP_S),
                )
