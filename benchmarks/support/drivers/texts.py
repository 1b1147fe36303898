"""Short texts for an embedding model, and the check of their vectors."""

from __future__ import annotations

import importlib
import itertools
from collections.abc import Callable
from typing import Any, Final

import numpy as np
from numpy.typing import NDArray

from support.drivers.serving import Done, WrongResult

BATCH_SIZE: Final = 32
BATCH_WAIT_S: Final = 0.005
CALLERS: Final = 32

TEXTS: Final = [
    f"{question} {thing} {place}"
    for question in ("where can I buy a", "how do I repair my", "what is the best", "who sells a")
    for thing in ("bicycle", "coffee machine", "winter coat", "laptop")
    for place in ("in town", "at home", "for a child", "this week")
]

Model = Callable[[list[str]], NDArray[np.float32]]


def load_model() -> Model:
    """The model of examples/embeddings, which the benchmark puts on the search path."""
    model: Model = importlib.import_module("embed").MiniLM()
    return model


class Embeddings:
    """A workload. `callers` calls for some seconds, takes its texts from `next_text`, and passes
    each vector to `note`."""

    def __init__(self, callers: Callable[[Embeddings, float], list[float]]) -> None:
        self._callers = callers
        self._expected = dict(zip(TEXTS, load_model()(TEXTS), strict=True))
        self.next_text = itertools.cycle(TEXTS).__next__
        self._received: list[tuple[str, Any]] = []

    def note(self, text: str, vector: Any) -> None:
        self._received.append((text, vector))

    def prepare(self) -> None:
        self._received.clear()

    def run(self, seconds: float) -> Done:
        latencies = self._callers(self, seconds)
        return Done(len(latencies), latencies)

    def check(self, _done: Done, /) -> None:
        for text, vector in self._received:
            if not np.allclose(vector, self._expected[text], atol=1e-4):
                raise WrongResult(f"the vector of {text!r} is wrong")
