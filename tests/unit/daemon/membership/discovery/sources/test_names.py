"""The source that looks up a host name."""

from __future__ import annotations

import socket
import threading

import pytest
import trio

from muster.membership.discovery.source import SourceFailed
from muster.membership.discovery.sources.names import NameSource
from muster_protocol.base.addresses import HostName
from muster_protocol.types import Address
from testkit.discovery import presence
from testkit.localhost import needs_localhost

ME = presence()
WEB2 = HostName("web2", 7411)
WEB3 = HostName("web3", 7411)
THERE = Address("10.0.0.2", 7411)


@needs_localhost
async def test_localhost_is_found() -> None:
    found = await NameSource(HostName("localhost", 99)).find(ME)
    assert Address("127.0.0.1", 99) in found


async def test_a_name_without_an_address_says_why() -> None:
    def resolve(host: HostName) -> list[Address]:
        raise socket.gaierror(socket.EAI_NONAME, f"{host.name} is not known")

    with pytest.raises(SourceFailed, match=r"^web2 is not known$"):
        await NameSource(WEB2, resolve=resolve).find(ME)


async def test_a_resolver_that_hangs_is_abandoned_and_keeps_no_other_name_waiting() -> None:
    answered = threading.Event()
    hanging = []

    def resolve(host: HostName) -> list[Address]:
        if host == WEB2:
            hanging.append(host)
            answered.wait()
        return [THERE]

    hangs = NameSource(WEB2, resolve=resolve)
    good = NameSource(WEB3, resolve=resolve)
    try:
        for _ in range(3):  # the next searches wait for the abandoned thread, and start no other
            with trio.move_on_after(0.05) as looking:
                await hangs.find(ME)
            assert looking.cancelled_caught
            assert await good.find(ME) == [THERE]
        assert len(hanging) <= 1
    finally:
        answered.set()
    assert await hangs.find(ME) == [THERE]
