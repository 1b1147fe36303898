"""The agent of the benchmark `inference`."""

from __future__ import annotations

import time

import numpy as np
from numpy.typing import NDArray

import muster
from support.drivers.texts import BATCH_SIZE, BATCH_WAIT_S, Model, load_model


class Embedder(muster.Agent):
    """The same model, with and without batching."""

    @muster.resource
    def model(self) -> Model:
        return load_model()

    @muster.action(read_only=True, threads=1, batch=muster.Batch(BATCH_SIZE, BATCH_WAIT_S))
    def batch(self, texts: list[str]) -> NDArray[np.float32]:
        return self.model(texts)

    @muster.action(read_only=True, threads=1)
    def single(self, texts: list[str]) -> NDArray[np.float32]:
        return self.model(texts)

    @muster.action(read_only=True, threads=1)
    def slow(self) -> None:
        time.sleep(0.25)  # as a large model on a GPU does
