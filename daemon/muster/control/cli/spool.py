"""Lets a command go on reading a stream while its own reader pauses, as `less` does.

Daemons close a connection on which nothing is read for some seconds. So the output waits in memory,
and then in a temporary file, from which a thread passes it on.
"""

from __future__ import annotations

import io
import os
import select
import tempfile
import threading
from typing import TYPE_CHECKING, Final

from muster_protocol.errors import LocalError

if TYPE_CHECKING:
    from _typeshed import ReadableBuffer

MEMORY_BYTES_MAX: Final = 16 * 2**20
CHUNK_BYTES: Final = 2**20

SPOOL_BYTES_MAX: Final = 2**30
"""Beyond this, writes wait. A reader that somebody has forgotten must not fill the disk."""


class Spool(io.RawIOBase):
    """A file whose writes do not wait for this pipe, socket or terminal, and raise its errors."""

    def __init__(self, pipe: int) -> None:
        self._pipe = pipe
        self._is_terminal = os.isatty(pipe)
        """A writable terminal may still take less than `PIPE_BUF`."""
        self._file = tempfile.SpooledTemporaryFile(MEMORY_BYTES_MAX)  # noqa: SIM115 (see `close`)
        self._written = 0
        self._passed = 0
        self._error: OSError | None = None
        self._changed = threading.Condition()
        threading.Thread(target=self._pass_on, daemon=True).start()

    def writable(self) -> bool:
        return True

    def write(self, data: ReadableBuffer, /) -> int:
        with self._changed:
            self._changed.wait_for(lambda: self._error or self._written < SPOOL_BYTES_MAX)
            if self._error is not None:
                raise self._error
            if (
                not (self._written or self._is_terminal)
                and select.select([], [self._pipe], [], 0)[1]
            ):
                return os.write(self._pipe, memoryview(data)[: select.PIPE_BUF])  # it never waits
            try:
                self._file.seek(self._written)
                count = self._file.write(data)
                self._file.flush()
            except OSError as error:
                reason = f"the output's reader is slow, and TMPDIR takes no more: {error.strerror}"
                raise LocalError(reason) from error
            self._written += count
            self._changed.notify_all()
        return count

    def drain(self) -> None:
        """Wait until the pipe has all output. Errors: OSError, such as BrokenPipeError."""
        with self._changed:
            self._changed.wait_for(lambda: self._error or not self._written)
            if self._error is not None:
                raise self._error

    def close(self) -> None:
        with self._changed:
            super().close()
            self._changed.notify_all()
            self._file.close()

    def _pass_on(self) -> None:
        try:
            while chunk := self._next_chunk():
                self._passed += os.write(self._pipe, chunk)
        except OSError as error:
            with self._changed:
                self._error = error
                self._changed.notify_all()

    def _next_chunk(self) -> bytes:
        """Empty once it is closed."""
        with self._changed:
            if self._passed == self._written and not self.closed:
                self._passed = self._written = 0
                self._file.truncate(0)
                self._changed.notify_all()
            self._changed.wait_for(lambda: self._written or self.closed)
            if self.closed:
                return b""
            self._file.seek(self._passed)
            return self._file.read(min(CHUNK_BYTES, self._written - self._passed))
