"""Checks other nodes: whether streams and packets reach them, and what they answer
(`base.wire.diagnosis`). `peer_findings` decides what the results mean. A running node also answers
the checks of others.

A member gets the failure detector's own `Ping` from the node's own port. The reply also reaches
the failure detector, which ignores it because it did not ask. The sequence numbers here begin at
2^31. The detector begins below 2^16 (`membership.events`), and would need decades to get there.
Nodes that are no members get the packets of `base.net.echo_probes`.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import asynccontextmanager
from functools import partial
from typing import TYPE_CHECKING, Any, Final, Protocol

import msgspec
import trio

from muster.base.net.echo_probes import Echoes
from muster.base.net.tls import shown_certificate
from muster.health.doctor import fast_failover
from muster.version import __version__
from muster_protocol.base.crypto.certificates import unverified_identity
from muster_protocol.base.wire import diagnosis as wire
from muster_protocol.base.wire.diagnosis import FINE, FRAGMENTED, NONE, SMALL, UNTRIED
from muster_protocol.base.wire.hello import Hello, Purpose
from muster_protocol.base.wire.membership import PRESENT, Ack, MembershipMessage, MemberState, Ping
from muster_protocol.control.methods import PeerSeen
from muster_protocol.errors import LocalError, RemoteError
from muster_protocol.types import Address, NodeId

if TYPE_CHECKING:
    from muster.base.endpoints import Network, PacketEndpoint
    from muster.base.net.packets import Inbound, PacketChannel
    from muster.base.net.peers import PeerConnection, PeerStreams
    from muster.base.world import Clock, Entropy
    from muster.context import HostContext
    from muster_protocol.base.crypto.sealing import PacketKeys

UPPER_HALF: Final = 2**31

PACKET_TIMEOUT_S: Final = 0.4
"""Time for a packet and its reply. It allows for a busy event loop, not only for the network."""

TRIES: Final = 3
"""Packets of each size. If a network loses a tenth of all packets, one check in two hundred reports
a failure by mistake."""

CHECK_TIMEOUT_S: Final = 8.0
"""Time for the whole check of one node. If a firewall drops the connection, that takes 3 s. Testing
the return path takes 4 s."""

CHECKS_MAX: Final = 32
"""The most nodes to check, all at the same time. Most clusters have no more. A check takes a
handshake with 4 ms of CPU, and up to nine packets. In a cluster of hundreds of nodes, the operator
runs the doctor on several."""

REFUSED: Final = "connection-refused"
TIMED_OUT: Final = "timeout"
UNREACHABLE: Final = "unreachable"

LEFT_BEHIND: Final = "left-behind"
"""The other node belongs to a cluster from which ours was recovered. It refuses this node like a
node of any other cluster."""


class PacketTest(Protocol):
    """Sends a test packet to one node, and returns whether the reply came in time: `Echoes.ask` or
    `_ping`."""

    async def __call__(self, *, is_large: bool, is_whole: bool, within_s: float) -> bool: ...


class Target(msgspec.Struct, frozen=True):
    """A node to check. `node`: the id of the node that must be at `address`; None for any node."""

    address: Address
    origin: str
    node: NodeId | None = None
    name: str = ""
    state: str = ""
    is_voter: bool = False


async def check_packets(packet_test: PacketTest) -> str:
    """Test packets of all sizes. Returns which ones arrive, as a word of
    `base.wire.diagnosis`."""
    if not await _any_reply(packet_test, is_large=False, is_whole=False):
        return NONE
    if await _any_reply(packet_test, is_large=True, is_whole=True):
        return FINE
    if await _any_reply(packet_test, is_large=True, is_whole=False):
        return FRAGMENTED
    return SMALL


async def _any_reply(packet_test: PacketTest, *, is_large: bool, is_whole: bool) -> bool:
    for _ in range(TRIES):
        if await packet_test(is_large=is_large, is_whole=is_whole, within_s=PACKET_TIMEOUT_S):
            return True
    return False


def cause_of(error: OSError) -> str:
    """The reason for a failed connection, in one word."""
    if isinstance(error, ConnectionRefusedError):
        return REFUSED
    return TIMED_OUT if isinstance(error, TimeoutError) else UNREACHABLE


class DoctorParts(msgspec.Struct, frozen=True, kw_only=True):
    """What a node needs to check others. Values that may change are functions.
    `address`: where others reach it. `channel`: None if the node has no members. `node`: the id in
    the state directory, if the streams have a temporary one."""

    clock: Clock
    entropy: Entropy
    network: Network
    streams: PeerStreams
    address: Callable[[], Address | None]
    settings: Callable[[], dict[str, str]]
    version: Callable[[], int] = lambda: 0
    channel: PacketChannel[MembershipMessage] | None = None
    node: str = ""


@asynccontextmanager
async def echoing(
    parts: DoctorParts, endpoint: PacketEndpoint, keys: PacketKeys
) -> AsyncIterator[Echoes]:
    """Ask and answer by test packets on this endpoint, and close it at the end."""
    echoes = Echoes(endpoint, keys, clock=parts.clock, entropy=parts.entropy)
    try:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(echoes.run)
            yield echoes
            nursery.cancel_scope.cancel()
    finally:
        endpoint.close()


async def check_nodes(
    parts: DoctorParts, echoes: Echoes, targets: Sequence[Target]
) -> list[PeerSeen]:
    """Check the first `CHECKS_MAX` targets at the same time. The results are in their order."""
    results: dict[int, PeerSeen] = {}

    async def check_one(number: int, target: Target) -> None:
        results[number] = await _NodeCheck(parts, echoes, target).run()

    async with trio.open_nursery() as nursery:
        for number, target in enumerate(targets[:CHECKS_MAX]):
            nursery.start_soon(check_one, number, target)
    return [results[number] for number in sorted(results)]


def packets_to(
    parts: DoctorParts, echoes: Echoes, to: Address, member: NodeId | None
) -> PacketTest:
    """How to test packets to an address. `member`: the member that has it."""
    if member is None or parts.channel is None:
        return partial(echoes.ask, to)
    return partial(_ping, parts, parts.channel, to, member)


async def _ping(
    parts: DoctorParts,
    channel: PacketChannel[MembershipMessage],
    to: Address,
    node: NodeId,
    *,
    is_large: bool,
    is_whole: bool,
    within_s: float,
) -> bool:
    """Ask the member at `to` for a reply in time, as `net.echo_probes.Echoes.ask` does."""
    sequence = UPPER_HALF | int.from_bytes(parts.entropy.token_bytes(4), "big")
    acked = trio.Event()
    ping = (Ping(sequence, node),)

    def watch(inbound: Inbound[MembershipMessage]) -> None:
        acks = (message for message in inbound.messages if isinstance(message, Ack))
        if inbound.sender == node and any(ack.sequence == sequence for ack in acks):
            acked.set()

    channel.watchers.append(watch)
    try:
        if is_large:
            was_sent = channel.send_largest(to, ping, node, is_whole=is_whole)
        else:
            was_sent = channel.send(to, ping, node)
        if was_sent:
            with parts.clock.move_on_after(within_s):
                await acked.wait()
    finally:
        channel.watchers.remove(watch)
    return acked.is_set()


class _NodeCheck:
    """The check of one node. `_result`: the fields of its `PeerSeen` so far."""

    def __init__(self, parts: DoctorParts, echoes: Echoes, target: Target) -> None:
        self._parts = parts
        self._target = target
        self._packet_test = packets_to(parts, echoes, target.address, target.node)
        self._result: dict[str, Any] = {
            "name": target.name,
            "node": target.node or "",
            "state": target.state,
            "stream": TIMED_OUT,
            "why": f"no answer within {CHECK_TIMEOUT_S:.0f} s",
        }

    async def run(self) -> PeerSeen:
        """The results that are there after `CHECK_TIMEOUT_S` at the latest."""
        target = self._target
        with self._parts.clock.move_on_after(CHECK_TIMEOUT_S):
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._by_packets)
                nursery.start_soon(self._by_stream)
        return PeerSeen(address=str(target.address), origin=target.origin, **self._result)

    async def _by_packets(self) -> None:
        self._result["packets"] = await check_packets(self._packet_test)
        if self._target.is_voter and self._result["packets"] != NONE:
            self._result["pings"] = await fast_failover.sample(self._ping, self._parts.clock)

    async def _ping(self, timeout_s: float) -> bool:
        return await self._packet_test(is_large=False, is_whole=False, within_s=timeout_s)

    async def _by_stream(self) -> None:
        clock = self._parts.clock
        result = self._result
        began = clock.now()
        connection = await self._dial()
        if connection is None:
            if result["stream"] == "wrong-secret":
                await self._read_certificate()
            return
        result["connect_ms"] = round((clock.now() - began) * 1000, 1)
        try:
            await self._exchange(connection)
        except RemoteError as error:
            result["told"] = error.cause
        except (trio.BrokenResourceError, trio.ClosedResourceError):
            result["told"] = "broken"
        finally:
            await connection.aclose()

    async def _dial(self) -> PeerConnection | None:
        streams = self._parts.streams
        result = self._result
        target = self._target
        try:
            connection = await streams.dial(target.node, target.address, Purpose.DIAGNOSE)
        except RemoteError as error:
            # A node of another cluster names that cluster in its refusal.
            is_old = any(old in str(error) for old in streams.ancestors)
            is_left = error.cause == "foreign-cluster" and is_old
            result.update(stream=LEFT_BEHIND if is_left else error.cause, why=str(error))
            return None
        except OSError as error:
            result.update(stream=cause_of(error), why=error.strerror or str(error))
            return None
        peer = connection.peer
        result.update(stream=FINE, why="", name=peer.name, node=peer.node_id)
        result.update(protocol_min=peer.minor_min, protocol_max=peer.minor_max)
        return connection

    async def _exchange(self, connection: PeerConnection) -> None:
        """Errors: RemoteError, trio.BrokenResourceError."""
        parts = self._parts
        result = self._result
        result["told"] = TIMED_OUT
        question = wire.DiagnosisQuestion(
            wall_ms(parts.clock),
            __version__,
            parts.version(),
            parts.settings(),
            parts.node,
            parts.address(),
        )
        sent_at = parts.clock.now()
        await connection.send(wire.encode_diagnosis(question))
        reply = wire.decode_reply(await connection.receive())
        travelled_ms = (parts.clock.now() - sent_at) * 1000
        if not isinstance(reply, wire.DiagnosisReply):
            result["told"] = reply.reason
            return
        travelled_ms = max(0.0, travelled_ms - reply.held_ms)
        fields = msgspec.structs.asdict(reply)
        result["skew_ms"] = round(
            fields.pop("wall_ms") + travelled_ms / 2 - parts.clock.wall() * 1000
        )
        result["uncertainty_ms"] = round(travelled_ms / 2) + 1
        del fields["held_ms"]
        fields["twin"] = fields.pop("duplicate_id_at")  # its promised name in `PeerSeen`
        result.update(fields, told=FINE)

    async def _read_certificate(self) -> None:
        """The other node has another secret: read its label and its secret's id from its
        certificate."""
        try:
            stream = await self._parts.network.dial(self._target.address)
        except OSError:
            return  # it answered a moment ago; the finding has fewer details then
        try:
            shown = unverified_identity(await shown_certificate(stream, self._parts.clock))
        except (RemoteError, trio.BrokenResourceError):
            return
        finally:
            await stream.aclose()
        self._result.update(shown_label=shown.label, shown_key=shown.key_id)


def wall_ms(clock: Clock) -> int:
    """The wall clock as nodes send it."""
    return max(0, int(clock.wall() * 1000))


# --- a running node -----------------------------------------------------------------------------

REPLY_TIMEOUT_S: Final = 6.0
"""Time for a whole answer. Testing the return path takes most of it."""

RETURN_PATH_TIMEOUT_S: Final = 4.0
"""Time for testing the return path. If no packet is answered, three tries of each size take 3.6
s."""


class MemberDoctor:
    """Checks other nodes from a running node, and answers the checks of others."""

    def __init__(self, parts: DoctorParts, node: HostContext) -> None:
        self._parts = parts
        self._node = node
        self._clock = parts.clock
        self._answering = 0

    # --- checking -----------------------------------------------------------------------------

    async def check(self, targets: Sequence[Target]) -> list[PeerSeen]:
        """Errors: LocalError if there is no socket for the test packets."""
        async with echoing(self._parts, await self._endpoint(), self._node.keys()) as echoes:
            return await check_nodes(self._parts, echoes, targets)

    def targets(self, joins: Sequence[Address], extra: Sequence[Address]) -> list[Target]:
        """The nodes to check, voters first: all members except those that stopped or left on
        purpose, the addresses in `joins` at which there is no member, and `extra`. A failed member
        is left out if another node has its address now."""
        parts = self._parts
        members = [m for m in self._node.members() if m.id != self._node.me]
        members.sort(key=lambda m: (not m.meta.voter, m.name, m.id))
        taken = {parts.address(), *(m.address for m in members if m.state in PRESENT)}
        targets = [
            Target(m.address, "member", m.id, m.name, m.state.name.lower(), m.meta.voter)
            for m in members
            if m.state in PRESENT or (m.state is MemberState.FAILED and m.address not in taken)
        ]
        known = {parts.address(), *(m.address for m in members)}
        for origin, addresses in (("asked", extra), ("join", joins)):
            for address in addresses:
                if address not in known:
                    known.add(address)
                    targets.append(Target(address, origin))
        return targets

    # --- answering ----------------------------------------------------------------------------

    async def answer(self, connection: PeerConnection) -> None:
        """Serves a stream of purpose `DIAGNOSE`. Errors: RemoteError, and the end of the stream."""
        if self._answering >= wire.CONCURRENT_REPLIES_MAX:
            await connection.send(wire.encode_diagnosis(wire.DiagnosisDeclined(wire.BUSY)))
            return
        self._answering += 1
        try:
            with self._clock.move_on_after(REPLY_TIMEOUT_S):
                await self._answer(connection)
        finally:
            self._answering -= 1

    async def _answer(self, connection: PeerConnection) -> None:
        question = wire.decode_question(await connection.receive())
        began = self._clock.now()
        parts = self._parts
        back_stream, back_packets = await self._test_return_path(connection, question.back)
        reply = wire.DiagnosisReply(
            wall_ms=wall_ms(self._clock),
            held_ms=int((self._clock.now() - began) * 1000),
            build=__version__,
            cluster_version=parts.version(),
            settings=parts.settings(),
            seen_host=connection.remote.host,
            back_stream=back_stream,
            back_packets=back_packets,
            duplicate_id_at=self._duplicate_id(question),
            namesake=self._duplicate_name(connection.peer, question),
        )
        await connection.send(wire.encode_diagnosis(reply))
        await connection.receive()  # the asker must close: if we did, it could lose the reply

    async def _test_return_path(
        self, connection: PeerConnection, to: Address | None
    ) -> tuple[str, str]:
        """Test the return path to the asker, by a stream and by packets. `base.wire.diagnosis` says
        which addresses are allowed."""
        parts = self._parts
        peer = NodeId(connection.peer.node_id)
        is_known = to is not None and any(member.address == to for member in self._node.members())
        if to is None or not to.port or not (is_known or to.host == connection.remote.host):
            return UNTRIED, UNTRIED
        is_member = any(m.id == peer and m.address == to for m in self._node.members())
        outcomes = {"stream": "timeout", "packets": UNTRIED}

        async def by_stream() -> None:
            try:
                back = await parts.streams.dial(peer, to, Purpose.PROBE)
            except RemoteError as error:
                outcomes["stream"] = error.cause
            except OSError as error:
                outcomes["stream"] = cause_of(error)
            else:
                outcomes["stream"] = FINE
                await back.aclose()

        async def by_packets() -> None:
            packet_test = packets_to(parts, echoes, to, peer if is_member else None)
            outcomes["packets"] = await check_packets(packet_test)

        try:
            endpoint = await self._endpoint()
        except LocalError:
            return UNTRIED, UNTRIED  # which is not the asker's fault
        with self._clock.move_on_after(RETURN_PATH_TIMEOUT_S):
            async with (
                echoing(parts, endpoint, self._node.keys()) as echoes,
                trio.open_nursery() as nursery,
            ):
                nursery.start_soon(by_stream)
                nursery.start_soon(by_packets)
        return outcomes["stream"], outcomes["packets"]

    def _duplicate_id(self, question: wire.DiagnosisQuestion) -> str:
        """Detect a duplicate node id: where the id in the asker's state directory is already in
        use, or "". Askers send this id only if their daemon does not run."""
        if not question.node:
            return ""
        if question.node == self._node.me:
            return "this node"
        for member in self._node.members():
            is_it = member.id == question.node and member.state is MemberState.ALIVE
            if is_it and member.address != question.back:
                return str(member.address)
        return ""

    def _duplicate_name(self, peer: Hello, question: wire.DiagnosisQuestion) -> str:
        """The address of another member with the asker's name, or ""."""
        for member in self._node.members():
            is_asker = member.id in (peer.node_id, question.node) or member.address == question.back
            if member.name == peer.name and member.state in PRESENT and not is_asker:
                return str(member.address)
        return ""

    async def _endpoint(self) -> PacketEndpoint:
        """A port for test packets to nodes that are no members, so that such a node gets nothing
        else from this one. Errors: LocalError if none can be opened."""
        host = self._node.config.bind_address.host
        try:
            return await self._parts.network.open_packets(Address(host, 0))
        except OSError as error:
            raise LocalError(f"cannot open a socket to send packets: {error.strerror}") from error
