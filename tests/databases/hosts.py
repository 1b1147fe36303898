"""Hosts that lose their power, each with a network and a disk of its own.

Each host is a network namespace and a control group. Its disk is an image with ext4, which its own
processes see at /srv. So /srv/NAME is on another disk on each host.
"""

from __future__ import annotations

import contextlib
import os
import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import Final

from hostkit.control_groups import delegated, frozen
from hostkit.disks import END_TIMEOUT_S, Disk
from hostkit.network import Lan, lan
from muster.entry_points import KEEPER
from muster.node.commands.local_cluster import (
    DAEMON,
    WORKER,
    LocalCluster,
    LocalNode,
    Settings,
    launch,
    wait_for,
)
from testkit.hosts import LanHost

DISK: Final = "/srv"
"""Where each host has its disk."""

ENTER: Final = """
    mount -t cgroup2 none /sys/fs/cgroup
    mkdir -p /sys/fs/cgroup/$1
    echo $$ > /sys/fs/cgroup/$1/cgroup.procs
    mount --bind "$2" /srv
    shift 2
    exec "$@"
"""
"""`ip netns exec` has made a mount namespace before."""

UNDER_SYSTEMD: Final = {"NOTIFY_SOCKET": "@muster-bench-nobody-listens"}
"""With it, the worker gives each program a control group."""


class Host(LanHost):
    """One host with its daemon and worker."""

    def __init__(self, network: Lan, node: LocalNode, disk: Disk, group: Path) -> None:
        super().__init__(network, node, disk)
        self._group = group

    def boot(self) -> None:
        """Start the daemon, the keeper and the worker."""
        self.reconnect()
        self.start_daemon()
        self.node.keeper = self._launch(KEEPER)
        self.start_worker()

    def start_worker(self) -> None:
        self.node.worker = self._launch(WORKER)

    def kill_worker(self) -> None:
        """Kill the worker, and then its programs, as systemd does."""
        assert self.node.worker is not None
        self.node.worker.kill()
        self.node.worker.wait()
        group = self._group / WORKER
        (group / "cgroup.kill").write_text("1")
        events = group / "cgroup.events"
        wait_for(lambda: "populated 0" in events.read_text(), END_TIMEOUT_S, "programs go on")

    def start_daemon(self) -> None:
        self.node.process = self._launch(DAEMON)

    def _launch(self, module: str) -> subprocess.Popen[bytes]:
        group = f"{self._group.name}/{module}"
        disk = str(self.disk.path)
        prefix = (*self.lan.prefix(self.number), "sh", "-ec", ENTER, "sh", group, disk)
        return launch(module, self.node.config_path, environ=UNDER_SYSTEMD, prefix=prefix)

    @property
    def workers_disk(self) -> Path:
        """Its disk, with what the worker has mounted on it."""
        assert self.node.worker is not None
        return Path(f"/proc/{self.node.worker.pid}/root{DISK}")

    def pids(self) -> list[int]:
        files = self._group.rglob("cgroup.procs")
        return [int(pid) for file in files for pid in file.read_text().split()]

    def frozen(self) -> contextlib.AbstractContextManager[None]:
        return frozen(self._group)

    def _kill(self) -> None:
        (self._group / "cgroup.kill").write_text("1")
        for process in filter(None, (self.node.process, self.node.keeper, self.node.worker)):
            process.kill()  # it may not have entered the group yet
            process.wait()
        events = self._group / "cgroup.events"
        wait_for(lambda: "populated 0" in events.read_text(), END_TIMEOUT_S, f"{self.name} goes on")


@contextlib.contextmanager
def hosts(
    directory: Path, size: int, *, disk_bytes: int, settings: Settings
) -> Iterator[tuple[LocalCluster, list[Host]]]:
    """Create the hosts with their disks, and remove everything at the end, also after an error.
    `settings`: of all nodes."""
    with contextlib.ExitStack() as stack:
        network = stack.enter_context(lan(f"data-{os.getpid()}", size))
        cluster = LocalCluster(directory, size, network=network.network, settings=settings)
        made = []
        for node in cluster.nodes:
            group = stack.enter_context(delegated())
            disk = Disk(node.directory / "disk", disk_bytes, image=directory / f"{node.name}.disk")
            host = Host(network, node, disk, group)
            stack.callback(host.close)
            made.append(host)
        yield cluster, made
