"""Let bandits choose among four options while their host is killed, and compare with a ledger.

Run by `make acceptance NAME=bandit`. Three real daemons with their workers share this machine. Each
seed has a variable whose options succeed at 50, 60, 70 and 80 %, and which gets 1,000 requests.
Every fourth seed also has one with a half-life, which gets 1,000 more, with the rates in reverse
order. Each variable's host is killed while requests are under way. Every tenth result is reported
again, through another host.

The ledger is this program's own list of values and outcomes. The exit code is 1 unless the best
option gets 95 % of requests 801 to 1,000 (the median of 20 seeds), the fading variables follow the
change, and each variable has counted exactly the results in the ledger.
"""

from __future__ import annotations

import argparse
import collections
import random
import statistics
import sys
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Final

import muster
from muster.agents.commands.packing import packed
from muster.node.commands.local_cluster import LocalCluster, LocalNode, wait_for
from testkit.settled import is_whole

RATES: Final = {"a": 0.5, "b": 0.6, "c": 0.7, "d": 0.8}
REVERSED: Final = dict(zip(RATES, reversed(RATES.values()), strict=True))
AGENT: Final = """
import muster

class Prompt(muster.Variable):
    values = ["a", "b", "c", "d"]
    strategy = muster.Bandit(half_life={half_life})
"""
HALF_LIVES: Final = {"steady": None, "fading": 200}
SEEDS: Final = 20
SHARE_MIN: Final = 0.95
FEW_SEEDS_SHARE_MIN: Final = 0.8
"""One seed in six stays below 95 %, so the median of a few would sometimes fail by chance."""

FOLLOWED_SHARE_MIN: Final = 0.5
"""A fading bandit never stops exploring. So its share stays lower."""

TIMEOUT_S: Final = 120.0


class Requests:
    """The requests of one variable, and their ledger."""

    def __init__(self, kind: str, seed: int) -> None:
        self.kind = kind
        self.name = f"{kind}{seed}"
        self.ledger: list[tuple[str, str, bool]] = []
        """The id, the value and the outcome of each trial."""
        self._rng = random.Random(seed)

    def send(self, node: LocalNode, count: int, rates: dict[str, float]) -> None:
        with node.client(TIMEOUT_S) as client:
            variable = client.variable(self.name)
            for _ in range(count):
                trial = variable.ask()
                outcome = self._rng.random() < rates[trial.value]
                trial.tell(outcome)
                self.ledger.append((trial.id, trial.value, outcome))

    def share(self, option: str) -> float:
        """The best option's share of the last 200 requests."""
        return sum(value == option for _, value, _ in self.ledger[-200:]) / 200

    def faults(self, node: LocalNode) -> list[str]:
        """Repeat results with the opposite outcome, and then compare the counts."""
        with node.client(TIMEOUT_S) as client:
            tell = client.variable(self.name).tell
            twice = sum(tell(id_, not outcome) for id_, _, outcome in self.ledger[::10])
            rows = client.agent(self.name).call("Tried")
            (shown,) = client.admin.variables(self.name).variables
        found = [f"{self.name} has counted {twice} results twice"] if twice else []
        if (total := sum(point.count for point in shown.points)) != len(self.ledger):
            found.append(f"{self.name} has {total} results, and the ledger {len(self.ledger)}")
        results = collections.Counter(value for _, value, _ in self.ledger)
        wins = collections.Counter(value for _, value, outcome in self.ledger if outcome)
        expected = {value: (count, wins[value]) for value, count in results.items()}
        counted = {r["value"]: (r["results"], round(r["results"] * r["mean"])) for r in rows}
        if self.kind == "steady" and counted != expected:
            found.append(f"{self.name} has counted {counted}, and the ledger {expected}")
        return found


def declare(cluster: LocalCluster, variables: list[Requests]) -> None:
    with cluster.nodes[0].client(TIMEOUT_S) as client:
        for each in variables:
            file = cluster.directory / f"{each.kind}.py"
            file.write_text(AGENT.format(half_life=HALF_LIVES[each.kind]))
            agent, content = packed(str(file), "")
            program = muster.Program(task=muster.Task(agent=agent))
            client.call("programs.put", name=each.name, program=program, code=content)
        for each in variables:
            client.agent(each.name).call("Get", timeout_s=TIMEOUT_S)


def send_with_kills(cluster: LocalCluster, variables: list[Requests]) -> None:
    """Send 1,000 requests to each variable. Each of three rounds kills another host, and has the
    variables that began on it, so that it dies in the middle of their requests."""
    with cluster.nodes[0].client(TIMEOUT_S) as client:
        hosts = {row.name: row.copies[0].node for row in client.call("programs.list").programs}
    for number, victim in enumerate(cluster.nodes):
        own = [each for each in variables if hosts[each.name] == victim.name]
        if not own:
            continue
        with ThreadPoolExecutor(len(own)) as pool:
            sending = [
                pool.submit(each.send, cluster.nodes[number - 1], 1_000, RATES) for each in own
            ]
            wait_for(lambda own=own: len(own[0].ledger) >= 450, 5 * TIMEOUT_S, "the requests hang")
            victim.kill_host()
            done = sorted(len(each.ledger) for each in own)
            print(f"killed {victim.name} with {len(own)} variables, after {done} requests")
            for each in sending:
                each.result()
        victim.start_host()
        wait_for(lambda: is_whole(cluster), TIMEOUT_S, "the host is not back")


def judged(what: str, shares: list[float], least: float) -> list[str]:
    median = statistics.median(shares)
    print(f"{what}: median {median:.1%}, from {min(shares):.1%} to {max(shares):.1%}")
    return [] if median >= least else [f"{what}: less than {least:.0%}"]


def run(cluster: LocalCluster, seeds: int) -> list[str]:
    """Returns the faults."""
    steady = [Requests("steady", seed) for seed in range(seeds)]
    fading = [Requests("fading", seed) for seed in range(0, seeds, 4)]
    declare(cluster, steady + fading)
    send_with_kills(cluster, steady + fading)
    shares = [each.share("d") for each in steady]
    least = SHARE_MIN if seeds >= SEEDS else FEW_SEEDS_SHARE_MIN
    found = judged("the best option in requests 801 to 1,000", shares, least)
    with ThreadPoolExecutor(seeds) as pool:
        list(pool.map(lambda each: each.send(cluster.nodes[0], 1_000, REVERSED), fading))
        shares = [each.share("a") for each in fading]
        found += judged("the new best one in requests 1,801 to 2,000", shares, FOLLOWED_SHARE_MIN)
        for faults in pool.map(lambda each: each.faults(cluster.nodes[1]), steady + fading):
            found += faults
    return found


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seeds", type=int, default=SEEDS)
    seeds = parser.parse_args().seeds
    if seeds < 1:
        parser.error("--seeds must be at least 1")
    began = time.monotonic()
    try:
        with (
            tempfile.TemporaryDirectory(prefix="muster-bench-") as name,
            LocalCluster(Path(name), 3, network="127.0.91") as cluster,
        ):
            for node in cluster.nodes:
                node.start_host()
            cluster.wait_for_leader()
            wait_for(lambda: is_whole(cluster), TIMEOUT_S, "the hosts have not joined")
            faults = run(cluster, seeds)
    except muster.MusterError as error:
        print(f"bandit: {error}", file=sys.stderr)
        return 1
    print(f"{seeds} seeds, {time.monotonic() - began:.0f} s")
    print("\n".join(faults) or "each variable has counted each result of the ledger once")
    return 1 if faults else 0


if __name__ == "__main__":
    sys.exit(main())
