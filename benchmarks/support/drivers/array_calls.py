"""Calls with an array, the same for each side."""

from __future__ import annotations

from collections.abc import Callable

import numpy as np

from support.drivers.callers import one_by_one
from support.drivers.serving import Done, WrongResult


class ArrayCalls:
    """`call` returns the array or its sum. Each reply is summed and checked, so a side with shared
    memory has to read the data, too."""

    def __init__(self, call: Callable[[np.ndarray], object], megabytes: int) -> None:
        self._call = call
        self._array = np.random.default_rng(0).integers(2**32, size=megabytes * 10**6 // 8)
        self._sum = self._array.sum()

    def once(self) -> None:
        """Errors: WrongResult."""
        if (got := np.sum(self._call(self._array))) != self._sum:
            raise WrongResult(f"the sum is {got}, and should be {self._sum}")

    def prepare(self) -> None:
        """Calls need no preparation."""

    def run(self, seconds: float) -> Done:
        latencies = one_by_one(self.once, seconds)
        return Done(len(latencies), latencies)

    def check(self, _done: Done, /) -> None:
        """`once` has done it."""
