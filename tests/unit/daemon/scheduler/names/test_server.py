"""The DNS server: real sockets, a real client, and packets that no client should send."""

from __future__ import annotations

import random
import re
import shutil
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from types import SimpleNamespace
from typing import Any

import dns.flags
import dns.message
import dns.opcode
import dns.rcode
import pytest
import trio
import trio.testing

from muster.base.net.network import RealNetwork
from muster.base.world import TrioClock
from muster.scheduler.names.server import IDLE_TIMEOUT_S, PACKET_BYTES_MAX, NameServer
from muster_protocol.base.wire.membership import MemberState
from muster_protocol.effects import Notify
from muster_protocol.scheduler.overview import NamedProgram
from muster_protocol.types import Address, NodeId
from testkit import resolvers

HOSTS = [NodeId(f"{number:032x}") for number in range(1, 101)]
PROGRAMS = {
    "web": NamedProgram("web", nodes=tuple(HOSTS[:2]), ports={"http": 8000}),
    "host": NamedProgram("host", nodes=tuple(HOSTS[:1]), ports={"http": 8000}),
    "thirty": NamedProgram("thirty", nodes=tuple(HOSTS[:30])),
    "many": NamedProgram("many", nodes=tuple(HOSTS), ports={"http": 8000}),
}


class Site:
    """As much of a node as the server needs."""

    def __init__(self) -> None:
        self.notices: list[Notify] = []
        self.dns_fault = ""
        clock = TrioClock()
        self.clock = clock
        self.world = SimpleNamespace(network=RealNetwork(clock))
        names = SimpleNamespace(read=self.read)
        self.worker_link = lambda: SimpleNamespace(names=names)
        self.server = NameServer(self)

    notify = property(lambda self: self.notices.append)

    async def read(self) -> tuple[dict[str, NamedProgram], bool]:
        return PROGRAMS, False

    def members(self) -> list[Any]:
        return [
            SimpleNamespace(
                id=node,
                name=f"n{number}",
                address=Address(f"10.0.0.{number}", 7411),
                state=MemberState.ALIVE,
            )
            for number, node in enumerate(HOSTS, start=1)
        ]

    async def ask(
        self, name: str, kind: str = "A", *, bytes_max: int = PACKET_BYTES_MAX, **options: Any
    ) -> dns.message.Message:
        """Ask without a network."""
        query = dns.message.make_query(name, kind, **options)
        reply = dns.message.from_wire(await self.server.answer(query.to_wire(), bytes_max))
        assert query.is_response(reply)
        return reply


@asynccontextmanager
async def serving(site: Site) -> AsyncIterator[Address]:
    """Run the server on a free port."""
    packets = await site.world.network.open_packets(Address("127.7.4.14", 0))
    packets.close()
    async with trio.open_nursery() as nursery:
        nursery.start_soon(site.server.run, packets.address)
        await trio.testing.wait_all_tasks_blocked()
        yield packets.address
        nursery.cancel_scope.cancel()


def addresses(reply: dns.message.Message) -> list[str]:
    return [str(record) for rrset in reply.answer for record in rrset]


@pytest.mark.skipif(shutil.which("dig") is None, reason="needs dig: apt-get install bind9-dnsutils")
@pytest.mark.parametrize("how", ["+notcp", "+tcp", "+noedns"])
async def test_dig_finds_programs_by_udp_and_tcp(how: str) -> None:
    async with serving(Site()) as at:

        async def dig(*words: str) -> set[str]:
            command = ["dig", "-p", str(at.port), f"@{at.host}", "+short", "+tries=5", how, *words]
            done = await trio.run_process(command, capture_stdout=True)
            return set(done.stdout.decode().splitlines())

        assert await dig("web.muster.internal") == {"10.0.0.1", "10.0.0.2"}
        assert await dig("_http._tcp.web.muster.internal", "SRV") == {
            "0 1 8000 n1.host.muster.internal.",
            "0 1 8000 n2.host.muster.internal.",
        }
        # By UDP, this answer is truncated, and dig repeats the question by TCP.
        assert len(await dig("many.muster.internal")) == 100


async def test_a_question_with_mixed_case_is_repeated_as_it_came() -> None:
    """Resolvers use the case of letters against forged answers (0x20)."""
    reply = await Site().ask("wEb.MUSTER.internaL")
    assert str(reply.question[0].name) == str(reply.answer[0].name) == "wEb.MUSTER.internaL."
    assert sorted(addresses(reply)) == ["10.0.0.1", "10.0.0.2"]


async def test_addresses_come_in_changing_order() -> None:
    site = Site()
    first = {addresses(await site.ask("web.muster.internal"))[0] for _ in range(50)}
    assert first == {"10.0.0.1", "10.0.0.2"}


@pytest.mark.parametrize(
    ("name", "kind", "code"),
    [
        ("example.org", "A", dns.rcode.REFUSED),
        ("internal", "SOA", dns.rcode.REFUSED),
        ("1.0.0.10.in-addr.arpa", "PTR", dns.rcode.REFUSED),
        ("none.muster.internal", "A", dns.rcode.NXDOMAIN),
        ("web.muster.internal", "AAAA", dns.rcode.NOERROR),
        ("muster.internal", "A", dns.rcode.NOERROR),
    ],
)
async def test_an_answer_without_records_says_how_long_it_counts(
    name: str, kind: str, code: int
) -> None:
    reply = await Site().ask(name, kind)
    assert (reply.rcode(), reply.answer) == (code, [])
    if code != dns.rcode.REFUSED:
        assert reply.flags & dns.flags.AA
        (soa,) = reply.authority
        assert (soa.ttl, soa[0].minimum) == (1, 1)


async def test_an_answer_fits_what_the_client_takes() -> None:
    site = Site()
    plain = await site.ask("many.muster.internal", use_edns=False)
    large = await site.ask("many.muster.internal", payload=4096)
    for reply, size in ((plain, 512), (large, PACKET_BYTES_MAX)):
        assert reply.flags & dns.flags.TC
        assert len(reply.to_wire()) <= size
    assert len(addresses(await site.ask("many.muster.internal", bytes_max=65_535))) == 100


async def test_a_missing_addition_is_no_truncation() -> None:
    """Clients then look up the hosts that the records name."""
    reply = await Site().ask("_http._tcp.web.muster.internal", "SRV", use_edns=False)
    assert not reply.flags & dns.flags.TC
    assert len(addresses(reply)) == len(reply.additional) == 2


async def test_odd_packets_do_not_disturb_the_server() -> None:
    """Each gets an answer with its number, or none."""
    site, chance = Site(), random.Random(1)
    whole = dns.message.make_query("web.muster.internal", "A", use_edns=0, payload=1232).to_wire()
    for _ in range(1000):
        packet = bytearray(whole[: chance.choice((len(whole), chance.randrange(len(whole))))])
        for _ in range(chance.randrange(4) if packet else 0):
            packet[chance.randrange(len(packet))] = chance.randrange(256)
        answered = await site.server.answer(bytes(packet), PACKET_BYTES_MAX)
        assert answered[:2] == (packet[:2] if answered else b"")
    assert not site.notices, "no bug was found"


async def test_an_answer_gets_no_answer() -> None:
    """Two servers would go on for ever."""
    answered = dns.message.make_response(dns.message.make_query("web.muster.internal", "A"))
    assert await Site().server.answer(answered.to_wire(), PACKET_BYTES_MAX) == b""


async def test_a_taken_port_is_tried_again(autojump_clock: trio.testing.MockClock) -> None:
    site = Site()
    other = await site.world.network.listen(Address("127.0.0.1", 0))
    async with trio.open_nursery() as nursery:
        nursery.start_soon(site.server.run, other.address)
        await trio.sleep(25.0)
        assert "Address already in use" in site.dns_fault
        other.close()
        await trio.sleep(10.0)
        assert site.dns_fault == ""
        nursery.cancel_scope.cancel()


async def test_queries_on_one_connection_are_answered_in_their_order() -> None:
    async with serving(Site()) as at:
        stream = await trio.open_tcp_stream(at.host, at.port)
        names = [f"{name}.muster.internal" for name in ("web", "none", "many")]
        queries = [dns.message.make_query(name, "A") for name in names]
        data = b"".join(query.to_wire(prepend_length=True) for query in queries)
        for start in range(0, len(data), 7):
            await stream.send_all(data[start : start + 7])
        received = b""
        for query in queries:
            while (end := 2 + int.from_bytes(received[:2])) > len(received) or end == 2:
                received += await stream.receive_some()
            reply, received = dns.message.from_wire(received[2:end]), received[end:]
            assert query.is_response(reply)
        await stream.send_all(b"\0\0")
        assert await stream.receive_some() == b"", "a question without a content ends it"
        await stream.aclose()


async def test_a_client_that_does_not_read_its_answers_is_disconnected(
    autojump_clock: trio.testing.MockClock,
) -> None:
    query = dns.message.make_query("web.muster.internal", "A").to_wire(prepend_length=True)
    ended = trio.Event()

    async def receive_some(_: int) -> bytes:
        return query

    async def send_all(_: bytes) -> None:
        await trio.sleep_forever()

    async def aclose() -> None:
        ended.set()

    stream: Any = SimpleNamespace(receive_some=receive_some, send_all=send_all, aclose=aclose)
    with trio.fail_after(IDLE_TIMEOUT_S + 1.0):
        await Site().server._serve_stream(stream)
    assert ended.is_set()


@pytest.mark.parametrize(
    ("name", "kind", "found"),
    [
        ("web.muster.internal", "ANY", "A"),
        ("_http._tcp.web.muster.internal", "ANY", "SRV"),
        ("muster.internal", "ANY", "SOA"),
        ("muster.internal", "SOA", "SOA"),
        ("muster.internal", "NS", "NS"),
        ("host.muster.internal", "A", "A"),
        ("_http._tcp.host.muster.internal", "SRV", "SRV"),
        ("n1.host.muster.internal", "A", "A"),
    ],
)
async def test_a_name_with_records_gets_some(name: str, kind: str, found: str) -> None:
    (records,) = (await Site().ask(name, kind)).answer
    assert records.rdtype.name == found


async def test_a_question_that_the_server_does_not_understand_gets_an_error() -> None:
    site = Site()
    newer = await site.ask("web.muster.internal", use_edns=1)
    assert (newer.rcode(), newer.edns, newer.answer) == (dns.rcode.BADVERS, 0, [])
    status, empty = dns.message.make_query("muster.internal", "SOA"), dns.message.Message()
    status.set_opcode(dns.opcode.STATUS)
    for query, code in ((status, dns.rcode.NOTIMP), (empty, dns.rcode.FORMERR)):
        reply = dns.message.from_wire(await site.server.answer(query.to_wire(), 512))
        assert (reply.id, reply.opcode(), reply.rcode()) == (query.id, query.opcode(), code)


async def test_the_haproxy_of_the_manual_gets_the_addresses_of_thirty_hosts() -> None:
    """HAProxy accepts 512 bytes by default, and does not repeat a truncated query by TCP."""
    sizes = re.findall(r"accepted_payload_size (\d+)", resolvers.setting(str(resolvers.HAPROXY)))
    payload = int(sizes[0]) if sizes else 512
    reply = await Site().ask("thirty.muster.internal", use_edns=0, payload=payload)
    assert [len(each) for each in reply.answer] == [30]
