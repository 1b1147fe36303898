"""The tables of a comparison, as Markdown."""

from __future__ import annotations

import statistics
from collections.abc import Mapping, Sequence
from typing import Literal

import msgspec

from support.drivers.serving import Turn

Results = Mapping[str, Mapping[str, Sequence[Turn]]]
"""The turns of all rounds, by cell and side. Today's code is the side "muster"."""

Figure = Literal["rate", "latency_ms", "cpu_us", "p99_ms", "max_ms"]


class Headline(msgspec.Struct, frozen=True):
    """A row of the last table: a figure of muster in `cell`, divided by that of `side`. That one
    is from `other_cell`, and is `other_figure`, if these are given."""

    title: str
    cell: str
    side: str
    figure: Figure = "rate"
    other_cell: str = ""
    other_figure: Figure | None = None


def table(head: Sequence[str], rows: Sequence[Sequence[str]], *, text_columns: int = 1) -> str:
    """A table and an empty line. The columns after `text_columns` are aligned to the right."""
    rule = ["---"] * text_columns + ["---:"] * (len(head) - text_columns)
    return "".join(f"| {' | '.join(row)} |\n" for row in (head, rule, *rows))


def ratio(
    ours: Sequence[Turn], theirs: Sequence[Turn], figure: Figure, other: Figure | None = None
) -> str:
    """The median of the rounds' ratios, and their range. Empty without that figure."""
    pairs = [
        (getattr(a, figure), getattr(b, other or figure)) for a, b in zip(ours, theirs, strict=True)
    ]
    if not all(a and b for a, b in pairs):
        return ""
    ratios = [a / b for a, b in pairs]
    return f"{statistics.median(ratios):.2f} ({min(ratios):.2f} to {max(ratios):.2f})"


def cell_table(
    sides: Mapping[str, Sequence[Turn]], *, has_roles: bool, has_p99: bool = False
) -> str:
    """The medians of each side in one cell, and muster's figures divided by them."""
    head = ["side", "per second", "latency, ms", "CPU, µs"]
    head += ["muster ÷ side: rate", "latency", "CPU"]
    if has_p99:
        head.append("p99, ms")
    figures: tuple[Figure, ...] = ("rate", "latency_ms", "cpu_us")
    rows = []
    for side, turns in sides.items():
        rate, latency_ms, cpu_us = (
            statistics.median(getattr(turn, figure) for turn in turns) for figure in figures
        )
        per_second = f"{rate:,.0f}" if rate >= 10 else f"{rate:.2g}"
        row = [side, per_second, f"{latency_ms:.2f}" if latency_ms else "", f"{cpu_us:,.0f}"]
        row += ["" if side == "muster" else ratio(sides["muster"], turns, each) for each in figures]
        if has_p99:
            row.append(f"{statistics.median(turn.p99_ms for turn in turns):.2f}")
        rows.append([*row, _roles(turns)] if has_roles else row)
    return table([*head, "CPU by role, µs"] if has_roles else head, rows)


def _roles(turns: Sequence[Turn]) -> str:
    roles = sorted({role for turn in turns for role in turn.cpu_us_by_role})
    return ", ".join(
        f"{role} {statistics.median(turn.cpu_us_by_role.get(role, 0) for turn in turns):,.0f}"
        for role in roles
    )


def headline_table(headlines: Sequence[Headline], results: Results) -> str:
    """The headlines whose cells and sides have run. Empty if there are none."""
    rows = []
    for each in headlines:
        ours = results.get(each.cell, {}).get("muster")
        theirs = results.get(each.other_cell or each.cell, {}).get(each.side)
        if ours and theirs:
            rows.append([each.title, ratio(ours, theirs, each.figure, each.other_figure)])
    return table(["ratio", "median (range)"], rows) if rows else ""
