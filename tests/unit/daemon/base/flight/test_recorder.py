"""The flight recorder: a ring of two files that survives the failures which it must explain."""

from __future__ import annotations

import errno
import random
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Any, TypeVar

import pytest
import trio
import trio.testing

from muster.base.files import DiskFiles, Files
from muster.base.flight import recorder as recorder_module
from muster.base.flight.flight_records import (
    FILE_NAMES,
    RECORD_BYTES_MAX,
    Begun,
    FlightRecord,
    Handled,
    Lost,
    file_generation,
    read_flight_file,
)
from muster.base.flight.inits import PlainSaver
from muster.base.flight.recorder import (
    BUFFER_BYTES_MAX,
    FLUSH_BYTES,
    FLUSH_INTERVAL_S,
    FlightRecorder,
)
from muster.base.world import SeededEntropy
from muster_protocol.base.wire.framing import Decoder
from muster_protocol.effects import Effect, Notify
from muster_simulator.machines.disk import SimDisk
from testkit.disk_world import disk_world

T = TypeVar("T")


@dataclass(frozen=True)
class Ping:
    number: int


class AtOnce:
    """Work off the loop, on the loop: threads and a virtual clock do not go together."""

    async def run(self, work: Callable[[], T], *, kind: str) -> T:
        assert kind == "recorder"
        return work()


@pytest.fixture
def files(tmp_path: Path) -> DiskFiles:
    return DiskFiles(tmp_path / "state")


def a_recorder(files: Files, notify: Callable[[Notify], None] = lambda _: None) -> FlightRecorder:
    return FlightRecorder(disk_world(files, AtOnce()), notify, build="0.1")


class Sum:
    """A machine: adds up what it is given."""

    deadline = None

    def __init__(self) -> None:
        self.total = 0

    def handle(self, event: Ping, *, now: float) -> tuple[Effect, ...]:
        self.total += event.number
        return ()


class SumLine(PlainSaver[Sum]):
    def remember(self, machine: Sum, init: object, now: float) -> tuple[object, dict[str, int]]:
        return init, {"total": machine.total}


def records(files: Files) -> list[FlightRecord]:
    """All that both files hold, the oldest first."""
    contents = [files.read(name) or b"" for name in FILE_NAMES]
    read = [read_flight_file(data, "x") for data in contents if file_generation(data)]
    read.sort(key=lambda file: file.generation)
    return [record for file in read for record in file.records]


def events(files: Files) -> list[tuple[str, str, float, object]]:
    plain: Decoder[object] = Decoder(object)
    return [
        (record.machine, record.kind, record.now, plain.decode(record.event))
        for record in records(files)
        if isinstance(record, Handled)
    ]


def numbers(files: Files) -> list[int]:
    return [event["number"] for _, _, _, event in events(files)]  # type: ignore[index]


async def test_what_was_recorded_can_be_read_back(files: DiskFiles) -> None:
    recorder = a_recorder(files)
    recorder.record("swim", Ping(1), 0.5)
    recorder.record("raft", "tick", 1.5)
    await recorder.flush()
    assert events(files) == [("swim", "Ping", 0.5, {"number": 1}), ("raft", "str", 1.5, "tick")]


async def test_records_are_written_once_in_a_while(
    files: DiskFiles, nursery: trio.Nursery, autojump_clock: trio.testing.MockClock
) -> None:
    recorder = a_recorder(files)
    nursery.start_soon(recorder.run)
    recorder.record("swim", Ping(1), 0.0)
    await trio.testing.wait_all_tasks_blocked()
    assert records(files) == []
    await trio.sleep(1.5 * FLUSH_INTERVAL_S)
    assert numbers(files) == [1]


async def test_much_is_written_before_its_time(
    files: DiskFiles, nursery: trio.Nursery, autojump_clock: trio.testing.MockClock
) -> None:
    recorder = a_recorder(files)
    nursery.start_soon(recorder.run)
    await trio.testing.wait_all_tasks_blocked()
    recorder.record("swim", "x" * FLUSH_BYTES, 0.0)
    await trio.testing.wait_all_tasks_blocked()
    assert len(records(files)) == 1


async def test_the_ring_keeps_the_newest_and_is_bounded(
    files: DiskFiles, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(recorder_module, "FILE_BYTES_MAX", 400)
    recorder = a_recorder(files)
    for number in range(100):
        recorder.record("swim", Ping(number), 0.0)
        await recorder.flush()
    kept = numbers(files)
    assert kept == list(range(kept[0], 100))
    assert len(kept) >= 10
    for name in FILE_NAMES:
        assert len(files.read(name) or b"") <= 400 + 40  # and the last one that was written


async def test_a_new_run_keeps_what_led_to_the_end_of_the_last_one(files: DiskFiles) -> None:
    """It must not begin by erasing the file that the crash is in."""
    for run in range(5):
        recorder = a_recorder(files)
        recorder.record("swim", Ping(run), 0.0)
        await recorder.flush()
        assert numbers(files) == list(range(max(0, run - 1), run + 1))


async def test_a_file_of_the_earlier_format_is_older_than_what_is_written_now(
    files: DiskFiles,
) -> None:
    handle = files.append(FILE_NAMES[0])
    handle.write(b"\0\0\0\3\x92\x01\x07")
    handle.close()
    recorder = a_recorder(files)
    recorder.record("swim", Ping(1), 0.0)
    await recorder.flush()
    assert [file_generation(files.read(name)) for name in FILE_NAMES] == [7, 8]


async def test_a_new_file_begins_with_what_the_machines_remember(
    files: DiskFiles, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(recorder_module, "FILE_BYTES_MAX", 200)
    recorder = a_recorder(files)
    machine = Sum()
    recorder.begin("sum", machine, {"from": 0}, SumLine(), 0.0)
    for number in range(16):
        machine.handle(Ping(number), now=0.0)
        recorder.record("sum", Ping(number), 0.0, 0)
        await recorder.flush()
    for name in FILE_NAMES:
        first, second, *_ = read_flight_file(files.read(name) or b"", name).records
        assert isinstance(first, Begun)
        assert isinstance(second, Handled)
        after = Decoder(Ping).decode(second.event).number
        assert first.memory == {"total": sum(range(after))}


async def test_what_is_lost_is_bridged_by_the_machines_memory(files: DiskFiles) -> None:
    recorder = a_recorder(files)
    machine = Sum()
    recorder.begin("sum", machine, {}, SumLine(), 0.0)
    machine.total = 7
    recorder.record("sum", "x" * RECORD_BYTES_MAX, 1.0)
    recorder.record("sum", Ping(1), 2.0, 0)
    await recorder.flush()
    _, lost, memory, event = records(files)
    assert isinstance(lost, Lost)
    assert lost.why.startswith("str: record of")
    assert isinstance(memory, Begun)
    assert memory.memory == {"total": 7}
    assert isinstance(event, Handled)


async def test_after_a_slow_disk_a_machine_goes_on_from_its_memory(files: DiskFiles) -> None:
    recorder = a_recorder(files)
    machine = Sum()
    recorder.begin("sum", machine, {}, SumLine(), 0.0)
    while not recorder.records_dropped:
        recorder.record("sum", "x" * 10_000, 1.0)
    await recorder.flush()
    machine.total = 9
    recorder.record("sum", Ping(1), 2.0, 0)
    recorder.record("sum", Ping(2), 3.0, 0)
    await recorder.flush()
    lost, memory, event = records(files)[-3:]
    assert lost == Lost("sum", 2.0, "the disk was too slow")
    assert isinstance(memory, Begun)
    assert memory.memory == {"total": 9}
    assert isinstance(event, Handled)
    assert event.now == 3.0


async def test_a_machine_that_is_too_large_to_remember_is_reported(files: DiskFiles) -> None:
    class Large(SumLine):
        def remember(self, machine: Sum, init: object, now: float) -> tuple[object, Any]:
            return init, {"total": "x" * RECORD_BYTES_MAX}

    recorder = a_recorder(files)
    recorder.begin("sum", Sum(), {}, Large(), 0.0)
    recorder.record("sum", "x" * RECORD_BYTES_MAX, 1.0)
    await recorder.flush()
    assert [type(record) for record in records(files)] == [Begun, Lost, Lost]


async def test_a_record_that_was_truncated_hides_nothing_before_it(files: DiskFiles) -> None:
    recorder = a_recorder(files)
    recorder.record("swim", Ping(1), 0.0)
    recorder.record("swim", Ping(2), 0.0)
    await recorder.flush()
    files.truncate(FILE_NAMES[0], len(files.read(FILE_NAMES[0]) or b"") - 3)
    assert numbers(files) == [1]


@pytest.mark.parametrize("content", [b"", b"\x00\x00", b"\xff" * 100, b"\0\0\0\1\xc1"])
async def test_a_file_that_is_not_ours_is_replaced(files: DiskFiles, content: bytes) -> None:
    handle = files.append(FILE_NAMES[0])
    handle.write(content)
    handle.close()
    assert records(files) == []
    recorder = a_recorder(files)
    recorder.record("swim", Ping(1), 0.0)
    await recorder.flush()
    assert numbers(files) == [1]


async def test_an_event_without_an_encoding_is_recorded_as_text(files: DiskFiles) -> None:
    recorder = a_recorder(files)
    recorder.record("host", ValueError("boom"), 0.0)
    await recorder.flush()
    assert [event for _, _, _, event in events(files)] == ["ValueError: boom"]


async def test_what_cannot_be_recorded_is_counted_and_never_raised(files: DiskFiles) -> None:
    recorder = a_recorder(files)
    endless: list[object] = []
    endless.append(endless)
    recorder.record("host", endless, 0.0)
    recorder.record("host", 2**70, 0.0)
    recorder.record("host", "x" * (RECORD_BYTES_MAX + 1), 0.0)
    assert recorder.records_dropped == 3


async def test_records_that_the_disk_is_too_slow_for_are_dropped_and_counted(
    files: DiskFiles,
) -> None:
    recorder = a_recorder(files)
    payload = "x" * 10_000
    for _ in range(BUFFER_BYTES_MAX // 10_000 + 20):
        recorder.record("swim", payload, 0.0)
    assert recorder.records_dropped > 0
    assert len(recorder._buffer) <= BUFFER_BYTES_MAX
    await recorder.flush()
    assert len(records(files)) == BUFFER_BYTES_MAX // 10_000 + 20 - recorder.records_dropped


@pytest.mark.parametrize("action", ["open", "write", "remove", "read"])
async def test_a_disk_that_fails_costs_records_and_nothing_else(action: str) -> None:
    disk = SimDisk(SeededEntropy("recorder").stream("disk"))
    notices = list[Notify]()
    files = disk.mount()
    recorder = a_recorder(files, notices.append)
    machine = Sum()
    recorder.begin("sum", machine, {}, SumLine(), 0.0)
    disk.fail(action, times=2)
    for number in range(2):
        recorder.record("sum", Ping(number), 1.0, 0)
        await recorder.flush()
    assert [notice.event for notice in notices] == ["recorder.failed"]
    machine.total = 9
    recorder.record("sum", Ping(2), 2.0, 0)
    recorder.record("sum", Ping(3), 3.0, 0)
    await recorder.flush()
    assert [notice.event for notice in notices] == ["recorder.failed", "recorder.recovered"]
    lost, memory, event = records(files)[-3:]
    assert isinstance(lost, Lost)
    assert isinstance(memory, Begun)
    assert memory.memory == {"total": 9}
    assert isinstance(event, Handled)
    assert event.now == 3.0


async def test_a_disk_that_takes_every_other_write_is_one_incident() -> None:
    disk = SimDisk(SeededEntropy("recorder").stream("disk"))
    notices = list[Notify]()
    files = disk.mount()
    recorder = a_recorder(files, notices.append)
    for number in range(9):
        if number % 2:
            disk.fail("write")
        recorder.record("swim", Ping(number), 0.0)
        await recorder.flush()
    assert numbers(files) == [0, 8]
    assert [notice.event for notice in notices] == ["recorder.failed", "recorder.recovered"]


async def test_recovered_is_not_the_last_word_about_a_disk_that_keeps_failing(
    autojump_clock: object,
) -> None:
    disk = SimDisk(SeededEntropy("recorder").stream("disk"))
    notices = list[Notify]()
    recorder = a_recorder(disk.mount(), notices.append)
    for number in range(30):
        if number != 1:
            disk.fail("write")
        recorder.record("swim", Ping(number), 0.0)
        await recorder.flush()
        await trio.sleep(5.0)
    events = [notice.event.removeprefix("recorder.") for notice in notices]
    assert events == ["failed", "recovered", "failed"]


async def test_what_led_to_the_failure_of_the_disk_is_kept() -> None:
    disk = SimDisk(SeededEntropy("recorder").stream("disk"))
    files = disk.mount()
    recorder = a_recorder(files)
    for number in range(3):
        recorder.record("swim", Ping(number), 0.0)
        await recorder.flush()
    for number in range(3, 6):
        disk.fail("write")
        recorder.record("swim", Ping(number), 0.0)
        await recorder.flush()
    assert numbers(files) == [0, 1, 2]
    recorder.record("swim", Ping(6), 0.0)
    await recorder.flush()
    assert numbers(files) == [0, 1, 2, 6]
    assert recorder.records_dropped == 3


async def test_a_file_that_was_refused_when_nearly_full_costs_no_other(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """What is written next is the first of the other file, and not its last."""
    monkeypatch.setattr(recorder_module, "FILE_BYTES_MAX", 10_000)
    disk = SimDisk(random.Random(1))
    files = disk.mount()
    recorder = a_recorder(files)
    for number in range(12):
        recorder.record("m", "x" * 1_000, float(number))
        await recorder.flush()
    disk.fail("write", errno.ENOSPC)
    recorder.record("m", "x" * 1_000, 12.0)
    await recorder.flush()
    for number in range(13, 16):
        recorder.record("m", "x" * 1_000, float(number))
        await recorder.flush()
    sizes = [len(files.read(name) or b"") for name in FILE_NAMES]
    assert min(sizes) > 1_000, sizes


async def test_two_flushes_take_turns(autojump_clock: object) -> None:
    """A stop writes what there is, and the daemon's own round may be at it."""
    busy = most = 0

    class Slow:
        async def run(self, work: Callable[[], T], *, kind: str) -> T:
            nonlocal busy, most
            busy += 1
            most = max(most, busy)
            await trio.sleep(3.0)
            busy -= 1
            return work()

    files = SimDisk(random.Random(1)).mount()
    recorder = FlightRecorder(disk_world(files, Slow()), lambda _: None, build="0.1")
    async with trio.open_nursery() as nursery:
        for number in (1, 2):
            recorder.record("m", Ping(number), 0.0)
            nursery.start_soon(recorder.flush)
            await trio.sleep(1.0)
    assert most == 1
