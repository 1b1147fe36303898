"""The messages that carry a volume as a tar archive, between a command and any host.

    command ── control socket ── its daemon ── the host's daemon ── a child of that host's worker

The daemons pass the frames on. After an `ArchiveWanted`, the host answers:

    export   `Began`, a `Piece` for each part of the archive, `Finished`
    import   `Began`. It then gets each `Piece` and `Finished`, and answers `Finished`
    probe    `Capacity`

For the retained snapshots of a btrfs volume, it answers:

    snapshots   `Retained`
    retain      `Retained`, with only the new snapshot
    restore     `Restored`
    list        a `Listed` for each part of the directory, `Finished`
    read        a `Piece` for each part of the file, `Finished`

`Failed` may come in place of each answer. An empty `Piece` shows that the host is still at work.
A stream that ends without `Finished` has failed, and an import then changes nothing.
"""

from __future__ import annotations

from typing import Final, Literal

import msgspec

from muster_protocol.base.wire.framing import Decoder
from muster_protocol.programs.records import (
    NO_MARK,
    DataRules,
    ProgramName,
    Task,
    VolumeVersion,
    Wall,
)
from muster_protocol.types import UInt

PIECE_BYTES: Final = 256 * 1024
"""A daemon encrypts this within a millisecond, and it fits a frame of the control socket."""

KEEPALIVE_INTERVAL_S: Final = 3.0
"""How often a host that has nothing to send shows that it is at work."""

TRANSFER_TIMEOUT_S: Final = 60.0
"""A transfer that makes no progress for so long is given up: an export holds up its replica."""

BROKEN: Final = "the transfer broke off: the program may have started there, or the host has failed"
RUNS_THERE: Final = "the program runs there"
"""Two reasons after which an export may succeed from another host."""

OLD_WORKER: Final = "its muster-worker is older: drain that host, and restart muster-worker there"
OLD_DAEMON: Final = "its musterd is older: upgrade that host"
"""Two reasons after which a command may use the files of its own host."""


class ArchiveWanted(msgspec.Struct, frozen=True, array_like=True, tag="archive"):
    """The first message. `version`, `task`: of the program. `at_least`: an export fails if the
    host has only older data."""

    kind: Literal["export", "import", "probe", "snapshots", "restore", "retain", "list", "read"]
    name: ProgramName
    version: UInt
    task: Task
    at_least: VolumeVersion = NO_MARK
    rules: DataRules | None = None
    snapshot: str = ""
    path: str = ""
    """The id of the snapshot, and the path in it, to restore, list or read."""


class StoreWanted(msgspec.Struct, frozen=True, array_like=True, tag="store"):
    """The first message to a voter. Each `Piece` of the reply is an item of `store.backup`."""

    salvage: bool = False


class AgentsWanted(msgspec.Struct, frozen=True, array_like=True, tag="agents"):
    """The first message to a voter. Each `Piece` of the reply is an item of `states.export`, for
    the agents after the one with this full name."""

    name: ProgramName
    after: str


class Began(msgspec.Struct, frozen=True, array_like=True, tag="began"):
    """The host has accepted. `wall`: of an export, when the volume looked like this."""

    wall: Wall = 0.0


class Piece(msgspec.Struct, frozen=True, array_like=True, tag="piece"):
    """The next bytes."""

    data: bytes = b""


class Finished(msgspec.Struct, frozen=True, array_like=True, tag="finished"):
    """All is sent, or all is on the disk."""


class Failed(msgspec.Struct, frozen=True, array_like=True, tag="failed"):
    """The last message, with the reason."""

    why: str


class Capacity(msgspec.Struct, frozen=True, array_like=True, tag="capacity"):
    """The host could run the program. `free_bytes`: on the fullest file system of its volume,
    which has the number `device`."""

    free_bytes: UInt
    device: UInt
    labels: dict[str, str] = {}


class Retained(msgspec.Struct, frozen=True, array_like=True, tag="retained"):
    """The time of each retained snapshot and the reasons for it, by its id."""

    walls: dict[str, Wall]
    reasons: dict[str, list[str]] = {}


class ListedFile(msgspec.Struct, frozen=True, array_like=True):
    """An entry of a directory. `wall`: when it was modified. `target`: of a symbolic link."""

    name: str
    mode: str
    bytes: UInt
    wall: float
    target: str


class Listed(msgspec.Struct, frozen=True, array_like=True, tag="listed"):
    """The next entries of a directory."""

    files: list[ListedFile]


class Restored(msgspec.Struct, frozen=True, array_like=True, tag="restored"):
    """The restored files are on the disk. `aside`: the path of those that they have replaced."""

    aside: str


Message = Began | Piece | Finished | Failed | Capacity | Retained | Restored | Listed

Wanted = ArchiveWanted | StoreWanted | AgentsWanted

WANTED: Final[Decoder[Wanted]] = Decoder(Wanted)
ARCHIVES_WANTED: Final[Decoder[ArchiveWanted]] = Decoder(ArchiveWanted)
MESSAGES: Final[Decoder[Message]] = Decoder(Message)
