"""Carries out `muster dev kill`, `revive` and `stop`, in the process that runs the cluster."""

from __future__ import annotations

import contextlib
from pathlib import Path
from typing import Final

from muster.client.blocking import Client
from muster.health.doctor.state_directory import holder_of
from muster.node.commands.dev_control import Request
from muster.node.commands.local_cluster import LocalCluster, LocalNode, OutOfTime, wait_for
from muster_protocol.errors import LocalError, UsageError

START_TIMEOUT_S: Final = 60.0
"""How long a revived daemon may take to answer. On a busy machine it takes 10 s."""

EXIT_TIMEOUT_S: Final = 5.0
"""How long a worker may take to exit after its programs have ended."""


class Hosts:
    """The hosts of a test cluster. A request that is refused changes none of them."""

    def __init__(self, cluster: LocalCluster) -> None:
        self._cluster = cluster
        self.is_stopped = False

    def handle(self, request: Request) -> str:
        """Returns what was done. Errors: UsageError for an unknown host, LocalError."""
        nodes = [self._named(name) for name in request.hosts]
        match request.verb:
            case "kill":
                return self._kill(nodes)
            case "revive":
                return self._revive(nodes)
            case "stop":
                return self._stop()
        raise UsageError(f"this cluster does not know {request.verb!r}: restart it")

    def _named(self, name: str) -> LocalNode:
        nodes = {node.name: node for node in self._cluster.nodes}
        if name not in nodes:
            raise UsageError(f"there is no host {name!r}; the cluster has {', '.join(nodes)}")
        return nodes[name]

    def _kill(self, nodes: list[LocalNode]) -> str:
        _check_ours(nodes)
        lines = [
            f"{node.name} is {'killed' if node.is_running else 'already down'}" for node in nodes
        ]
        for node in nodes:
            node.kill_host()
        return "\n".join(lines)

    def _revive(self, nodes: list[LocalNode]) -> str:
        _check_ours(nodes)
        lines = [
            f"{node.name} is {'already up' if node.is_running else 'up again'}" for node in nodes
        ]
        for node in nodes:
            node.start_host()
        for node in nodes:
            _wait_until_up(node)
        return "\n".join(lines)

    def _stop(self) -> str:
        _check_ours(self._cluster.nodes)
        self.is_stopped = True
        self._stop_workers()
        self._cluster.close()
        return "the cluster is stopped"

    def _stop_workers(self) -> None:
        """Stop the workers while the daemons still renew their leases, so that programs get their
        whole stop timeout (`--stop-after`)."""
        replies = (
            node.query(lambda client: client.programs.list()) for node in self._cluster.running()
        )
        listed = next(filter(None, replies), None)
        if listed is None:  # without a quorum, their stop timeouts are not known
            return
        stops_s = (row.program.task.stop_within_s for row in listed.programs if row.program)
        timeout_s = max(stops_s, default=0.0) + EXIT_TIMEOUT_S
        workers = [node.worker for node in self._cluster.nodes if node.worker is not None]
        for worker in workers:
            worker.terminate()
        with contextlib.suppress(OutOfTime):  # `close` deals with a worker that hangs
            wait_for(lambda: all(worker.poll() is not None for worker in workers), timeout_s, "")


def is_dead(config: Path) -> bool:
    """Whether this node has no daemon. A slow one lives: it holds the lock of its directory."""
    return holder_of(config.with_name("state")) == 0


def _check_ours(nodes: list[LocalNode]) -> None:
    """Errors: LocalError if another process has started one of these daemons."""
    for node in nodes:
        if not node.is_running and not is_dead(node.config_path):
            raise LocalError(f"another command has started {node.name}: stop that one first")


def _wait_until_up(node: LocalNode) -> None:
    def answers() -> bool:
        if not node.is_running:
            raise LocalError(f"{node.name} has ended: {node.last_log_line()}")
        return node.query(Client.status) is not None

    wait_for(answers, START_TIMEOUT_S, f"{node.name} does not answer")
    if node.cluster.has_api:
        node.wait_for_api()
