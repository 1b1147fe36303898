"""The results of variables: a small plot of each in the overview, and details on its own page."""

from __future__ import annotations

from muster.health.page.markup import Html, bar, join, plot, tag
from muster.health.page.widgets import clock, dim, program_link, records, section
from muster_protocol.control.variables import ValueRow, VariableRow, VariablesResult
from muster_protocol.control.visibility import HIDDEN


def variable_table(result: VariablesResult | None) -> Html:
    """Nothing if the viewer sees no variables."""
    if result is None or not result.variables:
        return join()
    rows = [
        [
            join(program_link(row.name), row.instance and f"/{row.instance}"),
            f"{_count(row):,}",
            row.values[0].label if row.values and row.values[0].label != HIDDEN else "",
            _figure(row.values[0].mean) if row.values else "",
            "yes" if row.is_pinned else "",
            join(_plot(row), tag("small", " to ".join(map(_figure, _ends(row)))))
            if row.points
            else "",
        ]
        for row in result.variables
    ]
    headings = ["Variable", "Results", "Best value", "Mean of the best", "Pinned", "All results"]
    return section("Variables", records(headings, rows, "variables"))


def variable_sections(result: VariablesResult | None, now: float) -> Html:
    """One section for each instance of the program; nothing if it is no variable."""
    return join(*(_results(row, now) for row in (result.variables if result is not None else ())))


def _results(row: VariableRow, now: float) -> Html:
    title = f"Results of {row.name}/{row.instance}" if row.instance else "Results"
    facts = f"Results: {_count(row):,}. " + (f"Trials: {row.trials:,}. " if row.trials else "")
    facts += f"{'Lower' if row.minimize else 'Higher'} is better."
    facts += " A value is pinned." if row.is_pinned else ""
    values = [_value(rank, value) for rank, value in enumerate(row.values, 1)]
    is_hidden = any(value.label == HIDDEN for value in row.values)
    return section(
        title,
        tag("p", facts),
        _chart(row, now) if row.points else "",
        records(["Rank", "Value", "Mean", "Results", "Share"], values, "values") if values else "",
        dim(f"To see the values, a token needs the role use for {row.name}." if is_hidden else ""),
        dim(f"All values: muster call {row.name} Tried"),
    )


def _chart(row: VariableRow, now: float) -> Html:
    """The plot, with the ends of both axes."""
    low, high = _ends(row)
    first, last = row.points[0], row.points[-1]
    times = _axis(f"{clock(first.wall, now)} UTC", f"{clock(last.wall, now)} UTC")
    chart = tag("div", _axis(_figure(high), _figure(low)), _plot(row), times, class_="chart")
    note = f"Each point is the mean of {first.count:,} results." if first.count > 1 else ""
    return join(chart, dim(note))


def _axis(*ends: str) -> Html:
    return tag("div", *(tag("small", end) for end in ends))


def _value(rank: int, value: ValueRow) -> list[str]:
    share = join(f"{value.share * 100:.0f} %", bar(value.share, None, "good"))
    return [str(rank), value.label, _figure(value.mean), f"{value.results:,.0f}", share]


def _plot(row: VariableRow) -> Html:
    low, high = _ends(row)
    heights = [(mean - low) / (high - low) if high > low else 0.5 for mean in _means(row)]
    return plot(heights, None, f"the results of {row.name} over time")


def _means(row: VariableRow) -> list[float]:
    """The last point is left out until it is half full, because it would look like a spike."""
    *earlier, last = row.points
    is_shown = 2 * last.count >= row.points[0].count
    return [point.mean for point in (row.points if is_shown else earlier)]


def _ends(row: VariableRow) -> tuple[float, float]:
    return min(_means(row)), max(_means(row))


def _count(row: VariableRow) -> int:
    return sum(point.count for point in row.points)


def _figure(number: float) -> str:
    return f"{number:,.0f}" if 1e3 <= abs(number) < 1e12 else f"{number:.3g}"
