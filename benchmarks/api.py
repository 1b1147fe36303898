"""Calls through HTTP and TLS; puts while the API is flooded.

Run by `make bench NAME=api`. Three real daemons with their workers share this machine with the
clients, on loopback. All clients ask the leader, and its `muster-api` has the default settings. The
sides take turns. The floods come from another process (`support/api_flood.py`).
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import os
import signal
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from pathlib import Path
from typing import Final

import muster
from muster.node.commands.local_cluster import LocalCluster, LocalNode, ask
from muster_protocol.errors import LocalError, MusterError
from support.api_flood import FLOODS, Http
from support.counter_agent import counter
from support.turns import Figures, in_turn, medians, three_nodes

SIDES: Final = {"local": "local socket", "tls": "Python client, https://", "http": "HTTP"}
CALLERS: Final = (1, 32)
QUIET: Final = "none"

Call = Callable[[], Awaitable[object]]


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--seconds", type=float, default=3.0, help="of each turn")
    parser.add_argument("--network", default="127.0.96", help="of the nodes' addresses")
    arguments = parser.parse_args()
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(128 + signal.SIGTERM))  # so clean-up runs
    try:
        with (
            tempfile.TemporaryDirectory(prefix="muster-bench-") as directory,
            three_nodes(Path(directory), arguments.network, has_workers=True) as cluster,
        ):
            node, token = set_up(cluster)
            compare_calls(node, token, arguments.rounds, arguments.seconds)
            compare_floods(node, token, arguments.rounds, arguments.seconds)
    except MusterError as error:
        print(f"bench api: {error}", file=sys.stderr)
        return 1
    return 0


def set_up(cluster: LocalCluster) -> tuple[LocalNode, str]:
    """Start the leader's API and the agent. Returns the leader, and a token."""
    node = cluster.wait_for_leader()
    node.start_api()
    node.wait_for_api()
    program, content = counter(cluster.directory, text_bytes=200)
    with node.client(60.0) as client:
        client.programs.put("counter", program, code=content)
        client.agent("counter").call("add")
        return node, client.admin.create_token("bench", "use").token


# --- calls ----------------------------------------------------------------------------------------


def compare_calls(node: LocalNode, token: str, rounds: int, seconds: float) -> None:
    print("| an agent's call through | callers | calls/s | ÷ local | median | p99 |")
    print("|---|---:|---:|---:|---:|---:|")
    for callers in CALLERS:
        done: dict[str, list[Figures]] = {side: [] for side in SIDES}
        for number in range(rounds):
            for side in in_turn(list(SIDES), number):
                done[side].append(asyncio.run(call_for(seconds, side, callers, node, token)))
        for side, title in SIDES.items():
            pairs = zip(done[side], done["local"], strict=True)
            ratio = statistics.median(one["rate"] / local["rate"] for one, local in pairs)
            usual = medians(done[side])
            print(
                f"| {title} | {callers} | {usual['rate']:,.0f} | {ratio:.2f} "
                f"| {usual['median']:.2f} ms | {usual['p99']:.1f} ms |"
            )


@contextlib.asynccontextmanager
async def connected(
    side: str, count: int, node: LocalNode, token: str
) -> AsyncIterator[list[Call]]:
    """A function for each caller. Those of the Python client share one client."""
    if side == "http":
        clients = [Http(node.host, node.ca_file) for _ in range(count)]

        async def post(client: Http) -> None:
            if (code := await client.request("POST", "/v1/agents/counter/add", token)) != 200:
                raise LocalError(f"a call got the status {code}")

        yield [lambda client=client: post(client) for client in clients]
        for client in clients:
            client.close()
        return
    where, sent = (node.api_url, token) if side == "tls" else (str(node.socket), "")
    async with muster.connect(where, token=sent) as cluster:
        yield [lambda: cluster.agent("counter").call("add")] * count


async def call_for(seconds: float, side: str, count: int, node: LocalNode, token: str) -> Figures:
    """One turn. Errors: LocalError if the agent has counted other than the answered calls."""
    latencies: list[float] = []

    async def repeat(call: Call) -> None:
        while (began := time.perf_counter()) < start + seconds:
            await call()
            latencies.append(time.perf_counter() - began)

    with node.client() as judge:
        async with connected(side, count, node, token) as calls:
            await asyncio.gather(*(call() for call in calls))
            before = judge.agent("counter").call("get")
            start = time.perf_counter()
            await asyncio.gather(*map(repeat, calls))
            rate = len(latencies) / (time.perf_counter() - start)
        if (counted := judge.agent("counter").call("get") - before) != len(latencies):
            raise LocalError(f"{side}: {len(latencies)} calls were answered, and {counted} counted")
    return {"rate": rate, **percentiles(latencies)}


def percentiles(latencies_s: list[float]) -> Figures:
    ms = sorted(1e3 * each for each in latencies_s)
    return {"median": statistics.median(ms), "p99": ms[len(ms) * 99 // 100], "max": ms[-1]}


# --- floods ---------------------------------------------------------------------------------------


def compare_floods(node: LocalNode, token: str, rounds: int, seconds: float) -> None:
    titles = {QUIET: "no flood", **{name: flood.__doc__ for name, flood in FLOODS.items()}}
    latencies: dict[str, list[float]] = {name: [] for name in titles}
    rates: dict[str, list[float]] = {name: [] for name in titles}
    elections = dict.fromkeys(titles, 0)
    for number in range(rounds):
        for name in in_turn(list(titles), number):
            before = term(node.cluster)
            with flooded(name, node, token, rates[name]):
                latencies[name] += put_for(seconds, node)
            elections[name] += term(node.cluster) - before
    print("\n| local puts beside | its attempts/s | median | p99 | max | elections |")
    print("|---|---:|---:|---:|---:|---:|")
    for name, title in titles.items():
        ms = percentiles(latencies[name])
        print(
            f"| {title} | {statistics.median(rates[name] or [0]):,.0f} | {ms['median']:.2f} ms "
            f"| {ms['p99']:.1f} ms | {ms['max']:.0f} ms | {elections[name]} |"
        )


@contextlib.contextmanager
def flooded(name: str, node: LocalNode, token: str, rates: list[float]) -> Iterator[None]:
    """The flood runs during the block. Its rate is appended to `rates`."""
    if name == QUIET:
        yield
        return
    command = [sys.executable, "-m", "support.api_flood", name, node.host, str(node.ca_file)]
    environ = {**os.environ, "MUSTER_TOKEN": token}
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    with subprocess.Popen(command, env=environ, text=True, **pipes) as flood:
        flood.stdout.readline()
        yield
        rate, _ = flood.communicate(timeout=30)
    if flood.returncode:
        raise LocalError(f"the flood {name} has failed")
    rates.append(float(rate))


def put_for(seconds: float, node: LocalNode) -> list[float]:
    latencies = []
    until = time.perf_counter() + seconds
    with node.client() as client:
        while (began := time.perf_counter()) < until:
            client.kv.put("local", b"x" * 100)
            latencies.append(time.perf_counter() - began)
    return latencies


def term(cluster: LocalCluster) -> int:
    return max(ask(node, "status", 20.0).term for node in cluster.nodes)


if __name__ == "__main__":
    sys.exit(main())
