"""Servers as a provider hands them over, and the laptop of their operator.

A server has sshd and sudo, but no Python. Its apt source and its Python index are directories.
"""

from __future__ import annotations

import shlex
import threading
from typing import Final

from hostkit import packages
from hostkit.booted import SHARED
from hostkit.systems import FULL, MINIMAL, System
from hostkit.waiting import until
from systemd.builder import give_index

MIRRORED: Final = (
    *("podman", "runc", "netavark", "aardvark-dns", "catatonit", "iptables", "nftables"),
    *("caddy", "haproxy", "patroni", "postgresql", "pgbackrest", "ca-certificates", "tzdata"),
    *("make", "gcc", "libc6-dev", "python3-venv", "wireguard-tools", "nginx", "ufw"),
    *("python3-etcd", "btrfs-progs"),
)
"""The lab's containers need runc, which apt takes because the mirror lacks crun."""

MIRROR: Final = f"""
apt-get update -qq
mkdir -p /var/local/mirror/partial && cd /var/local/mirror
apt-get install -qq --download-only --no-install-recommends -o Dir::Cache::archives=$PWD \\
    {" ".join(MIRRORED)}
for file in *.deb; do
    name=$(echo $file | tr -d %)
    [ $name = $file ] || mv $file $name
    dpkg-deb --field $name
    echo "Filename: ./$name\\nSize: $(stat -c %s $name)\\nSHA256: $(sha256sum <$name | \
cut -c -64)\\n"
done >Packages
rm -r /var/lib/apt/lists/*
echo 'deb [trusted=yes] file:/var/local/mirror ./' >/etc/apt/sources.list.d/mirror.list
"""

SSH: Final = (
    "systemctl enable ssh; useradd --create-home --groups sudo ops; echo ops:tea | chpasswd"
)

BARE: Final[System] = (
    MINIMAL.after("apt-get purge -qq --autoremove 'python3*' 'libpython3*'")
    .having("openssh-server", "sudo", "wireguard-go")
    .after(SSH)
    .after(MIRROR)
)
"""`wireguard-go` stands in for the kernel's module."""

EQUIPPED: Final[System] = (
    FULL.having(
        "openssh-server", "sudo", "wireguard-go", "wireguard-tools", "pgbackrest", "nginx", "tzdata"
    )
    .after(SSH)
    .having("ca-certificates")
)
"""It has all the packages already, which saves minutes."""

PASSWORD: Final = "tea"
LOG: Final = "/root/command.log"


class Laptop:
    """It has installed the wheel with pip, and has no PostgreSQL. `servers` boot again after a
    `reboot`."""

    is_up = True

    def __init__(self, lab):
        self._lab = lab
        self.servers = []
        (self.host,) = lab.booted(["laptop"], system=EQUIPPED.having("python3-venv"), package=False)
        give_index(self.host)
        wheel = self.host.take(packages.wheel())
        self.host.run(
            f"""set -e; rm -r /usr/lib/postgresql
            python3 -m venv /opt/client && /opt/client/bin/pip install -q --no-compile {wheel}
            ln -s /opt/client/bin/muster /usr/local/bin/
            ssh-keygen -q -t ed25519 -N '' -f /root/.ssh/id_ed25519"""
        )
        self._is_closed = threading.Event()
        self._firmware = threading.Thread(target=self._reboot_servers)
        self._firmware.start()
        lab.callback(self._firmware.join)
        lab.callback(self._is_closed.set)

    def _reboot_servers(self):
        while not self._is_closed.wait(0.5):
            for server in list(self.servers):
                server.finish_reboot()

    def rent(self, names, system=EQUIPPED, **options):
        """New servers, whose host keys it knows."""
        cluster = self._lab.booted(names, system=system, **({"package": False} | options))
        for server in cluster:
            self.prepare(server, system)
        self.servers += cluster
        return cluster

    def prepare(self, server, system):
        self.trust(server)
        if system is EQUIPPED:
            server.run("pg_dropcluster 15 main")

    def trust(self, server):
        key = self.host.read("/root/.ssh/id_ed25519.pub")
        for home in ("/root", "/home/ops"):
            server.write(f"{home}/.ssh/authorized_keys", key)
        known = f"{server.name} {server.read('/etc/ssh/ssh_host_ed25519_key.pub')}"
        self.host.run(f"printf %s {shlex.quote(known)} >>/root/.ssh/known_hosts")
        self.host.run(f"echo {server.address} {server.name} >>/etc/hosts")

    def package(self, file):
        """The option that names this package."""
        return f"--package {self.host.take(file, SHARED)}"

    def _shell(self, command, password):
        setup = "cd /root; export HOME=/root USER=anna BUILDAH_ISOLATION=chroot"
        stdin = "/run/password" if command.startswith("muster hosts") else "/dev/null"
        return f"{setup}; echo {password} >/run/password; exec <{stdin}; {command}"

    def run(self, command, *, password=PASSWORD, **options):
        return self.host.run(self._shell(command, password), timeout_s=1800, **options)

    def start(self, command, step):
        """Start a command, and return its process id once it has printed `step`."""
        background = f"{command} </run/password >{LOG} 2>&1 & echo $!"
        pid = self.run(f": >{LOG}; {background}").strip()

        def has_printed():
            is_running = self.host.has(f"/proc/{pid}/exe")
            printed = self.host.read(LOG)
            assert is_running or step in printed, printed
            return step in printed

        until(has_printed, f"{command} does not print {step!r}", 900)
        return pid

    def interrupt(self, command, *steps):
        """Kill a command a second into each of these steps, and repeat it until its end."""
        for step in steps:
            self.host.run(f"sleep 1; kill -9 {self.start(command, step)}")
        return self.run(command)
