"""Booted hosts with disks of their own, which fill up, and forget what was not synced."""

from __future__ import annotations

import contextlib
import errno
import fcntl
import os
import subprocess
import threading
from pathlib import Path
from typing import Final

from acceptance.site.declarations import BASE
from databases.hosts import END_S, LOSE_THE_LOG, SHUT_DOWN
from systemd import btrfs, debian_images, images, stack_hosts
from systemd.cluster import install
from systemd.containers import NETWORK, Container
from systemd.debian_images import POSTGRES, REGISTRY
from testkit.namespaces import in_network

INGRESS: Final = f"{NETWORK}.80"
PACKAGES: Final = (*stack_hosts.PACKAGES, "caddy", "haproxy", "btrfs-progs", "python3-psycopg2")
WORKER: Final = (
    f"--worker --allow-address {INGRESS}/24 --allow-data /srv --allow-image '{REGISTRY}/*'"
)
"""The options of `muster init` and `muster join` in docs/start/two-sites.md."""

DISK_BYTES: Final = 16 * 2**30
"""The image is sparse."""
SHARED: Final = ("ledger", "ops", "vault")
"""Network storage: the records of the programs, the operator's files, and the backups."""

_IMAGES_LOCK: Final = threading.Lock()
"""The first host makes the images, so that all have the same ones."""


def _run(*argv: str | Path) -> str:
    return subprocess.run(argv, check=True, capture_output=True, text=True).stdout.strip()


class Host(Container):
    """All its files are on one ext4 file system. Only its journal is outside, for the diagnosis."""

    def __init__(self, number: int, *, tree: Path, work: Path) -> None:
        self.work = work
        self._disk = work / f"n{number}"
        self._image = work / f"n{number}.disk"
        self._disk.mkdir()
        # Each host has a copy of all mounts, and would keep the disks of the others in use.
        _run("mount", "--make-rshared", "/")
        self._format()
        super().__init__(number, tree=tree, work=work, options=images.OPTIONS)
        self._log = work / f"{self.name}.console"
        self._log.touch()

    @property
    def is_up(self) -> bool:
        return self._nspawn is not None

    def _format(self) -> None:
        with self._image.open("wb") as file:
            file.truncate(DISK_BYTES)
        _run(
            "mkfs.ext4", "-q", "-m0", "-E", "lazy_itable_init,assume_storage_prezeroed", self._image
        )
        self._mount_disk()

    def _mount_disk(self) -> None:
        _run("mount", "-o", "loop", self._image, self._disk)

    def mount(self) -> None:
        super().mount()
        for path in ("/srv", "/var/lib/containers"):  # an overlay holds neither layers nor images
            (self._disk / Path(path).name).mkdir(exist_ok=True)
            self.share(self._disk / Path(path).name, path)
        outside = {f"/{name}": self.work / name for name in SHARED}
        outside["/var/log/journal"] = self.work / "journals" / self.name
        for path, directory in outside.items():
            directory.mkdir(parents=True, exist_ok=True)
            self.share(directory, path)

    def _unmount(self) -> None:
        device = Path(_run("findmnt", "-no", "SOURCE", self._disk)).name
        _run("umount", "--recursive", "--lazy", self._disk)
        self.until(
            lambda: not Path("/sys/fs/ext4", device).exists(), END_S, "its disk stays in use"
        )

    def start(self) -> None:
        stack_hosts.boot(self)

    def provision(self, package: Path) -> None:
        """Boot an empty host, and install what docs/start/two-sites.md says."""
        self.write("/etc/tmpfiles.d/loop.conf", btrfs.DEVICES)
        self.write("/etc/containers/containers.conf", images.CONTAINERS_CONF)
        self.start()
        install(self, package)
        self.run("systemctl disable --now caddy haproxy")
        with _IMAGES_LOCK:
            if not (self.work / "vault/images.tar").exists():
                for image in (POSTGRES, BASE):
                    debian_images.load([self], image, self.work)
                self.run(f"podman save -m -o /vault/images.tar {POSTGRES.name} {BASE.name}")
        self.run("podman load -q -i /vault/images.tar && sync -f /srv")

    def lose_power(self) -> None:
        """End the host at once. Its disk loses what was not synced.

        The processes are frozen first, or they would see the errors of the disk.
        """
        self.plug(is_in=False)
        with self.frozen():
            disk = os.open(self._disk, os.O_RDONLY)
            try:
                fcntl.ioctl(disk, SHUT_DOWN, LOSE_THE_LOG)
            finally:
                os.close(disk)
            self.cut_power()
        self._unmount()
        self._mount_disk()
        self.mount()

    def lose_disk(self) -> None:
        """End the host at once, and give it an empty disk."""
        self.cut_power()
        self._unmount()
        self._image.unlink()
        self._format()
        self.prepare_disk()

    def fill_disk(self) -> None:
        """Take all free space. Call it again to take what has become free."""
        with (self._disk / "ballast").open("ab") as ballast:
            step = DISK_BYTES
            while step >= 1024:
                try:
                    os.posix_fallocate(ballast.fileno(), os.fstat(ballast.fileno()).st_size, step)
                except OSError as error:
                    if error.errno != errno.ENOSPC:
                        raise
                    step //= 16

    def free_disk(self) -> None:
        (self._disk / "ballast").unlink()

    def path(self, path: str) -> Path:
        """A file of this running host, with what it has mounted."""
        return Path(f"/proc/{self._init}/root{path}")

    def network(self) -> contextlib.AbstractContextManager[None]:
        """Let this thread open its sockets on this host. Errors: OSError if it is off."""
        return in_network(Path(f"/proc/{self._init}/ns/net"))
