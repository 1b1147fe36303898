"""Tags all processes of an instance, to find those that have left its control group.

systemd moves a process to another group when it opens a login session, as `su -` does. Such a
process would outlive its instance, and then run beside the next one. So each instance has a time
namespace of its own, with the clocks of the host. What a process starts inherits it, whatever its
user, group or session. It also outlives the worker: `leftovers` then finds the processes.

Processes that another service starts for a program have no tag, such as those of Docker. Rejected:
PID namespaces, because programs would see another /proc; variables, which `su -` removes; and audit
sessions, which a new login replaces.
"""

from __future__ import annotations

import os
import subprocess
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any, Final, TypeVar

from muster.base import libc
from muster.base.world import Clock
from muster.worker.leftovers import processes_by_tag

SCAN_BACKOFF_FACTOR: Final = 10
"""After a scan of all processes, this many times as long passes before the next one, so that a
thousand instances may end together."""

_CLONE_NEWTIME: Final = 0x80
_T = TypeVar("_T")


class ProcessTags:
    """Scans all processes of this host, for all instances together."""

    def __init__(self, directory: Path, clock: Clock) -> None:
        """`directory`: for a file with the tag of each instance. Errors: OSError."""
        directory.mkdir(exist_ok=True)
        self._directory = directory
        self._clock = clock
        self._pids: dict[str, list[int]] = {}
        self._scanned_at = 0.0
        self._next_scan_at = 0.0
        self.are_possible = _are_possible()
        """Only root can tag processes, on a kernel that allows it."""

    def new(self, name: str) -> ProcessTag:
        """A tag for the processes of one instance."""
        return ProcessTag(self, self._directory / name)

    def find(self, tag: str) -> Sequence[int]:
        """The processes with this tag, as they were a moment ago."""
        if self._clock.now() >= self._next_scan_at:
            self._scan()
        return self._pids.get(tag, ())

    async def find_now(self, tag: str) -> Sequence[int]:
        """The processes with this tag, as they are now."""
        requested_at = self._clock.now()
        while self._scanned_at < requested_at:
            await self._clock.sleep(max(0.0, self._next_scan_at - self._clock.now()))
            self.find(tag)
        return self.find(tag)

    def _scan(self) -> None:
        self._scanned_at = self._clock.now()
        self._pids = processes_by_tag()
        now = self._clock.now()
        self._next_scan_at = now + SCAN_BACKOFF_FACTOR * (now - self._scanned_at)


class ProcessTag:
    """The tag of one instance."""

    def __init__(self, tags: ProcessTags, file: Path) -> None:
        self._tags = tags
        self._file = file
        self._text = ""
        self._namespace: int | None = None
        """Held open, or the kernel would give its number to the next one."""

    def start(self, start: Callable[[], subprocess.Popen[bytes]]) -> subprocess.Popen[bytes]:
        """Start a process with this tag. It must have a `preexec_fn`: the kernel gives no tag to
        one that shares our memory until it runs its command (vfork). Errors: OSError."""
        return _in_thread(self._new, start) if self._tags.are_possible else start()

    def _new(self, start: Callable[[], subprocess.Popen[bytes]]) -> subprocess.Popen[bytes]:
        libc.unshare(_CLONE_NEWTIME)
        self._namespace = os.open("/proc/thread-self/ns/time_for_children", os.O_RDONLY)
        self._text = f"time:[{os.fstat(self._namespace).st_ino}]"
        self._file.write_text(self._text)
        return start()

    def find(self) -> Sequence[int]:
        """The processes with this tag, as they were a moment ago."""
        return self._tags.find(self._text)

    async def find_now(self) -> Sequence[int]:
        """The processes with this tag, as they are now."""
        return await self._tags.find_now(self._text)

    def close(self) -> None:
        """Forget the tag, when no process has it."""
        if self._namespace is not None:
            os.close(self._namespace)
        self._file.unlink(missing_ok=True)


def _are_possible() -> bool:
    try:
        _in_thread(libc.unshare, _CLONE_NEWTIME)
    except OSError:
        return False
    return True


def _in_thread(work: Callable[..., _T], *arguments: Any) -> _T:
    """Call `work` in a thread of its own: each thread has a namespace for the processes that it
    starts, and cannot go back to the one before."""
    with ThreadPoolExecutor(1) as pool:
        return pool.submit(work, *arguments).result()
