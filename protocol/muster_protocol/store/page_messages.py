"""The requests on a stream of purpose `pages`. Each gets one reply."""

from __future__ import annotations

from typing import Annotated, Final

import msgspec

from muster_protocol.base.wire.framing import Decoder
from muster_protocol.base.wire.raft import Manifest
from muster_protocol.store.pages import PageName, Span
from muster_protocol.types import UInt

REQUEST_PAGES_MAX: Final = 256
REQUEST_BYTES_MAX: Final = 2 * 1024 * 1024
"""The size of the pages in one reply: half a frame."""


class PagesWanted(msgspec.Struct, frozen=True, array_like=True, tag=1):
    """The reply has those of these pages that the voter can read. A page that is damaged in its
    present state, too, has no bytes."""

    names: Annotated[list[PageName], msgspec.Meta(max_length=REQUEST_PAGES_MAX)]


class FreshSnapshotWanted(msgspec.Struct, frozen=True, array_like=True, tag=2):
    """The reply is the manifest of a snapshot that covers `index`, or None if there is none."""

    index: UInt


class DiskStateWanted(msgspec.Struct, frozen=True, array_like=True, tag=3):
    """The reply is a `DiskState`. A member without a seat answers, too."""


class LostSpansWanted(msgspec.Struct, frozen=True, array_like=True, tag=4):
    """The reply has the spans of this voter's damaged pages of which no other voter has a copy."""


class DamageWanted(msgspec.Struct, frozen=True, array_like=True, tag=5):
    """This voter verifies its own pages with these keys. The reply has the spans of its damage."""

    spans: list[Span]


class DiskState(msgspec.Struct, frozen=True, array_like=True):
    """`is_unmigrated`: this replica keeps the agents' data in memory, for lack of space.
    `has_pages`: it has begun to write pages."""

    free_bytes: UInt
    is_unmigrated: bool = False
    has_pages: bool = False


PageRequest = PagesWanted | FreshSnapshotWanted | DiskStateWanted | LostSpansWanted | DamageWanted

PAGE_REQUESTS: Final[Decoder[PageRequest]] = Decoder(PageRequest)
SENT_PAGES: Final[Decoder[dict[PageName, bytes]]] = Decoder(dict[PageName, bytes])
FRESH_SNAPSHOTS: Final[Decoder[Manifest | None]] = Decoder(Manifest | None)
LOST_SPANS: Final[Decoder[list[Span]]] = Decoder(list[Span])
DISK_STATES: Final[Decoder[DiskState]] = Decoder(DiskState)
