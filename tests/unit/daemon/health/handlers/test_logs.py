"""A client that reads the live log too slowly gets every line, or the number of missing ones."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
import trio

from muster.base.logs import NO_READER_LEVEL, QUEUE_LINES_MAX, DaemonLogLine, LogFeed
from muster.base.world import TrioClock
from muster.control.requests import Caller, greeting
from muster.control.server import ControlServer
from muster.health.handlers.logs import LogHandlers
from muster_protocol.control.connection import (
    PROTOCOL_MAJOR,
    PROTOCOL_MINOR,
    Cancel,
    ClientHello,
    ClientSession,
    End,
    Item,
    Request,
    to_bytes,
)
from muster_protocol.control.methods import NoParams
from testkit.fake_node import FakeNode

LINES = 20_000
"""More than the queue and both sockets hold."""


def a_line(number: int) -> DaemonLogLine:
    text = f"{number:08} {'x' * 200}"
    return DaemonLogLine(20, "", "info", "node", "a.b", {"n": number}, text)


async def served(path: Path, feed: LogFeed, nursery: trio.Nursery) -> ClientSession:
    node = FakeNode()  # the log needs nothing else
    seeing = LogHandlers(node, feed)
    server = ControlServer(
        path=path,
        group="",
        clock=TrioClock(),
        handlers={},
        stream_handlers={"monitor": seeing.monitor, "events": seeing.events},
        greeting=lambda: greeting(node="a" * 32, name="n", build="b", revision=0),
        notify=lambda _: None,
    )
    await nursery.start(server.run)
    return ClientSession()


@pytest.mark.slow
async def test_a_slow_reader_gets_each_line_or_its_count_and_the_newest_at_last(
    tmp_path: Path, nursery: trio.Nursery
) -> None:
    feed = LogFeed()
    path = tmp_path / "muster.sock"
    session = await served(path, feed, nursery)
    async with await trio.open_unix_socket(str(path)) as stream:
        await stream.send_all(to_bytes(ClientHello(PROTOCOL_MAJOR, PROTOCOL_MINOR, "slow")))
        await stream.send_all(to_bytes(Request(1, "monitor", {"level": "info"})))
        while feed.level == NO_READER_LEVEL:
            await trio.lowlevel.checkpoint()
        for number in range(LINES):  # the daemon goes on; this client does not read
            feed.take(a_line(number))
            await trio.lowlevel.checkpoint()
        shown: list[int] = []
        lost = 0
        while not shown or shown[-1] < LINES - 1:
            for message in session.receive(await stream.receive_some()):
                if isinstance(message, Item):
                    lost += message.value["lost"]
                    if not message.value["lost"]:
                        shown.append(message.value["fields"]["n"])
        assert lost > 0
        assert len(shown) + lost == LINES
        assert shown == sorted(shown)
        assert len(shown) >= QUEUE_LINES_MAX
        await stream.send_all(to_bytes(Cancel(1)))
        ended = False
        while not ended:
            messages = session.receive(await stream.receive_some())
            ended = any(isinstance(message, End) for message in messages)
    assert feed.level == NO_READER_LEVEL, "nothing is made for who looks on no more"
    nursery.cancel_scope.cancel()


async def test_metrics_that_are_asked_for_all_the_time_are_not_made_each_time(
    monkeypatch: pytest.MonkeyPatch, autojump_clock: object
) -> None:
    """Seen: hundreds of such requests begin in one turn, and the node's loop stood for 1.9 s."""
    made = 0

    def make(_node: object) -> str:
        nonlocal made
        made += 1
        clock.late_s += 0.01
        return f"{made}"

    clock = LateClock()
    monkeypatch.setattr("muster.health.handlers.logs.metrics_text", make)
    node = FakeNode(clock=clock)
    ask: Any = LogHandlers(node, None).debug_metrics
    caller = Caller(pid=1, uid=1, gid=1)
    assert {(await ask(NoParams(), caller)).text for _ in range(256)} == {"1"}
    clock.late_s += 0.1
    assert (await ask(NoParams(), caller)).text == "2"


class LateClock(TrioClock):
    """As late as the test says."""

    late_s = 0.0

    def now(self) -> float:
        return super().now() + self.late_s
