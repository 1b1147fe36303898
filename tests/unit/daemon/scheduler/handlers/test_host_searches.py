"""A search in a program's output shows each wanted line of all hosts, or says what is missing."""

from __future__ import annotations

import random
from types import SimpleNamespace

import pytest
import trio

from muster.scheduler.handlers import program_logs
from muster.scheduler.handlers.host_searches import merged
from muster.scheduler.handlers.program_logs import OLD_WORKER, ProgramLogs
from muster.worker.output import log_readers
from muster.worker.output import logs as log_files
from muster.worker.output.log_readers import DELETED, find_lines
from muster_protocol.base.wire.membership import MemberState
from muster_protocol.control.programs import ProgramLogsParams
from muster_protocol.errors import RemoteError
from muster_protocol.worker.messages import LogLine, LogLines, Progress
from testkit.fake_node import FakeNode

HOSTS = "n1", "n2", "n3"


def write(path, lines):
    path.parent.mkdir(exist_ok=True)
    path.write_text("".join(f"{wall:.6f} 7 0 > {text}\n" for wall, text in lines))


async def search(directory, others=None, **params):
    """The lines and the notes. `others`: the replies of hosts that do not read their files."""

    async def read(host, wanted):
        if host in (others or {}):
            async for reply in others[host]():
                yield reply
        else:
            for reply in find_lines(directory / host, wanted):
                yield reply

    members = [SimpleNamespace(id=each, state=MemberState.ALIVE) for each in HOSTS]
    node = FakeNode(me="n1", members=lambda: members)
    logs = ProgramLogs(node, None, ProgramLogsParams(name="web", **{"whole": True} | params))
    items = [item async for item in logs.matching(read)]
    notes = [(item.node, item.text) for item in items if not item.epoch]
    return [(item.wall, item.text) for item in items if item.epoch], notes


@pytest.mark.parametrize("seed", range(5))
async def test_a_search_finds_what_a_plain_filter_finds(tmp_path, monkeypatch, seed):
    monkeypatch.setattr(log_readers, "BLOCK_BYTES", 200)
    chance = random.Random(seed)
    lines = [(100.0 + n, chance.choice(("GET /", "error 7", "é.*"))) for n in range(300)]
    homes = [chance.choice(HOSTS) for _ in lines]
    for host in HOSTS:
        own = [line for line, home in zip(lines, homes, strict=True) if home == host]
        write(tmp_path / host / "web~", [(1.0, "old"), *own[:40]])
        write(tmp_path / host / "web", own[40:])
    for _ in range(10):
        since, until = sorted(chance.uniform(90, 410) for _ in range(2))
        grep = chance.choice(("", "7", ".*", "00"))  # the files have 7 and 00 in each line
        expected = [each for each in lines if since <= each[0] <= until and grep in each[1]]
        wanted = {"since": since, "until": until, "grep": grep}
        assert await search(tmp_path, **wanted) == (expected, [])
        assert await search(tmp_path, **wanted, whole=False, last=3) == (expected[-3:], [])


async def test_a_host_says_that_it_has_deleted_lines_of_the_wanted_time(tmp_path, monkeypatch):
    write(tmp_path / "n1/web~", [(50.0, "oldest")])
    write(tmp_path / "n2/web", [(60.0, "crowded out")])
    monkeypatch.setattr(log_files, "TOTAL_BYTES_MAX", 0)
    log_files._delete_old(tmp_path / "n2", {}, wall=0.0, now=0.0)
    notes = [("n1", DELETED), ("n2", DELETED)]
    assert await search(tmp_path, since=40.0) == ([(50.0, "oldest")], notes)
    assert await search(tmp_path, since=55.0) == ([], notes[1:])


@pytest.mark.parametrize("end", ["error", "silence", "close"])
async def test_a_host_that_fails_during_a_search_is_named(tmp_path, autojump_clock, end):
    async def failing():
        yield LogLines((LogLine(1.0, "0", 7, "first"),), progress=Progress.GOING)
        if end == "error":
            raise RemoteError("logs", "the connection was lost")
        if end == "silence":
            await trio.sleep_forever()

    write(tmp_path / "n1/web", [(2.0, "second")])
    lines, ((host, note),) = await search(tmp_path, {"n2": failing})
    assert (lines, host) == ([(1.0, "first"), (2.0, "second")], "n2")
    assert "missing" in note


async def test_the_lines_of_an_older_worker_are_filtered_here(tmp_path, monkeypatch):
    async def older():
        yield LogLines(tuple(LogLine(n, "0", 7, f"line {n % 2}") for n in range(1, 6)))

    wanted = {"until": 4.0, "grep": "1"}
    found = [(1.0, "line 1"), (3.0, "line 1")]
    assert await search(tmp_path, {"n2": older}, **wanted) == (found, [])
    monkeypatch.setattr(program_logs, "LINES_MAX", 5)
    assert await search(tmp_path, {"n2": older}, **wanted) == (found, [("n2", OLD_WORKER)])


async def test_a_merge_reads_no_host_ahead_of_its_reader():
    read = []

    async def endless(step):
        for number in range(10**9):
            read.append(number)
            yield [LogLine(step * (10 * number + n), "0", 1, "") for n in range(10)]

    shown = []
    batches = merged([endless(1.0), endless(100.0)])
    while len(shown) < 2_000:
        shown += [each.wall for each in await anext(batches)]
        assert 10 * len(read) - len(shown) <= 20
    await batches.aclose()
    assert shown == sorted(shown)
