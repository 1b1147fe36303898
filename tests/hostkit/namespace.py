"""The lightest back end: the processes of this checkout, in namespaces and a control group.

Such a host sees the machine's files. Only /srv, where its volumes belong, is its own. Nothing
starts a service again that ends by itself.
"""

from __future__ import annotations

import os
import signal
import subprocess
import sys
import uuid
from collections.abc import Sequence
from concurrent.futures import Executor
from pathlib import Path
from typing import Final

from hostkit import control_groups
from hostkit.disks import Disk
from hostkit.host import LOG, Host, Service, execute
from hostkit.network import Lan
from hostkit.waiting import TIMEOUT_S, until
from muster.entry_points import KEEPER
from muster.node.commands.local_cluster import API, DAEMON, WORKER, LocalNode
from testkit.wall_clock import WallClock

PROCESSES: Final = {
    Service.DAEMON: ("process", DAEMON, LocalNode.start),
    Service.KEEPER: ("keeper", KEEPER, LocalNode.start_keeper),
    Service.WORKER: ("worker", WORKER, LocalNode.start_worker),
    Service.API: ("api", API, LocalNode.start_api),
}
"""For each service: the attribute of a node that has its process, its module, and its start."""

INIT: Final = """
mount -t sysfs sysfs /sys
mount -t cgroup2 none /sys/fs/cgroup
mount --bind "$1" /srv
[ -z "$2" ] || mount -t tmpfs tmpfs /dev/shm
mount --bind "$3" /proc/sys/kernel/random/boot_id
echo up
exec sleep infinity
"""
"""libfaketime leaves files in /dev/shm if a process is killed. Without a new boot id, a worker
would count as a clone whenever its disk gets another loop device."""

ENTER: Final = f"""
[ "$4" != {KEEPER} ] || unset LD_PRELOAD
mkdir -p "$0/$4" && echo $$ >"$0/$4/cgroup.procs" && exec "$@"
"""
"""Gives `python -P -m MODULE` a control group with the module's name. The keeper has the machine's
wall clock, because `time.sleep` fails with libfaketime."""

UNDER_SYSTEMD: Final = "NOTIFY_SOCKET=@nobody-listens"
"""With it, the worker gives each program a control group."""

WITHOUT_SYSTEMD: Final = ("env", "-u", "NOTIFY_SOCKET")
"""A `prefix` with which programs end with their worker, although nobody cleans up after it."""


class NamespaceHost(Host):
    """`node` has its processes, and `clock` steps their wall clock if the test has asked for it."""

    def __init__(
        self,
        lan: Lan,
        node: LocalNode,
        *,
        group: str,
        shared: Path,
        services: Sequence[Service],
        disks: Sequence[Disk],
        has_clock: bool,
        prefix: tuple[str, ...],
        launcher: Executor,
    ) -> None:
        """`launcher`: a thread that outlives the host. A process ends with the thread that has
        started it."""
        super().__init__(lan, node.cluster.nodes.index(node) + 1, node.name, group)
        self.node = node
        self.services = services
        self.prefix = prefix
        """A command that runs each service, from the next boot on."""
        self.wrappers: dict[Service, Sequence[str]] = {}
        """A command that runs a service from its next start on, such as `env NAME=VALUE`."""
        self.disks = list(disks)
        self.clock = WallClock(node.directory / "clock") if has_clock else None
        self.config, self.socket, self.shared = str(node.config_path), str(node.socket), str(shared)
        self._launcher = launcher
        self._holder: subprocess.Popen[bytes] | None = None
        self.volumes = (self.disk.path if disks else node.directory) / "srv"
        """Its /srv, which can also be read while it is off."""
        top = self.state_disk.path if disks else node.directory
        self.state = top / "state"
        """The state directory of its daemon."""
        node.set("node", "state_dir", str(self.state))
        if "[worker]" in node.config_path.read_text():
            node.set("worker", "state_dir", str(top / "worker"))
            node.set("worker", "data_below", "")
        self._mount()

    def _mount(self) -> None:
        self.volumes.mkdir(exist_ok=True)
        self.volumes.chmod(0o755)

    def boot(self) -> None:
        LOG.info("%s boots", self.name)
        assert not self.is_up, f"{self.name} runs already"
        unshare = ["unshare", "--net", "--mount", "--propagation=slave", "sh", "-ec", INIT, "sh"]
        (boot_id := self.node.directory / "boot_id").write_text(f"{uuid.uuid4()}\n")
        argv = [*unshare, self.volumes, "clock" if self.clock else "", boot_id]
        self._holder = subprocess.Popen(argv, stdout=subprocess.PIPE, start_new_session=True)
        with self._holder.stdout as said:
            assert said.readline() == b"up\n", f"{self.name} does not boot"
        self._init = self._holder.pid
        (self.control_group / "init").mkdir(parents=True, exist_ok=True)
        (self.control_group / "init/cgroup.procs").write_text(str(self._init))
        self.lan.add(self.number, self._init)
        clock = self.clock.prefix() if self.clock else ()
        enter = ("sh", "-c", ENTER, f"/sys/fs/cgroup/{self._group}")
        self.node.prefix = (*self._nsenter(), "env", UNDER_SYSTEMD, *clock, *self.prefix, *enter)
        for service in self.services:
            self.start(service)

    def _nsenter(self) -> tuple[str, ...]:
        return "nsenter", f"--target={self._init}", "--net", "--mount", "--wd"

    def power_off(self) -> None:
        for service in (Service.API, Service.WORKER, Service.DAEMON, Service.KEEPER):
            self.stop(service)
        self._end()

    def _end(self) -> None:
        super()._end()
        for process in filter(None, (self._holder, *map(self._process, Service))):
            process.kill()  # it may not have entered the group yet
            process.wait()

    def _process(self, service: Service) -> subprocess.Popen[bytes] | None:
        return getattr(self.node, PROCESSES[service][0])

    def is_running(self, service: Service) -> bool:
        return (process := self._process(service)) is not None and process.poll() is None

    def start(self, service: Service) -> None:
        if not self.is_running(service):
            LOG.info("%s starts %s", self.name, service)
            self._end_group(service)
            plain = self.node.prefix
            self.node.prefix = (*self.wrappers.get(service, ()), *plain)
            self._launcher.submit(PROCESSES[service][2], self.node).result()
            self.node.prefix = plain
            until(lambda: self._has_entered(service), f"{service} does not start")

    def _has_entered(self, service: Service) -> bool:
        """Until it is in the host's control group, a freeze would miss it."""
        groups = Path(f"/proc/{self._process(service).pid}/cgroup")
        return not self.is_running(service) or self._group in groups.read_text()

    def stop(self, service: Service) -> None:
        self._end_by(service, signal.SIGTERM)

    def kill(self, service: Service) -> None:
        self._end_by(service, signal.SIGKILL)

    def _end_by(self, service: Service, number: signal.Signals) -> None:
        if self.is_running(service):
            self.signal(service, number)
            self.signal(service, signal.SIGCONT)
            self._process(service).wait(TIMEOUT_S)
        self._end_group(service)

    def _end_group(self, service: Service) -> None:
        """Kill what a service has left, as systemd does."""
        control_groups.remove(self.control_group / PROCESSES[service][1])

    def signal(self, service: Service, number: signal.Signals) -> None:
        LOG.info("%s sends %s to %s", self.name, number.name, service)
        if process := self._process(service):
            process.send_signal(number)

    def log(self) -> str:
        return self.node.log() if self.node.log_path.exists() else ""

    def path(self, path: str) -> Path:
        is_own = Path(path).is_relative_to("/srv")
        return super().path(path) if is_own else Path(path)

    def _execute(self, command: str, timeout_s: float) -> tuple[int, str]:
        path = f"{Path(sys.executable).parent}:{os.environ['PATH']}"
        environ = {**os.environ, "PATH": path, "MUSTER_SOCKET": self.socket}
        enter = f"echo $$ >/sys/fs/cgroup/{self._group}/init/cgroup.procs"  # it ends with the host
        return execute([*self._nsenter(), "sh", "-c", f"{enter}\n{command}"], environ, timeout_s)
