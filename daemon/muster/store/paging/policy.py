"""The bounds of a voter's memory and disk space for agents' data."""

from __future__ import annotations

from typing import Final

import msgspec

MIB: Final = 1024 * 1024

LARGE_BYTES: Final = 64 * MIB
"""With less data of agents, a disk that is not full has enough space for it."""

SNAPSHOT_GAIN: Final = 4
"""A snapshot that is taken to free pages must free so many times its own size."""


class PagingPolicy(msgspec.Struct, frozen=True):
    """Only tests and simulations use other values."""

    open_bytes: int = 24 * MIB
    """The decoded pages. A snapshot seals the changed ones at once, which takes up to 50 ms."""

    cached_bytes: int = 16 * MIB
    """The sealed pages that stay in memory, beside the kernel's own cache."""

    write_bytes: int = 4 * MIB
    """One transaction. The journal's syncs may wait behind it on the same disk."""

    unwritten_bytes: int = 32 * MIB
    """With more pages unwritten, a leader holds saves back. With twice as many, any voter
    stops applying the log."""

    obsolete_bytes: int = 64 * MIB
    """When so many pages have been replaced, a snapshot is due. Only then can they be deleted. This
    also bounds what a start has to apply again."""

    scrub_interval_s: float = 86_400.0
    """How often all pages are verified."""

    def is_snapshot_due(self, *, obsolete: int, live: int, snapshot_bytes: int) -> bool:
        """Whether a snapshot would free enough space to be worth its own size."""
        wanted = min(self.obsolete_bytes, max(self.write_bytes, 4 * live))
        return obsolete > max(wanted, SNAPSHOT_GAIN * snapshot_bytes)


PAGING: Final = PagingPolicy()
