"""The unlinked files that hold transient blobs.

New pages cost as much as the bytes that fill them. So a file that nobody reads any more serves the
next blob, whose bytes then go from the socket straight into its mapping.
"""

from __future__ import annotations

import contextlib
import functools
import math
import mmap
import os
import tempfile
import threading
import time
from collections.abc import Callable, Iterator
from typing import Final

from muster.base import large_files, linux
from muster.blobs.space import Space, write_all
from muster.blobs.writeback import FLUSH_AFTER_S, STEP_BYTES, flush_step, may_stay_dirty
from muster.client._blob_channel import PIECE_BYTES, Channel, NoSpace
from muster_protocol.limits import BLOB_MEMORY_BYTES_MAX, BLOB_SENDER_MEMORY_BYTES_MAX

Sender = str | None
"""The user, token or program that sends a blob, or None for the other hosts."""

SPARE_BYTES_MAX: Final = 512 * 1024**2
SPARE_S: Final = 1.0
"""How long an unused file waits for the next blob."""

REUSE_S: Final = FLUSH_AFTER_S / 2
"""An older file is not reused, because the kernel would soon write it out."""

UNMAP_DELAY_S: Final = 0.1
"""A reader's release can arrive just before it has unmapped the file."""


class ScratchFile:
    """One thread at a time writes it. Errors of all methods: OSError."""

    def __init__(self, descriptor: int, size: int) -> None:
        """It takes a copy of the descriptor."""
        self.descriptor = os.dup(descriptor)
        self.size = size
        self.created_at = time.monotonic()
        self.written = 0
        self.flushed = 0
        self._is_reused = False

    @functools.cached_property
    def _mapping(self) -> memoryview:
        return memoryview(mmap.mmap(self.descriptor, self.size))

    def reuse(self, size: int) -> None:
        """Prepare it for a blob that is no larger. Nothing of the old one will be left."""
        if size < self.size:
            os.ftruncate(self.descriptor, size)
        self.size = size
        self.written = 0
        self._is_reused = True

    def receive(self, channel: Channel, check: Callable[[], None] = lambda: None) -> None:
        """Fill it. `check` may raise an error to give up. After an OSError, the channel is at the
        end of the bytes. Errors: also ChannelBroken."""
        if self._is_reused:
            while self.written < self.size:
                check()
                end = min(self.written + STEP_BYTES, self.size)
                channel.receive_into(self._mapping[self.written : end])
                self.written = end
            return
        pieces = channel.receive_bytes(self.size)
        try:
            for piece in pieces:
                check()
                write_all(self.descriptor, piece)
                self.written += len(piece)
                if self.written % STEP_BYTES < PIECE_BYTES or self.written == self.size:
                    self._limit_dirty_pages()
        except OSError:
            for _ in pieces:
                pass
            raise

    def _limit_dirty_pages(self) -> None:
        if self.flushed:  # only the last step is dirty
            os.fdatasync(self.descriptor)
            self.flushed = self.written
        elif self.is_old(time.monotonic()) or not may_stay_dirty(self.size - self.written):
            self.flush(lambda: True)

    def is_old(self, now: float) -> bool:
        """Whether it is time to `flush` it."""
        return now >= self.created_at + FLUSH_AFTER_S

    def flush(self, is_wanted: Callable[[], bool]) -> None:
        """Write it to the disk in steps, for as long as it is wanted."""
        while self.flushed < self.written and is_wanted():
            flush_step(self.descriptor, self.flushed)
            self.flushed = min(self.flushed + STEP_BYTES, self.written)

    def send(self, channel: Channel) -> None:
        """Errors: ChannelBroken."""
        if self._is_reused:
            channel.send_bytes(self._mapping[: self.size])
        else:
            channel.send_file(self.descriptor, self.size)

    @contextlib.contextmanager
    def for_reader(self) -> Iterator[int]:
        """A read-only descriptor. While anybody has it or maps it, the file does not change."""
        descriptor = os.open(f"/proc/self/fd/{self.descriptor}", os.O_RDONLY)
        try:
            yield descriptor
        finally:
            os.close(descriptor)

    def close(self) -> None:
        """This raises no error."""
        vars(self).pop("_mapping", None)
        if self.flushed > large_files.STEP_BYTES:
            time.sleep(0 if large_files.is_unshared(self.descriptor) else UNMAP_DELAY_S)
            with contextlib.suppress(OSError):  # closing it frees the rest
                if large_files.is_unshared(self.descriptor):
                    os.ftruncate(self.descriptor, self.flushed)  # a sync would write the rest out
                    large_files.shrink(self.descriptor)
        os.close(self.descriptor)


class ScratchFiles:
    """Makes the files, and keeps the spare ones. Threads share it."""

    def __init__(self, space: Space) -> None:
        self._space = space
        self._lock = threading.Lock()
        self._spare: dict[ScratchFile, float] = {}
        """With the time at which each is closed."""
        self._memory_files: dict[ScratchFile, Sender] = {}
        """Those that the disk has refused."""

    def take(self, size: int, sender: Sender, *, leave: int) -> ScratchFile:
        """`leave`: as in `Space.reserve`. Errors: NoSpace, OSError."""
        with self._lock:
            for file in reversed(self._spare):
                if size <= file.size <= 2 * size and large_files.is_unshared(file.descriptor):
                    file.reuse(size)
                    del self._spare[file]
                    return file
        try:
            return self._on_disk(size, leave)
        except (NoSpace, OSError):
            self.close_spare(math.inf)
        try:
            return self._on_disk(size, leave)
        except (NoSpace, OSError):
            if (fallback := self._in_memory(size, sender)) is None:
                raise
            return fallback

    def _on_disk(self, size: int, leave: int) -> ScratchFile:
        with tempfile.TemporaryFile(dir=self._space.directory, buffering=0) as file:
            self._space.reserve(file.fileno(), size, leave=leave)
            return ScratchFile(file.fileno(), size)

    def _in_memory(self, size: int, sender: Sender) -> ScratchFile | None:
        """None if it would exceed a limit. Each sender has its own, because the arguments of a
        pool's calls stay until their results have arrived, and so must not take all the memory."""
        with self._lock:
            own = (file for file, other in self._memory_files.items() if other == sender)
            if size + sum(each.size for each in own) > BLOB_SENDER_MEMORY_BYTES_MAX:
                return None
            if size + sum(each.size for each in self._memory_files) > BLOB_MEMORY_BYTES_MAX:
                return None
            with os.fdopen(linux.memfd_create("blob"), "rb", buffering=0) as memory:
                os.fchmod(memory.fileno(), 0o600)  # or a reader could open it again for writing
                file = ScratchFile(memory.fileno(), size)
            self._memory_files[file] = sender
            return file

    def give_back(self, file: ScratchFile) -> None:
        """Its blob has ended."""
        now = time.monotonic()
        if file in self._memory_files:
            with self._lock:
                del self._memory_files[file]
        elif file.written == file.size and not file.flushed and now < file.created_at + REUSE_S:
            with self._lock:
                if file.size + sum(each.size for each in self._spare) <= SPARE_BYTES_MAX:
                    self._spare[file] = now + SPARE_S
                    return
        file.close()

    def close_spare(self, now: float) -> None:
        """Close the files that no blob has needed."""
        with self._lock:
            for file in [file for file, until in self._spare.items() if until <= now]:
                del self._spare[file]
                file.close()
