"""Two hosts' sender and receiver in threads, a program that changes files at random, and a checker.

The checker (`tree`) and the program share no code with muster. To run many seeds on a file system:

    PYTHONPATH=tests .venv/bin/python -m testkit.volumes /var/tmp 0 10000 [without-maps]
"""

from __future__ import annotations

import contextlib
import ctypes
import mmap
import os
import queue
import shutil
import socket
import stat
import sys
import tempfile
import threading
import time
from pathlib import Path
from random import Random
from unittest import mock

import msgspec

from muster.volumes import engines, receive, send, snapshot
from muster.volumes.messages import Begin, Report, TakeSnapshot, reason
from muster_protocol.errors import MusterError
from muster_protocol.programs.records import LIVE, VolumeVersion
from testkit.file_systems import try_attribute

LIBC = ctypes.CDLL(None, use_errno=True)


def tree(*tops: Path) -> dict:
    """All that has to arrive, by directory and path."""
    found = {}
    names = {}
    for number, top in enumerate(tops):
        for folder, folders, files in os.walk(top):
            for path in [Path(folder), *(Path(folder, name) for name in folders + files)]:
                status = path.lstat()
                name = (number, str(path.relative_to(top)))
                facts = found[name] = {"owner": (status.st_uid, status.st_gid)}
                if not stat.S_ISDIR(status.st_mode):
                    facts["names"] = names.setdefault((number, status.st_ino), set())
                    facts["names"].add(name)
                if stat.S_ISLNK(status.st_mode):
                    facts["target"] = os.readlink(path)
                    continue
                facts["mode"] = status.st_mode
                facts["attributes"] = {key: os.getxattr(path, key) for key in os.listxattr(path)}
                if stat.S_ISREG(status.st_mode):
                    facts["contents"] = path.read_bytes()
                    facts["mtime"] = status.st_mtime_ns
    return found


def differences(one: dict, other: dict) -> list:
    """The paths that differ, each with what does."""
    pairs = ((name, one.get(name, {}), other.get(name, {})) for name in sorted({*one, *other}))
    return [(name, key) for name, a, b in pairs for key in {**a, **b} if a.get(key) != b.get(key)]


class Connection:
    """A sender and a receiver. `here`, `there`: the directories of a volume on both hosts."""

    def __init__(self, here: list[Path], there: list[Path], **begin) -> None:
        self.begin = Begin(key=bytes(32), **{"term": 1, **begin})
        self.sent = queue.SimpleQueue()
        self.received = queue.SimpleQueue()
        self._orders, self._theirs = socket.socketpair(type=socket.SOCK_SEQPACKET)
        ends = socket.socketpair()
        self._number = 0
        self._threads = [
            threading.Thread(target=self._serve, args=arguments)
            for arguments in (
                (engines.send, here, ends[0].detach(), self.sent, self._theirs.fileno()),
                (engines.receive, there, ends[1].detach(), self.received),
            )
        ]
        for thread in self._threads:
            thread.start()
        self.first = self.sent.get(timeout=60)
        while self.first.is_busy and not self.first.why_not:
            self.first = self.sent.get(timeout=60)

    def _serve(self, side, directories, descriptor, reports, *more) -> None:
        begin = msgspec.structs.replace(self.begin, more=tuple(map(str, directories[1:])))
        if begin.rules.size_bytes:  # each host mounts its image below a folder of its own
            begin = msgspec.structs.replace(begin, below=str(directories[0].parent))
        try:
            side(directories[0], descriptor, begin, reports.put, *more)
        except (MusterError, OSError) as error:
            reports.put(Report(why_not=reason(error)))

    def snapshot(self, *, verify: bool = False) -> Report:
        """Of a program that runs: this process. Returns the sender's answer."""
        self._number += 1
        return self._take(TakeSnapshot(self._number + 100 * self.begin.term, os.getpid(), verify))

    def verify(self) -> Report:
        """Take snapshots until a verification has ended, as the worker does."""
        while (report := self.snapshot(verify=True)).is_verifying and not report.why_not:
            time.sleep(0.1)  # other processes read the snapshot meanwhile
        return report

    def copy_replica(self) -> Report:
        return self._take(TakeSnapshot(self.begin.base.number))

    def finish(self) -> Report:
        return self._take(TakeSnapshot(LIVE))

    def _take(self, order: TakeSnapshot) -> Report:
        self._orders.send(msgspec.json.encode(order))
        mark = VolumeVersion(self.begin.term, order.number)
        report = _until(self.sent, mark)
        if not report.why_not:
            assert not _until(self.received, mark).why_not
        return report

    def __enter__(self) -> Connection:
        return self

    def __exit__(self, *_) -> None:
        self._orders.close()
        for thread in self._threads:
            thread.join()
        self._theirs.close()


def _until(reports: queue.SimpleQueue, mark: VolumeVersion) -> Report:
    while not (report := reports.get(timeout=60)).why_not and (
        report.mark != mark or report.is_awaited
    ):
        pass
    return report


def prepare(directories: list[Path], **begin) -> Report:
    more = tuple(map(str, directories[1:]))
    return engines.prepare(directories[0], Begin(more=more, **{"term": 1, **begin}))


def _no_freeze(*_):
    return contextlib.nullcontext(time.monotonic())


@contextlib.contextmanager
def never_frozen():
    """This process is the program. It cannot freeze itself, so it changes nothing meanwhile.
    `integration/test_volume_snapshots.py` has real freezes."""
    with (
        mock.patch.object(snapshot, "frozen", _no_freeze),
        mock.patch("muster.volumes.btrfs.store.frozen", _no_freeze),
        mock.patch.object(snapshot, "outside_writer", return_value=""),
        mock.patch.object(snapshot, "set_priority"),
        mock.patch.object(receive, "set_priority"),
        mock.patch("muster.volumes.freeze.processes", return_value={os.getpid()}),
    ):
        yield


class Program:
    """Changes files in few places, so that the changes meet. Each seed leaves out some kinds."""

    FOLDERS = ("m", "b", "y", "m/s", "y/s")
    SIZES = (0, 5, 5, 4096, 16_384, 16_385, 50_000)

    def __init__(self, random: Random, *, maps: bool) -> None:
        self.random = random
        self.tops = []
        self.mappings = []
        kinds = [name for name in dir(self) if name.startswith("do_")]
        kinds = [each for each in kinds if random.random() < 0.6 and (maps or "map" not in each)]
        self.kinds = [*kinds, *["do_write"] * (1 + len(kinds) // 5)]

    def change(self, times: int) -> None:
        for _ in range(times):
            self.top = self.random.choice(self.tops)
            with contextlib.suppress(OSError, ValueError):  # not everything fits what is there
                getattr(self, self.random.choice(self.kinds))()

    def end(self) -> None:
        while self.mappings:
            self.mappings.pop().close()

    def _folder(self) -> Path:
        return self.top / self.random.choice(self.FOLDERS)

    def _file(self) -> Path:
        return self.top / self.random.choice(("", *self.FOLDERS)) / self.random.choice("pq")

    def _free(self, path: Path, kept: Path | None = None) -> Path:
        if kept and (not os.path.lexists(kept) or _overlap(path, kept)):
            raise ValueError
        if path.is_dir() and not path.is_symlink():
            shutil.rmtree(path)
        path.unlink(missing_ok=True)
        path.parent.mkdir(parents=True, exist_ok=True)
        return path

    def _bytes(self) -> bytes:
        return self.random.randbytes(self.random.choice(self.SIZES))

    def do_write(self) -> None:
        path = self._file()
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_bytes(self._bytes())

    def do_write_within(self) -> None:
        with self._file().open("r+b") as file:
            file.seek(self.random.choice((0, 16_000, 60_000, 2_200_000)))
            file.write(self.random.choice((self._bytes(), bytes(20_000))))

    def do_write_under_the_old_mtime(self) -> None:
        before = (path := self._file()).stat()
        path.write_bytes(self.random.randbytes(min(before.st_size, 50_000)))
        os.utime(path, ns=(before.st_atime_ns, before.st_mtime_ns))

    def do_truncate(self) -> None:
        os.truncate(self._file(), self.random.choice((*self.SIZES, 1 << 20, 3_300_000)))

    def do_punch_hole(self) -> None:
        with self._file().open("r+b") as file:
            length = ctypes.c_int64(self.random.choice((4096, 40_000, 3 << 20)))
            LIBC.fallocate64(file.fileno(), 3, ctypes.c_int64(0), length)

    def do_rename(self) -> None:
        (old := self._file()).rename(self._free(self._file(), old))

    def do_rename_folder(self) -> None:
        (old := self._folder()).rename(self._free(self._folder(), old))

    def do_exchange(self) -> None:
        one, other = (self.random.choice((self._file, self._folder))() for _ in range(2))
        LIBC.renameat2(-100, bytes(one), -100, bytes(other), 2)

    def do_link(self) -> None:
        os.link(old := self._file(), self._free(self._file(), old), follow_symlinks=False)

    def do_link_folder(self) -> None:
        old = self._folder()
        new = self._free(self._folder(), old)
        for folder, folders, files in list(os.walk(old)):
            there = new / Path(folder).relative_to(old)
            there.mkdir()
            for name in files + [each for each in folders if Path(folder, each).is_symlink()]:
                os.link(Path(folder, name), there / name, follow_symlinks=False)

    def do_symlink(self) -> None:
        self._free(self._file()).symlink_to(self.random.choice(("p", "q", "s", "m", "none")))

    def do_remove(self) -> None:
        self._free(self.random.choice((self._file, self._folder))())

    def do_chmod(self) -> None:
        self._file().chmod(self.random.choice((0o700, 0o744, 0o770)))

    def do_chown(self) -> None:
        if not os.geteuid():
            os.lchown(self._file(), self.random.randrange(3), self.random.randrange(3))

    def do_attributes(self) -> None:
        path = self._file()
        keys = self.random.sample(("user.a", "user.b"), 2)
        try_attribute(path, keys[0], b"small")
        try_attribute(path, keys[1], self.random.randbytes(self.random.choice((3, 2_900))))

    def do_map(self) -> None:
        with self._file().open("r+b") as file:
            self.mappings.append(mmap.mmap(file.fileno(), 0))
        self.do_store_in_maps()

    def do_store_in_maps(self) -> None:
        for mapping in self.mappings:
            if mapping.size():  # else the file was cut, and a store would end this process
                mapping[0] ^= self.random.randrange(1, 256)

    def do_unmap(self) -> None:
        self.do_store_in_maps()
        self.end()


def _overlap(one: Path, other: Path) -> bool:
    one, other = (Path(os.path.realpath(each.parent), each.name) for each in (one, other))
    return one.is_relative_to(other) or other.is_relative_to(one)


def move_at_random(folder: Path, seed: int, *, maps: bool = True) -> list[str]:
    """Move a volume there and back, with snapshots between changes. Returns what was repaired.

    Errors: AssertionError if a move or a scrub leaves a difference, or something is kept aside."""
    random = Random(seed)
    names = ["db", "uploads"][: random.choice((1, 1, 2))]
    here, there = ([folder / host / name for name in names] for host in "12")
    program = Program(random, maps=maps)
    repairs = []
    due = []
    put = send.Channel.put

    def put_and_change(channel, message) -> None:
        put(channel, message)
        if due and isinstance(message, send.wire.Record) and channel._out == b"send":
            program.change(due.pop())

    with never_frozen(), mock.patch.object(send.Channel, "put", put_and_change):
        for term in (1, 2):
            prepare(here, term=term)
            program.tops = here
            program.change(30)
            with Connection(here, there, term=term) as connection:
                for _ in range(random.randint(1, 3)):
                    kind = random.choice(("quiet", "quiet", "busy", "scrub"))
                    due[:] = [1] * 12 * (kind == "busy")
                    time.sleep(0.005)  # stamps must be older than the file system's clock
                    report = connection.snapshot(verify=kind == "scrub")
                    due.clear()
                    assert not report.why_not
                    assert kind != "scrub" or not differences(tree(*here), tree(*there))
                    program.change(random.randint(1, 12))
                program.end()
                left = tree(*here)
                report = connection.finish()
            assert not report.why_not
            assert not differences(left, tree(*there))
            repairs += [report.repaired] * report.repairs
            here, there = there, here
    assert not list(folder.glob("*/.*.muster/aside-*"))
    return repairs


def main(folder: str, first: str, end: str, without: str = "") -> int:
    wrong = repaired = 0
    for seed in range(int(first), int(end)):
        with tempfile.TemporaryDirectory(dir=folder) as work:
            try:
                repairs = move_at_random(Path(work), seed, maps=not without)
            except AssertionError as error:
                wrong += 1
                print(f"seed {seed} is wrong in line {error.__traceback__.tb_next.tb_lineno}")
                continue
        if repairs:
            repaired += 1
            print(f"seed {seed} needed a repair: {repairs[0]}")
    print(f"{wrong} of {int(end) - int(first)} seeds are wrong, {repaired} needed a repair")
    return int(bool(wrong))


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
