"""The control server under clients that wait, flood, vanish or never read."""

from __future__ import annotations

import functools
import os
import select
import time
import tracemalloc
from collections.abc import AsyncGenerator, Callable, Mapping, Sequence
from pathlib import Path
from typing import Any

import pytest
import trio
import trio.testing

from muster.base.world import TrioClock
from muster.client.aio import connect
from muster.control.connection import Connection
from muster.control.requests import (
    CLIENT_BYTES_MAX,
    HELLO_TIMEOUT_S,
    UNREAD_TIMEOUT_S,
    Caller,
    Handler,
    PendingRequest,
    greeting,
)
from muster.control.scheduler import BEGIN_MAX
from muster.control.server import CHECK_INTERVAL_S, DRAIN_TIMEOUT_S, ControlServer
from muster.control.write_admission import IN_FLIGHT_BYTES_MAX, RECEIVE_BYTES
from muster_protocol.base.wire.framing import FrameDecoder
from muster_protocol.control.connection import (
    FROM_SERVER,
    PROTOCOL_MAJOR,
    PROTOCOL_MINOR,
    Cancel,
    ClientHello,
    Code,
    End,
    Failure,
    FromServer,
    Reply,
    Request,
    ServerHello,
    to_bytes,
)
from muster_protocol.control.methods import DoneResult
from muster_protocol.effects import Notify
from muster_protocol.errors import Refused
from muster_protocol.limits import CONTROL_FRAME_BYTES_MAX, VALUE_BYTES_MAX
from testkit.fake_daemon import a_key, a_kv_result

HELLO = to_bytes(ClientHello(PROTOCOL_MAJOR, PROTOCOL_MINOR, "test"))
PUT = {"key": "k", "value": b"", "session": "5" * 32, "request": 1}


async def _done(_params: Any, _caller: Caller) -> Any:
    return DoneResult(message="done")


async def _large(_params: Any, _caller: Caller) -> Any:
    return a_kv_result(a_key(value=bytes(VALUE_BYTES_MAX)), repeated=False)


async def _for_ever(_params: Any, _caller: Caller) -> Any:
    await trio.sleep_forever()


def connection_of(ask: PendingRequest) -> Connection:
    assert isinstance(ask.connection, Connection)
    return ask.connection


class Server:
    """A control server, and what it said to its operator."""

    def __init__(self, path: Path, handlers: Mapping[str, Handler], **more: Any) -> None:
        self.path = path
        self.server = ControlServer(
            path=path,
            group="",
            clock=more.pop("clock", TrioClock()),
            handlers=handlers,
            stream_handlers=more.pop("stream_handlers", {}),
            greeting=lambda: greeting(node="a" * 32, name="web1", build="0.1.0", revision=12),
            notify=more.pop("notify", _quiet),
            **more,
        )

    @property
    def connections(self) -> int:
        return len(self.server._service.connections)


def _quiet(_notice: Notify) -> None:
    """Nobody listens."""


class BareClient:
    """Sends what the test says, as one write."""

    def __init__(self, stream: trio.SocketStream) -> None:
        self.stream = stream
        self._decoder = FrameDecoder(bytes_max=CONTROL_FRAME_BYTES_MAX)

    @classmethod
    async def connect(cls, server: Server) -> BareClient:
        client = cls(await trio.open_unix_socket(server.path))
        await client.stream.send_all(HELLO)
        assert isinstance(await client.next(), ServerHello)
        return client

    async def send(self, *messages: Request | Cancel) -> None:
        await self.stream.send_all(b"".join(to_bytes(message) for message in messages))

    async def next(self) -> FromServer:
        while (frame := self._decoder.next_frame()) is None:
            data = bytes(await self.stream.receive_some(65_536))
            assert data, "the daemon has closed the connection"
            self._decoder.receive(data)
        return FROM_SERVER.decode(frame)


async def test_a_request_that_is_cancelled_in_the_same_write_ends(
    tmp_path: Path, nursery: trio.Nursery
) -> None:
    server = Server(tmp_path / "s", {"status": _for_ever})
    await nursery.start(server.server.run)
    client = await BareClient.connect(server)
    await client.send(Request(1, "status", {}), Cancel(1))
    assert await client.next() == End(1)
    await client.stream.aclose()


async def test_a_socket_that_was_deleted_is_bound_again(
    tmp_path: Path, nursery: trio.Nursery, autojump_clock: object
) -> None:
    """As by a cleaner of /tmp; after a logout its directory is gone too, until the next login."""
    notices: list[Notify] = []
    directory = tmp_path / "run"
    server = Server(directory / "s", {"status": _done}, notify=notices.append)
    await nursery.start(server.server.run)
    before = await BareClient.connect(server)
    server.path.unlink()
    directory.rmdir()
    directory.touch()  # nothing can be made in it
    await trio.sleep(3 * CHECK_INTERVAL_S)
    directory.unlink()
    await trio.sleep(3 * CHECK_INTERVAL_S)
    after = await BareClient.connect(server)
    for client in (before, after):
        await client.send(Request(1, "status", {}))
        assert isinstance(await client.next(), Reply)
        await client.stream.aclose()
    assert [notice.event for notice in notices] == [
        "control.socket.lost",
        "control.socket.restored",
    ]


async def test_a_refusal_that_quotes_a_megabyte_is_reported_in_short(
    tmp_path: Path, nursery: trio.Nursery
) -> None:
    """It was larger than a frame, and ended the daemon."""
    server = Server(tmp_path / "s", {"status": _done})
    await nursery.start(server.server.run)
    client = await BareClient.connect(server)
    await client.send(Request(1, "status", {"x" * (CONTROL_FRAME_BYTES_MAX - 100): None}))
    refusal = await client.next()
    assert isinstance(refusal, Failure)
    assert (refusal.id, refusal.code) == (1, Code.USAGE)
    assert len(refusal.message) < 3_000
    await client.send(Request(2, "status", {}))
    assert isinstance(await client.next(), Reply)
    await client.stream.aclose()


async def test_a_method_that_nothing_answers_is_refused(
    tmp_path: Path, nursery: trio.Nursery
) -> None:
    """It ended the daemon, if the protocol knew the method."""
    server = Server(tmp_path / "s", {"status": _done})
    await nursery.start(server.server.run)
    client = await BareClient.connect(server)
    for number, method in enumerate(("health", "no-such-method"), start=1):
        await client.send(Request(number, method, {}))
        refusal = await client.next()
        assert isinstance(refusal, Failure)
        assert (refusal.id, refusal.code) == (number, Code.UNSUPPORTED)
    await client.stream.aclose()


async def test_requests_that_the_quorum_would_have_answered_are_counted(
    tmp_path: Path, nursery: trio.Nursery
) -> None:
    reasons = ["not-quorate", "timed-out"]

    async def refuse(_params: Any, _caller: Caller) -> Any:
        raise Refused(reasons.pop(), "not now")

    server = Server(tmp_path / "s", {"status": refuse})
    await nursery.start(server.server.run)
    client = await BareClient.connect(server)
    for number in (1, 2):
        await client.send(Request(number, "status", {}))
        assert isinstance(await client.next(), Failure)
    assert server.server.statistics.not_quorate == 1
    await client.stream.aclose()


async def test_the_last_place_is_for_root(
    tmp_path: Path, nursery: trio.Nursery, monkeypatch: pytest.MonkeyPatch
) -> None:
    uid, notices = 1000, list[Notify]()
    monkeypatch.setattr(
        "muster.control.requests.caller_of", lambda _: Caller(pid=1, uid=uid, gid=1)
    )
    server = Server(tmp_path / "s", {"status": _done}, connections_max=3, notify=notices.append)
    await nursery.start(server.server.run)
    idle = [await BareClient.connect(server) for _ in range(2)]
    late = await trio.open_unix_socket(server.path)
    assert await late.receive_some(1) == b""
    assert [notice.event for notice in notices] == ["control.client.refused"]
    uid = 0
    for client in (await BareClient.connect(server), *idle):
        await client.send(Request(1, "status", {}))
        assert isinstance(await client.next(), Reply)
        await client.stream.aclose()
    await late.aclose()


async def test_messages_that_are_never_finished_do_not_fill_the_memory(
    tmp_path: Path, nursery: trio.Nursery, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("muster.control.requests.HELD_BYTES_MAX", 150_000)
    server = Server(tmp_path / "s", {"status": _done})
    await nursery.start(server.server.run)
    first, second = [await BareClient.connect(server) for _ in range(2)]
    request = to_bytes(Request(1, "status", {"x" * 100_000: None}))
    await first.stream.send_all(request[:-1])
    await trio.testing.wait_all_tasks_blocked(0.01)
    await second.stream.send_all(request[:-1])
    assert await is_closed(first)
    await second.stream.send_all(request[-1:])
    assert isinstance(await second.next(), Failure)
    for client in (first, second):
        await client.stream.aclose()


async def test_clients_that_say_or_read_nothing_are_closed_in_time(
    tmp_path: Path, nursery: trio.Nursery, autojump_clock: trio.testing.MockClock
) -> None:
    notices: list[Notify] = []
    server = Server(tmp_path / "s", {"kv.get": _large}, notify=notices.append)
    await nursery.start(server.server.run)
    silent = await trio.open_unix_socket(server.path)
    deaf, idle = await BareClient.connect(server), await BareClient.connect(server)
    await deaf.send(*(Request(number, "kv.get", {"key": "k"}) for number in range(10)))
    await trio.sleep(UNREAD_TIMEOUT_S - CHECK_INTERVAL_S)
    assert server.connections == 3
    await trio.sleep(3 * CHECK_INTERVAL_S)
    assert server.connections == 2
    assert [notice.event for notice in notices] == ["control.client.unread"]
    await trio.sleep(HELLO_TIMEOUT_S)
    assert server.connections == 1
    assert b"no hello came" in await silent.receive_some()
    await idle.send(Request(1, "kv.get", {"key": "k"}))
    assert isinstance(await idle.next(), Reply)
    for stream in (silent, deaf.stream, idle.stream):
        await stream.aclose()


async def test_a_client_that_is_refused_and_does_not_read_keeps_no_place(
    tmp_path: Path, nursery: trio.Nursery
) -> None:
    server = Server(tmp_path / "s", {"kv.get": _large})
    await nursery.start(server.server.run)
    client = await BareClient.connect(server)
    await client.send(Request(1, "kv.get", {"key": "k"}))
    await trio.testing.wait_all_tasks_blocked(0.01)
    await client.stream.send_all(HELLO)
    await wait_until(lambda: server.connections == 0)
    await client.stream.aclose()


async def test_a_client_that_reads_is_not_affected_by_others_that_do_not(
    tmp_path: Path, nursery: trio.Nursery, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("muster.control.requests.HELD_BYTES_MAX", 10 * VALUE_BYTES_MAX)
    notices: list[Notify] = []
    server = Server(tmp_path / "s", {"kv.get": _large}, notify=notices.append)
    await nursery.start(server.server.run)
    reader, *deaf = [await BareClient.connect(server) for _ in range(8)]
    for client in deaf:
        await client.send(*(Request(number, "kv.get", {"key": "k"}) for number in range(3)))
        await reader.send(*(Request(number, "kv.get", {"key": "k"}) for number in range(3)))
        for _ in range(3):
            assert isinstance(await reader.next(), Reply)
    assert 0 < server.connections < 8
    assert [(notice.event, notice.fields["count"]) for notice in notices] == [
        ("control.client.closed", 1)
    ]
    for client in (reader, *deaf):
        await client.stream.aclose()


async def test_large_replies_of_one_turn_do_not_fill_the_memory(
    tmp_path: Path, nursery: trio.Nursery, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Seen: eight clients had 250 reads each that waited for a leader, and 500 MB when it came."""
    monkeypatch.setattr("muster.control.requests.HELD_BYTES_MAX", 10 * VALUE_BYTES_MAX)
    leader = trio.Event()

    async def wait(params: Any, caller: Caller) -> Any:
        await leader.wait()
        return await _large(params, caller)

    server = Server(tmp_path / "s", {"kv.get": wait})
    await nursery.start(server.server.run)
    deaf = [await BareClient.connect(server) for _ in range(3)]
    for client in deaf:
        await client.send(*(Request(number, "kv.get", {"key": "k"}) for number in range(100)))
    await trio.testing.wait_all_tasks_blocked(0.01)
    tracemalloc.start()
    try:
        leader.set()
        await trio.testing.wait_all_tasks_blocked(0.01)
        assert tracemalloc.get_traced_memory()[1] < 20 * VALUE_BYTES_MAX
    finally:
        tracemalloc.stop()
    for client in deaf:
        await client.stream.aclose()


async def test_of_large_requests_a_few_are_read_until_they_are_answered(
    tmp_path: Path, nursery: trio.Nursery
) -> None:
    """Seen: a hundred clients with a hundred values of 20 kB each had 600 MB of a node's memory."""
    asked: list[PendingRequest] = []
    server = Server(tmp_path / "s", {}, turn_handlers={"kv.put": asked.extend}).server
    await nursery.start(server.run)
    client = await trio.open_unix_socket(tmp_path / "s")
    value = {**PUT, "value": bytes(VALUE_BYTES_MAX // 10)}
    puts = [to_bytes(Request(number, "kv.put", value)) for number in range(1, 101)]
    nursery.start_soon(client.send_all, HELLO + b"".join(puts))
    answered = 0
    while answered < len(puts):
        await wait_until(lambda: bool(asked))
        await trio.testing.wait_all_tasks_blocked(0.01)
        now, asked[:] = list(asked), []
        assert sum(len(ask.params.value) for ask in now) <= CLIENT_BYTES_MAX + RECEIVE_BYTES
        for ask in now:
            ask.answer(DoneResult(message="done"))
        answered += len(now)
    await client.aclose()


@pytest.mark.parametrize("way", ["closes", "cancels"])
async def test_a_change_whose_client_has_given_up_before_it_was_read_is_not_made(
    tmp_path: Path, nursery: trio.Nursery, way: str
) -> None:
    """The daemon was stopped for a while. Others may have made newer changes."""
    asked: list[PendingRequest] = []
    server = Server(tmp_path / "s", {}, turn_handlers={"kv.put": asked.extend})
    await nursery.start(server.server.run)
    client = await BareClient.connect(server)
    sock = client.stream.socket
    # Without `await`, so that the server reads nothing before the client has closed.
    put, cancel = to_bytes(Request(1, "kv.put", PUT)), to_bytes(Cancel(1))
    os.write(sock.fileno(), put + cancel * (way == "cancels"))
    if way == "closes":
        sock.close()
        await wait_until(lambda: server.connections == 0)
    else:
        assert isinstance(await client.next(), End)
        sock.close()
    assert not asked


async def test_replies_leave_together_and_with_the_last_answer(
    tmp_path: Path, nursery: trio.Nursery
) -> None:
    taken: list[PendingRequest] = []
    server = Server(tmp_path / "s", {}, turn_handlers={"kv.put": taken.extend})
    await nursery.start(server.server.run)
    client = await BareClient.connect(server)
    await client.send(Request(1, "kv.put", PUT), Request(2, "kv.put", PUT))
    await wait_until(lambda: len(taken) == 2)
    has_come = []
    for ask in taken:  # without a turn of the loop
        ask.answer(DoneResult(message="done"))
        has_come.append(bool(select.select([client.stream.socket], [], [], 0)[0]))
    assert has_come == [False, True]
    assert [(await client.next()).id for _ in taken] == [1, 2]
    await client.stream.aclose()


@pytest.mark.parametrize("way", ["closes", "cancels"])
async def test_a_client_who_leaves_is_reported_once(
    tmp_path: Path, nursery: trio.Nursery, way: str
) -> None:
    left: list[int] = []
    taken: list[PendingRequest] = []

    def take(asks: Sequence[PendingRequest]) -> None:
        taken.extend(asks)
        for ask in asks:
            ask.cancel = functools.partial(left.append, ask.id)

    server = Server(tmp_path / "s", {}, turn_handlers={"kv.put": take})
    await nursery.start(server.server.run)
    client = await BareClient.connect(server)
    await client.send(Request(1, "kv.put", PUT), Request(2, "kv.put", PUT))
    await wait_until(lambda: len(taken) == 2)
    if way == "cancels":
        await client.send(Cancel(2))
        assert isinstance(await client.next(), End)
        assert left == [2]
    await trio.testing.wait_all_tasks_blocked()
    await client.stream.aclose()
    await wait_until(lambda: server.connections == 0)
    assert sorted(left) == [1, 2]


async def test_a_change_whose_outcome_takes_longer_is_cancelled_once(
    tmp_path: Path, nursery: trio.Nursery
) -> None:
    """Between the first attempt and the task that goes on asking the client may give up: the
    request's number is free then, and the next one to have it is answered for itself."""
    asked: list[PendingRequest] = []
    server = Server(tmp_path / "s", {"status": _done}, turn_handlers={"kv.put": asked.extend})
    await nursery.start(server.server.run)
    client = await BareClient.connect(server)
    await client.send(Request(1, "kv.put", PUT))
    while not asked:
        await trio.lowlevel.checkpoint()
    put = asked[0]

    async def go_on() -> Any:
        return DoneResult(message="too late")

    put.answer(go_on)
    connection_of(put)._dispatch(Cancel(1))  # as if it had been read in the same turn
    await client.send(Request(2, "status", {}))
    said = [await client.next(), await client.next()]
    assert [message.id for message in said if isinstance(message, Failure | Reply)] == [1, 2]
    await client.stream.aclose()


async def test_a_client_that_is_gone_keeps_no_place_while_its_request_ends(
    tmp_path: Path, nursery: trio.Nursery
) -> None:
    cleaned = trio.Event()

    async def slow_end(_params: Any, _caller: Caller) -> Any:
        try:
            await trio.sleep_forever()
        finally:
            with trio.CancelScope(shield=True):
                await cleaned.wait()

    server = Server(tmp_path / "s", {"status": _done, "members": slow_end})
    await nursery.start(server.server.run)
    client = await BareClient.connect(server)
    await client.send(Request(1, "members", {}), Request(2, "status", {}))
    assert isinstance(await client.next(), Reply)
    await client.stream.aclose()
    await wait_until(lambda: server.connections == 0)
    other = await BareClient.connect(server)
    await other.send(Request(1, "status", {}))
    assert isinstance(await other.next(), Reply)
    cleaned.set()
    await other.stream.aclose()


# --- a daemon that stops --------------------------------------------------------------------------


async def test_a_daemon_that_stops_answers_what_it_was_asked_and_closes(
    tmp_path: Path, nursery: trio.Nursery
) -> None:
    begun, may_end = trio.Event(), trio.Event()

    async def slow(_params: Any, _caller: Caller) -> Any:
        begun.set()
        await may_end.wait()
        return DoneResult(message="done")

    server = Server(tmp_path / "s", {"status": slow})
    await nursery.start(server.server.run)
    client = await BareClient.connect(server)
    await client.send(Request(1, "status", {}))
    await begun.wait()
    nursery.start_soon(server.server.drain)
    await wait_until(lambda: not server.path.exists())
    await client.send(Request(2, "status", {}))
    may_end.set()
    assert isinstance(await client.next(), Reply)
    assert await is_closed(client), "what came too late is not read"
    await client.stream.aclose()


async def test_a_stream_lets_others_run_between_two_items(
    tmp_path: Path, nursery: trio.Nursery
) -> None:
    turns, seen = 0, list[int]()

    async def other() -> None:
        nonlocal turns
        while True:
            turns += 1
            await trio.lowlevel.checkpoint()

    async def events(_params: Any, _caller: Caller) -> AsyncGenerator[Any]:
        for _ in range(5):
            seen.append(turns)
            yield DoneResult(message="")

    server = Server(tmp_path / "s", {}, stream_handlers={"events": events})
    await nursery.start(server.server.run)
    nursery.start_soon(other)
    client = await BareClient.connect(server)
    await client.send(Request(1, "events", {}))
    while await client.next() != End(1):
        pass
    assert len(set(seen)) == 5
    await client.stream.aclose()


async def test_a_daemon_that_stops_closes_idle_connections_and_ends_what_has_no_end(
    tmp_path: Path, nursery: trio.Nursery
) -> None:
    async def tail(_params: Any, _caller: Caller) -> AsyncGenerator[Any]:
        await trio.sleep_forever()
        yield DoneResult(message="never")  # type: ignore[unreachable]  # it makes a generator

    handlers = {"locks.take": _for_ever}
    server = Server(tmp_path / "s", handlers, stream_handlers={"signals.tail": tail})
    await nursery.start(server.server.run)
    idle, reader = await BareClient.connect(server), await BareClient.connect(server)
    await reader.send(Request(1, "signals.tail", {}))
    await reader.send(Request(2, "locks.take", {"lease": 32 * "1", "name": "it"}))
    await wait_until(lambda: server.server.statistics.requests == 2)
    await server.server.drain()
    assert await is_closed(idle)
    assert {await reader.next(), await reader.next()} == {End(1), End(2)}
    assert server.connections == 0
    await idle.stream.aclose()
    await reader.stream.aclose()


async def test_a_daemon_that_stops_does_not_wait_for_ever(
    tmp_path: Path, nursery: trio.Nursery, autojump_clock: object
) -> None:
    server = Server(tmp_path / "s", {"status": _for_ever})
    await nursery.start(server.server.run)
    client = await BareClient.connect(server)
    await client.send(Request(1, "status", {}))
    await wait_until(lambda: server.server.statistics.requests == 1)
    began = trio.current_time()
    await server.server.drain()
    assert trio.current_time() - began == pytest.approx(DRAIN_TIMEOUT_S, abs=0.1)
    await client.stream.aclose()


async def is_closed(client: BareClient) -> bool:
    """By the daemon; with a reset where something was not read."""
    try:
        return await client.stream.receive_some() == b""
    except trio.BrokenResourceError:
        return True


async def wait_until(condition: Callable[[], bool]) -> None:
    """Of what happens in this process, without the help of time."""
    while not condition():
        await trio.lowlevel.checkpoint()


async def test_the_loops_of_a_server_that_nobody_asks_go_round(
    tmp_path: Path, nursery: trio.Nursery, autojump_clock: object
) -> None:
    server = Server(tmp_path / "s", {"status": _done}).server
    await nursery.start(server.run)
    await trio.sleep(10 * CHECK_INTERVAL_S + CHECK_INTERVAL_S / 2)
    assert server.statistics.rounds == 11


async def test_connections_do_not_keep_the_loops_from_going_round(
    tmp_path: Path, nursery: trio.Nursery
) -> None:
    server = Server(tmp_path / "s", {"status": _done})
    await nursery.start(server.server.run)
    while server.server.statistics.rounds < 2:
        await (await BareClient.connect(server)).stream.aclose()


@pytest.mark.parametrize("loop", ["_read", "_write"])
async def test_a_loop_that_does_not_turn_ends_the_rounds(
    loop: str, tmp_path: Path, nursery: trio.Nursery, autojump_clock: object
) -> None:
    server = Server(tmp_path / "s", {"status": _done}).server
    setattr(server, loop, trio.sleep_forever)
    await nursery.start(server.run)
    await trio.sleep(10 * CHECK_INTERVAL_S)
    assert server.statistics.rounds == 0


@pytest.mark.slow
async def test_one_question_does_not_wait_for_a_thousand_of_others(
    tmp_path: Path, nursery: trio.Nursery
) -> None:
    begun = 0

    async def count(_params: Any, _caller: Caller) -> Any:
        nonlocal begun
        begun += 1
        until = time.thread_time() + 0.0005  # it costs something, on a quick machine too
        while time.thread_time() < until:
            pass
        return DoneResult(message="done")

    server = Server(tmp_path / "s", {"info": count, "status": _done})
    await nursery.start(server.server.run)
    many = [await BareClient.connect(server) for _ in range(20)]
    one = await BareClient.connect(server)
    for client in many:
        await client.send(*[Request(number, "info", {}) for number in range(100)])
    before = begun
    await one.send(Request(1, "status", {}))
    assert isinstance(await one.next(), Reply)
    assert begun - before < 10 * BEGIN_MAX
    for client in many:
        for _ in range(100):
            assert isinstance(await client.next(), Reply)
    assert begun == 2_000
    for client in (one, *many):
        await client.stream.aclose()


async def test_large_writes_wait_for_their_turn_while_other_requests_pass(
    tmp_path: Path, nursery: trio.Nursery, autojump_clock: object
) -> None:
    asks: list[PendingRequest] = []
    server = Server(tmp_path / "s", {"kv.get": _large}, turn_handlers={"kv.put": asks.extend})
    await nursery.start(server.server.run)
    value = bytes(100_000)
    async with connect(str(server.path)) as client, trio.open_nursery() as puts:
        for _ in range(60):
            puts.start_soon(client.kv.put, "k", value)
        for _ in range(3):
            await trio.sleep(0.1)
            assert 0 < len(asks) <= IN_FLIGHT_BYTES_MAX // len(value) + 1
            with trio.fail_after(0.1):
                async with trio.open_nursery() as reads:
                    for _ in range(3):
                        reads.start_soon(client.kv.get, "k")
            while asks:
                asks.pop().answer(a_kv_result(a_key(), repeated=False))
        assert server.connections == 61, "the reads have shared none with a write"


@pytest.mark.parametrize("size", [3_000, 40_000])
async def test_only_a_renewal_lets_the_large_writes_before_it_skip_the_queue(
    tmp_path: Path, nursery: trio.Nursery, autojump_clock: object, size: int
) -> None:
    """An async client of 0.5.0 sends both on one connection."""
    asks: list[PendingRequest] = []
    server = Server(tmp_path / "s", {"leases.renew": _done}, turn_handlers={"kv.put": asks.extend})
    await nursery.start(server.server.run)
    window = server.server._service.writes
    window.in_flight_bytes = IN_FLIGHT_BYTES_MAX
    puts = [Request(number, "kv.put", PUT | {"value": bytes(size)}) for number in (1, 2, 3)]
    client = await BareClient.connect(server)
    for admitted in (0, 3):
        await client.send(*puts)
        await trio.sleep(3 * CHECK_INTERVAL_S)
        assert len(asks) == admitted
        await client.send(Request(4, "leases.renew", {"lease": "1" * 32}))
        with trio.fail_after(1.5 * CHECK_INTERVAL_S):
            assert isinstance(await client.next(), Reply)
        for ask in asks[admitted:]:
            ask.answer(a_kv_result(a_key(), repeated=False))
            assert isinstance(await client.next(), Reply)
        await trio.sleep(2 * CHECK_INTERVAL_S)
        assert (window.in_flight_bytes, window.waiting) == (IN_FLIGHT_BYTES_MAX, {})
    await client.stream.aclose()


@pytest.mark.parametrize("how", ["closes", "cancels"])
async def test_a_large_write_counts_on_after_its_client_has_given_up(
    tmp_path: Path, nursery: trio.Nursery, autojump_clock: object, how: str
) -> None:
    asks: list[PendingRequest] = []
    server = Server(tmp_path / "s", {}, turn_handlers={"kv.put": asks.extend})
    await nursery.start(server.server.run)
    window = server.server._service.writes
    client = await BareClient.connect(server)
    await client.send(*(Request(n, "kv.put", PUT | {"value": bytes(10_000)}) for n in (1, 2)))
    await trio.sleep(0.1)
    await (client.stream.aclose() if how == "closes" else client.send(Cancel(1), Cancel(2)))
    await trio.sleep(0.1)
    assert window.in_flight_bytes // 10_000 == 2
    asks[0].answer(a_kv_result(a_key(), repeated=False))
    assert window.in_flight_bytes // 10_000 == 1
    await trio.sleep(2 * CHECK_INTERVAL_S)
    assert window.in_flight_bytes == 0
    await client.stream.aclose()


async def test_clients_that_stop_in_the_middle_of_large_writes_block_no_others(
    tmp_path: Path, nursery: trio.Nursery, autojump_clock: object
) -> None:
    server = Server(tmp_path / "s", {"kv.put": _done})
    await nursery.start(server.server.run)
    put = to_bytes(Request(1, "kv.put", PUT | {"value": bytes(VALUE_BYTES_MAX)}))
    clients = [await BareClient.connect(server) for _ in range(IN_FLIGHT_BYTES_MAX // len(put) + 2)]
    for client in clients:
        await client.stream.send_all(put[:100])
        await trio.testing.wait_all_tasks_blocked()
    with trio.fail_after(3 * CHECK_INTERVAL_S):
        for client in reversed(clients):
            await client.stream.send_all(put[100:])
            assert isinstance(await client.next(), Reply)
            await client.stream.aclose()
