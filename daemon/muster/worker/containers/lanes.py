"""A lane is an address in a group's network, at which one version of a start-first member runs.

The worker makes the network namespace of each start itself, and Podman only joins it. Podman would
disconnect its own one as soon as the container ends. But a server ends once its last bytes are in
the socket's buffer, so a slow download would lose its last megabytes. This namespace lives on until
the kernel has sent them. It also keeps the container out of the network's DNS, in which newer
releases of Podman would list it by its hostname.

Only a descriptor of the worker and open sockets hold the namespace, so a crash leaves none behind.
"""

from __future__ import annotations

import contextlib
import os
from collections.abc import AsyncIterator
from concurrent.futures import ThreadPoolExecutor
from ipaddress import IPv4Address, IPv4Network
from typing import Final, NamedTuple

import trio

from muster.base import libc
from muster.base.netfilter.ruleset import run
from muster.worker.containers.bridge_macs import interface_index
from muster.worker.instances import CannotStart
from muster_protocol.errors import LocalError

CLONE_NEWNET: Final = 0x40000000

SUFFIXES: Final = ("--a", "--b", "--c")
"""They end the names of the containers. With the third lane, a rollback can start while the version
before the current one still finishes its requests."""


class Lane(NamedTuple):
    """`options`: those of `podman run`, apart from the network."""

    suffix: str
    address: IPv4Address
    subnet: IPv4Network
    bridge: str
    options: tuple[str, ...] = ()


def mac_of(address: IPv4Address) -> str:
    """It follows from the address, so that no ARP entry is ever outdated."""
    return f"02:6d:{address.packed.hex(':')}"


@contextlib.asynccontextmanager
async def connected(lane: Lane) -> AsyncIterator[tuple[str, ...]]:
    """The options of `podman run` for a new namespace in this lane. Errors: CannotStart."""
    try:
        namespace = await trio.to_thread.run_sync(_connect, lane)
    except (OSError, LocalError) as error:
        raise CannotStart(f"cannot connect it to its network: {error}") from error
    try:
        path = f"/proc/{os.getpid()}/fd/{namespace}"
        yield f"--network=ns:{path}", f"--dns={lane.subnet[1]}", *lane.options
    finally:
        os.close(namespace)


def _connect(lane: Lane) -> int:
    """Returns a descriptor of the namespace. Blocks. Errors: OSError, LocalError."""
    port = f"vethm{lane.address.packed.hex()}"
    try:
        run("ip", "link", "delete", port)  # the lane's previous namespace may still have it
    except LocalError:
        if interface_index(port):
            raise
    with ThreadPoolExecutor(1) as thread:  # it stays in the namespace, so it must not be reused
        namespace = thread.submit(_new_namespace, lane, port).result()
    try:
        run("ip", "link", "set", port, "master", lane.bridge, "up")
    except LocalError:
        os.close(namespace)
        raise
    return namespace


def _new_namespace(lane: Lane, port: str) -> int:
    libc.unshare(CLONE_NEWNET)
    peer = f"peer name {port} netns {os.getpid()}"
    commands = (
        f"link add eth0 address {mac_of(lane.address)} type veth {peer}",
        f"address add {lane.address}/{lane.subnet.prefixlen} dev eth0",
        "link set lo up",
        "link set eth0 up",
        f"route add default via {lane.subnet[1]}",
    )
    run("ip", "-batch", "-", text="".join(f"{each}\n" for each in commands))
    return os.open("/proc/thread-self/ns/net", os.O_RDONLY | os.O_CLOEXEC)
