"""Answers DNS queries about programs, on UDP and TCP.

The server is authoritative for `muster.internal`, and refuses all other names. It follows RFC 1035,
6891 (EDNS), 7766 (TCP) and 8482 (ANY). All answers have a TTL of one second, also negative ones.
"""

from __future__ import annotations

import contextlib
from typing import TYPE_CHECKING, Final, Protocol

import trio
from dns import exception, flags, opcode, rcode, rdataclass, rdatatype

from muster.context import HostContext
from muster.control.requests import bug_notice
from muster_protocol.errors import LocalError
from muster_protocol.scheduler.names import TTL_S, ZONE, Answer, answer, kind_of
from muster_protocol.types import Address

if TYPE_CHECKING:
    from dns.message import Message

    from muster.base.endpoints import ByteStream, PacketEndpoint, StreamListener
    from muster.scheduler.names.latest import LatestNames


PACKET_BYTES_MAX: Final = 1_232
"""The largest answer by UDP, as the DNS Flag Day 2020 recommends. Clients retry by TCP."""

QUERIES_MAX: Final = 200
"""By UDP at once. More are dropped: each may wait for the leader, and an answer takes the loop of
the daemon for half a millisecond."""

IDLE_TIMEOUT_S: Final = 10.0
"""A client may send nothing for so long, or not read its answers."""

BIND_RETRY_INTERVAL_S: Final = 10.0
STREAM_BYTES_MAX: Final = 65_535

_SOA: Final = f"{ZONE}. hostmaster.{ZONE}. 1 3600 600 86400 {TTL_S}"
_APEX: Final = (("SOA", _SOA), ("NS", f"{ZONE}."))
"""The zone's own records. It names itself as its server, as the local zones of RFC 6303 do."""


class NameSource(Protocol):
    """The component `hosting`, which asks the leader where programs run."""

    names: LatestNames


class NameServerContext(HostContext, Protocol):
    """The ports that the server needs."""

    dns_fault: str
    """The server sets it: why it answers no queries; "" if it does."""

    def worker_link(self) -> NameSource | None:
        """The component `hosting`."""


class NameServer:
    """Answers for one node."""

    def __init__(self, node: NameServerContext) -> None:
        self._node = node
        self._clock = node.clock

    async def run(self, bind: Address) -> None:
        """Serve until cancelled. While the port is taken, the node reports it, and tries again."""
        node = self._node
        network = self._node.world.network
        while True:
            try:
                with (
                    contextlib.closing(await network.open_packets(bind)) as packets,
                    contextlib.closing(await network.listen(bind)) as listener,
                ):
                    node.dns_fault = ""
                    await self._serve(packets, listener)
            except LocalError as error:
                node.dns_fault = str(error)
            await self._clock.sleep(BIND_RETRY_INTERVAL_S)

    async def _serve(self, packets: PacketEndpoint, listener: StreamListener) -> None:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._serve_packets, packets)
            while True:
                nursery.start_soon(self._serve_stream, await listener.accept())

    async def _serve_packets(self, packets: PacketEndpoint) -> None:
        async def reply(query: bytes, client: Address) -> None:
            if response := await self.answer(query, PACKET_BYTES_MAX):
                packets.send_nowait(response, client)

        async with trio.open_nursery() as nursery:
            while True:
                query, client = await packets.receive()
                if len(nursery.child_tasks) < QUERIES_MAX:
                    nursery.start_soon(reply, query, client)

    async def _serve_stream(self, stream: ByteStream) -> None:
        received = b""
        try:
            while True:
                with self._clock.move_on_after(IDLE_TIMEOUT_S) as idle:
                    data = await stream.receive_some(4096)
                    received += data
                    while (end := 2 + int.from_bytes(received[:2])) <= len(received):
                        response = await self.answer(received[2:end], STREAM_BYTES_MAX)
                        if not response:
                            return
                        await stream.send_all(len(response).to_bytes(2) + response)
                        received = received[end:]
                if idle.cancelled_caught or not data:
                    return
        except (trio.BrokenResourceError, trio.ClosedResourceError):
            pass
        finally:
            await stream.aclose()

    async def answer(self, data: bytes, bytes_max: int) -> bytes:
        """The answer to a message; b"" if it is no query that a client would send. By UDP, the
        client may want less than `bytes_max`."""
        try:
            from dns import message  # it takes 2 MiB, and many nodes never get a query

            query = message.from_wire(data, ignore_trailing=True)
            if query.flags & flags.QR:
                return b""
            response = message.make_response(query, our_payload=PACKET_BYTES_MAX)
            if query.edns > 0:
                response.set_rcode(rcode.BADVERS)
            elif query.opcode() != opcode.QUERY:
                response.set_rcode(rcode.NOTIMP)
            elif len(query.question) != 1:
                response.set_rcode(rcode.FORMERR)
            else:
                await self._fill(response)
            if bytes_max < STREAM_BYTES_MAX:
                bytes_max = min(bytes_max, max(query.payload, 512))
            return response.to_wire(max_size=bytes_max, prefer_truncation=True)
        except exception.DNSException:
            return b""
        except Exception as error:  # noqa: BLE001 (a bug in one answer must not end the daemon)
            self._node.log("node", bug_notice("a DNS question", error))
            return b""

    async def _fill(self, response: Message) -> None:
        from dns import rrset
        from dns.name import from_text

        zone = from_text(ZONE)
        (question,) = response.question
        name = question.name
        worker_link = self._node.worker_link()
        is_ours = question.rdclass == rdataclass.IN and name.is_subdomain(zone)
        if worker_link is None or not is_ours:
            response.set_rcode(rcode.REFUSED)
            return
        programs, has_no_leader = await worker_link.names.read()
        labels = [each.decode("latin-1").lower() for each in name.relativize(zone).labels]
        is_cut_off = has_no_leader and not worker_link.names.is_held
        resolved = answer(labels, programs, self._node.members(), is_cut_off=is_cut_off)
        if resolved is None:
            response.set_rcode(rcode.SERVFAIL if has_no_leader else rcode.NXDOMAIN)
            resolved = Answer()
        response.flags |= flags.AA
        kind = rdatatype.to_text(question.rdtype)
        records = resolved.records if labels else _APEX
        if kind == "ANY" and records:  # one set of records is enough
            kind = records[0][0]
        if values := [value for record_kind, value in records if record_kind == kind]:
            # dnspython writes them in another order each time.
            response.answer.append(rrset.from_text_list(name, TTL_S, "IN", kind, values))
            for owner, address in resolved.extra:
                record = from_text(owner, zone), TTL_S, "IN", kind_of(address), address
                response.additional.append(rrset.from_text(*record))
        else:
            response.authority.append(rrset.from_text(zone, TTL_S, "IN", "SOA", _SOA))
