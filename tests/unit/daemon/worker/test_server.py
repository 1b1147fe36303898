"""The worker's socket: who may connect, and what it refuses. The rest needs a whole worker
(tests/integration/test_worker.py)."""

from __future__ import annotations

import errno
import functools
import io
import os
import resource
import socket
import stat
from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
import trio
import trio.testing

from muster.base.logs import make_logger
from muster.base.world import ThreadOffload, TrioClock
from muster.runtime.lines import Frames
from muster.worker.output.access_log import AccessLog
from muster.worker.output.logs import Logs
from muster.worker.server import SOCKET_POLL_INTERVAL_S, Server, listen
from muster.worker.volumes.volumes import receive_socket
from muster.worker.worker import MachineFailed, Worker
from muster_protocol.base.wire.framing import encode, frame
from muster_protocol.errors import LocalError
from muster_protocol.limits import FRAME_BYTES_MAX
from muster_protocol.programs.exchange import HostFacts, HostLoad, Poke, WorkerRenewal
from muster_protocol.programs.failover import DaemonNotice
from muster_protocol.types import NodeId
from muster_protocol.worker.messages import DataStream, LogsWanted, WorkerHello, WorkerStatus

RENEW = WorkerRenewal(1, "1" * 32, True, HostFacts("boot"), HostLoad())


@pytest.fixture
def path(tmp_path: Path) -> Path:
    return tmp_path / "run" / "worker.sock"


@pytest.fixture
def listener(path: Path) -> Iterator[socket.socket]:
    made = listen(path)
    yield made
    made.close()


class Talk:
    """A server, and what it took and logged."""

    def __init__(self, path: Path, listener: socket.socket, nursery: trio.Nursery) -> None:
        self.taken: list[object] = []
        self.log_text = io.StringIO()
        self.path = path
        clock = TrioClock()
        offload = ThreadOffload()
        logger = make_logger(wall=clock.wall, stream=self.log_text)
        logs = Logs(path.parent / "output", clock=clock, offload=offload, logger=logger)
        requests = path.parent / "requests"
        self.server = Server(
            access_log=AccessLog(requests, node="n1", clock=clock, offload=offload, logger=logger),
            clock=clock,
            logger=logger,
            offload=offload,
            logs=logs,
            deliver=self.taken.append,
            serve_agents=self.give,
            serve_volume=self.give_data,
            serve_archive=self.give_data,
            serve_code=self.give_data,
            status=lambda: WorkerStatus(("web",)),
            serve_exec=self.give_data,
            serve_files=self.give_data,
        )
        nursery.start_soon(self.server.run, listener)

    async def give(self, frames: Frames, hello: WorkerHello) -> None:
        """What a process of agents would answer."""
        await frames.stream.send_all(b"an agent")

    async def give_data(self, frames: Frames) -> None:
        await frames.send(await frames.receive() or b"")

    async def answer(self, *messages: object, uid: int | None = None) -> bytes:
        """What a connection gets before the server closes it. `uid`: the user who connects."""
        sock = socket.socket(socket.AF_UNIX)
        own = os.geteuid()
        os.seteuid(own if uid is None else uid)
        try:
            sock.connect(str(self.path))
        finally:
            os.seteuid(own)
        async with trio.SocketStream(trio.socket.from_stdlib_socket(sock)) as stream:
            for message in messages:
                data = message if isinstance(message, bytes) else encode(message)
                await stream.send_all(frame(data, bytes_max=FRAME_BYTES_MAX))
            with trio.fail_after(10.0):
                return b"".join([chunk async for chunk in stream])


@pytest.fixture
async def talk(path: Path, listener: socket.socket, nursery: trio.Nursery) -> Talk:
    return Talk(path, listener, nursery)


@pytest.mark.parametrize(
    "messages",
    [
        [b"\xc1"],
        [WorkerHello("renewals"), b"\xc1"],
        [WorkerHello("renewals"), RENEW],
        [b"x" * 5_000],
    ],
)
async def test_nonsense_ends_a_connection_and_not_the_worker(talk: Talk, messages: list) -> None:
    assert await talk.answer(*messages) == b""
    assert talk.log_text.getvalue().count("connection.refused") == 1
    assert await talk.answer(*messages) == b""


@pytest.mark.parametrize("purpose", ["data", "code", "archives", "exec", "files", "agents"])
@pytest.mark.parametrize(
    ("error", "logged"),
    [
        (ConnectionResetError(), ""),
        (OSError(errno.EMFILE, "Too many open files"), "Too many open files"),
        (ExceptionGroup("", [KeyError("wiki"), trio.BrokenResourceError()]), "KeyError"),
    ],
)
async def test_no_error_of_a_connection_ends_the_worker(
    talk: Talk, purpose: Any, error: Exception, logged: str
) -> None:
    async def fail(*_: object) -> None:
        raise error

    for name in ("volume", "code", "archive", "exec", "files", "agents"):
        setattr(talk.server, f"serve_{name}", fail)
    assert await talk.answer(WorkerHello(purpose)) == b""
    assert logged in talk.log_text.getvalue()
    assert bool(logged) == bool(talk.log_text.getvalue())
    assert await talk.answer(WorkerHello("status"))


async def test_a_daemon_dies_before_it_has_passed_a_socket(talk: Talk) -> None:
    """It leaves the worker's reply unread, so the kernel resets the connection."""
    has_replied = trio.Event()

    async def serve(frames: Frames) -> None:
        await frames.send(b"reply")
        has_replied.set()
        await receive_socket(frames.stream)

    talk.server.serve_volume = serve
    async with await trio.open_unix_socket(talk.path) as daemon:
        await daemon.send_all(frame(encode(WorkerHello("data")), bytes_max=FRAME_BYTES_MAX))
        await has_replied.wait()
    await trio.testing.wait_all_tasks_blocked()
    assert await talk.answer(WorkerHello("status"))


async def test_output_that_cannot_be_read_ends_only_its_reader(talk: Talk) -> None:
    def fail(*_: object, **__: object) -> None:
        raise OSError(errno.EIO, "Input/output error")

    talk.server.offload = SimpleNamespace(run=fail)
    assert await talk.answer(WorkerHello("logs"), LogsWanted("web")) == b""
    assert "Input/output error" in talk.log_text.getvalue()


async def test_a_failure_of_the_machine_ends_the_worker(
    path: Path, listener: socket.socket
) -> None:
    """It could not know any more what runs."""
    worker: Any = SimpleNamespace(driver=SimpleNamespace(complete=os.fstat))
    with pytest.RaisesGroup(MachineFailed, flatten_subgroups=True):
        async with trio.open_nursery() as nursery:
            talk = Talk(path, listener, nursery)
            talk.server.deliver = functools.partial(Worker._report, worker)
            await talk.answer(WorkerHello("renewals"))
            await trio.testing.wait_all_tasks_blocked()
            nursery.cancel_scope.cancel()


async def test_a_worker_without_free_descriptors_serves_on_later(
    talk: Talk, autojump_clock: trio.testing.MockClock
) -> None:
    """It can neither accept a connection, nor make its deleted socket again."""
    await trio.testing.wait_all_tasks_blocked()
    limits = resource.getrlimit(resource.RLIMIT_NOFILE)
    with socket.socket(socket.AF_UNIX) as waiting:
        waiting.connect(str(talk.path))
        talk.path.unlink()
        resource.setrlimit(resource.RLIMIT_NOFILE, (3, limits[1]))
        try:
            await trio.sleep(2 * SOCKET_POLL_INTERVAL_S)
        finally:
            resource.setrlimit(resource.RLIMIT_NOFILE, limits)
    await trio.sleep(2 * SOCKET_POLL_INTERVAL_S)
    assert await talk.answer(WorkerHello("status"))


async def test_the_socket_is_made_again_when_somebody_deletes_it(
    talk: Talk, path: Path, autojump_clock: trio.testing.MockClock
) -> None:
    """Who was connected stays so."""
    async with await trio.open_unix_socket(path) as before:
        os.unlink(path)
        await trio.sleep(2 * SOCKET_POLL_INTERVAL_S)
        assert await talk.answer(b"\xc1") == b""
        await before.send_all(frame(encode(WorkerHello("renewals")), bytes_max=FRAME_BYTES_MAX))
        await trio.testing.wait_all_tasks_blocked()
        assert talk.taken == [DaemonNotice()]


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can connect as another user")
async def test_only_the_daemon_brings_answers(
    talk: Talk, path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """People in its group may read the output."""
    os.chmod(path, 0o666)
    monkeypatch.chdir(path.parent)  # the directories above are closed to others
    talk.path = Path(path.name)
    assert await talk.answer(WorkerHello("renewals"), Poke(), uid=65534) == b""
    assert "user 65534 is not the daemon's" in talk.log_text.getvalue()
    assert talk.taken == []
    assert await talk.answer(WorkerHello("agents"), uid=65534) == b""
    assert await talk.answer(WorkerHello("scope"), uid=65534) == b""
    assert await talk.answer(WorkerHello("data"), uid=65534) == b""


async def test_a_process_of_agents_gets_its_connection(talk: Talk) -> None:
    assert await talk.answer(WorkerHello("agents")) == b"an agent"


async def test_a_connection_for_data_gets_its_answer(talk: Talk) -> None:
    stream = DataStream(NodeId("a" * 32), "wiki")
    assert await talk.answer(WorkerHello("data"), stream) == frame(encode(stream), bytes_max=999)


def test_the_socket_belongs_to_its_user(path: Path, listener: socket.socket) -> None:
    assert stat.S_IMODE(path.stat().st_mode) & 0o007 == 0
    assert stat.S_IMODE(path.parent.stat().st_mode) & 0o700 == 0o700


def test_the_socket_of_a_dead_worker_is_replaced(path: Path) -> None:
    for _ in range(2):
        listen(path).close()


def test_a_file_in_the_place_of_the_socket_stays(path: Path) -> None:
    path.parent.mkdir()
    path.write_text("somebody's notes")
    with pytest.raises(LocalError, match=f"worker.socket {path}: Address already in use"):
        listen(path)
    assert path.read_text() == "somebody's notes"


def test_a_path_that_is_too_long_is_named(tmp_path: Path) -> None:
    with pytest.raises(LocalError, match="AF_UNIX path too long"):
        listen(tmp_path / ("x" * 100) / "worker.sock")
