"""Behaviour that only the real UDP socket has."""

from __future__ import annotations

import socket

import pytest
import trio

from muster.base.net.udp import UdpEndpoint
from muster_protocol.types import Address
from testkit.peer_nodes import until

LOCALHOST = Address("127.0.0.1", 0)


DEAD = Address("127.0.0.1", 9)
"""Nobody is there, and nobody gets there by asking for any free port."""


async def test_refusal_by_one_does_not_lose_the_packet_to_the_next() -> None:
    """The error of a packet to X is raised by the send to Y, and only the queue names X."""
    refused: list[Address] = []
    sender = UdpEndpoint(LOCALHOST, on_refused=refused.append)
    receiver = UdpEndpoint(LOCALHOST)
    with trio.fail_after(20.0):
        for number in range(20):
            assert sender.send_nowait(b"to nobody", DEAD)
            assert sender.send_nowait(bytes([number]), receiver.address)
        got = [(await receiver.receive())[0] for _ in range(20)]
    assert got == [bytes([number]) for number in range(20)]
    assert dict(sender.statistics().send_errors)["ECONNREFUSED"] >= 1
    assert sender.receive_nowait() is None
    assert set(refused) == {DEAD}
    sender.close()
    receiver.close()


async def test_refusal_neither_breaks_nor_spins_a_waiting_receiver() -> None:
    refused: list[Address] = []
    one = UdpEndpoint(LOCALHOST, on_refused=refused.append)
    two = UdpEndpoint(LOCALHOST)
    got = list[bytes]()

    async def take() -> None:
        got.append((await one.receive())[0])

    with trio.fail_after(20.0):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(take)
            await trio.testing.wait_all_tasks_blocked()
            one.send_nowait(b"x", DEAD)
            await until(lambda: bool(refused))
            await trio.testing.wait_all_tasks_blocked(0.01)
            assert refused == [DEAD]
            two.send_nowait(b"alive", one.address)
    assert got == [b"alive"]
    one.close()
    two.close()


async def test_send_errors_are_counted_by_name() -> None:
    one = UdpEndpoint(LOCALHOST)
    assert not one.send_nowait(bytes(70_000), one.address)
    assert one.statistics().send_errors == (("EMSGSIZE", 1),)
    assert one.statistics().sent == 0
    one.close()


@pytest.fixture
def _ipv6() -> None:
    """pytest-trio would drop the reason of a skip inside the test."""
    try:
        socket.create_server(("::1", 0), family=socket.AF_INET6).close()
    except OSError as error:
        pytest.skip(f"needs IPv6 on loopback: {error}")


@pytest.mark.usefixtures("_ipv6")
async def test_ipv6_works_where_the_host_has_it() -> None:
    one = UdpEndpoint(Address("::1", 0))
    two = UdpEndpoint(Address("::1", 0))
    assert one.send_nowait(b"six", two.address)
    with trio.fail_after(20.0):
        assert await two.receive() == (b"six", one.address)
    one.close()
    two.close()
