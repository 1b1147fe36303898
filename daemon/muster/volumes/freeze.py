"""Freeze a program while its volume is read, and never for longer than `PAUSE_MAX_S`.

A frozen control group of version 2 writes nothing more, whatever it was about to do. Without one,
all processes are stopped, again and again until no new one appears.

If the process that freezes a program died, the program would hang for ever. So before each freeze,
a watchdog process starts. It thaws the program when its parent dies, or when the time is over.
Both hold the lock, because a program with several replicas has several processes that freeze it.
Both also lock the directory of a `Source`: the worker starts no member of a group meanwhile.
"""

from __future__ import annotations

import contextlib
import fcntl
import glob
import os
import re
import signal
import subprocess
import time
from collections.abc import Callable, Collection, Iterator
from pathlib import Path
from typing import Final

from muster.base.process_tree import Source, parent_of, processes
from muster_protocol.errors import UsageError

PAUSE_MAX_S: Final = 2.0
"""Clients and health checks rarely wait for less."""

_WATCHDOG: Final = f"""
pids=$(timeout {PAUSE_MAX_S} cat)
if [ "$0" ]; then echo 0 >"$0"; else kill -CONT $pids; fi
"""


def thaw(source: Source) -> None:
    """Resume a program, if it is frozen. Before a SIGTERM, too: a frozen one never gets it."""
    with contextlib.suppress(FileNotFoundError):  # it has ended
        if group := _freeze_file(source):
            group.write_text("0")
            return
        for pid in processes(source):
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, signal.SIGCONT)


@contextlib.contextmanager
def frozen(source: Source, lock: Path) -> Iterator[float]:
    """No process of the program runs inside this block. Gives the time at which its pause began.

    Errors: UsageError if it does not freeze, or resumed before the end of the block.
    """
    with _locked(source, lock) as locks:
        group = _freeze_file(source)
        with subprocess.Popen(  # noqa: S603 (only the path of a control group)
            ["sh", "-c", _WATCHDOG, str(group or "")],  # noqa: S607 (each host has its own)
            stdin=subprocess.PIPE,
            stderr=subprocess.DEVNULL,  # some processes may have ended
            pass_fds=locks,
            start_new_session=True,  # no signal from a terminal ends it
            bufsize=0,
        ) as watchdog:
            assert watchdog.stdin is not None
            began = time.monotonic()
            try:
                if group:
                    group.write_text("1")
                while running := _running(source):
                    if time.monotonic() - began > PAUSE_MAX_S:
                        raise UsageError(f"the program does not freeze within {PAUSE_MAX_S:.0f} s")
                    if not group:
                        for pid in _topmost(running):
                            watchdog.stdin.write(b"%d " % pid)
                            with contextlib.suppress(ProcessLookupError):
                                os.kill(pid, signal.SIGSTOP)
                    time.sleep(0.0005)  # it takes a few ms, and each one counts
                had_processes = bool(processes(source))
                yield began
                # One that was thawed for its stop may have written, and ended.
                if _running(source) or (had_processes and not processes(source)):
                    raise UsageError("the program resumed while its volume was read")
            finally:
                thaw(source)


@contextlib.contextmanager
def _locked(source: Source, lock: Path) -> Iterator[list[int]]:
    """Take the locks of a freeze. Gives their descriptors."""
    with lock.open("w") as file, contextlib.ExitStack() as opened:
        locks = [file.fileno()]
        if isinstance(source, Path):
            with contextlib.suppress(FileNotFoundError):  # it has ended
                locks.append(os.open(source, os.O_RDONLY | os.O_CLOEXEC))
                opened.callback(os.close, locks[-1])
        for descriptor in locks:
            fcntl.flock(descriptor, fcntl.LOCK_EX)
        yield locks


def _freeze_file(source: Source) -> Path | None:
    """The file that freezes a control group, if it has one."""
    file = source / "cgroup.freeze" if isinstance(source, Path) else None
    return file if file and file.exists() else None


def _running(source: Source) -> set[int]:
    """Those of its processes that still have to stop."""
    if group := _freeze_file(source):
        is_frozen = "frozen 1" in group.with_name("cgroup.events").read_text()
        return set() if is_frozen else processes(source)
    pids = processes(source)
    # The last thing that one of them did may have been to start another one.
    return set(filter(_runs, pids)) or processes(source) - pids


def _topmost(running: set[int]) -> list[int]:
    """The processes whose parent has stopped. After `vfork`, a parent cannot stop until its child
    has called `exec`, so it would wait forever for a child that was stopped first."""
    return [pid for pid in running if parent_of(pid) not in running]


def _runs(pid: int) -> bool:
    """Whether one of its threads does. A stopped one may still have to finish a write."""
    for path in glob.iglob(f"/proc/{pid}/task/*/stat"):  # noqa: PTH207 (threads end meanwhile)
        with contextlib.suppress(OSError):
            if Path(path).read_bytes().rpartition(b")")[2].split()[0] not in b"TtZX":
                return True
    return False


def mapped(source: Source, *, only_writable: bool = True) -> set[int]:
    """The inodes of all files that the program maps shared and writable. What it stores there may
    leave the time stamps alone. A mapping may also be writable only during each store."""
    inodes = set[int]()
    pattern = rb"^\S+ .%b.s \S+ \S+ (\d+)" % (b"w" if only_writable else b".")
    for pid in processes(source):
        with contextlib.suppress(FileNotFoundError, ProcessLookupError):
            maps = Path(f"/proc/{pid}/maps").read_bytes()
            inodes.update(map(int, re.findall(pattern, maps, re.MULTILINE)))
    return inodes


def outside_writer(source: Source, list_files: Callable[[], Collection[tuple[int, int]]]) -> str:
    """The command of a process outside of the program that has one of its files open for writing.

    `list_files` returns the device and inode of each, because containers have other paths. "":
    there is no such process.
    """
    files = list_files()
    own = {os.getpid(), *processes(source)}
    for path in glob.iglob("/proc/[0-9]*/fdinfo/*"):  # noqa: PTH207 (processes end meanwhile)
        info = Path(path)
        process = info.parents[1]
        if int(process.name) in own or (written := _written_file(info)) not in files:
            continue
        # Both lists are old. The program may have started this process since, or deleted a file
        # whose inode now belongs to another one. Listing the files is slow, so it comes last.
        own |= processes(source)
        if int(process.name) in own:
            continue
        files = list_files()
        with contextlib.suppress(OSError):
            if written in files and written == _written_file(info):
                return (process / "comm").read_text().strip()
    return ""


def _written_file(info: Path) -> tuple[int, int] | None:
    """The device and inode behind /proc/PID/fdinfo/N; None if it is read-only, or closed."""
    with contextlib.suppress(OSError):
        if int(info.read_text().split()[3], 8) & os.O_ACCMODE:
            status = (info.parents[1] / "fd" / info.name).stat()
            return status.st_dev, status.st_ino
    return None
