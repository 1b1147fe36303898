"""One GridSearchCV: on a pool if the driver gets the addresses of a cluster, and else on loky."""

from __future__ import annotations

import time
from pathlib import Path
from typing import Final

import joblib
import sklearn
from sklearn.datasets import make_classification
from sklearn.model_selection import GridSearchCV
from sklearn.tree import DecisionTreeClassifier

import muster.joblib
from support.drivers.serving import Done, WrongResult, serve

FOLDS: Final = 5


class Searches:
    def __init__(self, leader: str = "", *_followers: str) -> None:
        self._leader = leader
        own = muster.__version__ if leader else joblib.__version__
        self.version = f"{own}, scikit-learn {sklearn.__version__}"

    def workload(self, cell: str) -> OneSearch:
        return OneSearch(self._leader, int(cell))


class OneSearch:
    """The first turn is the warm-up. It has only enough fits to start all processes."""

    def __init__(self, leader: str, candidates: int) -> None:
        self._leader = leader
        self._candidates = candidates
        self._data = make_classification(25_000, 100, n_informative=20, random_state=0)
        self._scores: list[float] = []

    def prepare(self) -> None:
        count = self._candidates if self._scores else joblib.cpu_count() // FOLDS + 1
        tree = DecisionTreeClassifier(max_depth=8, max_features=0.5, random_state=0)
        grid = {"min_samples_leaf": range(1, count + 1)}
        self._search = GridSearchCV(tree, grid, cv=FOLDS, n_jobs=-1, refit=False)

    def run(self, _seconds: float) -> Done:
        began = time.perf_counter()
        config = {}
        if self._leader:
            config = {"backend": "muster", "pool": muster.Client(self._leader).executor("pool")}
        with joblib.parallel_config(**config):
            self._scores = self._search.fit(*self._data).cv_results_["mean_test_score"].tolist()
        return Done(FOLDS * len(self._scores), [time.perf_counter() - began])

    def check(self, done: Done, /) -> None:
        first = Path.cwd().parent / f"scores-{done.count}"  # both sides see this directory
        if not first.exists():
            first.write_text(repr(self._scores))
        if first.read_text() != repr(self._scores):
            raise WrongResult("the scores differ from those of the first turn")


if __name__ == "__main__":
    serve(Searches)
