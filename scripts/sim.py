"""Run random simulations, seed after seed: `make sim`.

Each seed gives a run of Raft voters, one of membership state machines, one of hosts that run
programs and clients of the store, two of workers' leases, one of a database's servers, one of a
program that takes its volume along, one of rollouts, one of users' agents with their callers, one
of hosts that share data, and one of a queue with its consumers. Some seeds also give a run of
turns, of agents that move to even out the load, of routes, of whole nodes, of troubled disks, or of
durable blobs (`EVERY`).

`--only` limits the runs to one kind, with every seed. Two processes share the
seeds. Each failure is printed with the command that repeats it. With `--json`, which `make
sim-mutants` uses, the search ends with the first failure, and the result is one line of JSON.
"""

from __future__ import annotations

import argparse
import json
import multiprocessing
import sys
import time
from collections.abc import Callable, Iterator
from concurrent.futures import FIRST_COMPLETED, Future, ProcessPoolExecutor, wait
from dataclasses import asdict, dataclass
from typing import Any

from muster_simulator.blobs.run import BlobsRun
from muster_simulator.checkers.violated import Violated
from muster_simulator.machines.agents_swarm import AgentsRun
from muster_simulator.machines.agents_swarm import generate_options as generate_agents
from muster_simulator.machines.balance_swarm import BalanceRun
from muster_simulator.machines.balance_swarm import generate_options as generate_balance
from muster_simulator.machines.failover_swarm import FailoverRun
from muster_simulator.machines.failover_swarm import generate_options as generate_failover
from muster_simulator.machines.gossip_swarm import GossipRun
from muster_simulator.machines.gossip_swarm import generate_options as generate_gossip
from muster_simulator.machines.keepers_swarm import KeepersRun
from muster_simulator.machines.keepers_swarm import generate_options as generate_keepers
from muster_simulator.machines.programs_swarm import ProgramsRun
from muster_simulator.machines.programs_swarm import generate_options as generate_programs
from muster_simulator.machines.raft_swarm import RaftRun
from muster_simulator.machines.raft_swarm import generate_options as generate_raft
from muster_simulator.machines.rollouts_swarm import RolloutsRun
from muster_simulator.machines.rollouts_swarm import generate_options as generate_rollouts
from muster_simulator.machines.turns_swarm import TurnsRun
from muster_simulator.machines.turns_swarm import generate_options as generate_turns
from muster_simulator.machines.volumes_swarm import VolumesRun
from muster_simulator.machines.volumes_swarm import generate_options as generate_data
from muster_simulator.postgres.swarm import PostgresRun
from muster_simulator.postgres.swarm import generate_options as generate_postgres
from muster_simulator.simulation import Simulation
from muster_simulator.swarm import generate_plan as generate_nodes
from muster_simulator.troubled_disks import DisksRun
from muster_simulator.troubled_disks import generate_options as generate_disks
from testkit.queue_swarm import QueueRun
from testkit.routes_swarm import RoutesRun
from testkit.shared_swarm import SharedRun

PROCESSES = 2
EVERY = {"turns": 2, "routes": 5, "balance": 10, "nodes": 20, "disks": 25, "blobs": 50}
"""These runs take longer than the others. A run of whole nodes takes about ten times as long, so
they take a third of the time."""

NODES_S = 40.0


@dataclass(frozen=True)
class Failure:
    """A failure that one seed has found."""

    seed: int
    tier: str
    checker: str
    what: str
    drawn: str
    """The plan that was generated from the seed."""


MACHINES: tuple[tuple[str, Callable[[int], Any], Callable[[Any], Any]], ...] = (
    ("raft", generate_raft, RaftRun),
    ("gossip", generate_gossip, GossipRun),
    ("programs", generate_programs, ProgramsRun),
    ("failover", generate_failover, FailoverRun),
    ("keepers", generate_keepers, KeepersRun),
    ("postgres", generate_postgres, PostgresRun),
    ("data", generate_data, VolumesRun),
    ("rollouts", generate_rollouts, RolloutsRun),
    ("agents", generate_agents, AgentsRun),
    ("turns", generate_turns, TurnsRun),
    ("shared", int, SharedRun),
    ("queue", int, QueueRun),
    ("routes", int, RoutesRun),
    ("balance", generate_balance, BalanceRun),
    ("blobs", int, BlobsRun),
    ("disks", generate_disks, DisksRun),
)


def is_due(tier: str, seed: int, only: str) -> bool:
    """Whether this seed has a run of this kind."""
    return tier == only if only else seed % EVERY.get(tier, 1) == 0


def run_seed(seed: int, only: str = "") -> Failure | None:
    """Do all runs of a seed. Returns the first failure, or None."""
    for tier, generate, run in MACHINES:
        if not is_due(tier, seed, only):
            continue
        options = generate(seed)
        try:
            run(options).run()
        except Violated as violated:
            return Failure(seed, tier, violated.checker, violated.what, str(options))
        except Exception as error:  # noqa: BLE001 (a bug that the seed found)
            return Failure(seed, tier, type(error).__name__, str(error), str(options))
    if not is_due("nodes", seed, only):
        return None
    plan = generate_nodes(str(seed), for_s=NODES_S)
    report = Simulation(plan).run()
    if report.verdict == "ok":
        return None
    return Failure(seed, "nodes", report.checker, report.what, str(plan))


def timed(seed: int, only: str) -> tuple[float, Failure | None]:
    """The CPU time that a seed takes, and its failure."""
    began = time.process_time()
    failure = run_seed(seed, only)
    return time.process_time() - began, failure


def search(
    start: int, count: int, timeout_s: float, only: str
) -> Iterator[tuple[int, Failure | None]]:
    """Run seeds until `count` are done or the time is up. Yields each seed with its failure, in the
    order in which they end. Only CPU time counts, so a busy machine tries as many seeds."""
    left_s = timeout_s * PROCESSES
    seeds = iter(range(start, start + count))
    with ProcessPoolExecutor(PROCESSES) as pool:
        running: dict[Future[tuple[float, Failure | None]], int] = {}
        try:
            while True:
                while len(running) < 2 * PROCESSES and left_s > 0:
                    seed = next(seeds, None)
                    if seed is None:
                        break
                    running[pool.submit(timed, seed, only)] = seed
                if not running:
                    return
                for done in wait(running, return_when=FIRST_COMPLETED).done:
                    took_s, failure = done.result()
                    left_s -= took_s
                    yield running.pop(done), failure
        finally:
            if running:  # nobody needs these runs, and with a defect one may never end
                for process in multiprocessing.active_children():
                    process.kill()
            pool.shutdown(cancel_futures=True)


def replay(failure: Failure) -> str:
    """The command that repeats the failure."""
    if failure.tier == "nodes":
        return f"muster simulate --seed {failure.seed} --for {NODES_S:g}s"
    return f"make sim SEEDS=1 START={failure.seed} ONLY={failure.tier}"


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seeds", type=int, default=1_000)
    parser.add_argument("--start", type=int, default=1)
    parser.add_argument("--within", type=float, default=float("inf"), metavar="SECONDS")
    parser.add_argument("--only", default="", choices=[tier for tier, _, _ in MACHINES] + ["nodes"])
    parser.add_argument("--json", action="store_true", help="end with the first failure")
    args = parser.parse_args()
    started = time.monotonic()
    runs = 0
    failures = list[Failure]()
    for _, failure in search(args.start, args.seeds, args.within, args.only):
        runs += 1
        if failure is None:
            continue
        failures.append(failure)
        if args.json:
            break
        print(f"seed {failure.seed}, {failure.tier}: {failure.drawn}")
        print(f"  {failure.checker}: {failure.what}")
        print(f"  again with: {replay(failure)}", flush=True)
    took_s = time.monotonic() - started
    if args.json:
        found = asdict(failures[0]) if failures else None
        print(json.dumps({"runs": runs, "seconds": round(took_s, 1), "failure": found}))
    else:
        last = args.start + runs - 1
        print(f"{runs} seeds from {args.start} to {last}: {len(failures)} failed, {took_s:.0f} s")
    return 1 if failures else 0


if __name__ == "__main__":
    sys.exit(main())
