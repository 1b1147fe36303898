"""The cost of a small change to a btrfs volume with many files, in turns with rsync.

This process plays the part of both workers. The sender and the receiver are the real processes,
with their encrypted connection. No program runs, so nothing is frozen or verified.
"""

from __future__ import annotations

import contextlib
import itertools
import os
import random
import socket
import subprocess
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Final

import msgspec

from muster.base.mounts import VOLUME_IMAGES
from muster.volumes.btrfs import mounting, subvolumes
from muster.volumes.messages import MESSAGE_BYTES_MAX, REPORTS, Begin, Report, TakeSnapshot
from muster_protocol.errors import LocalError
from muster_protocol.programs.records import DataRules
from support.volume_hosts import output_of
from testkit.recording import Record

FILE_BYTES: Final = 200
FILES_PER_FOLDER: Final = 1000
CHANGES: Final = 10


def image_bytes(files: int) -> int:
    """A small file takes about 1 KiB of metadata, and the image should stay half empty."""
    return 2**30 + 2048 * files


def file_name(number: int) -> str:
    return f"{number // FILES_PER_FOLDER}/{number}"


def add_files(directory: Path, numbers: range) -> None:
    for number in numbers:
        path = directory / file_name(number)
        if number % FILES_PER_FOLDER == 0:
            path.parent.mkdir(parents=True)
        path.write_bytes(random.randbytes(FILE_BYTES))


class Side:
    """The volume on one host."""

    def __init__(self, below: Path, begin: Begin) -> None:
        below.mkdir()
        self.below = below
        self.directory = below / "volume"
        self._begin = msgspec.structs.replace(begin, below=str(below))

    @contextlib.contextmanager
    def process(self, kind: str, *descriptors: int) -> Iterator[socket.socket]:
        timed = "time", "--format=%M", f"--output={self.below}/memory", sys.executable
        argv = *timed, "-Im", "muster.volumes", kind, str(self.directory), *map(str, descriptors)
        ours, theirs = socket.socketpair(type=socket.SOCK_SEQPACKET)
        with subprocess.Popen(argv, stdin=theirs.fileno(), pass_fds=descriptors), ours:
            theirs.close()
            ours.send(msgspec.json.encode(self._begin))
            yield ours

    def peak_mib(self) -> float:
        """The memory of the last process, or of its largest child if that needed more."""
        return int((self.below / "memory").read_text()) / 1024

    def snapshots(self) -> list[Path]:
        (top,) = Path(f"{self.below}{VOLUME_IMAGES}").iterdir()
        return list((top / "snapshots").iterdir())


def await_report(process: socket.socket, is_wanted: Callable[[Report], bool]) -> None:
    while data := process.recv(MESSAGE_BYTES_MAX):
        report = REPORTS.decode(data)
        if report.why_not or report.repairs:
            raise LocalError(report.why_not or report.repaired)
        if not report.is_busy and is_wanted(report):
            return
    raise LocalError("a process of the volume has ended")


@contextlib.contextmanager
def connected(source: Side, replica: Side) -> Iterator[Callable[[int], None]]:
    """Gives a function that takes the snapshot with a number, and waits until it is replicated."""
    one, other = socket.socketpair()
    with (
        replica.process("receive", other.fileno()) as receiver,
        source.process("send", one.fileno()) as sender,
    ):
        one.close()
        other.close()

        def replicate(number: int) -> None:
            sender.send(msgspec.json.encode(TakeSnapshot(number)))
            for process in (sender, receiver):
                await_report(process, lambda report: report.mark.number == number)

        yield replicate


@contextlib.contextmanager
def rsync_target(replica: Side) -> Iterator[Path]:
    """A writable snapshot of the replica saves rsync its own first copy."""
    newest = max(replica.snapshots(), key=lambda each: subvolumes.info(each).ctransid)
    target = newest.parent.with_name("rsync")
    subvolumes.snapshot(newest, target, read_only=False)
    yield target / "data"
    subvolumes.delete(target)


def change_files(directory: Path, count: int) -> None:
    for number in random.choices(range(count), k=CHANGES):
        with (directory / file_name(number)).open("ab") as file:
            file.write(b"changed")


@contextlib.contextmanager
def replicated_volume(top: Path, count: int) -> Iterator[tuple[Side, Side]]:
    """A volume with so many files, and its replica of snapshot 1."""
    print(f"creating and copying {count:,} files", flush=True)
    rules = DataRules(size_bytes=image_bytes(count))
    begin = Begin(term=1, key=os.urandom(32), engine="btrfs", rules=rules)
    source = Side(top / f"source{count}", begin)
    replica = Side(top / f"replica{count}", begin)
    try:
        with source.process("prepare") as process:
            await_report(process, lambda _: True)
        add_files(source.directory, range(count))
        with connected(source, replica) as replicate:
            replicate(1)
        yield source, replica
    finally:
        for side in (source, replica):
            mounting.release_all(str(side.below))


def measure_increments(top: Path, counts: Sequence[int], rounds: int, record: Record) -> None:
    """The volumes of all `counts` take turns."""
    with contextlib.ExitStack() as mounted, contextlib.ExitStack() as running:
        volumes = {count: mounted.enter_context(replicated_volume(top, count)) for count in counts}
        targets = {n: running.enter_context(rsync_target(volumes[n][1])) for n in counts}
        # New processes, because the peak of memory must not be that of the bulk copy.
        replicate = {n: running.enter_context(connected(*volumes[n])) for n in counts}
        for turn, count in itertools.product(range(1 + rounds), counts):
            directory = volumes[count][0].directory
            change_files(directory, count)
            began = time.monotonic()
            replicate[count](2 + turn)
            between = time.monotonic()
            output_of("rsync", "--archive", "--delete", f"{directory}/", targets[count])
            if turn:  # the first one fills the caches
                record.add(f"increment/{count}", seconds=between - began)
                record.add(f"increment/{count}", "rsync", seconds=time.monotonic() - between)
            subvolumes.sync(targets[count])
        running.close()
        for count, sides in volumes.items():
            record.add(f"increment/{count}", mib=sum(side.peak_mib() for side in sides))
