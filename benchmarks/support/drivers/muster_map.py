"""`map` on a pool of muster."""

from __future__ import annotations

from collections.abc import Callable

import muster
from support.drivers.mapping import MapSystem
from support.drivers.serving import serve


def start(leader: str, *_followers: str) -> MapSystem:
    def map_(function: Callable[[int], int], inputs: range) -> list[int]:
        """Each turn has a new executor, which has to find the size of its chunks again."""
        with muster.Client(leader) as cluster, cluster.executor("pool") as pool:
            return list(pool.map(function, inputs))

    return MapSystem(muster.__version__, map_)


if __name__ == "__main__":
    serve(start)
