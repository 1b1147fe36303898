"""The process that runs the functions of a pool. It starts in the project's directory.

It reads chunks from a socket, and writes the end of each call at once. So if it dies, its parent
knows in which call. Each frame follows its length. The last one for a chunk has its seconds, or the
reason why a blob is lost. Large values go straight to the blob server, and the parent holds them.
"""

from __future__ import annotations

import gc
import os
import select
import signal
import socket
import sys
import threading
import time
import weakref
from collections.abc import Callable
from pathlib import Path
from typing import Any, Final, TypeVar

import msgspec

from muster.agents.process.telemetry import set_up_from_environment
from muster.base import libc
from muster.client import _spans
from muster.client._blobs import Blobs
from muster.client.batches.pickling import BlobLost, run_chunk
from muster.client.batches.project import SOURCE_FOLDER
from muster.client.batches.transfers import Retries, is_lost
from muster.client.errors import Forbidden, Unreachable
from muster.client.target import Target
from muster_protocol.agents.batches import Chunk, check_owner
from muster_protocol.base.wire.framing import encode
from muster_protocol.blobs.layout import Buffer
from muster_protocol.blobs.messages import BlobRef
from muster_protocol.control.connection import UNAUTHENTICATED
from muster_protocol.errors import MusterError
from muster_protocol.programs.pools import NAME_VARIABLE, queue_name

T = TypeVar("T")

LENGTH_BYTES: Final = 4

NICENESS: Final = 5
"""A pool fills all cores, and its leases must still be renewed in time."""

MAPPINGS_MAX: Final = 128
"""Each takes a descriptor. If the functions keep so many inputs, further small ones are copied."""

IDLE_AFTER_S: Final = 1.0
GARBAGE_BYTES_MAX: Final = 256 * 1024 * 1024
"""A garbage collection may take 0.1 s. So a busy process waits until it can free this much."""

EXIT_TIMEOUT_S: Final = 5
"""Enough for `atexit` handlers. A thread that a call has left behind may never end."""

_EXECUTOR_THREADS: Final = ("muster-executor", "muster-map")
"""The names of the threads that run while an executor has open calls."""


class BlobRequest(msgspec.Struct, frozen=True):
    """Asks the parent to hold this blob, if any. It replies with the path and the token for the
    blob server, which change with each start of the daemon, or with None."""

    ref: BlobRef | None = None
    is_input: bool = False


def framed(value: object) -> bytes:
    """A value as it goes over the socket."""
    data = encode(value)
    return len(data).to_bytes(LENGTH_BYTES) + data


class _Parent:
    """The connection to the pool's agent, and the `BlobStore` of the calls."""

    def __init__(self, connection: socket.socket) -> None:
        self._connection = connection
        self._incoming = connection.makefile("rb")
        self._poll = select.poll()
        self._poll.register(connection, select.POLLIN)
        self._owner = queue_name(os.environ[NAME_VARIABLE])
        self._blobs = Blobs()
        self._retries = Retries()
        self._mappings = weakref.WeakKeyDictionary[object, BlobRef]()
        self.held = set[BlobRef]()
        """The inputs that the parent holds for this chunk."""

    def send(self, value: object) -> None:
        self._connection.sendall(framed(value))

    def receive(self, kind: Any) -> Any:
        """None if the parent has closed the socket."""
        length = int.from_bytes(self._incoming.read(LENGTH_BYTES))
        return msgspec.msgpack.decode(self._incoming.read(length), type=kind) if length else None

    def read(self, ref: BlobRef) -> Buffer:
        check_owner(ref, self._owner)
        map_small = len(self._mappings) < MAPPINGS_MAX
        view = self._transfer(lambda: self._blobs.get(ref, map_small=map_small), ref.size, ref)
        if not isinstance(view.obj, bytearray):
            self._mappings[view.obj] = ref
        return view

    def collect_garbage(self) -> None:
        """An input in a reference cycle would keep its file for as long as this process idles."""
        if self._mappings:
            size = sum(ref.size for ref in dict.fromkeys(self._mappings.values()))
            is_due = size > GARBAGE_BYTES_MAX or len(self._mappings) >= MAPPINGS_MAX
            if is_due or not self._poll.poll(1000 * IDLE_AFTER_S):
                gc.collect()

    def write(self, content: Buffer) -> BlobRef:
        hold = self._transfer(lambda: self._blobs.put(self._owner, [content]), len(content))
        self._ask(BlobRequest(hold.ref))
        hold.release()
        return hold.ref

    def _ask(self, request: BlobRequest) -> None:
        self.send(request)
        access = self.receive(tuple[str, str] | None)
        self._blobs.target = Target(*access) if access else None

    def _transfer(self, request: Callable[[], T], size: int, ref: BlobRef | None = None) -> T:
        def attempt() -> T:
            if ref in self.held:
                self.held.remove(ref)  # so that a retry asks
            else:
                self._ask(BlobRequest(ref, is_input=True))
            try:
                result = request()
            except Forbidden as error:
                if error.details.get(UNAUTHENTICATED):  # the parent has no new token yet
                    raise Unreachable("the daemon has restarted") from error
                raise
            if ref is not None:
                self.held.add(ref)
            return result

        try:
            return self._retries.run(attempt, size)
        except MusterError as error:
            if is_lost(error):
                raise BlobLost(str(error)) from error
            raise


def main() -> None:
    """Run chunks until the parent closes the socket, whose descriptor is the argument."""
    os.nice(NICENESS)
    os.setpgid(0, 0)  # a call that kills its process group must spare the subreaper
    libc.prctl(libc.PR_SET_PDEATHSIG, signal.SIGKILL)  # without it, nobody could kill this process
    project = Path.cwd()
    sys.path[:0] = [str(project), str(project / SOURCE_FOLDER)]
    node = os.environ["MUSTER_NODE"]
    pool = os.environ[NAME_VARIABLE]
    set_up_from_environment()
    with socket.socket(fileno=int(sys.argv.pop())) as connection:
        connection.set_inheritable(False)
        parent = _Parent(connection)
        while chunk := parent.receive(Chunk):
            began_at = time.monotonic()
            parent.held.clear()
            try:
                for returned in run_chunk(chunk, node, parent, pool):
                    parent.send(returned)
                    os.chdir(project)  # the next call may be another client's
            except BlobLost as lost:
                os.chdir(project)
                parent.send(f"on {node}: {lost}")
            else:
                parent.send(time.monotonic() - began_at)
            parent.collect_garbage()
        _spans.flush()  # the parent kills this process once the socket is closed
        connection.shutdown(socket.SHUT_WR)
    signal.signal(signal.SIGALRM, signal.SIG_DFL)
    threading.Thread(target=_limit_exit, daemon=True).start()


def _limit_exit() -> None:
    """Python waits for all threads at its exit. Only those of open futures may take any time."""
    while running := [each for each in threading.enumerate() if _serves_futures(each)]:
        running[0].join()
    signal.alarm(EXIT_TIMEOUT_S)


def _serves_futures(thread: threading.Thread) -> bool:
    return thread.name in _EXECUTOR_THREADS and thread.is_alive()
