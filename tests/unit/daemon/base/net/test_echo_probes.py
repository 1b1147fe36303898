"""Test packets to nodes that do not know the sender, on the simulated network and virtual time."""

from __future__ import annotations

import pytest
import trio
from trio.testing import MockClock

from muster.base.net.echo_probes import Echoes
from muster.base.net.packets import PacketChannel
from muster.base.world import SeededEntropy, TrioClock
from muster_protocol.base.crypto.keyring import Keyring
from muster_protocol.base.crypto.sealing import PacketSealer
from muster_protocol.base.wire.membership import MembershipMessage, decode_message
from muster_protocol.types import NO_CLUSTER, Address, NodeId
from muster_simulator.clock import SimClock
from muster_simulator.links import Link
from muster_simulator.network import SimFabric

ASKER = Address("10.0.0.1", 7411)
MEMBER = Address("10.0.0.2", 7411)
ENTROPY = SeededEntropy("echoes")


class Pair:
    """Who asks, and a member's channel, of which nobody reads but its owner."""

    def __init__(self, nursery: trio.Nursery, secret: bytes = b"k" * 32) -> None:
        self.fabric = SimFabric(ENTROPY.stream("net"))
        self.nursery = nursery
        self.secret = secret
        self.delivered: list[object] = []

    async def start(self) -> None:
        clock = TrioClock()
        hosts = [self.fabric.host(address.host, SimClock()) for address in (ASKER, MEMBER)]
        self.echoes = Echoes(
            await hosts[0].open_packets(ASKER),
            Keyring([b"k" * 32], label="lab"),
            clock=clock,
            entropy=ENTROPY,
        )
        self.channel: PacketChannel[MembershipMessage] = PacketChannel(
            await hosts[1].open_packets(MEMBER),
            PacketSealer(
                Keyring([self.secret], label="lab"), node_id=NodeId("b" * 32), boot_salt=b"s" * 12
            ),
            clock=clock,
            entropy=ENTROPY,
            cluster=lambda: NO_CLUSTER,
            decode_message=decode_message,
            notify=lambda _: None,
        )
        self.nursery.start_soon(self.echoes.run)
        self.nursery.start_soon(self.read)

    async def read(self) -> None:
        while True:
            self.delivered.append(await self.channel.next())

    async def ask(self, *, is_large: bool = False, is_whole: bool = True) -> bool:
        return await self.echoes.ask(MEMBER, is_large=is_large, is_whole=is_whole, within_s=0.5)


@pytest.fixture
async def pair(nursery: trio.Nursery) -> Pair:
    made = Pair(nursery)
    await made.start()
    return made


async def test_an_unauthenticated_peer_gives_a_challenge_and_hears_nothing(
    pair: Pair, autojump_clock: MockClock
) -> None:
    for is_large in (False, True, True, False):
        assert await pair.ask(is_large=is_large)
    statistics = pair.channel.statistics()
    assert statistics.bytes_received == 2 * (1232 + 74)
    assert statistics.bytes_sent == 4 * 72, "never more than came"
    assert pair.delivered == []
    assert statistics.sealer["peers"] == 0
    assert statistics.refused == ()


async def test_who_has_another_secret_gives_none(
    nursery: trio.Nursery, autojump_clock: MockClock
) -> None:
    pair = Pair(nursery, secret=b"x" * 32)
    await pair.start()
    assert not await pair.ask()


async def test_a_narrow_path_lets_small_packets_through_only(
    pair: Pair, autojump_clock: MockClock
) -> None:
    pair.fabric.paths.link = Link(mtu_bytes=1_200)
    assert await pair.ask()
    assert not await pair.ask(is_large=True)


async def test_a_cut_of_either_direction_is_silence(pair: Pair, autojump_clock: MockClock) -> None:
    for source, target in ((ASKER, MEMBER), (MEMBER, ASKER)):
        pair.fabric.cut(source.host, target.host, one_way=True)
        assert not await pair.ask()
        pair.fabric.uncut(source.host, target.host, one_way=True)
        assert await pair.ask()


async def test_a_late_challenge_answers_no_later_probe(
    pair: Pair, autojump_clock: MockClock
) -> None:
    pair.fabric.clog(MEMBER.host, ASKER.host, for_s=0.6)
    assert not await pair.ask()
    pair.fabric.cut(ASKER.host, MEMBER.host, one_way=True)
    assert not await pair.ask(), "what comes now was asked before"


async def test_two_that_ask_each_other_hear_each_other(
    nursery: trio.Nursery, autojump_clock: MockClock
) -> None:
    fabric = SimFabric(ENTROPY.stream("two"))
    ring = Keyring([b"k" * 32], label="lab")
    clock = TrioClock()
    both = []
    for address in (ASKER, MEMBER):
        endpoint = await fabric.host(address.host, SimClock()).open_packets(address)
        both.append(Echoes(endpoint, ring, clock=clock, entropy=ENTROPY))
        nursery.start_soon(both[-1].run)
    for one, to in ((both[0], MEMBER), (both[1], ASKER)):
        assert await one.ask(to, is_large=True, is_whole=True, within_s=0.5)
