"""The messages of the btrfs engine, over the same `Channel` as those of the default engine.

The receiver replies with `Holdings` to the `Offer`, and to each of these:

    Stream, Chunk …, StreamEnd   one snapshot. It is synced and recorded before the reply. The
                                 chunks of an increment are followed by its `Changes`
    Commit                       a recorded snapshot becomes the replica
    Verify                       begin to read a snapshot
    Compare                      send the listing of that snapshot, in `Chunk`s
    Verdict                      the result of the comparison

It may send `Heartbeat` or `Refused` at any time.
"""

from __future__ import annotations

from typing import Final

import msgspec

from muster.volumes.btrfs.catalog import Pin, Snapshot
from muster.volumes.btrfs.changes import Change
from muster.volumes.btrfs.owners import Owners
from muster.volumes.channel import Refused
from muster_protocol.base.wire.framing import Decoder
from muster_protocol.programs.records import DataRules, VolumeVersion

CHUNK_BYTES: Final = 256 * 1024


class _Message(msgspec.Struct, frozen=True, array_like=True, tag=str.lower):
    pass


class Stream(_Message, frozen=True):
    """`parent`: a uuid; "" for a full copy. `may_discard`: the receiver's replica is damaged, or
    another host has a newer one, so it may be deleted if a full copy does not fit beside it."""

    snapshot: Snapshot
    parent: str
    rules: DataRules
    owners: Owners
    size_bytes: int
    may_discard: bool
    is_awaited: bool


class Chunk(_Message, frozen=True):
    """The next bytes of a stream, or whole lines of a listing."""

    data: bytes


class Changes(_Message, frozen=True):
    """Some of what the receiver has to find in the new snapshot."""

    changes: list[Change]


class StreamEnd(_Message, frozen=True):
    """`is_complete`: `btrfs send` has succeeded."""

    is_complete: bool


class Commit(_Message, frozen=True):
    """`sender`: its `Catalog.host`. `retained`: the uuids of its hourly snapshots."""

    head: str
    mark: VolumeVersion
    wall: float
    rules: DataRules
    owners: Owners
    sender: str
    pins: dict[str, Pin]
    retained: frozenset[str]
    retained_wall: float
    edits: int
    is_original: bool
    occasions: dict[str, dict[str, float]] = {}
    """Those of its snapshots, by uuid."""
    task_digest: str = ""


class Verify(_Message, frozen=True):
    """`bytes_per_s`: 0 means no limit."""

    uuid: str
    bytes_per_s: float


class Compare(_Message, frozen=True):
    """This follows once `Holdings.has_read`."""


class Verdict(_Message, frozen=True):
    """`is_equal`: None if the sender could not read its snapshot. `owners`: of all its files."""

    is_equal: bool | None
    owners: Owners


class Heartbeat(_Message, frozen=True):
    """The receiver is at work."""


class Holdings(_Message, frozen=True):
    """The receiver's snapshots. `failure`: why the stream or the listing is incomplete."""

    host: str
    uuids: set[str]
    mark: VolumeVersion
    wall: float
    verified: float
    has_read: bool
    warning: str
    failure: str


Request = Stream | Chunk | Changes | StreamEnd | Commit | Verify | Compare | Verdict
Reply = Holdings | Chunk | Heartbeat | Refused

REQUESTS: Final[Decoder[Request]] = Decoder(Request)
REPLIES: Final[Decoder[Reply]] = Decoder(Reply)
