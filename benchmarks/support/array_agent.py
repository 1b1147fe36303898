"""The agent of the benchmark `arrays`."""

import numpy as np
from numpy.typing import NDArray

import muster


class Arrays(muster.Agent):
    @muster.action(read_only=True)
    def send(self, array: NDArray[np.int64]) -> int:
        return array.sum()

    @muster.action(read_only=True)
    def echo(self, array: NDArray[np.int64]) -> NDArray[np.int64]:
        return array
