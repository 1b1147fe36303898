"""Programs beside the faults: their ledgers show whether one has ever run twice."""

from __future__ import annotations

import contextlib
import time
from typing import Final

from hostkit.beats import Beats
from muster.entry_points import KEEPER
from muster.node.commands.local_cluster import WORKER, LocalNode, launch, wait_for
from muster_protocol.errors import LocalError
from muster_protocol.programs.records import Program, Task
from nemesis.hosts import Hosts

START_TIMEOUT_S: Final = 90.0


class Programs:
    """A worker on each host, and as many programs as hosts."""

    def __init__(self, hosts: Hosts) -> None:
        self._hosts = hosts
        self._ledgers = [Beats(node.directory / f"app-{node.name}") for node in hosts.nodes]

    def start_worker(self, node: LocalNode) -> None:
        """Start the keeper and the worker unless they run, as systemd does. Their wall clocks are
        not stepped."""
        prefix = self._hosts.network.prefix(self._hosts.number(node))
        if node.keeper is None or node.keeper.poll() is not None:
            node.keeper = launch(KEEPER, node.config_path, prefix=prefix)
        if node.worker is None or node.worker.poll() is not None:
            node.worker = launch(WORKER, node.config_path, prefix=prefix)

    def start(self, failover: str) -> None:
        """Start them, and wait until all hosts have this setting in force. Errors: LocalError."""
        for node in self._hosts.nodes:
            self.start_worker(node)
        wait_for(lambda: self._all_have(failover), START_TIMEOUT_S, "not all hosts are ready")
        with self._hosts.nodes[0].client() as client:
            for ledger in self._ledgers:
                program = Program(task=Task(command=ledger.command, stop_within_s=0.1))
                client.call("programs.put", name=ledger.path.name, program=program)
        wait_for(self._all_run, START_TIMEOUT_S, "not all programs run")

    def _all_have(self, failover: str) -> bool:
        listed = self._hosts.nodes[0].query(lambda client: client.programs.list())
        times = [host.failover for host in listed.hosts] if listed else []
        ready = [each for each in times if each.setting == failover and not each.fallback]
        return len(ready) == len(self._hosts.nodes)

    def _all_run(self) -> bool:
        since = time.monotonic() - 1.0
        return all(any(run.last > since for run in each.runs()) for each in self._ledgers)

    def judge(self) -> list[str]:
        """Call this when all faults have ended. Returns a line for everything that is wrong."""
        all_run = False
        with contextlib.suppress(LocalError):
            all_run = wait_for(self._all_run, START_TIMEOUT_S, "")
        wrong = [line for ledger in self._ledgers for line in ledger.overlaps()]
        starts = sum(len(ledger.runs()) for ledger in self._ledgers)
        print(f"{len(self._ledgers)} programs started {starts} times, and overlapped {len(wrong)}")
        return wrong + ([] if all_run else ["not all programs run after the heal"])
