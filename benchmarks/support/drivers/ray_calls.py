"""Calls to Ray's actors, on one node."""

from __future__ import annotations

import asyncio
import itertools
import os
from pathlib import Path
from typing import Final

import numpy as np
import ray
from ray._private.node import Node
from ray.cluster_utils import Cluster

from support.comparison.isolation import require_only_loopback
from support.drivers.callers import (
    BIG_BYTES,
    Calls,
    Tally,
    in_tasks,
    one_caller,
    one_reader,
    tasks_and_agents,
)
from support.drivers.serving import serve

ACTORS_MAX: Final = 4
"""An actor is a process. So a few actors stand for any larger number of agents."""


class Counter:
    """The actor."""

    total = 0

    def add(self, _data: object = None) -> int:
        self.total += 1
        return self.total

    def get(self) -> int:
        return self.total


def start_ray(cpus: int = 2, nodes: tuple[str, ...] = ()) -> None:
    """`nodes`: a resource that names each of several. Errors: LocalError outside of a network
    namespace."""
    require_only_loopback()
    os.environ["RAY_USAGE_STATS_ENABLED"] = "0"
    os.environ["RAY_ENABLE_WINDOWS_OR_OSX_CLUSTER"] = "0"  # it then stays on the loopback
    # Even without dashboard and statistics, the API server asks the metadata addresses of clouds.
    if not hasattr(Node, "start_api_server"):
        raise RuntimeError("the API server of this version of Ray cannot be switched off")
    Node.start_api_server = lambda *_, **__: None
    node = {"num_cpus": cpus, "num_gpus": 0, "object_store_memory": 500 * 2**20}
    driver = {"log_to_driver": False, "_node_ip_address": "127.0.0.1", "_temp_dir": str(Path.cwd())}
    if not nodes:
        ray.init(address="local", resources={"TPU": 0}, include_dashboard=False, **node, **driver)
        return
    cluster = Cluster()
    node |= {"node_ip_address": "127.0.0.1", "temp_dir": str(Path.cwd())}
    for name in nodes:
        cluster.add_node(resources={"TPU": 0, name: 1}, include_dashboard=False, **node)
    ray.init(address=cluster.address, **driver)
    if ray.get_runtime_context().get_node_id() != cluster.head_node.node_id:
        raise RuntimeError("the caller is not on Ray's first node")


class RayCalls:
    """The argument of `big` is a numpy array, which Ray passes through shared memory."""

    version = ray.__version__

    def __init__(self) -> None:
        start_ray()
        actor = ray.remote(num_cpus=0)(Counter)
        self._one = actor.remote()
        self._many = [actor.remote() for _ in range(ACTORS_MAX)]
        self._of_one = Tally(lambda: int(ray.get(self._one.get.remote())))
        self._of_many = Tally(lambda: sum(ray.get([each.get.remote() for each in self._many])))
        self._of_one.verify()  # these wait until the actors run
        self._of_many.verify()

    def workload(self, cell: str) -> Calls | None:
        if cell == "call":
            return one_caller(lambda: ray.get(self._one.add.remote()), self._of_one)
        if cell == "read":
            return one_reader(self._of_one)
        if cell == "big":
            data = np.ones(BIG_BYTES, dtype=np.uint8)
            return one_caller(lambda: ray.get(self._one.add.remote(data)), self._of_one)
        if (numbers := tasks_and_agents(cell)) is None:
            return None
        tasks, agents = numbers
        actors = itertools.cycle([self._one] if agents == 1 else self._many[:agents])

        def callers(seconds: float) -> list[float]:
            return asyncio.run(in_tasks(lambda: next(actors).add.remote(), seconds, tasks))

        return Calls(callers, self._of_one if agents == 1 else self._of_many)


if __name__ == "__main__":
    serve(RayCalls)
