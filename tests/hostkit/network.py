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

NETWORK = "10.77.0"
OUTSIDE = 254
"""The last part of the address that a test has on the switch, as a client outside the hosts."""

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

    def __init__(self, name: str, size: int = 0, *, network: str = NETWORK) -> None:
        """`network`: the first three parts of the hosts' addresses."""
        self.network = network
        self.size = size
        self._name = name
        self._switch = f"{name}-sw"
        self._hosts: dict[int, str] = {}
        ip("netns", "add", self._switch)
        self.on_switch("link", "set", "lo", "up")
        self.on_switch("link", "add", "br0", "address", self._mac(OUTSIDE), "type", "bridge")
        self.on_switch("link", "set", "br0", "up")
        for number in range(1, size + 1):
            self.add(number)

    def add(self, number: int, pid: int | None = None) -> None:
        """Connect a host. It has the network namespace of this process, or else a new one."""
        host = self._hosts[number] = f"{self._name}-{number}"
        ip("netns", *(("add", host) if pid is None else ("attach", host, str(pid))))
        ip("-n", host, "link", "set", "lo", "up")
        self.plug(number)

    def remove(self, number: int) -> None:
        """Forget a host that has ended, with its addresses, rules and connections."""
        if number in self._hosts:
            self.on_switch("link", "del", f"p{number}")
            ip("netns", "del", self._hosts.pop(number))

    def on_switch(self, *arguments: str) -> None:
        """Run `ip` on the switch. The port of host N is called pN."""
        ip("-n", self._switch, *arguments)

    def _mac(self, number: int) -> str:
        return f"52:54:00:00:00:{number:02x}"

    def prefix(self, number: int) -> tuple[str, ...]:
        """The beginning of a command line that runs on this host; 0: on the switch."""
        return ("ip", "netns", "exec", self._hosts[number] if number else self._switch)

    def add_other(self, address: str) -> None:
        """Let another machine of this network have this address: the switch itself."""
        self.on_switch("addr", "add", f"{address}/24", "dev", "br0")

    def at(self, number: int) -> contextlib.AbstractContextManager[None]:
        """Let this thread open its sockets on this host; 0: on the switch. Errors: OSError if
        the host is off."""
        name = f"{self._name}-{number}" if number else self._switch
        return in_network(Path("/run/netns", name))

    def plug(self, number: int) -> None:
        """Give this host its interface, with its address."""
        host = self._hosts[number]
        self.on_switch("link", "add", f"p{number}", "type", "veth", "peer", "name", "eth0",
                       "address", self._mac(number), "netns", host)  # fmt: skip
        self.on_switch("link", "set", f"p{number}", "master", "br0", "up")
        ip("-n", host, "addr", "add", f"{self.network}.{number}/24", "dev", "eth0")
        ip("-n", host, "link", "set", "eth0", "up")

    def unplug(self, number: int) -> None:
        """Remove the interface of this host, like an adapter that is pulled out."""
        ip("-n", self._hosts[number], "link", "del", "eth0")

    def cut(self, number: int) -> None:
        """Cut this host off: all packets from and to it vanish."""
        self.on_switch("link", "set", f"p{number}", "nomaster")

    def split(self, *groups: Collection[int]) -> None:
        """Give each of these groups of hosts a switch of its own, once for each LAN. `heal` brings
        a host back."""
        for name, group in enumerate(groups, start=1):
            self.on_switch("link", "add", f"br{name}", "type", "bridge")
            self.on_switch("link", "set", f"br{name}", "up")
            for number in group:
                self.on_switch("link", "set", f"p{number}", "master", f"br{name}")

    def heal(self, number: int) -> None:
        self.on_switch("link", "set", f"p{number}", "master", "br0")

    def move(self, number: int, address: str) -> None:
        """Give this host another IPv4 address in place of its present one, as DHCP may do."""
        host = self._hosts[number]
        ip("-n", host, "-4", "addr", "flush", "dev", "eth0")
        ip("-n", host, "addr", "add", f"{address}/24", "dev", "eth0")

    def drop(self, number: int, match: str) -> None:
        """Let the switch drop the packets to this host that match an expression of nftables, such
        as `udp dport 7416`. The host's own firewall knows nothing of it."""
        rule = f'add rule bridge faults to{number} oifname "p{number}" {match} drop'
        self._nft(number, rule)

    def hear(self, number: int) -> None:
        """End all `drop`s for this host."""
        self._nft(number, f"flush chain bridge faults to{number}")

    def deafen(self, number: int, towards: int) -> None:
        """Drop all that this host receives from the host `towards`, but not the other way round."""
        self.drop(number, f"ip saddr {self.network}.{towards}")

    def drop_packets(self, number: int) -> None:
        self.drop(number, "meta l4proto udp")

    def drop_streams(self, number: int) -> None:
        self.drop(number, "meta l4proto tcp")

    def lose_packets(self, number: int, *, percent: int) -> None:
        self.drop(number, f"meta protocol ip numgen random mod 100 < {percent}")

    def narrow(self, number: int, mtu_bytes: int) -> None:
        """Reduce the MTU of this host's link. The switch keeps its own."""
        ip("-n", self._hosts[number], "link", "set", "eth0", "mtu", str(mtu_bytes))

    def _nft(self, number: int, command: str) -> None:
        chain = f"add chain bridge faults to{number} {{ type filter hook postrouting priority 0; }}"
        script = f"add table bridge faults; {chain}; {command}"
        subprocess.run([*self.prefix(0), "nft", script], check=True, capture_output=True)

    def close(self) -> None:
        for namespace in (*self._hosts.values(), self._switch):
            subprocess.run(["ip", "netns", "del", namespace], capture_output=True, check=False)


@contextlib.contextmanager
def lan(name: str, size: int, *, network: str = NETWORK) -> Iterator[Lan]:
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
