"""HTML and SVG from Python. Text is escaped unless `tag` made it, so that no view can forget it.
`tag` replaces characters that could turn the words around them, as a terminal does."""

from __future__ import annotations

from collections.abc import Sequence
from html import escape
from typing import Final

from muster.control.cli.render import clean

WIDTH: Final = 100
HEIGHT: Final = 30


class Html(str):
    """Text that is HTML already."""

    __slots__ = ()


def tag(name: str, *inside: str, **attributes: object) -> Html:
    """An element. In the names of attributes, `_` stands for `-`, and one at the end is dropped."""
    given = "".join(
        f' {key.rstrip("_").replace("_", "-")}="{escape(clean(str(value)))}"'
        for key, value in attributes.items()
        if value != ""
    )
    return Html(f"<{name}{given}>{join(*inside)}</{name}>")


def join(*parts: str) -> Html:
    """Join parts, and escape those that are not HTML yet."""
    return Html("".join(part if isinstance(part, Html) else escape(clean(part)) for part in parts))


def bar(fraction: float, limit: float | None, tone: str) -> Html:
    """How full a disk or the like is, with a mark where a warning begins. Screen readers skip it,
    because the text beside it has the same value."""
    parts = [tag("rect", width=f"{min(max(fraction, 0), 1) * WIDTH:.0f}", height=8, class_=tone)]
    if limit is not None:
        parts.append(tag("path", d=f"M{limit * WIDTH:.0f} 0v8", class_="limit"))
    return tag("svg", *parts, viewBox=f"0 0 {WIDTH} 8", class_="bar", preserveAspectRatio="none",
               aria_hidden="true")  # fmt: skip


def plot(values: Sequence[float | None], limit: float | None, name: str) -> Html:
    """Values from 0 to 1 over time, with a line where a warning begins."""
    parts = [tag("path", d=_line(values), class_="line")]
    if limit is not None:
        parts.append(tag("path", d=f"M0 {(1 - limit) * HEIGHT:.0f}h{WIDTH}", class_="limit"))
    return _framed(parts, name)


def columns(
    heights: Sequence[float], marks: Sequence[tuple[float, str]], name: str, unknown: float
) -> Html:
    """A column from 0 to 1 for each equal part of a time. `marks`: moments from 0 to 1, each with
    its class. `unknown`: the time up to this moment is greyed out."""
    width = WIDTH / len(heights)
    tops = "".join(f"V{(1 - each) * HEIGHT:.1f}h{width:.3f}" for each in heights)
    lines = (tag("path", d=f"M{at * WIDTH:.1f} 0v{HEIGHT}", class_=kind) for at, kind in marks)
    grey = tag("rect", width=f"{unknown * WIDTH:.1f}", height=HEIGHT, class_="unknown")
    filled = tag("path", d=f"M0 {HEIGHT}{tops}V{HEIGHT}", class_="columns")
    return _framed([grey, filled, *lines], name)


def _framed(parts: Sequence[Html], name: str) -> Html:
    return tag("svg", *parts, viewBox=f"0 0 {WIDTH} {HEIGHT}", class_="plot", role="img",
               preserveAspectRatio="none", aria_label=name)  # fmt: skip


def _line(values: Sequence[float | None]) -> str:
    """A path with a gap for each value that was not read. A value between gaps is a dot."""
    steps = []
    pen = "M{}h0"
    for index, value in enumerate(values):
        if value is None:
            pen = "M{}h0"
            continue
        x = index * WIDTH / max(len(values) - 1, 1)
        y = (1 - min(max(value, 0), 1)) * HEIGHT
        steps.append(pen.format(f"{round(x, 1):g} {round(y, 1):g}"))
        pen = "L{}"
    return "".join(steps)
