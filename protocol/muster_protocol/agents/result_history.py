"""A summary of a variable's results for the status page, in a few kilobytes of its state."""

from __future__ import annotations

import itertools
from collections.abc import Iterable, Mapping
from typing import Any, Final

import msgspec
from msgspec.structs import replace

from muster_protocol.agents.search import Tried

POINTS_MAX: Final = 60
ROWS_MAX: Final = 10
LABEL_CHARS_MAX: Final = 60
"""For each part of a value. Together, a label has at most four times as many."""


class Point(msgspec.Struct, frozen=True, array_like=True):
    """The mean of `count` consecutive results. `wall`: when the last of them came."""

    wall: float
    count: int
    mean: float


class Row(msgspec.Struct, frozen=True, array_like=True):
    """One value, as a short text, with its results."""

    label: str
    weight: float
    mean: float


class History(msgspec.Struct, frozen=True, array_like=True):
    """`points`: all results, in the order of time. `rows`: the best values, the best one first.
    `weight`: that of all values together. `asked`: the number of all trials."""

    points: tuple[Point, ...] = ()
    rows: tuple[Row, ...] = ()
    weight: float = 0.0
    minimize: bool = False
    asked: int = 0

    @property
    def count(self) -> int:
        """The number of all results."""
        return sum(point.count for point in self.points)

    def added(self, new: Point) -> History:
        """Fill the last point up to the size of the first one. If there are too many, join them in
        pairs."""
        points = [*self.points, new]
        if len(points) > 2 and points[-2].count < points[0].count:
            points[-2:] = [_joined(points[-2:])]
        if len(points) > POINTS_MAX:
            points = [_joined(points[at : at + 2]) for at in range(0, len(points), 2)]
        return replace(self, points=tuple(points))

    def merged(self, other: History, before: History) -> History:
        """Add the results that the other side of a partition has got, as one point."""
        count = other.count - before.count
        history = replace(self, asked=self.asked + max(0, other.asked - before.asked))
        if count <= 0:
            return history
        wall = max(point.wall for point in (*self.points, *other.points))
        mean = (_sum(other.points) - _sum(before.points)) / count
        return history.added(Point(wall, count, mean))

    def showing(self, ranked: Iterable[Tried], weight: float, *, minimize: bool) -> History:
        """Replace the rows."""
        best = itertools.islice(ranked, ROWS_MAX)
        rows = tuple(Row(_label(tried.value), tried.weight, tried.mean) for tried in best)
        return replace(self, rows=rows, weight=weight, minimize=minimize)


def _sum(points: Iterable[Point]) -> float:
    return sum(point.count * point.mean for point in points)


def _joined(points: list[Point]) -> Point:
    count = sum(point.count for point in points)
    return Point(points[-1].wall, count, _sum(points) / count)


def _label(value: Any) -> str:
    if isinstance(value, Mapping):
        text = ", ".join(f"{name}: {_label(part)}" for name, part in value.items())
        return text[: 4 * LABEL_CHARS_MAX]
    text = f'"{value}"' if isinstance(value, str) else str(value)
    if len(text) <= LABEL_CHARS_MAX:
        return text
    half = LABEL_CHARS_MAX // 2  # the variants of a prompt often begin alike
    return f"{text[:half]}\u2026{text[-half:]}"
