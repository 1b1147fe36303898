"""Pause that callers see while their agent moves.

Run by `make bench NAME=move`. Three real daemons with their workers share this machine. The agent
keeps 64 KiB of state, and gets 200 calls a second through all three nodes. It counts, so a lost or
doubled call shows in the sum.
"""

from __future__ import annotations

import argparse
import itertools
import sys
import tempfile
from pathlib import Path

import trio

from muster.client.aio import AsyncClient, connect
from muster.node.commands.local_cluster import LocalCluster, ask, wait_for
from muster_protocol.errors import MusterError
from support.counter_agent import counter


class Calls:
    """The calls of one run."""

    def __init__(self, clients: list[AsyncClient], per_second: float) -> None:
        self.took: list[tuple[float, float]] = []
        """When each call began, and how long it took."""
        self.answers: list[int] = []
        self.failed: list[str] = []
        self.is_over = False
        self._clients = itertools.cycle(clients)
        self._period_s = 1 / per_second

    async def run(self) -> None:
        """Begin a call in each period, however long the others take."""
        async with trio.open_nursery() as nursery:
            due = trio.current_time()
            while not self.is_over:
                nursery.start_soon(self._call, next(self._clients))
                due += self._period_s
                await trio.sleep_until(due)

    async def _call(self, client: AsyncClient) -> None:
        began = trio.current_time()
        try:
            self.answers.append(await client.agent("counter").call("add"))
        except MusterError as error:
            self.failed.append(f"{type(error).__name__}: {error}")
        self.took.append((began, trio.current_time() - began))


def holder(cluster: LocalCluster) -> str:
    """The name of the node on which the agent runs; "" if it does not run now."""
    listing = ask(cluster.nodes[0], "programs.list")
    instance = listing.programs[0].copies[0] if listing and listing.programs[0].copies else None
    return instance.node if instance is not None and instance.state == "running" else ""


def wait_until_there(cluster: LocalCluster, node: str) -> None:
    wait_for(lambda: holder(cluster) == node, 60.0, f"the agent does not run on {node}")


async def measure(cluster: LocalCluster, moves: int, per_second: float) -> int:
    async with (
        connect(str(cluster.nodes[0].socket)) as first,
        connect(str(cluster.nodes[1].socket)) as second,
        connect(str(cluster.nodes[2].socket)) as third,
    ):
        calls = Calls([first, second, third], per_second)
        pauses = []
        async with trio.open_nursery() as nursery:
            nursery.start_soon(calls.run)
            await trio.sleep(1.0)
            here = await trio.to_thread.run_sync(holder, cluster)
            names = [node.name for node in cluster.nodes]
            for _ in range(moves):
                there = names[(names.index(here) + 1) % len(names)]
                began = trio.current_time()
                await first.call("programs.move", name="counter", to=there)
                await trio.to_thread.run_sync(wait_until_there, cluster, there)
                await trio.sleep(0.2)
                pauses.append(max(took for at, took in calls.took if at >= began))
                here = there
            calls.is_over = True
        total = await first.agent("counter").call("add") - 1
    usual = sorted(took for _, took in calls.took)
    pauses.sort()
    print(f"{moves} moves, {len(calls.took)} calls, median {1000 * usual[len(usual) // 2]:.1f} ms")
    worst = pauses[min(len(pauses) - 1, int(0.99 * len(pauses)))]
    print(f"pause: median {1000 * pauses[len(pauses) // 2]:.0f} ms, 99 % {1000 * worst:.0f} ms")
    lost = len(calls.answers) - total
    doubled = len(calls.answers) - len(set(calls.answers))
    print(f"answers: {len(calls.answers)}, counted: {total}, the same answer twice: {doubled}")
    for failure in sorted(set(calls.failed)):
        print(f"failed {calls.failed.count(failure)} times: {failure}")
    return int(lost > 0 or doubled > 0)


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--moves", type=int, default=100)
    parser.add_argument("--rate", type=float, default=200.0, help="calls a second")
    arguments = parser.parse_args()
    with (
        tempfile.TemporaryDirectory(prefix="muster-bench-") as name,
        LocalCluster(Path(name), 3, network="127.0.79") as cluster,
    ):
        for node in cluster.nodes:
            node.start_host()
        cluster.wait_for_leader()
        program, content = counter(Path(name), text_bytes=65_536)
        with cluster.nodes[0].client(30.0) as client:
            client.call("programs.put", name="counter", program=program, code=content)
        wait_for(lambda: holder(cluster), 60.0, "the agent does not run")
        return trio.run(measure, cluster, arguments.moves, arguments.rate)


if __name__ == "__main__":
    sys.exit(main())
