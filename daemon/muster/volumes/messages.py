"""The messages between the worker and the processes that replicate volumes.

Each process serves one volume and one connection, so neither the worker nor the daemon's loop is
held up by a large one. The worker starts it as

    python -m muster.volumes send DIRECTORY DESCRIPTOR      snapshots go to another host
    python -m muster.volumes receive DIRECTORY DESCRIPTOR   snapshots come from another host
    python -m muster.volumes prepare DIRECTORY              before the program starts here
    python -m muster.volumes look DIRECTORY                 report what this host has
    python -m muster.volumes tend DIRECTORY                 while the program runs in an image
    python -m muster.volumes convert DIRECTORY              copy the bulk for another engine
    python -m muster.volumes update DIRECTORY               before a group replaces members

Its standard input is a socket, which keeps messages apart. Over that, the worker sends one `Begin`,
then one `TakeSnapshot` for each snapshot to `send`. The process sends a `Report` after each step.
All are JSON. The process ends when its connection, or this socket, is closed.
"""

from __future__ import annotations

import os
from pathlib import Path
from typing import Final

import msgspec

from muster.base.process_tree import Source
from muster_protocol.programs.exchange import FinalStep, Pruning, SetAside
from muster_protocol.programs.records import LIVE, NO_MARK, DataRules, VolumeVersion

MESSAGE_BYTES_MAX: Final = 128 * 1024

HEARTBEAT_INTERVAL_S: Final = 1.0
"""How often a busy process sends a heartbeat to its worker, or to its sender."""

SCRUB_EVERY_S: Final = 86_400.0
SCRUB_BYTES_PER_S: Final = 20e6
"""The defaults of the settings, for a worker of release 0.3.0."""

PATH_MAX: Final = 200
"""Characters of a path in a message. Each renewal of the worker carries these messages."""


class Begin(msgspec.Struct, frozen=True, omit_defaults=True):
    """The first message. `term`: the epoch of the instance that runs, or starts. `lost`, `base`: as
    in `Origin`. `key`: seals the connection. `users`: whose files this host takes; the first one
    owns a directory that `prepare` makes. Empty: it takes all, as for a unit of root. If the worker
    is not root, they become its own.
    """

    term: int = 0
    lost: tuple[tuple[VolumeVersion, VolumeVersion], ...] = ()
    key: bytes = b""
    users: tuple[str, ...] = ()
    base: VolumeVersion = NO_MARK
    more: tuple[str, ...] = ()
    """The further directories of the volume."""
    is_numeric: bool = False
    """Owners are numbers, which mean the same on each host."""
    below: str = ""
    """`data_below` in the settings."""
    shared: tuple[str, ...] = ()
    """Symbolic links may lead there: the user has said that all hosts have these paths."""
    scrub_every_s: float = SCRUB_EVERY_S
    scrub_bytes_per_s: float = SCRUB_BYTES_PER_S
    hands_over: bool = False
    """The program does not run, and will start on the receiver's host."""
    base_edits: int = 0
    base_wall: float = 0.0
    """Both as `prepare` has found them."""
    takes_progress: bool = False
    """The worker knows `Report.is_busy`."""
    engine: str = ""
    """The declared one, as in `Task.data_engine`."""
    rules: DataRules = DataRules()
    """For the size of an image, and the snapshots that it retains."""
    container_mounts: tuple[dict[str, str], ...] = ()
    task_digest: str = ""
    """Identifies the version of the program that is about to start. Older workers send none."""

    @property
    def sent_mark(self) -> VolumeVersion:
        """The version that the sender's own volume has to have."""
        return self.base if self.copies_replica else VolumeVersion(self.term, LIVE)

    @property
    def copies_replica(self) -> bool:
        """Whether this host hands over `base`, a snapshot from a running program."""
        return self.hands_over and 0 < self.base.number < LIVE


class TakeSnapshot(msgspec.Struct, frozen=True, omit_defaults=True):
    """Send a snapshot with this number. `source`: the processes of the program
    (`process_tree.Source`). "": it has ended, so this is the final snapshot."""

    number: int
    source: str | int = ""
    verify: bool = False
    """Scrub the replica first, at full speed."""
    rules: DataRules | None = None
    """These replace `Begin.rules`."""
    precopy: bool = False

    @property
    def processes(self) -> Source | None:
        return source_of(self.source)


def source_of(source: str | int) -> Source | None:
    """The processes that a message names."""
    if not source:
        return None
    return Path(source) if isinstance(source, str) else source


def next_order(orders: int) -> TakeSnapshot | None:
    """Wait for the worker's next message. None: it has closed the socket."""
    data = os.read(orders, MESSAGE_BYTES_MAX)
    return msgspec.json.decode(data, type=TakeSnapshot) if data else None


class Report(msgspec.Struct, frozen=True, omit_defaults=True):
    """The volume as it is now. `mark`: the version of the newest snapshot that is safe on that
    disk; for `prepare` and `look`, that of this host's volume. `exists`: False if it is missing or
    empty. `pause_s`: how long the program was frozen. `missing_bytes`: what a new replica still
    lacks. `why_not`: why there is no newer snapshot, or why the program cannot start."""

    mark: VolumeVersion = NO_MARK
    wall: float = 0.0
    exists: bool = True
    size_bytes: int = 0
    pause_s: float = 0.0
    missing_bytes: int = 0
    aside: tuple[SetAside, ...] = ()
    why_not: str = ""
    is_lasting: bool = False
    """`why_not` is about the files or the other host's disk, and no failure of the connection."""
    is_remote: bool = False
    """`why_not` is about the other host or the connection, and says nothing about this disk."""
    verified: float = 0.0
    """When the replica was last found equal to its source; 0 if never."""
    repairs: int = 0
    """How often this sender has found a difference, and repaired it."""
    repaired: str = ""
    """Names the files of the last repair."""
    warning: str = ""
    outside: str = ""
    """A symbolic link that leads out of the volume, with the fix."""
    edits: int = 0
    is_original: bool = False
    """Both as in `seal.Seal`."""
    is_changed: bool = False
    """This replica has changed since it was sealed. Then it has no version (`mark`)."""
    is_busy: bool = False
    """This is only a heartbeat."""
    is_awaited: bool = False
    """The final snapshot comes now, and a program waits for this replica."""
    is_verifying: bool = False
    """A verification for which somebody may wait goes on beside the next snapshots."""
    fault: str = ""
    pruned: Pruning | None = None
    image_bytes: int = 0
    """All three as in `HostData`."""
    is_over_limit: bool = False
    is_precopied: bool = False
    final_step: FinalStep | None = None
    """All three as in `SentReplica`."""
    read_bytes: int = 0
    """In a heartbeat of `prepare`, whose `size_bytes` is what it has written."""


REPORTS: Final = msgspec.json.Decoder(Report)


def reason(error: Exception) -> str:
    """Why there is no snapshot, in one line."""
    if not isinstance(error, OSError) or not error.errno:
        return str(error)
    path = os.fsencode(error.filename) if isinstance(error.filename, str | bytes) else b""
    is_meaningful = path.startswith(b"/") and not path.startswith(b"/proc/self/")
    why = os.strerror(error.errno)
    return f"{why}: {printable(path)}" if is_meaningful else why


def printable(path: bytes) -> str:
    """A path in one line, whatever bytes it has."""
    text = path.decode(errors="backslashreplace")
    text = "".join(
        character if character.isprintable() else repr(character)[1:-1] for character in text
    )
    return text if len(text) <= PATH_MAX else f"{text[: PATH_MAX // 2]}…{text[-PATH_MAX // 2 :]}"
