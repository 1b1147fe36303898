"""Create and remove a LAN of hosts, as network namespaces on a bridge.

The bridge has a namespace of its own, so it does not touch the machine's interfaces. To cut a host
off, its port is removed from the bridge. Then the host's link stays up, but its packets vanish, as
behind a dead switch.
"""

from __future__ import annotations

import contextlib
import ctypes
import os
import shutil
import subprocess
from collections.abc import Collection, Iterator
from pathlib import Path

from muster.node.commands.local_cluster import LocalCluster, Settings

_LIBC = ctypes.CDLL(None, use_errno=True)
_NETWORK = 0x40000000
"""CLONE_NEWNET of sched.h."""


def can_make_namespaces() -> bool:
    """Whether the tests run as root, with iproute2, on a kernel that supports bridges."""
    if os.geteuid() != 0 or shutil.which("ip") is None:
        return False
    probe = f"muster-probe-{os.getpid()}"
    if subprocess.run(["ip", "netns", "add", probe], capture_output=True, check=False).returncode:
        return False
    made = subprocess.run(
        ["ip", "-n", probe, "link", "add", "br0", "type", "bridge"],
        capture_output=True,
        check=False,
    )
    subprocess.run(["ip", "netns", "del", probe], capture_output=True, check=False)
    return made.returncode == 0


def ip(*arguments: str) -> None:
    subprocess.run(["ip", *arguments], check=True, capture_output=True)


def _enter(namespace: int) -> None:
    """Let this thread use another network. Errors: OSError."""
    if _LIBC.setns(namespace, _NETWORK):
        raise OSError(ctypes.get_errno(), "setns")


@contextlib.contextmanager
def in_network(namespace: Path) -> Iterator[None]:
    """Let this thread open its sockets in another network. Errors: OSError."""
    with Path("/proc/thread-self/ns/net").open() as ours, namespace.open() as new:
        _enter(new.fileno())
        try:
            yield
        finally:
            _enter(ours.fileno())


class Lan:
    """`size` hosts with the addresses 10.77.0.1, 10.77.0.2, ..., each in its own namespace."""

    def __init__(self, name: str, size: int, *, network: str = "10.77.0") -> None:
        """`network`: the first three parts of the hosts' addresses."""
        self.network = network
        self.size = size
        self._switch = f"{name}-sw"
        self._hosts = [f"{name}-{number}" for number in range(1, size + 1)]
        ip("netns", "add", self._switch)
        ip("-n", self._switch, "link", "add", "br0", "type", "bridge")
        ip("-n", self._switch, "link", "set", "br0", "up")
        for number, host in enumerate(self._hosts, start=1):
            ip("netns", "add", host)
            ip("-n", host, "link", "set", "lo", "up")
            self.plug(number)

    def prefix(self, number: int) -> tuple[str, ...]:
        """The beginning of a command line that runs on this host."""
        return ("ip", "netns", "exec", self._hosts[number - 1])

    def add_other(self, address: str) -> None:
        """Let another machine of this network have this address: the switch itself."""
        ip("-n", self._switch, "addr", "add", f"{address}/24", "dev", "br0")

    def at(self, number: int) -> contextlib.AbstractContextManager[None]:
        """Let this thread open its sockets on this host; 0: on the switch."""
        name = self._hosts[number - 1] if number else self._switch
        return in_network(Path("/run/netns", name))

    def plug(self, number: int) -> None:
        """Give this host its interface, with its address."""
        host = self._hosts[number - 1]
        ip("-n", self._switch, "link", "add", f"p{number}", "type", "veth",
           "peer", "name", "eth0", "netns", host)  # fmt: skip
        ip("-n", self._switch, "link", "set", f"p{number}", "master", "br0", "up")
        ip("-n", host, "addr", "add", f"{self.network}.{number}/24", "dev", "eth0")
        ip("-n", host, "link", "set", "eth0", "up")

    def unplug(self, number: int) -> None:
        """Remove the interface of this host, like an adapter that is pulled out."""
        ip("-n", self._hosts[number - 1], "link", "del", "eth0")

    def cut(self, number: int) -> None:
        """Cut this host off: all packets from and to it vanish."""
        ip("-n", self._switch, "link", "set", f"p{number}", "nomaster")

    def split(self, *groups: Collection[int]) -> None:
        """Give each of these groups of hosts a switch of its own, once for each LAN. `heal` brings
        a host back."""
        for name, group in enumerate(groups, start=1):
            ip("-n", self._switch, "link", "add", f"br{name}", "type", "bridge")
            ip("-n", self._switch, "link", "set", f"br{name}", "up")
            for number in group:
                ip("-n", self._switch, "link", "set", f"p{number}", "master", f"br{name}")

    def heal(self, number: int) -> None:
        ip("-n", self._switch, "link", "set", f"p{number}", "master", "br0")

    def move(self, number: int, address: str) -> None:
        """Give this host another IPv4 address in place of its present one, as DHCP may do."""
        host = self._hosts[number - 1]
        ip("-n", host, "-4", "addr", "flush", "dev", "eth0")
        ip("-n", host, "addr", "add", f"{address}/24", "dev", "eth0")

    def deafen(self, number: int, towards: int) -> None:
        """Drop everything that this host receives from the host `towards`. The other direction
        still works. Needs nftables."""
        self._nft(number, "add table inet muster")
        self._nft(number, "add set inet muster deaf { type ipv4_addr ; }")
        hook = "type filter hook input priority 0 ; policy accept ;"
        self._nft(number, f"add chain inet muster input {{ {hook} }}")
        self._nft(number, "flush chain inet muster input")
        self._nft(number, "add rule inet muster input ip saddr @deaf drop")
        self._nft(number, f"add element inet muster deaf {{ {self.network}.{towards} }}")

    def hear(self, number: int) -> None:
        """End `deafen`, `drop_packets`, `drop_streams` and `lose_packets` for this host."""
        command = [*self.prefix(number), "nft", "delete", "table", "inet", "muster"]
        subprocess.run(command, capture_output=True, check=False)  # there may be no table

    def drop_packets(self, number: int) -> None:
        """Drop all UDP packets to this host. Streams still work. Needs nftables."""
        self._nft(number, "add table inet muster")
        hook = "type filter hook input priority 0 ; policy accept ;"
        self._nft(number, f"add chain inet muster packets {{ {hook} }}")
        self._nft(number, "add rule inet muster packets meta l4proto udp drop")

    def drop_streams(self, number: int) -> None:
        """Drop all TCP segments to this host. UDP still works. Needs nftables."""
        self._nft(number, "add table inet muster")
        hook = "type filter hook input priority 0 ; policy accept ;"
        self._nft(number, f"add chain inet muster streams {{ {hook} }}")
        self._nft(number, "add rule inet muster streams iifname eth0 meta l4proto tcp drop")

    def lose_packets(self, number: int, *, percent: int) -> None:
        """Drop so many of the packets to this host, at random. Needs nftables."""
        self._nft(number, "add table inet muster")
        hook = "type filter hook input priority 0 ; policy accept ;"
        self._nft(number, f"add chain inet muster lossy {{ {hook} }}")
        rule = f"iifname eth0 numgen random mod 100 < {percent} drop"
        self._nft(number, f"add rule inet muster lossy {rule}")

    def narrow(self, number: int, mtu_bytes: int) -> None:
        """Reduce the MTU of this host's link. The switch keeps its own."""
        ip("-n", self._hosts[number - 1], "link", "set", "eth0", "mtu", str(mtu_bytes))

    def _nft(self, number: int, rule: str) -> None:
        command = [*self.prefix(number), "nft", rule]
        subprocess.run(command, check=True, capture_output=True)

    def close(self) -> None:
        for namespace in (*self._hosts, self._switch):
            subprocess.run(["ip", "netns", "del", namespace], capture_output=True, check=False)


@contextlib.contextmanager
def lan(name: str, size: int, *, network: str = "10.77.0") -> Iterator[Lan]:
    """A LAN that is removed at the end, also after an error."""
    made = Lan(name, size, network=network)
    try:
        yield made
    finally:
        made.close()


def nodes_on(network: Lan, directory: Path, settings: Settings | None = None) -> LocalCluster:
    """One daemon for each host of `network`, not yet started. Use it as a context manager."""
    cluster = LocalCluster(directory, network.size, network=network.network, settings=settings)
    for number, node in enumerate(cluster.nodes, start=1):
        node.prefix = network.prefix(number)
    return cluster


@contextlib.contextmanager
def cluster_on(network: Lan, directory: Path) -> Iterator[LocalCluster]:
    """A cluster with a leader, and with one daemon on each host of `network`."""
    with nodes_on(network, directory) as cluster:
        cluster.start()
        cluster.wait_for_leader()
        yield cluster
