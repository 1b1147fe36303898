"""Three real hosts in network namespaces, for tests and benchmarks of the failover time."""

from __future__ import annotations

import contextlib
import os
import socket
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Final

from hostkit.beats import Beats
from hostkit.network import Lan, lan, nodes_on
from muster.client.settings import environment_for
from muster.node.commands.local_cluster import LocalCluster, LocalNode, ask, wait_for
from muster_protocol.errors import LocalError
from testkit.hosts import LanHost
from testkit.releases import environment
from testkit.rolling import all_healthy

ADDRESS: Final = "10.77.0.100"
CLIENT: Final = "10.77.0.200"
PROBE_TIMEOUT_S: Final = 0.02
TIMEOUT_S: Final = 120.0

TIMEOUTS_S: Final = {"fast": 2.5, "default": 10.0}


def answers(network: Lan) -> bool:
    """Whether a host has `ADDRESS`, as a client on the switch sees it: it refuses a connection."""
    with network.at(0), socket.socket() as probe:
        probe.settimeout(PROBE_TIMEOUT_S)
        try:
            probe.connect((ADDRESS, 9))
        except ConnectionRefusedError:
            return True
        except OSError:  # a timeout, or nobody has answered ARP
            return False
    raise LocalError(f"somebody listens at {ADDRESS}")


def has_address(network: Lan, number: int) -> bool:
    """Whether the kernel of this host has `ADDRESS`."""
    with network.at(number), socket.socket() as probe:
        try:
            probe.bind((ADDRESS, 0))
        except OSError:
            return False
    return True


class Site:
    """The hosts, and the ledgers of their programs."""

    def __init__(self, cluster: LocalCluster, network: Lan, setting: str) -> None:
        self.cluster = cluster
        self.nodes = cluster.nodes
        self.network = network
        self.of = {node: LanHost(network, node) for node in cluster.nodes}
        self.setting = setting
        self.ledgers: dict[str, Beats] = {}

    def number(self, node: LocalNode) -> int:
        return self.of[node].number

    def muster(self, *arguments: str, at: LocalNode | None = None) -> str:
        """Run a command. Errors: LocalError."""
        done = subprocess.run(
            [sys.executable, "-m", "muster.control.cli.main", *arguments],
            env=environment_for(str((at or self.nodes[0]).socket), os.environ),
            cwd=self.cluster.directory,
            capture_output=True,
            text=True,
            check=False,
        )
        if done.returncode:
            raise LocalError(f"muster {arguments[0]}: {done.stdout}{done.stderr}")
        return done.stdout

    def run(self, name: str, *options: str) -> Beats:
        """Start a program that keeps a ledger."""
        ledger = self.ledgers[name] = Beats(self.cluster.directory / f"{name}.ledger")
        self.muster("run", "--name", name, "--stop-after", "0.1s", *options, "--", *ledger.command)
        wait_for(ledger.runs, TIMEOUT_S, f"{name} does not run")
        return ledger

    def holder(self, name: str) -> LocalNode:
        """The host on which a program runs."""

        def found() -> LocalNode | None:
            listed = ask(self.cluster.running()[0], "programs.list")
            rows = [row for row in listed.programs if row.name == name] if listed else []
            hosts = [each.node for row in rows for each in row.copies if each.state == "running"]
            return next((node for node in self.nodes if node.name in hosts), None)

        return wait_for(found, TIMEOUT_S, f"{name} runs nowhere")

    def move(self, name: str, to: LocalNode) -> None:
        if self.holder(name) is not to:
            self.muster("move", name, "--to", to.name)

    def timeouts_s(self) -> list[float | None]:
        """The failover time that each host reports."""
        statuses = [ask(node, "status") for node in self.nodes]
        return [each.failover.timeout_s if each and each.failover else None for each in statuses]

    def settle(self) -> None:
        """Wait until all hosts are healthy, with the failover time of their setting."""
        wanted = [TIMEOUTS_S[self.setting]] * len(self.nodes)

        def is_settled() -> bool:
            time.sleep(0.2)  # each poll costs the daemons CPU time
            return self.timeouts_s() == wanted and all_healthy(self.cluster)

        wait_for(is_settled, TIMEOUT_S, f"the hosts have not the {self.setting} failover time")


@contextlib.contextmanager
def site(setting: str, release: Path | None = None) -> Iterator[Site]:
    """Settled hosts with this `cluster.failover`, which may have `ADDRESS`. `release`: the
    packages of an earlier one."""
    settings = {"cluster": {"failover": setting}, "worker": {"addresses": [f"{ADDRESS}/24"]}}
    with (
        tempfile.TemporaryDirectory(prefix="muster-takeover-") as directory,
        lan(f"{'earlier' if release else 'takeover'}-{os.getpid()}", 3) as network,
        nodes_on(network, Path(directory), settings) as cluster,
    ):
        network.add_other(CLIENT)
        for node in cluster.nodes:
            if release:
                node.prefix += ("env", *map("=".join, environment(release).items()))
            node.start_host()
        cluster.wait_for_leader()
        made = Site(cluster, network, setting)
        made.settle()
        yield made
