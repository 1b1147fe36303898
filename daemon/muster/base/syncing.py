"""A thread that syncs files, and needs no interpreter for the syncs of the journal.

A thread in Python takes the interpreter's lock before and after each system call: five times for
one append with its sync. Each time it waits for the event loop, or the loop waits for it. So this
thread stays in a function in C (`syncing.c`), which appends and syncs. It returns to Python only
for other work, such as a new file, and for errors.

Without a C compiler, pip installs muster without that function. The same thread then does all work
in Python, and `muster info` says so.

Rejected: io_uring, which was a little faster. Containers often forbid it, and strace does not see
its syncs, so `make test-durability` could not check them.
"""

from __future__ import annotations

import ctypes
import os
import threading
from collections.abc import Callable
from pathlib import Path
from typing import Any, Final, Protocol

import trio

from muster.base.files import DiskAppendFile, SyncedAppend, storage_error
from muster_protocol.errors import LocalError

VARIABLE: Final = "MUSTER_SYNC"
"""With the value "python", the daemon does not use the function in C."""

LIBRARY: Final = Path(__file__).with_name("syncing-c.abi3.so")


class Syncer(Protocol):
    """Does blocking work outside the event loop, one at a time. Unlike with `Offload`, no task has
    to run before the work begins, which saves a turn of the loop in each write."""

    method: str
    """How it syncs, for operators."""

    def begin(self, work: Callable[[], Any], *, kind: str) -> None:
        """Begin `work`. `wait` must have returned for the previous one. `kind`: see `Offload`."""

    async def wait(self) -> Any:
        """Return the result of the work, or raise its exception. This may be called before `begin`.
        If it is cancelled, the work goes on: call `finish`."""

    async def finish(self) -> Any:
        """Wait for the work. This cannot be cancelled, and returns at once if no work has begun.
        After it, no thread touches the files of the work."""


class _Job(ctypes.Structure):
    """Mirrors `struct job` in syncing.c. It keeps the bytes alive to which it points."""

    _fields_ = (
        ("fd", ctypes.c_int),
        ("path", ctypes.c_char_p),
        ("data", ctypes.c_char_p),
        ("size", ctypes.c_size_t),
    )


def _load() -> tuple[Any, str]:
    """The function in C, or None, and `Syncer.method`."""
    wanted = os.environ.get(VARIABLE) or "c"
    if wanted == "python":
        return None, f"in Python, as {VARIABLE} says"
    if not LIBRARY.exists():
        return None, "in Python, which is slower: the library in C was not built"
    try:
        serve = ctypes.CDLL(str(LIBRARY), use_errno=True).serve  # a call frees the interpreter
    except (OSError, AttributeError) as error:
        return None, f"in Python, which is slower: {error}"
    serve.restype = ctypes.c_char_p
    return serve, "in C" if wanted == "c" else f"in C: {VARIABLE} is neither 'python' nor 'c'"


class SyncThread:
    """The real `Syncer`. trio's threads would be slower: trio renames them for each job, they take
    the interpreter from the event loop more often, and their result arrives two turns later."""

    def __init__(self, name: str) -> None:
        """Start the thread, which lives as long as the process. Errors: OSError, LocalError if the
        host has no free descriptor or thread."""
        self._serve_in_c, self.method = _load()
        self._job = _Job()
        self._work: Callable[[], Any] | None = None
        self._result: Any = None
        self._error: BaseException | None = None
        self._begun = -1
        self._ended = -1
        try:
            self._begun = os.eventfd(0, os.EFD_CLOEXEC)
            self._ended = os.eventfd(0, os.EFD_CLOEXEC | os.EFD_NONBLOCK)
            # A daemon thread does not keep the process alive when nobody waits for it any more.
            threading.Thread(target=self._serve, name=name, daemon=True).start()
        except (OSError, RuntimeError) as error:
            for fd in (self._begun, self._ended):
                if fd >= 0:
                    os.close(fd)
            if isinstance(error, OSError):
                raise
            raise LocalError("this host allows no more threads (TasksMax, pids.max)") from error

    def begin(self, work: Callable[[], Any], *, kind: str) -> None:
        assert self._work is None, f"{kind}: other work is under way"
        self._work = work
        job = self._job
        if isinstance(work, SyncedAppend) and isinstance(file := work.file, DiskAppendFile):
            job.fd = file.fd
            job.path = file.path
            job.data = work.data
            job.size = len(work.data)
        else:
            job.fd = -1
        os.eventfd_write(self._begun, 1)

    async def wait(self) -> Any:
        await trio.lowlevel.wait_readable(self._ended)
        os.eventfd_read(self._ended)
        result = self._result
        error = self._error
        self._work = None
        self._result = None
        self._error = None
        self._job.data = b""  # frees the data; None would not
        if error is not None:
            raise error
        return result

    async def finish(self) -> Any:
        with trio.CancelScope(shield=True):
            return None if self._work is None else await self.wait()

    def _serve(self) -> None:
        while True:
            try:
                self._result = self._next_in_python()
            except BaseException as error:  # noqa: BLE001 (`wait` raises it)
                self._error = error
            os.eventfd_write(self._ended, 1)

    def _next_in_python(self) -> Any:
        """Wait for the next work that needs the interpreter, and do it."""
        if self._serve_in_c is None:
            os.eventfd_read(self._begun)
        elif action := self._serve_in_c(self._begun, self._ended, ctypes.byref(self._job)):
            assert isinstance(self._work, SyncedAppend), "the function in C does nothing else"
            path = os.fsdecode(self._job.path)
            self._work.fail(storage_error(action.decode(), path, ctypes.get_errno()))
        assert self._work is not None
        return self._work()
