"""The faults of a host, for all harnesses.

    fault         is undone by
    cut_power     boot
    isolate       reconnect
    fill_disk     free_disk
    stall_disk    release_disk

A `LanHost` is a network namespace with a node. A `systemd.containers.Container` boots Debian.
"""

from __future__ import annotations

import abc
import contextlib
from collections.abc import Iterator

import psutil

from hostkit.disks import Disk
from hostkit.network import Lan
from muster.node.commands.local_cluster import LocalNode
from muster_protocol.errors import LocalError


class Host(abc.ABC):
    name: str
    _disk: Disk | None = None

    @property
    def disk(self) -> Disk:
        """Errors: LocalError if all its files are on this machine's disk."""
        if self._disk is None:
            raise LocalError(f"{self.name} has no disk of its own")
        return self._disk

    def cut_power(self) -> None:
        """End all processes at once. The other hosts see no connection close. A disk with an image
        loses what was not synced.

        The processes are frozen first, or they would see the errors of the disk. They are killed
        last, because their end would unmount and sync the images of volumes.
        """
        if self._disk is None or self._disk.image is None:
            self.isolate()
            self._kill()
            return
        with self.frozen():
            self._disk.shut_down()
            self.isolate()
            self._kill()
        self._disk.remount()

    def fill_disk(self, *, leave_bytes: int = 0) -> None:
        self.disk.fill(leave_bytes=leave_bytes)

    def free_disk(self) -> None:
        self.disk.free()

    def stall_disk(self) -> None:
        """Let all writes wait. `cut_power` and `close` release the disk, too."""
        self.disk.stall()

    def release_disk(self) -> None:
        if self._disk is not None:
            self._disk.release()

    def close(self) -> None:
        """End the host if it runs, and unmount its disk."""
        with contextlib.ExitStack() as stack:
            if self._disk is not None:
                stack.callback(self._disk.close)
                self._disk.release()
            self._kill()

    @abc.abstractmethod
    def boot(self) -> None:
        """Start the host, with its network."""

    @abc.abstractmethod
    def isolate(self) -> None:
        """Let all packets from and to the host vanish. Its link stays up."""

    @abc.abstractmethod
    def reconnect(self) -> None: ...

    @abc.abstractmethod
    def frozen(self) -> contextlib.AbstractContextManager[None]:
        """Pause all processes of the host. They can still be killed."""

    @abc.abstractmethod
    def _kill(self) -> None:
        """End all its processes, if it has any."""


class LanHost(Host):
    """The host of a node on a `Lan`."""

    def __init__(self, lan: Lan, node: LocalNode, disk: Disk | None = None) -> None:
        self.name = node.name
        self.lan = lan
        self.node = node
        self.number = node.cluster.nodes.index(node) + 1
        self._disk = disk

    def boot(self) -> None:
        self.reconnect()
        self.node.start_host()

    def isolate(self) -> None:
        self.lan.cut(self.number)

    def reconnect(self) -> None:
        self.lan.heal(self.number)

    def network(self) -> contextlib.AbstractContextManager[None]:
        """Let this thread open its sockets on this host."""
        return self.lan.at(self.number)

    @contextlib.contextmanager
    def frozen(self) -> Iterator[None]:
        started = self.node.process, self.node.worker, self.node.keeper, self.node.api
        processes = [psutil.Process(each.pid) for each in started if each and each.poll() is None]
        try:
            for process in processes:
                with contextlib.suppress(psutil.NoSuchProcess):
                    process.suspend()
                    processes += process.children()
            yield
        finally:
            for process in processes:
                with contextlib.suppress(psutil.NoSuchProcess):
                    process.resume()

    def _kill(self) -> None:
        self.node.kill_host()
