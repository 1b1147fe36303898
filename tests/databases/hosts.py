"""Hosts that lose their power, each with a network and a disk of its own.

Each host is a network namespace and a control group. Its disk is an image with ext4, which only its
own processes see, so /srv/NAME is on another disk on each host. A power cut ends all processes at
once, and what was not yet synced to the disk is lost, as on a real one.
"""

from __future__ import annotations

import contextlib
import fcntl
import os
import struct
import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import Final

from muster.node.commands.local_cluster import (
    DAEMON,
    WORKER,
    LocalCluster,
    LocalNode,
    Settings,
    launch,
    wait_for,
)
from muster_protocol.errors import LocalError
from testkit.control_groups import delegated
from testkit.namespaces import Lan, lan

DISK: Final = "/srv"
"""Where each host has its disk."""

SHUT_DOWN: Final = 0x8004587D
"""EXT4_IOC_SHUTDOWN of the kernel's fs/ext4/ext4.h."""

LOSE_THE_LOG: Final = struct.pack("I", 2)
"""EXT4_GOING_FLAGS_NOLOGFLUSH: nothing more reaches the disk, not even the journal."""

END_S: Final = 30.0
"""How long the kernel may take to end a host's processes while others use the disk."""

ENTER: Final = """
    mount -t cgroup2 none /sys/fs/cgroup
    mkdir -p /sys/fs/cgroup/$1
    echo $$ > /sys/fs/cgroup/$1/cgroup.procs
    mount $2 /srv
    shift 2
    exec "$@"
"""
"""`ip netns exec` has made a mount namespace before."""

UNDER_SYSTEMD: Final = {"NOTIFY_SOCKET": "@muster-bench-nobody-listens"}
"""With it, the worker gives each program a control group."""


class Host:
    """One host with its daemon and worker."""

    def __init__(self, network: Lan, node: LocalNode, number: int, group: Path) -> None:
        self.name = node.name
        self.node = node
        self.number = number
        self.is_up = False
        self.lan = network
        self._group = group
        self._device = ""

    def insert_disk(self, image: Path, size_bytes: int) -> None:
        """Give the host an empty disk."""
        with image.open("wb") as file:
            file.truncate(size_bytes)
        subprocess.run(["mkfs.ext4", "-q", str(image)], check=True)
        attach = ["losetup", "--find", "--show", str(image)]
        self._device = subprocess.run(
            attach, check=True, capture_output=True, text=True
        ).stdout.strip()

    def remove_disk(self) -> None:
        subprocess.run(["losetup", "--detach", self._device], check=True)

    def boot(self) -> None:
        """Start the daemon and the worker."""
        self.lan.heal(self.number)
        self.start_daemon()
        self.node.worker = self._launch(WORKER)
        self.is_up = True

    def start_daemon(self) -> None:
        self.node.process = self._launch(DAEMON)

    def _launch(self, module: str) -> subprocess.Popen[bytes]:
        group = f"{self._group.name}/{module}"
        prefix = (*self.lan.prefix(self.number), "sh", "-ec", ENTER, "sh", group, self._device)
        return launch(module, self.node.config_path, environ=UNDER_SYSTEMD, prefix=prefix)

    @property
    def disk(self) -> Path:
        """The disk of a host that runs, as this process sees it."""
        return Path(f"/proc/{self.node.pid}/root{DISK}")

    @property
    def workers_disk(self) -> Path:
        """The same disk, with what the worker has mounted on it."""
        assert self.node.worker is not None
        return Path(f"/proc/{self.node.worker.pid}/root{DISK}")

    def pids(self) -> list[int]:
        files = self._group.rglob("cgroup.procs")
        return [int(pid) for file in files for pid in file.read_text().split()]

    def cut_power(self) -> None:
        """End all processes at once, and lose what the disk does not have yet.

        They are frozen first and killed last, because their end would close their connections, and
        would unmount and sync the images of volumes.
        """
        disk = os.open(self.disk, os.O_RDONLY)
        try:
            if os.fstat(disk).st_dev != Path(self._device).stat().st_rdev:
                raise LocalError(f"{self.name} has not mounted its own disk")
            (self._group / "cgroup.freeze").write_text("1")
            fcntl.ioctl(disk, SHUT_DOWN, LOSE_THE_LOG)
        finally:
            os.close(disk)
        self.cut_off()
        self._end_processes()
        (self._group / "cgroup.freeze").write_text("0")
        mounted = Path("/sys/fs/ext4", Path(self._device).name)
        wait_for(lambda: not mounted.exists(), END_S, f"{self.name} still uses its disk")

    def close(self) -> None:
        if self.is_up:
            self._end_processes()

    def _end_processes(self) -> None:
        (self._group / "cgroup.kill").write_text("1")
        for process in (self.node.process, self.node.worker):
            assert process is not None
            process.wait()
        events = self._group / "cgroup.events"
        wait_for(lambda: "populated 0" in events.read_text(), END_S, f"{self.name} does not end")
        self.is_up = False

    def cut_off(self) -> None:
        """All packets from and to the host vanish."""
        self.lan.cut(self.number)

    def reconnect(self) -> None:
        self.lan.heal(self.number)

    def network(self) -> contextlib.AbstractContextManager[None]:
        """Let this thread open its sockets on this host."""
        return self.lan.at(self.number)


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
        for number, node in enumerate(cluster.nodes, start=1):
            group = stack.enter_context(delegated())
            host = Host(network, node, number, group)
            host.insert_disk(directory / f"{node.name}.disk", disk_bytes)
            stack.callback(host.remove_disk)
            stack.callback(host.close)
            made.append(host)
        yield cluster, made
