"""The site's servers, which the operator sets up and replaces from a laptop with `muster hosts`."""

import itertools

from hostkit import images, packages
from hostkit.cluster import each
from hostkit.network import NETWORK
from systemd.servers import BARE, EQUIPPED, Laptop

INGRESS = f"{NETWORK}.80"
ALLOWED = (
    f"--allow-address {INGRESS}/24 --allow-data /srv --allow-image '{images.REGISTRY}/*'"
    " --allow-pushed-image '*'"
)
UFW_HOST = "n2"
UFW = "ufw allow 22/tcp && ufw --force enable && systemctl enable ufw"
NFTABLES = "systemctl enable --now nftables"
INSTALL = "apt-get update -qq && apt-get install -qq --no-install-recommends"

CPU_WEIGHT = """\
[Service]
ExecStartPost=-+/bin/sh -c 'grep -qw cpu /sys/fs/cgroup/cgroup.controllers || \
    echo -10 >/proc/${MAINPID}/autogroup'
"""
"""`CPUWeight=1000` gives these services ten times the share of a program. It has no effect if the
machine keeps that controller in version 1, so their sessions get the same share instead."""
WEIGHTED = ("musterd", "muster-keeper")


def reload_firewall(host):
    """Debian's configuration of nftables deletes all rules, also those of Podman."""
    host.run("ufw reload" if host.name == UFW_HOST else "systemctl reload nftables")


class Hosts:
    """Servers that are not bare have all packages already, which saves minutes."""

    def __init__(self, lab, *, is_bare):
        self.laptop = Laptop(lab)
        self._file = packages.current()
        self._package = self.laptop.package(self._file)
        self._is_bare = is_bare
        self._system = BARE if is_bare else EQUIPPED
        self._names = (f"n{number}" for number in itertools.count(1))
        self.cluster = self._rent(3)
        """A replacement changes this list."""

    def _rent(self, count):
        names = list(itertools.islice(self._names, count))
        hosts = self.laptop.rent(names, self._system, package=not self._is_bare and self._file)
        each(hosts, self._prepare)
        return hosts

    def _install(self, host, names):
        if self._is_bare:
            host.run(f"{INSTALL} {names}")

    def _prepare(self, host):
        """Give it its firewall, and the CPU weights of a real server."""
        for service in WEIGHTED:
            host.write(f"/etc/systemd/system/{service}.service.d/weight.conf", CPU_WEIGHT)
        is_ufw = host.name == UFW_HOST
        self._install(host, f"btrfs-progs {'ufw' if is_ufw else 'nftables'}")
        host.run(UFW if is_ufw else NFTABLES)

    def set_up(self):
        logins = " ".join(f"root@{host.name}" for host in self.cluster)
        self.laptop.run(f"muster hosts setup {logins} {ALLOWED} {self._package} --yes")
        images.load(self.cluster, images.BASE, images.POSTGRES)

    def _give_images(self, host):
        """The lab has no registry, from which a new host would pull them when it joins."""
        self._install(host, "podman runc")
        images.load([host], images.BASE, images.POSTGRES)

    def rent_another(self):
        (host,) = self._rent(1)
        self._give_images(host)
        return host

    def reinstall(self, host):
        """Boot a host that has lost its disks."""
        host.boot()
        self.laptop.prepare(host, self._system)
        self._prepare(host)
        self._give_images(host)

    def replace_command(self, old, new):
        return f"muster hosts replace {old.name} root@{new.name} {self._package} --yes"
