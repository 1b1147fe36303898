"""One task of Ray for each input, on one node."""

from __future__ import annotations

import functools
from collections.abc import Callable

import ray

from support.drivers.mapping import CORES, MapSystem
from support.drivers.ray_calls import start_ray
from support.drivers.serving import serve


def start() -> MapSystem:
    start_ray(CORES)
    task_of = functools.cache(ray.remote)

    def map_(function: Callable[[int], int], inputs: range) -> list[int]:
        task = task_of(function)
        return ray.get([task.remote(each) for each in inputs])

    return MapSystem(ray.__version__, map_)


if __name__ == "__main__":
    serve(start)
