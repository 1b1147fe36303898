"""What the source for multicast DNS announces, and how it treats a library that hangs."""

from __future__ import annotations

import threading
from collections.abc import Callable

import pytest
import trio
import trio.lowlevel
import zeroconf

from muster.base.world import TrioClock
from muster.membership.discovery.source import Presence, SourceFailed
from muster.membership.discovery.sources.mdns import SERVICE, MdnsSource, addresses_of, service_info
from muster_protocol.types import Address, NodeId

HERE = Address("192.0.2.1", 7411)
THERE = Address("192.0.2.2", 7511)


def presence(address: Address, *, name: str = "alpha") -> Presence:
    return Presence(node=NodeId(f"{address.port:032x}"), name=name, address=address, label="lab")


def test_a_node_finds_others_with_its_label_and_not_itself() -> None:
    me = presence(HERE)
    other = presence(THERE)
    assert addresses_of(service_info(other, "lab"), me, "lab") == (THERE,)
    assert addresses_of(service_info(other, "office"), me, "lab") == ()
    assert addresses_of(service_info(me, "lab"), me, "lab") == ()
    assert addresses_of(zeroconf.ServiceInfo(SERVICE, f"printer.{SERVICE}"), me, "lab") == ()


@pytest.mark.parametrize("name", ["web1.rack2.example.org", "a" * 63])
def test_every_name_of_a_node_fits_one_label(name: str) -> None:
    instance = service_info(presence(HERE, name=name), "lab").name.removesuffix(f".{SERVICE}")
    assert "." not in instance
    assert len(instance) <= 63


class Fake:
    """A `Responder` whose `open` waits for `may_open`, and which then knows one address."""

    def __init__(
        self, me: Presence, on_change: Callable[[], None], may_open: threading.Event
    ) -> None:
        self.me = me
        self.on_change = on_change
        self.may_open = may_open
        self.is_opening = threading.Event()
        self.is_closed = False
        self.fault: Exception | None = None

    def open(self) -> None:
        self.is_opening.set()
        self.may_open.wait()
        self.on_change()

    def addresses(self) -> tuple[Address, ...]:
        if self.fault is not None:
            raise self.fault
        return (THERE,)

    def close(self) -> None:
        self.is_closed = True


class Lab:
    """A source, and the responders that it made."""

    def __init__(self) -> None:
        self.made: list[Fake] = []
        self.may_open = threading.Event()
        self.may_open.set()
        self.interface = 2
        self.source = MdnsSource(
            clock=TrioClock(),
            label="lab",
            respond=self._respond,
            find_interface=lambda host: self.interface,
        )

    def _respond(self, me: Presence, label: str, on_change: Callable[[], None]) -> Fake:
        self.made.append(Fake(me, on_change, self.may_open))
        return self.made[-1]


async def test_a_node_is_announced_once_and_anew_when_its_address_or_interface_changes() -> None:
    lab = Lab()
    moved = presence(Address("192.0.2.77", 7411))
    assert await lab.source.find(presence(HERE)) == (THERE,)
    lab.made[0].on_change()
    await lab.source.find(presence(HERE))
    assert len(lab.made) == 1
    await lab.source.find(moved)
    lab.interface = 7
    await lab.source.find(moved)
    assert [fake.me.address.host for fake in lab.made] == ["192.0.2.1", "192.0.2.77", "192.0.2.77"]
    await lab.source.close()
    assert all(fake.is_closed for fake in lab.made)


async def test_a_search_that_hangs_can_be_cancelled_and_the_next_one_begins_anew() -> None:
    lab = Lab()
    lab.may_open.clear()
    async with trio.open_nursery() as nursery:
        nursery.start_soon(lab.source.find, presence(HERE))
        while not lab.made:
            await trio.lowlevel.checkpoint()
        await trio.to_thread.run_sync(lab.made[0].is_opening.wait)
        nursery.cancel_scope.cancel()
    lab.may_open.set()
    assert await lab.source.find(presence(HERE)) == (THERE,)
    assert [fake.is_closed for fake in lab.made] == [True, False]


async def test_a_fault_of_the_library_is_one_line_and_the_next_search_begins_anew() -> None:
    lab = Lab()
    await lab.source.find(presence(HERE))
    lab.made[0].fault = zeroconf.EventLoopBlocked()
    lab.made[0].on_change()
    with pytest.raises(SourceFailed, match="EventLoopBlocked"):
        await lab.source.find(presence(HERE))
    assert await lab.source.find(presence(HERE)) == (THERE,)
    assert len(lab.made) == 2
