"""How the workers of two hosts get a connection, on real sockets with TLS."""

from __future__ import annotations

import socket
from pathlib import Path

import pytest
import trio
from msgspec.structs import replace

from muster.base.net.frames import FrameStream
from muster.base.net.network import RealNetwork
from muster.base.world import TrioClock
from muster.runtime.lines import Frames
from muster.scheduler.volume_link import NO_WORKER, OLD_DAEMON, VolumeLink
from muster.worker.volumes.volumes import receive_socket
from muster_protocol.base.crypto.keyring import Keyring
from muster_protocol.base.wire.framing import encode
from muster_protocol.base.wire.hello import Purpose
from muster_protocol.limits import FRAME_BYTES_MAX
from muster_protocol.programs.exchange import DataStreamWanted
from muster_protocol.worker.messages import DATA_STREAMS, HELLOS, DataStream, WorkerHello
from testkit.peer_nodes import PeerNode, make_node

KEYRING = Keyring([b"s" * 32], label="lab")


class Host:
    """A daemon's streams and `VolumeLink`, and a worker's socket."""

    def __init__(self, node: PeerNode, others: dict[str, Host], path: Path) -> None:
        self.node = node
        self.path = path
        self.network = RealNetwork(TrioClock())
        self.refusal = ""
        self._given, self.given = trio.open_memory_channel[tuple[DataStream, socket.socket]](9)
        self.refused: list[str] = []
        self.link = VolumeLink(
            clock=TrioClock(),
            streams=node.streams,
            addresses=lambda: {host.node.id: host.node.address for host in others.values()},
            greet_worker=self.greet,
        )
        node.streams.handlers[Purpose.PROGRAM_DATA] = self.link.accept

    async def greet(self, hello: WorkerHello) -> FrameStream:
        stream = await self.network.dial_here(str(self.path))
        frames = FrameStream(stream, bytes_max=FRAME_BYTES_MAX)
        await frames.send(encode(hello))
        return frames

    async def work(self, *, task_status: trio.TaskStatus[None]) -> None:
        listening = trio.socket.socket(socket.AF_UNIX)
        await listening.bind(str(self.path))
        listening.listen()
        await trio.serve_listeners(
            self._talk, [trio.SocketListener(listening)], task_status=task_status
        )

    async def _talk(self, stream: trio.SocketStream) -> None:
        frames = Frames(stream)
        assert HELLOS.decode(await frames.receive() or b"").purpose == "data"
        wanted = DATA_STREAMS.decode(await frames.receive() or b"")
        if wanted.why_not:
            self.refused.append(wanted.why_not)
        answer = replace(wanted, why_not=wanted.why_not or self.refusal)
        await frames.send(encode(answer))
        if not answer.why_not:
            self._given.send_nowait((wanted, await receive_socket(stream)))


@pytest.fixture
async def hosts(nursery: trio.Nursery, tmp_path: Path) -> dict[str, Host]:
    found: dict[str, Host] = {}
    for name in "ab":
        node = await make_node(name, RealNetwork(TrioClock()), keyring=KEYRING)
        found[name] = Host(node, found, tmp_path / name)
        await nursery.start(node.serve)
    return found


@pytest.mark.slow
async def test_two_workers_get_the_ends_of_one_connection_and_lose_no_byte(
    hosts: dict[str, Host], nursery: trio.Nursery
) -> None:
    a, b = hosts["a"], hosts["b"]
    await nursery.start(a.work)
    await nursery.start(b.work)
    for turn in range(20):
        await a.link.connect(DataStreamWanted(b.node.id, "wiki"))
        (sending, mine), (receiving, theirs) = await a.given.receive(), await b.given.receive()
        assert sending == DataStream(b.node.id, "wiki", sending.key, is_sender=True)
        assert receiving == DataStream(a.node.id, "wiki", sending.key)
        with mine, theirs:
            for one, other in ((mine, theirs), (theirs, mine)):
                one.settimeout(60.0)
                data = bytes([turn]) * 100_000
                one.sendall(data)
                one.shutdown(socket.SHUT_WR)
                assert other.makefile("rb").read() == data, "no closing alert of TLS comes before"
    assert not a.node.streams.statistics().open


async def test_the_reason_comes_back_when_there_is_no_connection(
    hosts: dict[str, Host], nursery: trio.Nursery
) -> None:
    a, b = hosts["a"], hosts["b"]
    await nursery.start(a.work)
    wanted = DataStreamWanted(b.node.id, "wiki")
    await a.link.connect(wanted)
    await nursery.start(b.work)
    b.refusal = "wiki runs here"
    await a.link.connect(wanted)
    del b.node.streams.handlers[Purpose.PROGRAM_DATA]
    await a.link.connect(wanted)
    b.node.listener.close()
    await a.link.connect(wanted)
    del hosts["b"]
    await a.link.connect(wanted)
    assert a.refused == [
        NO_WORKER,
        "wiki runs here",
        OLD_DAEMON,
        "no connection: Connection refused",
        "no connection: it is down, or no member",
    ]
