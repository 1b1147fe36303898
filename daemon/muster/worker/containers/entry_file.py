"""The file in which the worker's notes about tags outlast a reboot."""

from __future__ import annotations

from pathlib import Path
from typing import Final, Generic, TypeVar

import msgspec
import trio

from muster.base.atomic_files import replacing
from muster.base.logs import Logger

ENTRIES_MAX: Final = 5_000
"""The worker does not learn that a program was removed, so the oldest entries make way."""

_T = TypeVar("_T")


class EntryFile(Generic[_T]):
    """A list in JSON, the oldest entry first. A failed write is logged, and stops no program."""

    def __init__(self, path: Path, kind: type[list[_T]], logger: Logger) -> None:
        self._path = path
        self._kind = kind
        self._logger = logger
        self._saving = trio.StrictFIFOLock()

    def read(self) -> list[_T]:
        """Empty if the file is missing or damaged. The tags then count as they are now. Blocks."""
        try:
            return msgspec.json.decode(self._path.read_bytes(), type=self._kind)
        except (OSError, msgspec.DecodeError):
            return []

    async def write(self, entries: list[_T]) -> None:
        """Replace all entries, even if the start that has changed them is cancelled."""
        data = msgspec.json.encode(entries[-ENTRIES_MAX:])
        with trio.CancelScope(shield=True):
            async with self._saving:
                try:
                    await trio.to_thread.run_sync(self._replace, data)
                except OSError as error:
                    self._logger.warning("tags.unwritten", why=str(error))

    def _replace(self, data: bytes) -> None:
        with replacing(self._path, temporary=self._path.with_suffix(".new"), sync=False) as file:
            file.write(data)
