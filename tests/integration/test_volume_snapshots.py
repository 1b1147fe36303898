"""Snapshots of programs that write all the time, from one process to another."""

from __future__ import annotations

import contextlib
import shutil
import socket
import sqlite3
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path

import msgspec
import pytest

from integration.test_data_freeze import running
from muster.base.process_tree import Source
from muster.node.commands.local_cluster import wait_for
from muster.volumes.messages import MESSAGE_BYTES_MAX, REPORTS, Begin, Report, TakeSnapshot
from muster_protocol.programs.records import LIVE, NO_MARK, VolumeVersion
from testkit.volumes import prepare

pytestmark = [pytest.mark.integration, pytest.mark.root]

TERM = 7

# It keeps 5,000 rows. Without a bound, each check would give it more time to grow than the last.
SQLITE = """
import os, random, sqlite3, sys
ledger = os.open(sys.argv[1], os.O_RDWR | os.O_CREAT)
database = sqlite3.connect("data", isolation_level=None)
database.execute(f"pragma journal_mode = {sys.argv[2]}")
database.execute("create table t (n integer primary key, x blob)")
for n in range(1, 10**9):
    database.execute("insert into t values (?, ?)", (n, random.randbytes(2000)))
    if n > 500:
        database.execute("update t set x = ? where n = ?", (random.randbytes(2000), n - 500))
    database.execute("delete from t where n = ?", (n - 5000,))
    os.pwrite(ledger, b"%d\\n" % n, 0)
"""

MAPPED = """
import mmap, os, sys, time
ledger = os.open(sys.argv[1], os.O_RDWR | os.O_CREAT)
file = open("data", "w+b")
file.truncate(4096)
page = mmap.mmap(file.fileno(), 4096)
for n in range(1, 10**9):
    page[:10] = b"%010d" % n
    os.pwrite(ledger, b"%d\\n" % n, 0)
    time.sleep(0.0001)
"""


class Link:
    """The two processes that replicate a volume, and what they report."""

    def __init__(self, stack: contextlib.ExitStack, original: Path, replica: Path) -> None:
        ends = socket.socketpair()
        begin = msgspec.json.encode(Begin(TERM, key=bytes(32), users=("root",)))
        self.processes = []
        self.orders = []
        for work, path, end in zip(("send", "receive"), (original, replica), ends, strict=True):
            argv = (sys.executable, "-m", "muster.volumes", work, path, str(end.fileno()))
            orders, theirs = socket.socketpair(type=socket.SOCK_SEQPACKET)
            with theirs, end:
                process = subprocess.Popen(argv, stdin=theirs, pass_fds=[end.fileno()])
            stack.enter_context(process)
            stack.callback(process.kill)
            stack.enter_context(orders).send(begin)
            self.processes.append(process)
            self.orders.append(orders)
        assert self.hear(0).mark == NO_MARK
        self.hear(1)

    def hear(self, side: int, number: int | None = None) -> Report:
        """What the sender (0) or the receiver (1) says of a snapshot."""
        while True:
            report = REPORTS.decode(self.orders[side].recv(MESSAGE_BYTES_MAX))
            if report.why_not or number in (None, report.mark.number):
                return report

    def take(self, number: int, source: Source | str) -> Report:
        order = TakeSnapshot(number, source if isinstance(source, int) else str(source))
        self.orders[0].send(msgspec.json.encode(order))
        report = self.hear(0, number)
        if not report.why_not:
            self.hear(1, number)
        return report


@pytest.fixture
def link(tmp_path) -> Iterator[Link]:
    for name in ("original", "copy"):
        (tmp_path / f".{name}.muster").mkdir(mode=0o700)
    prepare([tmp_path / "original"], term=TERM)  # as the worker does before a start
    with contextlib.ExitStack() as stack:
        yield Link(stack, tmp_path / "original", tmp_path / "copy")


def newest(replica: Path, way: str) -> int:
    """The newest number in a replica. The database must be valid."""
    if way == "mapped":
        return int((replica / "data").read_bytes()[:10])
    with contextlib.closing(sqlite3.connect(replica / "data")) as database:
        assert database.execute("pragma integrity_check").fetchall() == [("ok",)]
        count, last = database.execute("select count(*), max(n) from t").fetchone()
        assert count in (min(last, 5000), min(last, 5001))  # the delete follows the insert
        return last


@pytest.mark.parametrize("snapshots", [3, pytest.param(100, marks=pytest.mark.thorough)])
@pytest.mark.parametrize("way", ["wal", "delete", "mapped"])
def test_each_snapshot_has_all_that_was_acknowledged_before(link, tmp_path, way, snapshots):
    ledger = tmp_path / "ledger"
    code = MAPPED if way == "mapped" else SQLITE
    script = f"cd {tmp_path}/original; exec $0 -c '{code}' {ledger} {way}"
    with running("cgroup", "sh", "-c", script, sys.executable) as source:
        wait_for(lambda: ledger.exists() and ledger.read_bytes(), 20, "its first write")
        frozen = 0
        for number in range(1, snapshots + 1):
            acknowledged = int(ledger.read_text())
            report = link.take(number, source)
            assert not report.why_not
            assert report.pause_s < 2.5
            frozen += report.pause_s > 0  # not if the program has not written since
            shutil.rmtree(tmp_path / "tried", ignore_errors=True)
            shutil.copytree(tmp_path / "copy", tmp_path / "tried")
            assert newest(tmp_path / "tried", way) >= acknowledged
        assert frozen > snapshots // 2
    assert link.take(LIVE, "").mark == VolumeVersion(TERM, LIVE)
    last = newest(tmp_path / "copy", way)
    assert last - 1 <= int(ledger.read_text()) <= last  # it may have been killed between the two


def test_an_idle_program_is_not_frozen(link, tmp_path):
    (tmp_path / "original/file").write_text("x")
    with running("cgroup", "sleep", "1000") as source:
        time.sleep(0.05)  # the time stamp of the file has to be old enough
        assert link.take(1, source).pause_s > 0
        report = link.take(2, source)
        assert (report.mark, report.pause_s, report.why_not) == (VolumeVersion(TERM, 2), 0.0, "")
        assert time.time() - report.wall < 60


def test_the_process_ends_with_its_connection_or_its_orders(link):
    sender, receiver = link.processes
    receiver.kill()
    assert sender.wait(20) == 0


def test_a_writer_outside_of_the_program_is_named(link, tmp_path):
    """As that of a container, whose processes are no part of the program."""
    with running("cgroup", "sleep", "1000") as source, (tmp_path / "original/file").open("w"):
        why = link.take(1, source).why_not
        assert "writes its files, but is no process of the program" in why
