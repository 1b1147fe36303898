"""Anomaly detection. A vital sign is compared with its own history: is the last hour unlike all
hours of the last weeks?

Three values describe an hour: the largest, the median and the smallest. Each has a range that it
kept to in all hours of the last weeks. If one of them leaves its range by more than a quarter of
the range's width, the sign is unusual. So a spike that comes each night is usual, and a load that
never rests is not, even if its height is.

A z-score, the usual way, expects noise around a constant mean. Vital signs are idle most of the
time, so it calls each busy hour unusual; benchmarks/detectors.py compares the two.

After an unusual hour, no other one is new for a day. In that time the ranges grow, so a new normal
state is reported once.
"""

from __future__ import annotations

from collections import deque
from typing import Final

import msgspec

from muster_protocol.health.signs import format_sign, sign_of
from muster_protocol.units import format_duration

STEP_S: Final = 300.0
STEPS: Final = 12
"""An hour is described by so many values, each the mean of `STEP_S`."""

HOURS_MIN: Final = 20
"""No hour is evaluated before so many hours have been seen."""

HOURS_MAX: Final = 14 * 24
"""What happened longer ago is forgotten: hosts get other work."""

RANGE_MARGIN: Final = 0.25
"""How far a value must leave its range, as a fraction of the range's width. On half of the series
of the benchmark, 0.1 doubles the false positives, and 0.5 misses more."""

QUIET_S: Final = 86_400.0


class Anomaly(msgspec.Struct, frozen=True):
    """An hour's value (`statistic`: "largest", "median" or "smallest") and the end of the range it
    left. `is_new`: the first such hour for a day."""

    statistic: str
    value: float
    bound: float
    is_new: bool

    def sentence(self, sign: str, node: str, days: float) -> str:
        """What is unusual, as a sentence. `days`: the length of the history."""
        text = TEXTS[self.statistic, self.value > self.bound].format(
            days=format_duration(days * 86_400.0),
            value=format_sign(sign, self.value),
            bound=format_sign(sign, self.bound),
        )
        return f"{node}: the {sign_of(sign).label} {text}"


TEXTS: Final = {
    ("largest", True): "is higher than ever in the last {days}: {value}, at most {bound} before",
    ("largest", False): "stays lower than in any hour of the last {days}: at most {value}, "
    "while each hour before reached {bound}",
    ("median", True): "is high for longer than in any hour of the last {days}: {value} for half an "
    "hour, at most {bound} before",
    ("median", False): "is low for longer than in any hour of the last {days}: {value} for half an "
    "hour, at least {bound} before",
    ("smallest", True): "does not go down as in each hour of the last {days}: at least {value}, "
    "while each hour before fell to {bound}",
    ("smallest", False): "is lower than ever in the last {days}: {value}, at least {bound} before",
}
"""The text for an unusual value, by the statistic that left its range, and whether the value is
above the range."""


STATISTICS: Final = ("largest", "median", "smallest")


class SignHistory:
    """The history of one vital sign. `least`: how far a value must leave its range at least, in the
    sign's unit. Otherwise each move of an idle host would count."""

    def __init__(self, *, least: float = 0.0) -> None:
        self._least = least
        self._step = -1
        self._sum = 0.0
        self._count = 0
        self._means: deque[float] = deque(maxlen=STEPS)
        self._hours: deque[tuple[float, ...]] = deque(maxlen=HOURS_MAX)
        """The largest, median and smallest value of each hour."""
        self._steps = 0
        self._anomaly_at = -QUIET_S

    @property
    def days(self) -> float:
        """The length of the history with which the last hour is compared."""
        return len(self._hours) / 24

    def observe(self, value: float, *, now: float) -> Anomaly | None:
        """Add a value. Every five minutes, this evaluates the last hour, and returns what is
        unusual about it."""
        step = int(now / STEP_S)
        anomaly = self._finish_step(now) if step != self._step and self._count else None
        self._step = step
        self._sum += value
        self._count += 1
        return anomaly

    def _finish_step(self, now: float) -> Anomaly | None:
        self._means.append(self._sum / self._count)
        self._sum = 0.0
        self._count = 0
        self._steps += 1
        if len(self._means) < STEPS:
            return None
        ordered = sorted(self._means)
        hour = (ordered[-1], ordered[STEPS // 2], ordered[0])
        anomaly = self._evaluate(hour, is_new=now - self._anomaly_at > QUIET_S)
        if self._steps % STEPS == 0:
            self._hours.append(hour)
        if anomaly is not None:
            self._anomaly_at = now
        return anomaly

    def _evaluate(self, hour: tuple[float, ...], *, is_new: bool) -> Anomaly | None:
        if self._steps <= HOURS_MIN * STEPS:
            return None
        histories = zip(*self._hours, strict=True)
        for statistic, value, history in zip(STATISTICS, hour, histories, strict=True):
            low = min(history)
            high = max(history)
            margin = max(RANGE_MARGIN * (high - low), self._least)
            if not low - margin <= value <= high + margin:
                return Anomaly(statistic, value, high if value > high else low, is_new)
        return None
