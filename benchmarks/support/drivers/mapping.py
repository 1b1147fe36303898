"""One `map`, the same for each side."""

from __future__ import annotations

import os
import time
from collections.abc import Callable, Iterable
from typing import Final

from support import map_loads
from support.drivers.serving import Done, WrongResult

CORES: Final = len(os.sched_getaffinity(0))

Map = Callable[[Callable[[int], int], range], Iterable[int]]


class MapSystem:
    """A side, given by its `map`."""

    def __init__(self, version: str, map_: Map) -> None:
        self.version = version
        self._map = map_

    def workload(self, cell: str) -> OneMap:
        kind, _, count = cell.partition("/")
        return OneMap(self._map, getattr(map_loads, kind), int(count))


class OneMap:
    """The first turn is the warm-up. It has only enough inputs to start all processes."""

    def __init__(self, map_: Map, function: Callable[[int], int], count: int) -> None:
        self._map = map_
        self._function = function
        self._count = count
        self._results: list[int] = []

    def prepare(self) -> None:
        self._inputs = range(self._count if self._results else 2 * CORES)

    def run(self, _seconds: float) -> Done:
        began = time.perf_counter()
        self._results = list(self._map(self._function, self._inputs))
        return Done(len(self._inputs), [time.perf_counter() - began])

    def check(self, _done: Done, /) -> None:
        if self._results != [number**2 for number in self._inputs]:
            raise WrongResult("the results are not the squares of the inputs")
