"""Make the hosts of a test on a network of their own, and remove them with all that they have."""

from __future__ import annotations

import contextlib
import random
import shutil
import tempfile
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any, Final, TypeVar

from hostkit import control_groups, packages, sandbox
from hostkit.booted import BootedHost
from hostkit.cluster import Cluster, each
from hostkit.disks import Disk
from hostkit.guest import Guest
from hostkit.host import LOG, Host, Service
from hostkit.ledger import Ledger
from hostkit.namespace import NamespaceHost
from hostkit.network import NETWORK, OUTSIDE, Lan
from hostkit.systems import FULL, System
from hostkit.visitor import Visitor
from muster.node.commands.local_cluster import LocalCluster

H = TypeVar("H", bound=Host)
T = TypeVar("T")

GIB: Final = 2**30
STATE_DISK_BYTES: Final = GIB
SERVICES: Final = (Service.DAEMON, Service.KEEPER, Service.WORKER)


class Lab(contextlib.ExitStack):
    """A switch, to which the hosts connect as n1 at 10.77.0.1, n2 at 10.77.0.2, and so on.

    Within the `with` block, this thread is a client outside the hosts at `address`, and so are the
    threads and processes that it starts. They reach no other network, except in `sandbox.online`.
    Whatever a test registers with `callback` or `enter_context` ends before the hosts that it has
    made earlier.
    """

    def __init__(self, *, seed: int = 1, is_soak: bool = False, network: str = NETWORK) -> None:
        super().__init__()
        self.random = random.Random(seed)
        self.is_soak = is_soak
        self.address = f"{network}.{OUTSIDE}"
        self.hosts: list[Host] = []
        self.figures: list[str] = []
        self._network = network

    def __enter__(self) -> Lab:
        with contextlib.ExitStack() as stack:
            box = sandbox.directory()
            self.work = Path(tempfile.mkdtemp(prefix="lab-", dir=box or sandbox.TOP))
            stack.callback(shutil.rmtree, self.work)
            self.work.chmod(0o755)
            self.shared = self.work / "shared"
            """Network storage, which each host has at `Host.shared`. No fault harms it."""
            self.shared.mkdir()
            self.shared.chmod(0o1777)
            self._group = f"{box.name}/{self.work.name}" if box else self.work.name
            stack.callback(control_groups.remove_all, self._group)
            self.lan = Lan(self.work.name, network=self._network)
            stack.callback(self.lan.close)
            self.lan.add_other(self.address)
            stack.enter_context(self.lan.at(0))
            self._launcher = stack.enter_context(ThreadPoolExecutor(1))
            self.push(stack.pop_all())
        return self

    def size(self, short: T, soak: T) -> T:
        """The first value in the gate of a release, and the second in `make check-soak`."""
        return soak if self.is_soak else short

    def report(self, figure: str) -> None:
        """Show a figure at the end of the run. No figure fails a test."""
        LOG.info("%s", figure)
        self.figures.append(figure)

    def visit(self, send: Callable[[Any], Any], *arguments: Any, **options: Any) -> Ledger:
        """Start a `Visitor` that ends with the test."""
        return self.enter_context(Visitor(send, *arguments, **options))

    def namespaces(
        self,
        count: int = 3,
        *,
        services: Sequence[Service] = SERVICES,
        disk_bytes: int = 0,
        is_in_memory: bool = False,
        has_state_disk: bool = False,
        has_clocks: bool = False,
        prefix: tuple[str, ...] = (),
        boots: bool = True,
        **options: Any,
    ) -> Cluster[NamespaceHost]:
        """A healthy cluster of this checkout's processes. It must be the first hosts of this lab.

        `services`: what starts at each boot. `disk_bytes`: if it is 0, the files are on the
        machine's disk, and no fault harms them. `is_in_memory`: the disks can only fill up.
        `options`: those of `LocalCluster`, such as `settings`.
        """
        assert not self.hosts, "this lab has hosts already"
        has_api = Service.API in services
        local = LocalCluster(self.work, count, network=self._network, has_api=has_api, **options)
        cluster = Cluster[NamespaceHost]()
        for node in local.nodes:
            disks = self._disks(node.name, disk_bytes, has_state_disk, is_in_memory=is_in_memory)
            host = NamespaceHost(
                self.lan, node, group=self._group, shared=self.shared, services=services,
                disks=disks, has_clock=has_clocks, prefix=prefix, launcher=self._launcher,
            )  # fmt: skip
            cluster.append(self._add(host))
        if boots:
            each(cluster, NamespaceHost.boot)
            cluster.await_healthy()
        return cluster

    def booted(
        self,
        names: int | Sequence[str] = 3,
        *,
        system: System = FULL,
        package: Path | bool = True,
        disk_bytes: int = 16 * GIB,
        has_state_disk: bool = False,
        boots: bool = True,
    ) -> Cluster[BootedHost]:
        """More hosts with systemd, which `Cluster.form` can make a cluster. It needs the sandbox.

        `names`: or just their number. `package`: what is installed of muster; True is the package
        of this checkout. The disks are sparse files.
        """
        assert sandbox.directory(), "booted hosts need hostkit.sandbox"
        layers = system.layers(packages.current() if package is True else package or None)
        cluster = Cluster[BootedHost]()
        for given in [""] * names if isinstance(names, int) else names:
            number = max((host.number for host in self.hosts), default=0) + 1
            name = given or f"n{number}"
            host = BootedHost(
                self.lan, number, name, group=self._group, shared=self.shared, layers=layers,
                disks=self._disks(name, disk_bytes, has_state_disk),
            )  # fmt: skip
            cluster.append(self._add(host))
        if boots:
            each(cluster, BootedHost.boot)
        return cluster

    def guest(self, template: BootedHost) -> Guest:
        """Replace a booted host by one with the same files that boots Debian's kernel."""
        guest = Guest(template, group=self._group, work=self.work / f"{template.name}-guest")
        self.hosts.remove(template)
        self._add(guest).boot()
        return guest

    def _add(self, host: H) -> H:
        """Let a host end with this lab, and appear in the report of a failure."""
        self.hosts.append(host)
        self.callback(host.close)
        return host

    def _disks(
        self, name: str, size_bytes: int, has_state_disk: bool, *, is_in_memory: bool = False
    ) -> list[Disk]:
        sizes = {name: size_bytes, f"{name}-state": STATE_DISK_BYTES * has_state_disk}
        disks = []
        for label, size in sizes.items():
            if size:
                image = None if is_in_memory else self.work / f"{label}.disk"
                disks.append(Disk(self.work / f"{label}-disk", size, image=image))
                self.callback(disks[-1].close)
                disks[-1].path.chmod(0o755)
        return disks
