"""A reader of a program's output gets the lines of all hosts, each once."""

from __future__ import annotations

from collections.abc import AsyncGenerator
from contextlib import aclosing
from types import SimpleNamespace
from typing import Any

import pytest
import trio
import trio.testing

from muster.scheduler.handlers.program_logs import HOSTS_POLL_INTERVAL_S, ProgramLogs
from muster_protocol.base.wire.membership import MemberState
from muster_protocol.control.programs import ProgramLogItem, ProgramLogsParams
from muster_protocol.errors import Refused, RemoteError
from muster_protocol.types import NodeId
from muster_protocol.worker.messages import LogLine, LogsWanted
from testkit.fake_node import FakeNode

BROKEN = "if it has lines, they are missing here: the stream broke"


class Hosts:
    """The hosts n1, n2 and n3, which keep their lines as real ones do. n3 runs no programs."""

    def __init__(self) -> None:
        self.lines: dict[str, list[LogLine]] = {"n1": [], "n2": []}
        self.away: set[str] = set()
        self.written = trio.Event()
        self.node = FakeNode(
            me="n1",
            members=lambda: [
                SimpleNamespace(id=f"n{n}", state=MemberState.ALIVE) for n in (1, 2, 3)
            ],
        )

    def write(self, node: str, wall: float, *, is_note: bool = False) -> None:
        self.lines[node].append(LogLine(wall, "0", 1, f"{node} at {wall:g}", is_note))
        self.written.set()
        self.written = trio.Event()

    async def read(self, node: NodeId, wanted: LogsWanted) -> AsyncGenerator[LogLine]:
        if node == "n3":
            raise Refused("unsupported", "no programs here")
        sent = [line for line in self.lines[node] if line.wall >= wanted.since_wall]
        sent = sent[-wanted.last :]
        count = len(self.lines[node])
        while True:
            for line in sent:
                yield line
            if node in self.away:
                raise RemoteError("lost", "the stream broke")
            if not wanted.follow:
                return
            await self.written.wait()
            sent, count = self.lines[node][count:], len(self.lines[node])


def logs(hosts: Hosts, **wanted: Any) -> ProgramLogs:
    return ProgramLogs(hosts.node, hosts.read, ProgramLogsParams(name="web", **wanted))


def texts(items: list[ProgramLogItem]) -> list[str]:
    return [item.text for item in items]


async def test_the_newest_lines_of_all_hosts_are_merged_by_time() -> None:
    hosts = Hosts()
    for node, wall in (("n1", 1.0), ("n1", 4.0), ("n2", 2.0), ("n2", 3.0)):
        hosts.write(node, wall)
    assert texts(await logs(hosts).past()) == ["n1 at 1", "n2 at 2", "n2 at 3", "n1 at 4"]
    assert texts(await logs(hosts, last=2).past()) == ["n2 at 3", "n1 at 4"]
    assert texts(await logs(hosts, last=0).past()) == []
    assert texts(await logs(hosts, since=3.0).past()) == ["n2 at 3", "n1 at 4"]


async def test_a_label_that_an_older_worker_has_left_in_the_text_is_taken_out() -> None:
    hosts = Hosts()
    hosts.lines["n1"].append(LogLine(1.0, "0", 1, "[key=é call=5f0c2a9be1d47733] \x1f{}"))
    (item,) = await logs(hosts).search("5f0c2a9be1d47733", {})
    assert (item.key, item.text) == ("é", "{}")


async def test_a_host_that_does_not_answer_is_named() -> None:
    hosts = Hosts()
    hosts.write("n1", 1.0)
    hosts.away.add("n2")
    first, note = await logs(hosts).past()
    assert first.text == "n1 at 1"
    assert (note.node, note.is_note) == ("n2", True)
    assert "the stream broke" in note.text


async def test_only_lines_that_are_shown_count() -> None:
    hosts = Hosts()
    for wall in range(1, 10):
        hosts.write("n1", float(wall), is_note=wall not in (2, 3))
    hosts.away.add("n2")
    line, note = await logs(hosts, last=1).past()
    assert (line.text, note.text) == ("n1 at 9", BROKEN)
    assert texts(await logs(hosts, last=1, quiet=True).past()) == ["n1 at 3", BROKEN]
    assert texts(await logs(hosts, last=5, quiet=True).past()) == ["n1 at 2", "n1 at 3", BROKEN]


@pytest.mark.parametrize("last", [0, 100])
async def test_a_reader_that_follows_gets_each_new_line_once(
    autojump_clock: trio.testing.MockClock, nursery: trio.Nursery, last: int
) -> None:
    hosts = Hosts()
    hosts.write("n1", 1.0)
    reader = logs(hosts, last=last, follow=True)
    await reader.past()
    async with aclosing(reader.new(nursery)) as items:
        nursery.start_soon(_write_later, hosts)
        found = [await anext(items) for _ in range(5)]
    assert texts(found) == ["n2 at 2", "n2 at 3", "n1 at 4", BROKEN, "n1 at 5"]


async def _write_later(hosts: Hosts) -> None:
    """n2 writes, is isolated, writes, and comes back. Later it is away for long."""
    await trio.sleep(0.1)
    hosts.away.add("n2")
    hosts.write("n2", 2.0)
    await trio.sleep(0.1)
    hosts.write("n2", 3.0)
    hosts.away.clear()
    await trio.sleep(2 * HOSTS_POLL_INTERVAL_S)
    hosts.away.add("n2")
    hosts.write("n1", 4.0)
    await trio.sleep(5 * HOSTS_POLL_INTERVAL_S)
    hosts.write("n1", 5.0)


async def test_a_bug_while_reading_ends_the_request_and_not_the_daemon(
    autojump_clock: trio.testing.MockClock, nursery: trio.Nursery
) -> None:
    async def read(node: NodeId, wanted: LogsWanted) -> AsyncGenerator[LogLine]:
        raise ZeroDivisionError
        yield  # makes this a generator

    reader = ProgramLogs(Hosts().node, read, ProgramLogsParams(name="web", follow=True))
    with pytest.raises(ExceptionGroup):
        await anext(reader.new(nursery))
