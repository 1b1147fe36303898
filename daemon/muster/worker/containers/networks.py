"""The Podman network of a group, in which its containers find each other by name.

Each member has a fixed IP address and MAC address while its group runs. So one that restarts alone
is found again by those that have resolved its name once, as nginx does. All names are in
/etc/hosts, also of members that start later. DNS serves the programs with a resolver of their own.

Each start of a group has a network with a new name. If Podman is killed while it connects a
container, it keeps that address allocated under the network's name until the next boot.

Rejected: a pod, because equal ports collide, and its infra process is outside the worker's control
group; and CNI, which starts the containers even if it has no DNS.
"""

from __future__ import annotations

import contextlib
import ipaddress
import itertools
import os
import re
import shutil
from collections.abc import AsyncIterator, Mapping, Sequence
from pathlib import Path
from typing import Final, NamedTuple

import msgspec
import trio
from msgspec.structs import replace

from muster.worker.containers.bridge_macs import interface_index
from muster.worker.containers.hosts_file import own_hosts_file
from muster.worker.containers.lanes import SUFFIXES, Lane, mac_of
from muster.worker.containers.options import container_name, hostname_of
from muster.worker.containers.podman import Podman, last_line
from muster.worker.firewall_rules import Bridge
from muster.worker.host.firewall import Firewall
from muster.worker.instances import CannotStart
from muster.worker.leftovers import LABEL
from muster.worker.network_removal import remove_networks
from muster_protocol.programs.exchange import RunInstance
from muster_protocol.programs.overlap import starting_first
from muster_protocol.programs.records import Task
from muster_protocol.programs.rules.paths import mounts_of

HELPERS: Final = (
    "/usr/local/libexec/podman",
    "/usr/local/lib/podman",
    "/usr/libexec/podman",
    "/usr/lib/podman",
)
"""Where Podman looks for aardvark-dns. Before version 4.6, it does not say whether it finds it."""

INSTALL: Final = "apt install netavark aardvark-dns (on Debian 13 also nftables)"
INSPECT: Final = (
    "dns={{.DNSEnabled}} subnet={{(index .Subnets 0).Subnet}} bridge={{.NetworkInterface}};"
)

HOSTS: Final = "/etc/hosts"

LOW_PORTS: Final = "--sysctl=net.ipv4.ip_unprivileged_port_start=0"
"""Any user may bind port 80, as under Docker."""


class GroupNetwork(NamedTuple):
    """`options`: of `podman run`, by member. Those of a start-first member are for its holder."""

    options: dict[str, tuple[str, ...]]
    lanes: dict[str, tuple[Lane, ...]]


class _Created(msgspec.Struct):
    name: str
    bridge: Bridge
    was_joined: bool = False
    restoring: trio.Lock = msgspec.field(default_factory=trio.Lock)


class Networks:
    """The networks of this host's groups."""

    def __init__(self, podman: Podman, firewall: Firewall, *, hosts_files: Path, node: str) -> None:
        """`hosts_files`: a directory in memory."""
        self._firewall = firewall
        self._hosts_files = hosts_files
        self._node = node
        self._podman = podman
        self._numbers = itertools.count(1)
        self._created: dict[int, _Created] = {}
        """By the epoch of their group."""
        self._has_netavark = False
        """Only success is cached: `podman info` is slow, and each group is checked often."""

    async def why_not(self) -> str:
        """Why this host cannot give a group a network; "" if it can."""
        if reason := self._podman.why_not():
            return reason
        if not self._has_netavark:
            code, output = await self._podman.ask("info", "--format={{.Host.NetworkBackend}}")
            backend = last_line(code, output)
            if code:
                return f"podman info fails: {backend}"
            if backend != "netavark":
                setting = 'network_backend = "netavark" in /etc/containers/containers.conf'
                return f"its network needs netavark, not {backend}: {INSTALL}, and set {setting}"
            self._has_netavark = True
        own = self._podman.environment.get("CONTAINERS_HELPER_BINARY_DIR")
        if shutil.which("aardvark-dns", path=os.pathsep.join(filter(None, (own, *HELPERS)))):
            return ""
        return f"its network needs DNS: {INSTALL}"

    @contextlib.asynccontextmanager
    async def of(self, run: RunInstance) -> AsyncIterator[GroupNetwork]:
        """A new network for a group, which is removed after this block. Errors: CannotStart."""
        if reason := await self.why_not():
            raise CannotStart(reason)
        name = container_name(run.name, run.slot, f"{run.epoch}_{next(self._numbers)}")
        try:
            subnet, bridge = await self._create(name, run.name)
            self._created[run.epoch] = _Created(name, Bridge(bridge, (subnet,), has_dns=True))
            group = with_hostnames_as_aliases(run, self._node)
            hosts_file = self._write_hosts_file(_addresses(group, subnet), name, subnet)
            options = member_options(group, name, subnet, hosts_file)
            by_member = dict(zip(group.member_names, options, strict=True))
            lanes = self._lanes(group, name, subnet, bridge)
            async with self._firewall.isolating(bridge, internal_addresses(group, subnet, lanes)):
                yield GroupNetwork(by_member, lanes)
        finally:
            self._created.pop(run.epoch, None)
            for path in (self._hosts_files / name, *self._hosts_files.glob(f"{name}@*")):
                path.unlink(missing_ok=True)
            self._podman.nursery.start_soon(self._remove, name, run)

    async def bridge_for(self, member: RunInstance) -> Bridge:
        """The bridge of the running group in which a member is about to start. `podman system
        prune` deletes a network that has no container at that moment, so this creates it again.
        Errors: CannotStart."""
        network = self._created[member.epoch]
        bridge = network.bridge
        if network.was_joined and not interface_index(bridge.name):
            async with network.restoring:
                if (await self._podman.ask("network", "exists", network.name))[0] == 1:
                    await self._restore(network, member.name)
        network.was_joined = True
        return bridge

    async def _restore(self, network: _Created, program: str) -> None:
        """Podman 4.3 accepts no name for the bridge, and takes the first free one. The firewall's
        rules are for the old one. Errors: CannotStart."""
        _, bridge = await self._create(
            network.name, program, f"--subnet={network.bridge.subnets[0]}"
        )
        if bridge != network.bridge.name:
            await self._podman.demand("network", "rm", network.name, what="remove its network")
            raise CannotStart("its network was deleted: restart the group")

    async def _create(
        self, name: str, program: str, *options: str
    ) -> tuple[ipaddress.IPv4Network, str]:
        """Returns the network's subnet and bridge. Errors: CannotStart."""
        create = ("network", "create", f"--label={LABEL}={program}", *options, name)
        await self._podman.demand(*create, what="create its network")
        inspect = ("network", "inspect", f"--format={INSPECT}", name)
        output = await self._podman.demand(*inspect, what="inspect its network")
        found = re.search(r"dns=true subnet=([0-9./]+) bridge=([\w.-]+);", output)
        if found is None:
            raise CannotStart(f"its network has no DNS, or no IPv4 subnet: {last_line(0, output)}")
        return ipaddress.IPv4Network(found[1]), found[2]

    def _lanes(
        self, group: Task, network: str, subnet: ipaddress.IPv4Network, bridge: str
    ) -> dict[str, tuple[Lane, ...]]:
        """In each lane, the member's own names lead to that lane, so that a health check which uses
        them tests the right version. Errors: CannotStart."""
        numbers = itertools.count(len(group.members) + 2)
        shared = {"host.containers.internal": subnet[1], **_addresses(group, subnet)}

        def lane(member: Task, suffix: str) -> Lane:
            address = subnet[next(numbers)]
            table = shared | dict.fromkeys(_names(member.name, member), address)
            hosts_file = self._write_hosts_file(table, f"{network}@{address}", subnet)
            hosts = _hosts_options(member, table, hosts_file)
            return Lane(suffix, address, subnet, bridge, (LOW_PORTS, *hosts))

        members = (each for each in group.members if each.name in starting_first(group))
        return {each.name: tuple(lane(each, suffix) for suffix in SUFFIXES) for each in members}

    def _write_hosts_file(
        self, members: Mapping[str, ipaddress.IPv4Address], name: str, subnet: ipaddress.IPv4Network
    ) -> Path | None:
        """The members' /etc/hosts; None if Podman can write it. Errors: CannotStart."""
        path = self._hosts_files / name
        try:
            base = Path(HOSTS).read_text(errors="replace") if Path(HOSTS).exists() else ""
            if not (text := own_hosts_file(base, members, gateway=subnet[1])):
                return None
            self._hosts_files.mkdir(exist_ok=True)
            path.write_text(text)
            path.chmod(0o644)
        except OSError as error:
            raise CannotStart(f"cannot make its {HOSTS}: {error}") from error
        return path

    async def _remove(self, name: str, run: RunInstance) -> None:
        for member in run.task.member_names:
            for suffix in ("", *SUFFIXES):
                await self._podman.removed(container_name(run.name, run.slot, member + suffix))
        await trio.to_thread.run_sync(remove_networks, f"label={LABEL}", f"name=^{name}$")


def with_hostnames_as_aliases(run: RunInstance, node: str) -> Task:
    """A program may announce its default hostname to the others, so that has to resolve, too."""
    group = run.task
    pairs = zip(group.member_names, group.members, strict=True)
    taken = {name.lower() for pair in pairs for name in _names(*pair)}
    members = []
    for member in group.members:
        container, hostname = member.container, hostname_of(run, member, node)
        if container is not None and not container.hostname and hostname.lower() not in taken:
            taken.add(hostname.lower())
            container = replace(container, aliases=(*container.aliases, hostname))
        members.append(replace(member, container=container))
    return replace(group, members=tuple(members))


def member_options(
    group: Task, network: str, subnet: ipaddress.IPv4Network, hosts_file: Path | None = None
) -> list[tuple[str, ...]]:
    """The options of `podman run` for each member; none for one that is not in the network. Errors:
    CannotStart."""
    members = _members(group, subnet)
    table = _addresses(group, subnet)
    return [
        (_join(network, own, address), LOW_PORTS, *_hosts_options(member, table, hosts_file))
        if own
        else ()
        for member, (own, address) in zip(group.members, members, strict=True)
    ]


def internal_addresses(
    group: Task, subnet: ipaddress.IPv4Network, lanes: Mapping[str, Sequence[Lane]]
) -> list[str]:
    """All addresses at which `internal` members may run. Errors: CannotStart."""
    return [
        str(address)
        for member, (_, own) in zip(group.members, _members(group, subnet), strict=True)
        if member.container is not None and member.container.is_internal
        for address in (own, *(lane.address for lane in lanes.get(member.name, ())))
    ]


def _hosts_options(
    member: Task, table: Mapping[str, ipaddress.IPv4Address], hosts_file: Path | None
) -> list[str]:
    has_own = HOSTS in (*mounts_of(member), *(file.path for file in member.files))
    if hosts_file is None or has_own:
        return [f"--add-host={name}:{address}" for name, address in table.items()]
    return [f"--volume={hosts_file}:{HOSTS}"]


def _addresses(group: Task, subnet: ipaddress.IPv4Network) -> dict[str, ipaddress.IPv4Address]:
    """The address of each host name. Errors: CannotStart."""
    table: dict[str, ipaddress.IPv4Address] = {}
    for own, address in _members(group, subnet):
        table |= {name: address for name in own if name not in table}
    return table


def _members(
    group: Task, subnet: ipaddress.IPv4Network
) -> list[tuple[list[str], ipaddress.IPv4Address]]:
    """The host names and the address of each member. Errors: CannotStart."""
    names = [_names(*each) for each in zip(group.member_names, group.members, strict=True)]
    if len(names) + len(SUFFIXES) * len(starting_first(group)) > subnet.num_addresses - 3:
        raise CannotStart(f"its network {subnet} has too few addresses for {len(names)} members")
    addresses = [subnet[number + 2] for number in range(len(names))]  # the first is the gateway's
    return list(zip(names, addresses, strict=True))


def _names(name: str, member: Task) -> list[str]:
    """The host names of a member; none for one that is not in the network."""
    container = member.container
    if container is None or container.network:
        return []
    names = (name, *container.aliases, container.hostname)
    return list(dict.fromkeys(filter(None, names)))


def _join(network: str, names: Sequence[str], address: ipaddress.IPv4Address) -> str:
    aliases = ",".join(f"alias={name}" for name in names)
    return f"--network={network}:ip={address},mac={mac_of(address)},{aliases}"
