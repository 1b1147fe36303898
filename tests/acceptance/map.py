"""Run batches while two hosts are killed, and check futures and calls against a ledger.

Run by `make acceptance NAME=map`. Five real daemons with their workers share this machine. One
batch has tiny inputs, and the other one inputs that compute for a second. In the middle of each,
the queue's host and another one are killed, and stay down. Then the client's daemon restarts.

Each call appends its input, its host and a random number to a file, and returns that number. The
calls of the second half wait for the kills, so each host dies with work.

The exit code is 1 if a result is wrong or from no recorded call, if a future was not set exactly
once, if no call of a killed host ran again, or if the queue has jobs left.
"""

from __future__ import annotations

import argparse
import collections
import os
import sys
import tempfile
import time
from concurrent.futures import Future, wait
from pathlib import Path
from typing import Final

from muster.node.commands.local_cluster import LocalCluster, LocalNode, wait_for
from muster_protocol.errors import MusterError
from testkit.daemons import muster, with_workers
from testkit.settled import is_whole

HOSTS: Final = 5
RECOVERY_TIMEOUT_S: Final = 180.0

INPUTS_MIN: Final = {"tiny": 6_000, "slow": 2 * HOSTS}
"""The second half of a batch must have a chunk for each host."""

Result = tuple[int, str]


def square(number: int, cpu_s: float, ledger: str, gate: str) -> Result:
    """Runs in the pool. `gate`: a file to wait for."""
    nonce = os.urandom(8).hex()
    with open(ledger, "a") as file:
        file.write(f"{number} {os.environ['MUSTER_NODE']} {nonce}\n")
    while not os.path.exists(gate):
        time.sleep(0.05)  # polls
    until = time.process_time() + cpu_s
    while time.process_time() < until:
        sum(range(10_000))
    return number * number, nonce


def calls_in(ledger: Path) -> list[tuple[int, str, str]]:
    lines = ledger.read_text().split("\n")[:-1]
    return [(int(number), host, nonce) for number, host, nonce in map(str.split, lines)]


def judge(
    ledger: Path, futures: list[Future[Result]], settings: list[Future[Result]], killed: list[str]
) -> list[str]:
    """The violations. `settings`: a future for each run of its callback."""
    calls = calls_in(ledger)
    right = {(number, (number**2, nonce)) for number, _, nonce in calls}
    times_set = collections.Counter(settings)
    violations = []
    for number, future in enumerate(futures):
        if times_set[future] != 1:
            violations.append(f"future {number} was set {times_set[future]} times")
        elif (number, got := future.exception() or future.result()) not in right:
            violations.append(f"future {number} has {got!r}")
    runs = collections.Counter(number for number, _, _ in calls)
    repeated = {host for number, host, _ in calls if runs[number] > 1}
    return violations + [f"no call of {host} ran again" for host in killed if host not in repeated]


def run_batch(own: LocalNode, victims: list[LocalNode], count: int, ledger: Path) -> list[str]:
    """Run the load after which the ledger is named. Returns the violations."""
    gate = ledger.with_suffix(".open")
    cpu_s = float(ledger.name == "slow")
    killed = [node.name for node in victims]
    settings = list[Future[Result]]()

    def are_at_gate() -> bool:
        return {host for number, host, _ in calls_in(ledger) if number >= count // 2} >= {*killed}

    with own.client(RECOVERY_TIMEOUT_S) as client:
        pool = client.executor("pool")
        futures = [
            pool.submit(
                square, number, cpu_s, str(ledger), str(gate if number >= count // 2 else ledger)
            )
            for number in range(count)
        ]
        for future in futures:
            future.add_done_callback(settings.append)
        timeout_s = RECOVERY_TIMEOUT_S + count * cpu_s
        wait_for(are_at_gate, timeout_s, "the hosts have not reached the second half")
        for node in victims:
            node.kill_host()
        gate.touch()
        own.kill()
        own.start()
        if late := wait(futures, timeout_s).not_done:
            raise MusterError(f"{len(late)} futures were never set")
        pool.shutdown()
        queue = client.queue("pool.queue")
        wait_for(lambda: not queue.view().jobs, RECOVERY_TIMEOUT_S, "the queue has jobs left")
    return judge(ledger, futures, settings, killed)


def run(cluster: LocalCluster, counts: dict[str, int]) -> list[str]:
    first = with_workers(cluster)
    (project := cluster.directory / "pool").mkdir()
    muster(first, "run", "--pool", str(project), "--processes", "1")
    violations = []
    for load, count in counts.items():
        for node in cluster.nodes:
            if not node.is_running:
                node.start_host()
            node.restart_ended_worker()
        wait_for(lambda: is_whole(cluster), RECOVERY_TIMEOUT_S, "the cluster is not whole")
        home = muster(first, "where", "pool.queue").split()[0]
        nodes = sorted(cluster.nodes, key=lambda node: node.name != home)
        (ledger := cluster.directory / load).touch()
        began = time.monotonic()
        violations += run_batch(nodes[-1], nodes[:2], count, ledger)
        print(
            f"{count} {load} inputs in {time.monotonic() - began:.0f} s; killed {home} with the "
            f"queue, and {nodes[1].name}; {len(calls_in(ledger)) - count} calls ran again"
        )
    return violations


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--tiny", type=int, default=10_000, help="inputs; 0 skips this batch")
    parser.add_argument("--slow", type=int, default=200, help="inputs; 0 skips this batch")
    counts = {load: count for load, count in vars(parser.parse_args()).items() if count}
    if not counts or any(count < INPUTS_MIN[load] for load, count in counts.items()):
        parser.error("--tiny needs at least {tiny} inputs, and --slow {slow}".format(**INPUTS_MIN))
    with (
        tempfile.TemporaryDirectory(prefix="muster-bench-") as name,
        LocalCluster(Path(name), HOSTS, network="127.0.158") as cluster,
    ):
        try:
            violations = run(cluster, counts)
        except MusterError as error:
            violations = [f"map: {error}"]
    print("\n".join(violations) or "every result is right, and each future was set once")
    return 1 if violations else 0


if __name__ == "__main__":
    code = main()
    sys.stdout.flush()
    os._exit(code)  # after a failure, the interpreter would wait for the open futures
