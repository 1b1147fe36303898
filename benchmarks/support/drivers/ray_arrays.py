"""Arrays to and from an actor of Ray, on the caller's node or on a second one."""

from __future__ import annotations

import numpy as np
import ray

from support.drivers.array_calls import ArrayCalls
from support.drivers.ray_calls import start_ray
from support.drivers.serving import serve


class Arrays:
    """The actor."""

    def send(self, array: np.ndarray) -> int:
        return int(array.sum())

    def echo(self, array: np.ndarray) -> np.ndarray:
        return array


class RayArrays:
    """Ray has no replicated store, so it lacks the cells with puts."""

    version = ray.__version__

    def __init__(self) -> None:
        start_ray(nodes=("here", "there"))
        self._local = ray.remote(num_cpus=0, resources={"here": 1})(Arrays).remote()
        self._actor = ray.remote(num_cpus=0, resources={"there": 1})(Arrays).remote()

    def workload(self, cell: str) -> ArrayCalls | None:
        kind, _, megabytes = cell.partition("/")
        if kind == "put":
            return None
        method = self._local.send if kind == "local" else getattr(self._actor, kind)
        return ArrayCalls(lambda array: ray.get(method.remote(array)), int(megabytes))


if __name__ == "__main__":
    serve(RayArrays)
