"""Build the files of a booted host. Each step is a cached layer of an overlay, so a test waits
for neither debootstrap nor apt, and all hosts share the files and their page cache."""

from __future__ import annotations

import contextlib
import os
import shutil
import subprocess
import tempfile
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Final, NamedTuple

from hostkit.cache import cached
from hostkit.sandbox import UNSHARE

ENVIRONMENT: Final = {
    "PATH": "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin",
    "LANG": "C.UTF-8",
    "DEBIAN_FRONTEND": "noninteractive",
}
BASE_PACKAGES: Final = "systemd,systemd-sysv,dbus,python3,iproute2,libgcc-s1"
"""The packages that a boot needs, and the dependencies of muster's package."""

PREPARE: Final = """
apt-get clean
echo force-unsafe-io >/etc/dpkg/dpkg.cfg.d/unsafe-io
systemctl mask timers.target getty.target e2scrub_reap.service
{
    echo 'c /dev/loop-control 0600 - - - 10:237'
    for number in $(seq 0 255); do echo "b /dev/loop$number 0600 - - - 7:$number"; done
} >/etc/tmpfiles.d/loop.conf
mkdir /etc/containers
cat >/etc/containers/containers.conf <<END
[containers]
default_ulimits = ["nofile=1024:1024", "nproc=1024:1024"]
pids_limit = 0
[engine]
runtime = "runc"
END
"""
"""A container has no udev that would make the loop devices, and fewer rights than a real host."""

INSTALL: Final = """
printf '#!/bin/sh\\nexit 101\\n' >/usr/sbin/policy-rc.d && chmod +x /usr/sbin/policy-rc.d
cp -a /etc/systemd/system /tmp/enabled
apt-get update -qq
apt-get install -qq --no-install-recommends {packages}
apt-get clean
rm -r /usr/sbin/policy-rc.d /etc/systemd/system
mv /tmp/enabled /etc/systemd/system
"""
"""It neither starts nor enables the services of these packages."""

NETWORK_FILES: Final = {"hosts": "127.0.0.1 localhost\n", "resolv.conf": "nameserver 127.0.0.1\n"}


class System(NamedTuple):
    """A release of Debian, and shell scripts that change it. The scripts have a network."""

    suite: str = "bookworm"
    scripts: tuple[str, ...] = (PREPARE,)

    def after(self, script: str) -> System:
        return self._replace(scripts=(*self.scripts, script))

    def having(self, *packages: str) -> System:
        """This system with more packages, whose services are disabled."""
        return self.after(INSTALL.format(packages=" ".join(packages)))

    def layers(self, package: Path | None = None) -> list[Path]:
        """The top one comes first. `package`: muster's, if it is to be installed."""
        recipe = os.uname().machine, BASE_PACKAGES
        layers = [cached(self.suite, recipe, self._bootstrap)]
        for script in self.scripts:
            layers.insert(0, _layer("layer", layers, script))
        if package is not None:
            layers.insert(0, _layer("installed", layers, "dpkg -i /tmp/given", package))
        return layers

    def _bootstrap(self, tree: Path) -> None:
        debootstrap = ["debootstrap", "--variant=minbase", f"--include={BASE_PACKAGES}"]
        _run(*UNSHARE, *debootstrap, self.suite, tree)

    @contextlib.contextmanager
    def files(self) -> Iterator[Path]:
        """A directory with all its files. Changes are lost."""
        with tempfile.TemporaryDirectory(dir=self.layers()[0].parent) as work:
            mount_overlay(self.layers(), Path(work, "upper"), Path(work, "root"))
            try:
                yield Path(work, "root")
            finally:
                _run("umount", "--lazy", Path(work, "root"))


MINIMAL: Final = System()
FULL: Final = MINIMAL.having(
    *("podman", "runc", "netavark", "aardvark-dns", "catatonit", "iptables", "busybox-static"),
    *("caddy", "haproxy", "btrfs-progs", "nftables", "ufw", "curl"),
    *("patroni", "postgresql", "python3-etcd", "python3-psycopg2"),
)
"""All that the manual asks for, and two firewalls."""


def mount_overlay(layers: Sequence[Path], upper: Path, root: Path, *more: str) -> None:
    """`more`: options of the mount."""
    work = upper.with_suffix(".work")
    for directory in (upper, work, root):
        directory.mkdir(exist_ok=True)
    upper.chmod(0o755)
    options = f"lowerdir={':'.join(map(str, layers))},upperdir={upper},workdir={work}"
    _run("mount", "-t", "overlay", "overlay", "-o", ",".join([options, *more]), root)


def _layer(kind: str, below: Sequence[Path], script: str, given: Path | None = None) -> Path:
    def make(entry: Path) -> None:
        root = entry / "root"
        mount_overlay(below, entry / "files", root)
        try:
            for name in NETWORK_FILES:  # they may name the mirror
                shutil.copy(f"/etc/{name}", root / "etc")
            if given:
                shutil.copy(given, root / "tmp/given")
            inside = f"mount -t proc proc /proc\n{script}\nrm -f /tmp/given"
            _run(*UNSHARE, "chroot", root, "sh", "-ec", inside, environ=ENVIRONMENT)
            for name, text in NETWORK_FILES.items():
                (root / "etc" / name).write_text(text)
        finally:
            _run("umount", root)

    return cached(kind, (below, script, given), make) / "files"


def _run(*argv: str | Path, environ: dict[str, str] | None = None) -> None:
    done = subprocess.run(argv, capture_output=True, text=True, errors="replace", env=environ)
    assert not done.returncode, f"{argv} has failed: {done.stdout[-2000:]}{done.stderr[-2000:]}"
