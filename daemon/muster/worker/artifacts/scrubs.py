"""Verifies the unpacked blobs of this host each week, and when the daemon asks for it."""

from __future__ import annotations

import contextlib
from collections.abc import Awaitable, Callable, Iterator
from pathlib import Path
from typing import Final

import msgspec
import trio

from muster.base.logs import Logger
from muster.base.world import Clock
from muster.runtime.lines import Frames
from muster.worker.artifacts.orders import Exit
from muster.worker.host import blob_files
from muster.worker.host.blob_files import BlobDirectory
from muster_protocol.base.wire.framing import encode
from muster_protocol.blobs.durable.copies import SCRUB_INTERVAL_S
from muster_protocol.blobs.durable.records import ALL_OWNERS
from muster_protocol.worker.messages import VERIFY_FILES, FilesVerified

POLL_INTERVAL_S: Final = 600.0
"""How often to look for directories that are due. One whose check has failed stays due."""


class _Reader(msgspec.Struct, eq=False):
    directory: BlobDirectory
    note: Callable[[str], object]
    is_exposed: bool = False


class Scrubs:
    """Checks one directory at a time, because programs use the same disk."""

    def __init__(
        self,
        root: Path,
        verify: Callable[[BlobDirectory], Awaitable[tuple[int, str]]],
        *,
        clock: Clock,
        logger: Logger,
    ) -> None:
        """`verify` runs the child, and returns its exit code and its last line."""
        self.damaged: dict[BlobDirectory, str] = {}
        """Why each directory with damaged files is not repaired yet."""
        self._root = root
        self._verify = verify
        self._clock = clock
        self._logger = logger
        self._checking = trio.Lock()
        self._readers: list[_Reader] = []

    @contextlib.contextmanager
    def reading(self, directory: BlobDirectory, note: Callable[[str], object]) -> Iterator[None]:
        """An instance runs with these files during the block. `note` writes to its log."""
        reader = _Reader(directory, note)
        self._readers.append(reader)
        try:
            yield
        finally:
            self._readers.remove(reader)

    async def run(self) -> None:
        """Check the directories that are due, until cancelled."""
        while True:
            await self._clock.sleep(POLL_INTERVAL_S)
            for directory in await trio.to_thread.run_sync(blob_files.listed, self._root):
                with contextlib.suppress(OSError):  # it was deleted meanwhile
                    verified = await trio.to_thread.run_sync(directory.verified_wall)
                    if abs(self._clock.wall() - verified) >= SCRUB_INTERVAL_S:
                        await self._is_sound(directory)

    async def serve(self, frames: Frames) -> None:
        """Take a connection with the purpose "files". Errors: RemoteError."""
        if (payload := await frames.receive()) is None:
            return
        owner = VERIFY_FILES.decode(payload).owner
        failed = () if owner is None else await self._check_all(owner)
        damaged = sorted({directory.owner for directory in self.damaged})
        exposed = sorted({each.directory.owner for each in self._readers if each.is_exposed})
        await frames.send(encode(FilesVerified(tuple(failed), tuple(damaged), tuple(exposed))))

    async def _check_all(self, owner: str) -> list[tuple[str, str]]:
        return [
            (directory.owner, directory.digest)
            for directory in await trio.to_thread.run_sync(blob_files.listed, self._root)
            if owner in (ALL_OWNERS, directory.owner) and not await self._is_sound(directory)
        ]

    async def _is_sound(self, directory: BlobDirectory) -> bool:
        async with self._checking:
            code, line = await self._verify(directory)
        if code in (Exit.OK, Exit.REPAIRED):
            self.damaged.pop(directory, None)
        elif code == Exit.DAMAGED:
            self.damaged[directory] = line
        for reader in self._readers if code in (Exit.REPAIRED, Exit.DAMAGED) else ():
            if reader.directory == directory:
                reader.is_exposed = True
                reader.note(f"{line}; if it has read that: muster restart {directory.owner}")
        if code:
            path = str(directory.path)
            self._logger.error("files.check-failed", name=directory.owner, path=path, why=line)
        return not code
