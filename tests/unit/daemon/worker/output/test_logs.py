"""The output of programs: in its order, with its time, within its bound."""

from __future__ import annotations

import io
import os
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import TypeVar

import pytest
import trio

from muster.base.logs import make_logger
from muster.base.world import TrioClock
from muster.worker.output import logs as module
from muster.worker.output.log_readers import Tail, find_lines
from muster.worker.output.logs import (
    CLOCK_GRACE_S,
    LINE_BYTES,
    LINE_BYTES_MAX,
    RETENTION_S,
    InstanceLog,
    Logs,
    _delete_old,
)
from muster_protocol.agents.traces import LABEL_END, label
from muster_protocol.programs.exchange import RunInstance
from muster_protocol.programs.records import Task
from muster_protocol.worker.messages import LogLine, LogsWanted, Search
from testkit.peer_nodes import until

T = TypeVar("T")
Read = Callable[..., list[LogLine]]
WALL = 1_734_567_890.5


class InlineOffload:
    async def run(self, work: Callable[[], T], *, kind: str) -> T:
        await trio.lowlevel.checkpoint()
        return work()


class WallClock(TrioClock):
    def wall(self) -> float:
        return WALL


@pytest.fixture
def log_text() -> io.StringIO:
    """The worker's own log."""
    return io.StringIO()


@pytest.fixture
async def logs(
    tmp_path: Path, log_text: io.StringIO, nursery: trio.Nursery, monkeypatch: pytest.MonkeyPatch
) -> Logs:
    monkeypatch.setattr(module, "FLUSH_DELAY_S", 0.0)
    monkeypatch.setattr(module, "CLEANUP_INTERVAL_S", 0.01)
    clock = WallClock()
    logger = make_logger(wall=clock.wall, stream=log_text)
    logs = Logs(tmp_path / "output", clock=clock, offload=InlineOffload(), logger=logger)
    nursery.start_soon(logs.run)
    return logs


def copy_of(logs: Logs, name: str = "web", epoch: int = 7) -> InstanceLog:
    run = RunInstance(name, "0", epoch, 1, Task(command=("true",)))
    return InstanceLog(logs, run, WallClock())


async def write(logs: Logs, data: bytes, name: str = "web") -> None:
    """What an instance writes from its start to its end."""
    reading, writing = os.pipe()
    async with trio.lowlevel.FdStream(reading) as output, trio.open_nursery() as nursery:
        nursery.start_soon(copy_of(logs, name).capture, output)
        async with trio.lowlevel.FdStream(writing) as stream:
            await stream.send_all(data)
    await logs.flushed()


@pytest.fixture
def read(logs: Logs) -> Iterator[Read]:
    """Returns the newest lines, and when it is called again, those written since."""
    tails: list[Tail] = []

    def more(last: int = 10) -> list[LogLine]:
        tail = tails[0] if tails else Tail(logs.directory, "web", last)
        found = []
        tails[:] = [tail]
        while (lines := tail.more()) is not None:
            found += lines
        return found

    yield more
    for tail in tails:
        tail.close()


async def test_a_line_keeps_its_time_and_its_instance(logs: Logs, read: Read) -> None:
    log = copy_of(logs, epoch=42)
    log.note("starts on n1")
    await write(logs, b"hello\r\nw\xffrld")
    note, first, second = read()
    assert (note.epoch, note.text, note.is_note) == (42, "starts on n1", True)
    assert (first.slot, first.epoch, first.text, first.is_note) == ("0", 7, "hello\r", False)
    assert second.text == "w\N{REPLACEMENT CHARACTER}rld"
    assert first.wall == WALL


async def test_no_two_lines_have_the_same_time(logs: Logs, read: Read) -> None:
    """A reader that goes on after the newest line it has would miss the others."""
    log = copy_of(logs)
    log.write(b"a\nb")
    log.write(b"c\nd")
    await logs.flushed()
    log.write(b"e")
    await logs.flushed()
    times = [line.wall for line in read()]
    assert times == sorted(set(times))
    assert len(times) == 5


async def test_the_oldest_lines_are_dropped_if_too_much_waits_for_the_disk(
    logs: Logs, read: Read, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A program never waits for the disk, and its last lines say why it ended."""
    monkeypatch.setattr(module, "FILE_BYTES_MAX", 10 * (100 + LINE_BYTES))
    log = copy_of(logs)
    for n in range(1_000):
        log.write(b"%099d" % n)
    await logs.flushed()
    note, *lines = read(100)
    assert (note.is_note, note.text.split()[0]) == (True, str((1_000 - len(lines)) * 100))
    assert [int(line.text) for line in lines] == list(range(990, 1_000))


async def test_a_long_line_is_broken(logs: Logs, read: Read) -> None:
    await write(logs, b"a" * (LINE_BYTES_MAX + 1) + b"\nb\n")
    assert [len(line.text) for line in read()] == [LINE_BYTES_MAX, 1, 1]


@pytest.mark.parametrize("last", [0, 1, 2_500, 3_000, 10_000])
async def test_a_reader_begins_with_the_newest_lines(logs: Logs, read: Read, last: int) -> None:
    """In blocks, and in the older file too."""
    lines = [f"{n} {'x' * 50}" for n in range(3_000)]
    await write(logs, "\n".join(lines[:1_000]).encode())
    newest = logs.directory / "web"
    newest.rename(logs.directory / "web~")
    await write(logs, "\n".join(lines[1_000:]).encode())
    assert [line.text for line in read(last)] == lines[len(lines) - min(last, 3_000) :]


async def test_a_reader_goes_on_in_the_next_file(
    logs: Logs, read: Read, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(module, "FILE_BYTES_MAX", 100)
    assert read() == []
    for n in range(9):
        await write(logs, f"{n} {'x' * 30}".encode())
        assert [line.text[0] for line in read()] == [str(n)]
    sizes = [path.stat().st_size for path in logs.directory.iterdir()]
    assert len(sizes) == 2
    assert sum(sizes) < 300


async def test_a_late_reader_learns_that_lines_are_missing(
    logs: Logs, read: Read, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(module, "FILE_BYTES_MAX", 10)
    await write(logs, b"0")
    assert [line.text for line in read()] == ["0"]
    for n in range(1, 4):
        await write(logs, b"%d" % n)
    note, last = read()
    assert (note.is_note, note.text.startswith("lines are missing"), last.text) == (True, True, "3")


@pytest.mark.parametrize("damage", [bytes(100) + b"\n\n", b"1734567890.1", bytes(100_000)], ids=len)
async def test_damaged_lines_are_left_out(logs: Logs, read: Read, damage: bytes) -> None:
    (logs.directory / "web").write_bytes(damage)
    await write(logs, b"hello")
    assert [line.text for line in read()] == ["hello"]


@pytest.mark.parametrize(
    ("total", "left"), [(10**9, ["young", "younger"]), (199, ["younger", "young~"])]
)
async def test_old_output_is_deleted_and_the_oldest_of_too_much(
    logs: Logs, monkeypatch: pytest.MonkeyPatch, total: int, left: list[str]
) -> None:
    """Also while nothing is written."""
    monkeypatch.setattr(module, "TOTAL_BYTES_MAX", total)
    monkeypatch.setattr(module, "CLOCK_GRACE_S", 0.05)
    for name, age_s in (
        ("old", RETENTION_S + 10),
        ("young", RETENTION_S - 10),
        ("younger", RETENTION_S - 20),
    ):
        (logs.directory / name).write_bytes(bytes(100))
        os.utime(logs.directory / name, (0, WALL - age_s))
    await until(lambda: sorted(path.name for path in logs.directory.iterdir()) == left)


def test_a_clock_that_is_ahead_for_a_moment_deletes_no_output(tmp_path: Path) -> None:
    (tmp_path / "web").write_bytes(b"hello")
    wall = (tmp_path / "web").stat().st_mtime
    year_s = 366 * 86_400.0
    old = dict[Path, float]()
    for now, ahead_s in (
        (0.0, year_s),
        (CLOCK_GRACE_S - 1, year_s),
        (CLOCK_GRACE_S, 0.0),
        (CLOCK_GRACE_S + 1, year_s),
    ):
        old = _delete_old(tmp_path, old, wall=wall + ahead_s, now=now)
        assert (tmp_path / "web").exists()
    _delete_old(tmp_path, old, wall=wall + year_s, now=2 * CLOCK_GRACE_S + 1)
    assert not (tmp_path / "web").exists()


async def test_lines_have_the_right_time_after_the_clock_was_ahead(logs: Logs) -> None:
    log = copy_of(logs)
    year_s = 366 * 86_400.0
    lines = [log.stamped(WALL + ahead_s, b">", b"a\nb") for ahead_s in (0.0, year_s, 0.0, 0.0)]
    times = [float(line.split()[0]) for each in lines for line in each.splitlines()]
    assert [round(time - WALL) for time in times] == [0, 0, year_s, year_s, 0, 0, 0, 0]
    assert times[-4:] == sorted(times[-4:])


async def test_lost_output_is_reported_once(logs: Logs, log_text: io.StringIO) -> None:
    (logs.directory / "web").mkdir()
    await write(logs, b"hello")
    await write(logs, b"hello")
    assert log_text.getvalue().count("output.lost") == 1


@pytest.mark.parametrize("disk", ["full", "slow"])
async def test_a_search_names_dropped_lines_whatever_text_it_wants(
    logs: Logs, monkeypatch: pytest.MonkeyPatch, disk: str
) -> None:
    def notes(since: float, name: str = "web") -> list[str]:
        wanted = LogsWanted(name, since_wall=since, containing="order", search=Search())
        replies = find_lines(logs.directory, wanted, logs.gaps.get(name, ()))
        return [line.text for reply in replies for line in reply.lines]

    monkeypatch.setattr(module, "BUFFER_BYTES_MAX", 200 if disk == "slow" else 10_000)
    if disk == "full":
        (logs.directory / "web").symlink_to("/dev/full")
    copy_of(logs, "other").write(b"hello")
    copy_of(logs).write(b"order 4711")
    copy_of(logs).write(bytes(200))
    await logs.flushed()
    (note,) = notes(WALL - 1)
    assert "dropped" in note
    assert notes(WALL + 1) == notes(WALL - 1, "other") == []


@pytest.mark.parametrize("key", ["", "a] b", "é call=0123456789abcdef"])
async def test_a_label_is_no_part_of_the_text_and_each_piece_has_it(logs: Logs, key: str) -> None:
    id_ = "5f0c2a9be1d47733"
    texts = ["x" * LINE_BYTES_MAX, "rest", f"[call={id_}] the program's own"]
    copy_of(logs).write(f"{label(key, id_)}{LABEL_END}{texts[0]}rest\n{texts[2]}".encode())
    await logs.flushed()
    tail = Tail(logs.directory, "web", 100, id_)
    lines = tail.more() or []
    tail.close()
    assert [line.text for line in lines] == texts
    assert [(line.key, line.trace_id) for line in lines] == [(key, id_), (key, id_), ("", "")]


@pytest.mark.parametrize(("member", "last"), [("db", 2), ("app", 3), ("app", 5_000)])
async def test_the_newest_lines_of_a_member_are_found_without_reading_all(
    logs: Logs, member: str, last: int
) -> None:
    written = {"db": [b"x" * LINE_BYTES_MAX], "app": [b"%d" % n for n in range(20_000)]}
    for name, texts in written.items():
        copy_of(logs).of_member(lambda name=name: name).write(b"\n".join(texts))
    await logs.flushed()
    tail = Tail(logs.directory, "web", last, f"{member}: ")
    found = [line.text.split()[1] for lines in iter(tail.more, None) for line in lines]
    tail.close()
    assert last <= len(found) < last + 5_000
    assert "".join(found).encode() == b"".join(written[member][-len(found) :])
