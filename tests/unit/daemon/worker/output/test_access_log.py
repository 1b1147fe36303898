"""The files of the access log, and searches in them."""

from __future__ import annotations

import errno
import json
import os
import random
import shutil
import threading
from pathlib import Path
from types import SimpleNamespace
from unittest import mock

import pytest
import trio

from muster.base.world import BootClock, ThreadOffload
from muster.worker.output import access_log, request_search
from muster.worker.output.access_log import AccessLog, files_in
from muster.worker.output.request_search import find_requests
from muster_protocol.programs.access_log import Limits, Selection
from muster_protocol.worker.messages import LogsWanted, Progress, Search
from testkit.peer_nodes import until

START = 1_700_000_000.0
DAY_S = 86_400.0


def line(wall, path="/", status=200, host="shop.test", program="shop"):
    fields = {"at": round(wall * 1e6), "client": "192.0.2.1", "host": host, "method": "GET"}
    fields |= {"path": path, "status": status, "size": 1, "ms": 2, "program": program}
    fields |= {"via": "reads0/fd00::1-8000", "end": "--"}
    return json.dumps(fields, separators=(",", ":")).encode() + b"\n"


@pytest.fixture
def log(tmp_path, monkeypatch):
    monkeypatch.setattr(access_log, "FREE_BYTES_MIN", 0)
    made = AccessLog(
        tmp_path / "log", node="n1", clock=BootClock(), offload=ThreadOffload(), logger=mock.Mock()
    )
    made._files.limits = Limits()
    return made


def write(log, wall, lines):
    log._files.append(lines, wall)
    for path in list(files_in(log.directory).values())[-1:]:
        os.utime(path, (wall, wall))


def search(log, since=0.0, end=0.0, after=(0, 0), **selection):
    wanted = LogsWanted(
        "ingress", since_wall=since, search=Search(end, Selection(**selection), after)
    )
    replies = list(find_requests(log, wanted))
    assert replies[-1].progress is Progress.DONE
    return SimpleNamespace(
        requests=[each for reply in replies for each in reply.requests],
        paths=[each.path for reply in replies for each in reply.requests],
        notes=[each.text for reply in replies for each in reply.lines],
        cursor=replies[-1].cursor,
    )


@pytest.mark.parametrize("seed", range(5))
def test_a_search_finds_what_a_plain_filter_finds(log, monkeypatch, seed):
    monkeypatch.setattr(request_search, "BLOCK_BYTES", 700)
    chance = random.Random(seed)
    paths = "/", "/api", "/api/x", "/apiary", '/","status":500,"x', '/"dropped":'
    rows = []
    wall = START
    for _ in range(40):
        wall += chance.choice((1, 600, 4_000))
        batch = [
            (
                wall - chance.random(),
                chance.choice(paths),
                chance.choice((200, 404, 500, 503)),
                host,
            )
            for host in chance.choices(("shop.test", "a.shop.test", "b.a.shop.test"), k=10)
        ]
        write(log, wall, b"".join(line(*each) for each in batch))
        rows += batch
    hosts = {"": "", "shop": "", "Shop.test": ("shop.test",), "*.shop.test": ("a.shop.test",)}
    statuses = {(): (200, 404, 500, 503), ("5xx",): (500, 503), ("404", "503"): (404, 503)}
    for _ in range(30):
        since, end = sorted(chance.choice(rows)[0] + chance.uniform(-1, 1) for _ in range(2))
        site, codes = chance.choice(list(hosts)), chance.choice(list(statuses))
        below = chance.choice(("", "/api"))
        expected = [
            (round(at * 1e6) / 1e6, path)
            for at, path, status, host in rows
            if since <= at <= end and status in statuses[codes]
            if host in (hosts[site] or (host,)) and (not below or path in ("/api", "/api/x"))
        ]
        found = search(log, since, end, site=site, path=below, statuses=codes)
        assert [(each.wall, each.path) for each in found.requests] == expected
        assert not found.notes


def test_a_cursor_leads_to_each_new_line_once_across_files(log):
    write(log, START, line(START, "/a"))
    first = search(log)
    assert first.requests[0].backend == "[fd00::1]:8000"
    write(log, START, line(START, "/b"))
    write(log, START + 4_000, line(START + 4_000, "/c") + line(START + 4_000, "/half")[:30])
    second = search(log, after=first.cursor)
    assert second.paths == ["/b", "/c"]
    assert search(log, after=second.cursor).paths == []


@pytest.mark.parametrize(
    "clean_up",
    [Path.unlink, lambda path: path.write_bytes(b""), lambda path: shutil.rmtree(path.parent)],
    ids=["deleted", "truncated", "directory deleted"],
)
def test_a_cursor_leads_to_new_lines_after_a_clean_up(log, clean_up):
    """An administrator frees space, or logrotate runs, while somebody follows the requests."""
    write(log, START, line(START, "/a") * 3)
    cursor = search(log).cursor
    clean_up(*files_in(log.directory).values())
    write(log, START, line(START, "/b"))
    assert search(log, after=cursor).paths == ["/b"]
    assert (log.directory / access_log.LIMITS_FILE).exists()


def test_the_limits_hold_and_a_search_names_what_they_have_cost(log):
    log._files.limits = Limits(keep_s=DAY_S, bytes_max=2**20)
    for number in range(400):
        write(log, START + number, line(START + number) * 40)
        assert sum(path.stat().st_size for path in files_in(log.directory).values()) <= 2**20
    assert search(log).notes == [request_search.DELETED]
    assert not search(log, since=START + 390).notes

    restarted = access_log._Files(log.directory)  # no ingress runs here any more
    restarted.delete_old(START + DAY_S - 100)
    assert search(log).paths
    restarted.delete_old(START + DAY_S + 500)
    assert (search(log).paths, search(log).notes) == ([], [request_search.DELETED])


def test_a_damaged_line_costs_only_itself(log):
    write(log, START, line(START, "/a") + b"\0\0\xff\n" + line(START, "/b"))
    found = search(log)
    assert found.paths == ["/a", "/b"]
    assert "damaged" in found.notes[0]


@pytest.mark.parametrize("fault", ["full", "hanging", "ring"])
async def test_each_line_is_kept_or_counted_and_the_sender_never_waits(
    log, nursery, monkeypatch, fault, tmp_path
):
    is_repaired = threading.Event()
    usage = shutil.disk_usage

    def disk(path):
        if fault == "hanging":
            is_repaired.wait()
        if fault == "full" and not is_repaired.is_set():
            raise OSError(errno.ENOSPC, "No space left on device")
        return usage(path)

    def accounted():
        found = search(log)
        return len(found.paths), sum(int(text.split()[3]) for text in found.notes)

    monkeypatch.setattr(shutil, "disk_usage", disk)
    monkeypatch.setattr(access_log, "BUFFER_BYTES_MAX", 300_000)
    monkeypatch.chdir(tmp_path)  # the path of a socket has to be short
    await nursery.start(log.run)
    now = BootClock().wall()
    with log.receiving(Path("s"), os.getuid(), Limits()):
        async with await trio.open_unix_socket(Path("s")) as stream:
            try:
                if fault == "ring":
                    await stream.send_all(b"10000 events dropped\n")
                else:
                    await stream.send_all(line(now) * 10_000)
            finally:
                is_repaired.set()
            await stream.send_all(line(now))
            await until(lambda: sum(accounted()) == 10_001)
    assert accounted()[1] > 0


@pytest.mark.parametrize("notice", [b"7 events dropped\n", b"7 events dropped\0\n"])
async def test_a_full_ring_is_reported_for_the_time_after_the_last_line(log, notice):
    """HAProxy says it only with the next request, which may come much later."""
    now = BootClock().wall()
    log._add(line(now - 900, "/a") + line(now - 600, "/b"))
    log._add(notice + line(now, "/c"))
    await log._write()
    assert search(log).paths == ["/a", "/b", "/c"]
    (note,) = search(log, now - 500, now - 400).notes
    assert "dropped 7 requests" in note
    before = search(log, now - 1_000, now - 800)
    assert (before.paths, before.notes) == (["/a"], [])


@pytest.mark.parametrize("name", ["2027-01-05.jsonl", "17.copy2.jsonl"])
def test_a_file_of_somebody_else_is_left_alone(log, name):
    write(log, START, line(START, "/a"))
    (log.directory / name).write_bytes(line(START, "/b"))
    assert search(log).paths == ["/a"]
    log._files.delete_old(START + 1e9)
    assert [path.name for path in log.directory.glob("*.jsonl")] == [name]
