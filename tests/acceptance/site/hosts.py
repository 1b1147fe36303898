"""Booted hosts with disks of their own, which fill up, and forget what was not synced."""

from __future__ import annotations

import contextlib
import subprocess
import threading
from pathlib import Path
from typing import Final

from acceptance.site.declarations import BASE
from hostkit.disks import Disk
from hostkit.network import in_network
from systemd import btrfs, debian_images, images, stack_hosts
from systemd.cluster import install
from systemd.containers import NETWORK, Container
from systemd.debian_images import POSTGRES, REGISTRY

INGRESS: Final = f"{NETWORK}.80"
PACKAGES: Final = (*stack_hosts.PACKAGES, "caddy", "haproxy", "btrfs-progs", "python3-psycopg2")
WORKER: Final = (
    f"--worker --allow-address {INGRESS}/24 --allow-data /srv --allow-image '{REGISTRY}/*'"
)
"""The options of `muster init` and `muster join`."""

DATABASE: Final = f"{NETWORK}.90"
SITE_WORKER: Final = (
    f"{WORKER} --allow-pushed-image '*' --allow-user postgres --allow-address {DATABASE}/24"
)
SITE_PACKAGES: Final = ("patroni", "python3-etcd", "postgresql", "ufw", "nftables")
"""`site` needs these, besides what the other tests on such hosts need."""

UFW_HOST: Final = "n3"
UFW_PORTS: Final = ("7411", "7416/udp", "80,443,5432,8008/tcp")
"""docs/operating/firewalls.md"""

DISK_BYTES: Final = 16 * 2**30
"""The image is sparse."""
SHARED: Final = ("ledger", "ops", "vault")
"""Network storage: the records of the programs, the operator's files, and the backups."""

_IMAGES_LOCK: Final = threading.Lock()
"""The first host makes the images, so that all have the same ones."""


class Host(Container):
    """All its files are on one ext4 file system. Only its journal is outside, for the diagnosis."""

    def __init__(self, number: int, *, tree: Path, work: Path) -> None:
        self.work = work
        # Each host has a copy of all mounts, and would keep the disks of the others in use.
        subprocess.run(["mount", "--make-rshared", "/"], check=True)
        self._disk = Disk(work / f"n{number}", DISK_BYTES, image=work / f"n{number}.disk")
        super().__init__(number, tree=tree, work=work, options=images.OPTIONS)
        self._log = work / f"{self.name}.console"
        self._log.touch()

    @property
    def is_up(self) -> bool:
        return self._nspawn is not None

    def mount(self) -> None:
        super().mount()
        for path in ("/srv", "/var/lib/containers"):  # an overlay holds neither layers nor images
            (self.disk.path / Path(path).name).mkdir(exist_ok=True)
            self.share(self.disk.path / Path(path).name, path)
        outside = {f"/{name}": self.work / name for name in SHARED}
        outside["/var/log/journal"] = self.work / "journals" / self.name
        for path, directory in outside.items():
            directory.mkdir(parents=True, exist_ok=True)
            self.share(directory, path)

    def start(self) -> None:
        stack_hosts.boot(self)

    def provision(self, package: Path) -> None:
        """Boot an empty host, and install what the manual says, with a firewall."""
        self.write("/etc/tmpfiles.d/loop.conf", btrfs.DEVICES)
        self.write("/etc/containers/containers.conf", images.CONTAINERS_CONF)
        self.write("/etc/resolv.conf", "nameserver 127.0.0.1\n")
        self.start()
        install(self, package)
        self.run("systemctl disable --now caddy haproxy postgresql")
        if self.name == UFW_HOST:
            self.run("".join(f"ufw allow {port} && " for port in UFW_PORTS) + "ufw --force enable")
        else:
            self.run("systemctl enable --now nftables")
        with _IMAGES_LOCK:
            if not (self.work / "vault/images.tar").exists():
                for image in (POSTGRES, BASE):
                    debian_images.load([self], image, self.work)
                self.run(f"podman save -m -o /vault/images.tar {POSTGRES.name} {BASE.name}")
        self.run("podman load -q -i /vault/images.tar && sync -f /srv")

    def reload_firewall(self) -> None:
        """Debian's configuration of nftables deletes all rules, also those of Podman."""
        self.run("ufw reload" if self.name == UFW_HOST else "systemctl reload nftables")

    def kill_daemon(self) -> None:
        """It stays dead until `start_daemon` or a boot."""
        self.run("systemctl kill --kill-whom=main --signal=KILL musterd && systemctl stop musterd")

    def start_daemon(self) -> None:
        self.run("systemctl start musterd")

    def cut_power(self) -> None:
        super().cut_power()
        self.mount()

    def lose_disk(self) -> None:
        """End the host at once, and give it an empty disk."""
        super().cut_power()
        self.disk.erase()
        self.prepare_disk()

    def path(self, path: str) -> Path:
        """A file of this running host, with what it has mounted."""
        return Path(f"/proc/{self._init}/root{path}")

    def network(self) -> contextlib.AbstractContextManager[None]:
        """Let this thread open its sockets on this host. Errors: OSError if it is off."""
        return in_network(Path(f"/proc/{self._init}/ns/net"))
