"""Use a cluster from outside, while the host in use fails.

Run as root by `make acceptance NAME=remote`. Three hosts and a laptop each have a network
namespace. The laptop has a token that is limited to `shop*`. It deploys, follows a log, watches
keys, makes 10,000 calls and holds a lock, for which a second client waits. Meanwhile the host that
they use, which is also the leader, fails.

The exit code is 1 if a command fails, a call or a line is doubled or lost, the lock is lost or has
two holders, or the watch of a revoked token lasts for 5 s.
"""

from __future__ import annotations

import argparse
import contextlib
import itertools
import json
import os
import socket
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any, Final

from acceptance.catalog import require
from hostkit.network import Lan, lan
from muster.node.commands.local_cluster import LocalCluster, LocalNode, wait_for

SIZE: Final = 3
LAPTOP: Final = SIZE + 1
TIMEOUT_S: Final = 120.0
REVOKED_S_MAX: Final = 5.0
HOLD_S: Final = 14.0
"""How long the lock is held after the fault. A lease that nobody renews ends after 10 s."""

FAULTS: Final = {
    "killed": "all its processes are killed",
    "silent": "its link goes down",
    "isolated": "it loses the other hosts, but not the laptop",
}

MUSTER: Final = (sys.executable, "-m", "muster.control.cli.main")
CLIENT: Final = (sys.executable, "-m", "acceptance.remote_client")

LEDGER: Final = """
import msgspec, muster

class State(msgspec.Struct):
    counts: dict[str, int] = {}

class Ledger(muster.Agent):
    state: State

    @muster.action
    def count(self, caller: str) -> int:
        self.state.counts[caller] = self.state.counts.get(caller, 0) + 1
        return self.state.counts[caller]
"""

COUNTING: Final = (
    "--user",
    "nobody",
    "--",
    "sh",
    "-c",
    "while sleep 0.05; do echo $((i+=1)); done",
)


class Process:
    """A process on the laptop, with its output in a file."""

    def __init__(self, argv: Sequence[str], environ: dict[str, str], path: Path) -> None:
        self._path = path
        with path.open("wb") as out, path.with_suffix(".err").open("wb") as errors:
            self.popen = subprocess.Popen(
                argv, env=environ, stdin=subprocess.PIPE, stdout=out, stderr=errors
            )

    def rows(self) -> list[Any]:
        return [json.loads(line) for line in self._path.read_text().split("\n")[:-1]]

    def await_rows(self, count: int = 1) -> None:
        wait_for(lambda: len(self.rows()) >= count, TIMEOUT_S, f"{self._path.name} prints nothing")

    def finish(self, code: int = 0) -> list[str]:
        """End its input, and wait. Returns the violations."""
        self.popen.communicate(timeout=TIMEOUT_S)
        errors = self._path.with_suffix(".err").read_text()[-1_000:]
        ended = self.popen.returncode
        return [] if ended == code else [f"{self._path.name} ended with {ended}: {errors}"]


class Laptop:
    """Starts clients whose first address is that of the host `first`."""

    def __init__(self, network: Lan, first: LocalNode, token: str, stack: contextlib.ExitStack):
        nodes = sorted(first.cluster.nodes, key=lambda node: node is not first)
        self._prefix = network.prefix(LAPTOP)
        self._directory = first.cluster.directory
        self._stack = stack
        self._environ = {name: os.environ[name] for name in os.environ if "MUSTER" not in name}
        self._environ["MUSTER_ADDRESS"] = ",".join(node.api_url for node in nodes)
        self._environ["MUSTER_TOKEN"] = token

    def start(self, name: str, *argv: str) -> Process:
        process = Process([*self._prefix, *argv], self._environ, self._directory / name)
        self._stack.enter_context(process.popen)
        self._stack.callback(process.popen.kill)
        return process


def locally(node: LocalNode, *argv: str) -> str:
    command = [*MUSTER, "--socket", str(node.socket), *argv]
    done = subprocess.run(command, stdin=subprocess.DEVNULL, capture_output=True, text=True)
    assert done.returncode == 0, done.stderr
    return done.stdout.strip()


def await_api(network: Lan, node: LocalNode) -> None:
    def listens() -> bool:
        with network.at(LAPTOP), socket.socket() as probe:
            return probe.connect_ex((node.host, 7415)) == 0

    wait_for(listens, TIMEOUT_S, f"the API of {node.name} does not listen")


@contextlib.contextmanager
def failed(network: Lan, node: LocalNode, fault: str) -> Iterator[None]:
    number = node.cluster.nodes.index(node) + 1
    if fault == "killed":
        node.kill_host()
    elif fault == "silent":
        network.cut(number)
    else:
        for other in set(range(1, SIZE + 1)) - {number}:
            network.deafen(number, other)
            network.deafen(other, number)
    yield
    network.heal(number)
    for each in range(1, SIZE + 1):
        network.hear(each)
    node.start_host()
    await_api(network, node)


def judge_calls(rows: list[Any], calls: int, victim: str) -> list[str]:
    used = [row[3] for row in rows]
    assert victim in used[: calls // 10], "the calls did not use the host that has failed"
    assert used[-1] != victim, "the calls were over before the fault"
    wrong = [row for row in rows if row[0] != row[1]]
    pause_s = max(b - a for a, b in itertools.pairwise(sorted(row[2] for row in rows)))
    print(f"  {len(rows)} calls, {len(wrong)} doubled or lost; the longest pause: {pause_s:.1f} s")
    return [] if len(rows) == calls and not wrong else [f"calls doubled or lost: {wrong[:3]}"]


def judge_lock(first: list[Any], second: list[Any], victim: str) -> list[str]:
    (began, ended), (next_began, _) = first, second
    gap_s = next_began[1] - ended[1]
    print(f"  the lock was held through {began[3]}, and passed on {gap_s:.2f} s after its end")
    violations = [] if gap_s > 0 and next_began[2] > began[2] else ["the lock had two holders"]
    return violations if began[3] == victim else [*violations, "the holder used another host"]


def judge_lines(rows: list[Any], since: float) -> list[str]:
    """Each run of the program counts up, and the log has to go on after the fault."""
    runs: dict[int, list[int]] = {}
    for row in rows:
        if not row["is_note"]:
            runs.setdefault(row["epoch"], []).append(int(row["text"]))
    broken = [run for run in runs.values() if run != list(range(run[0], run[0] + len(run)))]
    print(f"  {sum(map(len, runs.values()))} lines of {len(runs)} runs, {len(broken)} with faults")
    has_gone_on = max(row["wall"] for row in rows) > since + HOLD_S / 2
    return [] if has_gone_on and not broken else ["lines are doubled or lost"]


def judge_revocation(watch: Process, node: LocalNode, token_name: str) -> list[str]:
    """The watch has to be alive at another host, and then to end."""
    locally(node, "kv", "put", "shop/watched", "after the fault")
    watch.await_rows(2)
    began = time.monotonic()
    locally(node, "token", "revoke", token_name)
    violations = watch.finish(code=6)
    took_s = time.monotonic() - began
    print(f"  the watch ended {took_s:.1f} s after its token was revoked")
    return violations if took_s < REVOKED_S_MAX else [*violations, "the watch lasted too long"]


def trial(network: Lan, cluster: LocalCluster, fault: str, calls: int) -> list[str]:
    victim = cluster.wait_for_leader()
    other = next(node for node in cluster.nodes if node is not victim)
    print(f"{victim.name}: {FAULTS[fault]}")
    token = locally(other, "token", "create", fault, "--role", "deploy", "--only", "shop*")
    with contextlib.ExitStack() as stack:
        laptop = Laptop(network, victim, token, stack)
        holder = laptop.start("holder", *CLIENT, "hold")
        holder.await_rows()
        contender = laptop.start("contender", *CLIENT, "hold")
        watch = laptop.start("watch", *MUSTER, "kv", "watch", "shop/", "--json")
        logs = laptop.start("logs", *MUSTER, "logs", "-f", "-q", "-n", "10", "shop-clock", "--json")
        logs.await_rows(40)
        locally(other, "kv", "put", "shop/watched", "before the fault")
        watch.await_rows()
        caller = laptop.start("caller", *CLIENT, "call", fault, str(calls))
        caller.await_rows(calls // 10)
        release = ("run", "--name", "shop-web", "--replace", "--env", f"RELEASE={fault}", *COUNTING)
        deployment = laptop.start("deployment", *MUSTER, *release)
        time.sleep(0.5)
        with failed(network, victim, fault):
            failed_at = time.time()
            assert deployment.popen.poll() is None, "the deployment was over before the fault"
            violations = caller.finish() + deployment.finish()
            time.sleep(max(0.0, failed_at + HOLD_S - time.time()))
            violations += holder.finish()
            contender.await_rows()
            violations += contender.finish()
            violations += judge_calls(caller.rows(), calls, victim.name)
            violations += judge_lock(holder.rows(), contender.rows(), victim.name)
            violations += judge_lines(logs.rows(), failed_at)
            (row,) = json.loads(locally(other, "ps", "shop-web", "--json"))["programs"]
            if (row["state"], row["program"]["task"]["environment"]["RELEASE"]) != (
                "running",
                fault,
            ):
                violations.append("the new version does not run")
            return violations + judge_revocation(watch, other, fault)


def set_up(network: Lan, cluster: LocalCluster) -> None:
    for number, node in enumerate(cluster.nodes, start=1):
        node.prefix = network.prefix(number)
        node.start_host()
    leader = cluster.wait_for_leader()
    for node in cluster.nodes:
        await_api(network, node)
    code = cluster.directory / "ledger.py"
    code.write_text(LEDGER)
    locally(leader, "run", "--name", "shop-ledger", str(code))
    locally(leader, "run", "--name", "shop-clock", "--everywhere", *COUNTING)
    locally(leader, "run", "--name", "shop-web", *COUNTING)


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--only", choices=FAULTS, action="append", help="default: all faults")
    parser.add_argument("--calls", type=int, default=10_000, help="for each fault")
    args = parser.parse_args()
    require("remote")
    violations = []
    with (
        tempfile.TemporaryDirectory(prefix="remote-") as directory,
        lan(f"remote-{os.getpid()}", LAPTOP) as network,
        LocalCluster(Path(directory), SIZE, has_api=True, network=network.network) as cluster,
    ):
        Path(directory).chmod(0o755)
        set_up(network, cluster)
        for fault in args.only or FAULTS:
            violations += [
                f"{fault}: {each}" for each in trial(network, cluster, fault, args.calls)
            ]
    print(*violations or ["no violation"], sep="\n")
    return 1 if violations else 0


if __name__ == "__main__":
    sys.exit(main())
