"""The back end for the Debian package: a container of systemd-nspawn that boots systemd.

Its files are an overlay of a `System` and its own disk. Only its journal is outside, so that it
survives power cuts and full disks.
"""

from __future__ import annotations

import os
import re
import signal
import subprocess
from collections.abc import Sequence
from pathlib import Path
from typing import Final

from hostkit import control_groups
from hostkit.disks import Disk
from hostkit.host import LOG, Host, Service, execute
from hostkit.network import Lan
from hostkit.systems import ENVIRONMENT, mount_overlay
from hostkit.waiting import TIMEOUT_S, until

CONFIG: Final = "/etc/muster/muster.toml"
SECRET: Final = "/etc/muster/secret"
SHARED: Final = "/shared"

NSPAWN: Final = (
    *("systemd-nspawn", "--quiet", "--boot", "--register=no", "--keep-unit", "--console=pipe"),
    *("--private-network", "--timezone=off", "--link-journal=no"),
    *("--system-call-filter=bpf keyctl add_key", "--capability=all"),  # for Podman's containers
)
REBOOTED: Final = 133
ENTER: Final = 'for top in $0; do echo $$ >"$top/cgroup.procs"; done; exec "$@"'


class SystemdHost(Host):
    """The base of all hosts that have the Debian package."""

    config, socket, shared = CONFIG, "/run/muster/muster.sock", SHARED

    def install(self, package: Path) -> str:
        return self.run(f"apt-get install -y {self.take(package)}")

    def start(self, service: Service) -> None:
        self.run(f"systemctl reset-failed {service}; systemctl start {service}")

    def stop(self, service: Service) -> None:
        self.run(f"systemctl stop {service}")

    def kill(self, service: Service) -> None:
        self.signal(service, signal.SIGKILL)
        self.stop(service)

    def crash(self, service: Service) -> None:
        self.signal(service, signal.SIGKILL)

    def signal(self, service: Service, number: signal.Signals) -> None:
        self.run(f"systemctl kill --kill-whom=main --signal={number.name} {service}")

    def shown(self, unit: str, name: str) -> str:
        """A property of a unit, as systemd shows it."""
        return self.run(f"systemctl show {unit} --property={name} --value").strip()

    def _has_booted(self) -> bool:
        state = self.run("systemctl is-system-running --wait", code=None)
        return state.strip() in ("running", "degraded")


class BootedHost(SystemdHost):
    def __init__(
        self,
        lan: Lan,
        number: int,
        name: str,
        *,
        group: str,
        shared: Path,
        layers: Sequence[Path],
        disks: Sequence[Disk],
    ) -> None:
        super().__init__(lan, number, name, group)
        self.disks = list(disks)
        self.root = self.disk.path / "root"
        """Its files, which can also be changed while it is off."""
        self._layers = layers
        self._shared = shared
        self._journal = shared.with_name(f"{name}.journal")
        self._console = shared.with_name(f"{name}.console")
        self._nspawn: subprocess.Popen[bytes] | None = None
        self._mount()

    def _mount(self) -> None:
        # dpkg links each file that it replaces. Without the option, that copies and syncs the file.
        mount_overlay(self._layers, self.disk.path / "upper", self.root, "metacopy=on")
        (self.root / "etc/apt/sources.list").write_text("")  # apt would read Debian's lists in vain
        (self.root / "etc/machine-id").write_text(f"{self.number:032x}\n")
        (self.root / "etc/hostname").write_text(f"{self.name}\n")
        binds = {
            # An overlay can hold neither the layers of Podman nor the images of volumes.
            "srv": self.disk.path / "srv",
            "var/lib/containers": self.disk.path / "containers",
            "var/log/journal": self._journal,
            SHARED[1:]: self._shared,
        }
        if self.state_disk is not self.disk:
            for name in ("muster", "muster-worker"):
                (self.state_disk.path / name).mkdir(mode=0o700, exist_ok=True)
                binds[f"var/lib/{name}"] = self.state_disk.path / name
        for place, directory in binds.items():
            directory.mkdir(exist_ok=True)
            (self.root / place).mkdir(parents=True, exist_ok=True)
            subprocess.run(["mount", "--bind", directory, self.root / place], check=True)

    def boot(self) -> None:
        """It gets its address some time after the start of the boot, as from DHCP."""
        LOG.info("%s boots", self.name)
        assert not self.is_up, f"{self.name} runs already"
        groups = [top / self._group for top in control_groups.hierarchies()]
        for group in groups:
            control_groups.remove(group)
            group.mkdir(parents=True)
        enter = "sh", "-ec", ENTER, " ".join(map(str, groups))
        with self._console.open("ab") as console:
            self._nspawn = subprocess.Popen(
                [*enter, *NSPAWN, f"--machine={self.name}", f"--directory={self.root}"],
                stdin=subprocess.DEVNULL, stdout=console, stderr=console, start_new_session=True,
                # As Debian 12 has it, also where this machine mounts version 1 as well.
                env={**ENVIRONMENT, "SYSTEMD_NSPAWN_UNIFIED_HIERARCHY": "1"},
            )  # fmt: skip
        self._init = until(self._find_init, f"{self.name} has no process 1")
        self.lan.add(self.number, self._init)
        until(self._has_booted, f"systemd does not come up on {self.name}")
        self.run("mount -o remount,noexec /run")  # as on a real host

    def _find_init(self) -> int:
        """Before systemd, nspawn has a child that only prepares the container."""
        assert self._nspawn.poll() is None, f"{self.name}: {self._console.read_text()[-2000:]}"
        pid = self._nspawn.pid
        for child in Path(f"/proc/{pid}/task/{pid}/children").read_text().split():
            try:
                status = Path(f"/proc/{child}/status").read_text()
            except (FileNotFoundError, ProcessLookupError):
                continue
            if re.search(r"(?ms)^Name:\tsystemd$.*^NSpid:[\t\d]+\t1$", status):
                return int(child)
        return 0

    def power_off(self) -> None:
        LOG.info("%s shuts down", self.name)
        os.kill(self._init, signal.SIGRTMIN + 4)  # systemd(1): poweroff.target
        self._nspawn.wait(TIMEOUT_S)
        self._end()

    def finish_reboot(self) -> None:
        """Boot again if the host has run `reboot`, after which nspawn only exits."""
        if self.is_up and self._nspawn.poll() == REBOOTED:
            self._end()
            self.boot()

    def _end(self) -> None:
        super()._end()
        if self._nspawn is not None:
            self._nspawn.wait()

    def log(self) -> str:
        journal = ["journalctl", f"--directory={self._journal}", "--output=short-precise"]
        return execute([*journal, "--unit=muster*"], ENVIRONMENT, TIMEOUT_S)[1]

    def path(self, path: str) -> Path:
        """While the host is off, this is the file on its disk."""
        return super().path(path) if self.is_up else self.root / path.lstrip("/")

    def _execute(self, command: str, timeout_s: float) -> tuple[int, str]:
        nsenter = ["nsenter", f"--target={self._init}", "--all"]
        return execute([*nsenter, "/bin/sh", "-c", command], ENVIRONMENT, timeout_s)
