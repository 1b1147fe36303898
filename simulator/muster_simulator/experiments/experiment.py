"""An experiment: setups, a measurement of each, and a summary of all results with its statistics.

A measurement depends only on its setup, which includes the seed. So any number of processes can
measure the setups, and the table is the same. `NAMES` lists all experiments.
"""

from __future__ import annotations

import math
import multiprocessing
import signal
from collections.abc import Callable, Sequence
from concurrent.futures import ProcessPoolExecutor
from typing import Any, Final, Generic, TypeVar

import msgspec


def quantile(values: Sequence[float], fraction: float) -> float | None:
    """The smallest value that at least this fraction of all values does not exceed; None without
    values."""
    if not values:
        return None
    ordered = sorted(values)
    return ordered[max(0, math.ceil(fraction * len(ordered)) - 1)]


def wilson(hits: int, of: int, z: float = 1.96) -> tuple[float, float]:
    """The 95 % confidence interval of a fraction (Wilson, 1927). It is also correct for small
    counts, and always includes the fraction itself. The formula alone could miss a fraction of 0 or
    1 by a rounding error."""
    if of == 0:
        return 0.0, 1.0
    fraction = hits / of
    spread = z * z / of
    middle = (fraction + spread / 2) / (1 + spread)
    half = z / (1 + spread) * math.sqrt(fraction * (1 - fraction) / of + spread / (4 * of))
    return min(fraction, max(0.0, middle - half)), max(fraction, min(1.0, middle + half))


S = TypeVar("S")
O = TypeVar("O")  # noqa: E741 (outcome)

Scalar = str | int | float | None

MEMBERS_MAX: Final = 1_000
"""The limit of members in one run. Larger runs take many minutes."""


class Options(msgspec.Struct, frozen=True):
    """The user's choices. None: the experiment chooses."""

    members: tuple[int, ...] | None = None
    seeds: int | None = None


class PlotSeries(msgspec.Struct, frozen=True):
    """One line of a plot. `low` and `high` are the bounds of each point, if there are any."""

    name: str
    x: tuple[float, ...]
    y: tuple[float | None, ...]
    low: tuple[float, ...] = ()
    high: tuple[float, ...] = ()


class Panel(msgspec.Struct, frozen=True):
    """One diagram of a plot. If the x values are categories, `ticks` names the values 0, 1, 2
    ..."""

    title: str
    series: tuple[PlotSeries, ...]
    x_label: str
    y_label: str
    ticks: tuple[str, ...] = ()
    is_logarithmic: bool = False
    """Whether the y axis is logarithmic. It also shows zero."""


class Findings(msgspec.Struct, frozen=True, kw_only=True):
    """The table with its description. It contains nothing of real time."""

    schema: str = "muster.experiment/1"
    name: str
    question: str
    setup: str
    columns: tuple[str, ...]
    rows: tuple[tuple[Scalar, ...], ...]
    runs: int
    """The number of measured runs."""


class Experiment(msgspec.Struct, Generic[S, O], frozen=True):
    """A question, the setups that answer it, and the form of the results. `measure` must be defined
    at the top level of a module, because other processes run it."""

    name: str
    question: str
    setups: Callable[[Options], list[S]]
    measure: Callable[[S], O]
    cost: Callable[[S], float]
    """The relative time that a setup takes. The longest setups begin first."""

    describe: Callable[[list[S]], str]
    """One line about everything that the setups share."""

    columns: tuple[str, ...]
    rows: Callable[[Sequence[tuple[S, O]]], list[tuple[Scalar, ...]]]
    panels: Callable[[Sequence[tuple[S, O]]], list[Panel]]

    def findings(self, measured: Sequence[tuple[S, O]]) -> Findings:
        """The table for all results."""
        return Findings(
            name=self.name,
            question=self.question,
            setup=self.describe([setup for setup, _ in measured]),
            columns=self.columns,
            rows=tuple(self.rows(measured)),
            runs=len(measured),
        )


def measure_all(
    experiment: Experiment[S, O],
    setups: Sequence[S],
    *,
    processes: int,
    on_done: Callable[[int], object],
) -> list[tuple[S, O]]:
    """Measure each setup, and return all with their outcomes in the order of the setups. `on_done`
    gets the number of finished ones. An interrupt ends this at once."""
    order = sorted(range(len(setups)), key=lambda place: -experiment.cost(setups[place]))
    outcomes: dict[int, O] = {}
    fresh = multiprocessing.get_context("spawn")
    with ProcessPoolExecutor(processes, fresh, _leave_interrupts_to_the_parent) as pool:
        try:
            futures: dict[int, Any] = {
                place: pool.submit(experiment.measure, setups[place]) for place in order
            }
            for place in order:
                outcomes[place] = futures[place].result()
                on_done(len(outcomes))
        except BaseException:
            pool.shutdown(wait=False, cancel_futures=True)
            for worker in multiprocessing.active_children():
                worker.terminate()
            raise
    return [(setup, outcomes[place]) for place, setup in enumerate(setups)]


def _leave_interrupts_to_the_parent() -> None:
    signal.signal(signal.SIGINT, signal.SIG_IGN)
