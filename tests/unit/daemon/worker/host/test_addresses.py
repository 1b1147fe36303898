"""Moving addresses, on two hosts with a cable between them (network namespaces)."""

from __future__ import annotations

import ctypes
import json
import os
import subprocess
import time
from collections.abc import Callable, Iterator
from typing import Any, Final

import pytest
import trio

from hostkit.network import Lan, can_make_namespaces, ip, lan
from muster.base.world import BootClock
from muster.worker.host.addresses import Addresses

pytestmark = [
    pytest.mark.root,
    pytest.mark.skipif(not can_make_namespaces(), reason="needs root and network namespaces"),
]

LONG_S: Final = 60.0
MOVING: Final = "10.77.0.50/24", "fd00:77::50/64"


class Host:
    """The host on which this test runs its worker, and its neighbour."""

    def __init__(self, network: Lan) -> None:
        self._network = network

    def has(self, address: str) -> bool:
        """Whether the host has an address. `address`: also with the length of a prefix."""
        result = self._ip(1, "address", "show", "dev", "eth0")
        found = [f"{each['local']}/{each['prefixlen']}" for each in result[0]["addr_info"]]
        return address in found or address in [each.partition("/")[0] for each in found]

    def mac(self) -> str:
        return str(self._ip(1, "link", "show", "dev", "eth0")[0]["address"])

    def neighbour_knows(self, address: str) -> str:
        """The hardware address at which the neighbour expects an address."""
        result = self._ip(2, "neighbour", "show", "to", address)
        return str(result[0].get("lladdr", "")) if result else ""

    def neighbour_expects(self, address: str, mac: str) -> None:
        command = ["ip", "neighbour", "replace", address, "lladdr", mac, "dev", "eth0"]
        subprocess.run([*self._network.prefix(2), *command, "nud", "stale"], check=True)

    def neighbour_has(self, address: str, verb: str) -> None:
        """Add or delete an address of the neighbour."""
        command = ["ip", "address", verb, address, "dev", "eth0"]
        command += ["nodad"] if ":" in address and verb == "add" else []
        subprocess.run([*self._network.prefix(2), *command], check=True)

    def neighbours_mac(self) -> str:
        return str(self._ip(2, "link", "show", "dev", "eth0")[0]["address"])

    def _ip(self, number: int, *argv: str) -> Any:
        command = [*self._network.prefix(number), "ip", "-json", *argv]
        return json.loads(subprocess.run(command, check=True, capture_output=True).stdout or "[]")


@pytest.fixture
def host() -> Iterator[Host]:
    """This thread is on the first host until the end of the test."""
    name = f"muster-addresses-{os.getpid()}"
    with lan(name, 2) as network:
        for number in (1, 2):
            own = f"fd00:77::{number}/64"
            ip("-n", f"{name}-{number}", "address", "add", own, "dev", "eth0", "nodad")
        with open("/proc/thread-self/ns/net") as before, open(f"/run/netns/{name}-1") as inside:
            _enter(inside.fileno())
            try:
                yield Host(network)
            finally:
                _enter(before.fileno())


def _enter(namespace: int) -> None:
    if ctypes.CDLL(None, use_errno=True).setns(namespace, 0):
        raise OSError(ctypes.get_errno(), "setns")


def in_s(seconds: float) -> float:
    return time.clock_gettime(time.CLOCK_BOOTTIME) + seconds


def until(condition: Callable[[], bool], timeout_s: float = 30.0) -> float:
    """Wait for a condition. Returns how long it took."""
    began = time.monotonic()
    while not condition():
        assert time.monotonic() < began + timeout_s
        time.sleep(0.02)
    return time.monotonic() - began


@pytest.mark.parametrize("moving", MOVING)
def test_an_address_is_held_until_it_is_dropped(host: Host, moving: str) -> None:
    addresses = Addresses()
    alone = moving.partition("/")[0]
    host.neighbour_expects(alone, "02:00:00:00:00:99")
    addresses.hold(moving, in_s(LONG_S))
    assert host.has(alone)
    until(lambda: host.neighbour_knows(alone) == host.mac())
    addresses.hold(moving, in_s(LONG_S))
    addresses.drop(moving)
    addresses.drop(moving)
    assert not host.has(alone)
    assert host.has("10.77.0.1/24")
    assert host.has("fd00:77::1/64")


@pytest.mark.slow
@pytest.mark.parametrize("moving", MOVING)
def test_an_address_goes_by_itself_in_time(host: Host, moving: str) -> None:
    addresses = Addresses()
    alone = moving.partition("/")[0]
    addresses.hold(moving, in_s(0.9))
    assert not host.has(alone), "it could stay longer than the lease"
    addresses.hold(moving, in_s(1.9))
    assert host.has(alone)
    addresses.hold(moving, in_s(2.9))
    assert 1.5 < until(lambda: not host.has(alone)) < 3.1
    addresses.drop(moving)


def test_a_new_worker_removes_what_the_last_one_left(host: Host) -> None:
    last = Addresses()
    for moving in MOVING:
        last.hold(moving, in_s(LONG_S))
    Addresses()
    assert not host.has("10.77.0.50")
    assert not host.has("fd00:77::50")
    assert host.has("10.77.0.1/24")


def test_a_host_that_cannot_have_an_address_says_why(host: Host) -> None:
    addresses = Addresses()
    allowed = ["10.77.0.50/24", "10.77.0.1/24", "192.0.2.50/24"]
    assert addresses.why_not("10.77.0.50/24", allowed) == ""
    reasons = {
        "10.77.0.1/24": "10.77.0.1/24: this host always has that address",
        "192.0.2.50/24": "192.0.2.50/24: no device of this host is in that network",
    }
    assert {address: addresses.why_not(address, allowed) for address in reasons} == reasons
    result = addresses.why_not("10.77.0.51/24", allowed[:1])
    assert result.startswith("10.77.0.51/24 is not in [worker] addresses (10.77.0.50/24): ")
    addresses.hold("10.77.0.50/24", in_s(LONG_S))
    assert addresses.why_not("10.77.0.50/24", allowed) == "", "it has the address because of us"


@pytest.mark.slow
@pytest.mark.parametrize("moving", MOVING)
def test_another_machine_with_the_address_is_noticed(
    host: Host, monkeypatch: pytest.MonkeyPatch, moving: str
) -> None:
    monkeypatch.setattr("muster.worker.host.addresses.PROBE_INTERVAL_S", 0.1)
    monkeypatch.setattr("muster.worker.host.addresses.PROBE_TIMEOUT_S", 0.2)
    addresses = Addresses()
    addresses.hold(moving, in_s(LONG_S))

    async def watch() -> list[str]:
        send, result = trio.open_memory_channel[str](9)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(addresses.watch_conflicts, moving, send.send_nowait, BootClock())
            with trio.move_on_after(0.5):
                pytest.fail(f"there is no other machine, but {await result.receive()}")
            with trio.fail_after(60):
                host.neighbour_has(moving, "add")
                found = [await result.receive()]
                host.neighbour_has(moving, "del")
                found.append(await result.receive())
            nursery.cancel_scope.cancel()
        return found

    assert trio.run(watch) == [host.neighbours_mac(), ""]


def test_an_address_goes_to_the_smallest_network_that_has_a_link(host: Host) -> None:
    """10.77.0.0/24 is on eth0."""
    for text in (
        "link add small type veth peer name cable",
        "address add 10.77.0.129/25 dev small",
        "address add 192.0.2.1/24 dev small",
        "link set small up",
        "link set cable up",
    ):
        subprocess.run(["ip", *text.split()], check=True)
    addresses = Addresses()
    alone = "192.0.2.9/24"
    until(lambda: not addresses.why_not(alone, [alone]))  # the kernel sees a cable after a moment
    addresses.hold("10.77.0.150/24", in_s(LONG_S))
    assert not host.has("10.77.0.150")
    addresses.drop("10.77.0.150/24")
    subprocess.run(["ip", "link", "set", "cable", "down"], check=True)
    why = f"{alone}: small is in that network, and has no link"
    until(lambda: addresses.why_not(alone, [alone]) == why)
    addresses.hold("10.77.0.150/24", in_s(LONG_S))
    assert host.has("10.77.0.150")
