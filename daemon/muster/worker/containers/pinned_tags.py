"""Remembers which image a tag named on this host when a program was pinned to its digest.

`muster restart` takes an image that somebody has pulled by hand since then. A tag that merely
differs from the digest is no such sign: it may be stale, or name a version that was rolled back.
"""

from __future__ import annotations

from pathlib import Path

import msgspec

from muster.base.logs import Logger
from muster.worker.containers.entry_file import EntryFile
from muster_protocol.programs.images import ImageLookup


class _Entry(msgspec.Struct, array_like=True):
    program: str
    image: str
    digest: str
    tagged: str
    """The id of the image under the tag; "" if there was none."""


class PinnedTags:
    """The entries, and the file in which they outlast a reboot."""

    def __init__(self, path: Path, logger: Logger) -> None:
        self._file = EntryFile(path, list[_Entry], logger)
        self._entries = {(each.program, each.image): each for each in self._file.read()}

    async def has_moved(self, lookup: ImageLookup, tagged: str) -> bool:
        """Whether the tag names another image than at the first lookup with this digest."""
        key = lookup.program, lookup.image
        entry = self._entries.get(key)
        if entry is not None and entry.digest == lookup.digest:
            return tagged not in ("", entry.tagged)
        if lookup.digest or (entry is not None and lookup.source != "pull"):
            self._entries.pop(key, None)
            if lookup.digest:
                self._entries[key] = _Entry(*key, lookup.digest, tagged)
            await self._save()
        return False

    async def created(self, image: str, tagged: str) -> None:
        """The worker itself has pulled a missing tag, which is no news for other programs."""
        for entry in self._entries.values():
            if entry.image == image:
                entry.tagged = tagged
        await self._save()

    async def _save(self) -> None:
        await self._file.write(list(self._entries.values()))
