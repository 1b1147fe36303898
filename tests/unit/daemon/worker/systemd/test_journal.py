"""The output of units, with a stand-in for journalctl. `make test-systemd` has the real one."""

from __future__ import annotations

import itertools
import json
import os
import signal
import time
from pathlib import Path
from typing import Any

import pytest
import trio

from muster.base.world import TrioClock
from muster.worker.systemd import journal
from muster.worker.systemd.journal import UnitJournal

pytestmark = pytest.mark.thorough

STAND_IN = Path(__file__).resolve().parents[4] / "testkit/stand_ins/units"


class Host:
    """A journal, and the log that gets its entries."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.lines: list[bytes] = []
        self.notes: list[str] = []
        self.write = self.lines.append
        self.note = self.notes.append
        self._numbers = itertools.count()
        (directory / "journal").touch()
        (directory / "journal.pending").touch()

    def add(self, message: Any, *, pid: int = 7, file: str = "journal") -> None:
        entry = {
            "__CURSOR": f"i={next(self._numbers)}",
            "__MONOTONIC_TIMESTAMP": str(time.monotonic_ns() // 1000),
            "_PID": str(pid),
            "MESSAGE": message,
        }
        with (self.directory / file).open("a") as handle:
            print(json.dumps(entry), file=handle)

    def journal(self) -> UnitJournal:
        log: Any = self
        return UnitJournal("db.service", log, TrioClock())

    @property
    def follower(self) -> int:
        return int((self.directory / "journal.follower").read_text())

    async def until(self, line: bytes) -> None:
        with trio.fail_after(30):
            for _ in iter(lambda: line in self.lines, True):
                await trio.sleep(0.01)


@pytest.fixture
def host(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Host:
    monkeypatch.setenv("PATH", f"{STAND_IN}:{os.environ['PATH']}")
    monkeypatch.setenv("TEST_UNITS", str(tmp_path))
    monkeypatch.setattr(journal, "RESTART_DELAY_S", 0.0)
    for name in ("SYNC_TIMEOUT_S", "LAST_READ_TIMEOUT_S", "REAP_TIMEOUT_S"):  # for a busy machine
        monkeypatch.setattr(journal, name, 30.0)
    return Host(tmp_path)


async def test_each_line_of_this_run_comes_once(host: Host) -> None:
    host.add("of an earlier run")
    await trio.sleep(0.001)
    unit = host.journal()
    host.add("before journalctl runs")
    async with trio.open_nursery() as nursery:
        nursery.start_soon(unit.follow)
        await host.until(b"before journalctl runs")
        os.kill(host.follower, signal.SIGKILL)
        host.add("after it was killed")
        await host.until(b"after it was killed")
        nursery.cancel_scope.cancel()
    with pytest.raises(ProcessLookupError):
        os.kill(host.follower, 0)
    host.add("not yet in the journal", file="journal.pending")
    await unit.finish()
    assert host.lines == [
        b"before journalctl runs",
        b"after it was killed",
        b"not yet in the journal",
    ]
    assert not host.notes


async def test_messages_of_any_form_do_no_harm(host: Host) -> None:
    unit = host.journal()
    for message in ([255, 0], ["twice", [1]], None, "", "x" * 3_000_000, "last\n"):
        host.add(message)
    host.add("Stopped db.", pid=1)
    await unit.finish()
    assert host.lines == [b"\xff\0", b"twice\n\x01", b"", b"last"]
    assert host.notes == [
        "huge messages are left out here: see journalctl -u 'db.service'",
        "systemd: Stopped db.",
    ]


@pytest.mark.parametrize(
    ("script", "why"),
    [
        ("", "cannot run journalctl: No such file"),
        ("echo insufficient permissions >&2; exit 1", "insufficient permissions"),
        ("exit 3", "exit code 3"),
    ],
)
async def test_a_journalctl_that_does_not_work_gives_one_note(
    host: Host, monkeypatch: pytest.MonkeyPatch, script: str, why: str
) -> None:
    monkeypatch.setenv("PATH", str(host.directory))
    if script:
        (host.directory / "journalctl").write_text(f"#!/bin/sh\n{script}\n")
        (host.directory / "journalctl").chmod(0o755)
    unit = host.journal()
    await unit.follow()
    await unit.finish()
    (note,) = host.notes
    assert why in note


async def test_a_journalctl_that_hangs_does_not_hold_up_the_end(
    host: Host, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("PATH", f"{host.directory}:{os.environ['PATH']}")
    (host.directory / "journalctl").write_text("#!/bin/sh\nexec sleep 60\n")
    (host.directory / "journalctl").chmod(0o755)
    for name in ("SYNC_TIMEOUT_S", "LAST_READ_TIMEOUT_S"):
        monkeypatch.setattr(journal, name, 0.05)
    await host.journal().finish()
    (note,) = host.notes
    assert "too slow" in note
