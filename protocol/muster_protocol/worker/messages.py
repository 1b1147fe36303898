"""The messages between the daemon and the worker of one host, on the worker's socket.

The daemon connects. Its first frame names the purpose of the connection. Each purpose has
connections of its own, so that a flood of log lines cannot hold up a lease.

    renewals   the worker sends `WorkerRenewal`, the daemon passes back `RenewalReply` and `Poke`
    logs       the daemon sends `LogsWanted`, the worker sends `LogLines` until the end,
               or one with the `Output` of a job. The access log takes the same way
    agents     the worker gives the connection to a process of agents (`agents.link`). If the
               daemon `wants_scope`, the worker sends that process's `ProcessScope` first
    scope      the worker sends the present `ProcessScope` of a `process`; nothing if it has ended
    data       the daemon sends a `DataStream`, the worker returns it, with `why_not` if it does not
               want this connection. Otherwise, one byte follows, with the socket's descriptor
    archives   the export or import of a volume (`archives`)
    code       the daemon sends a `StoredCode`, which the worker has asked for with `CodeWanted`
    exec       a command in an instance (`exec`)
    files      the daemon sends `VerifyFiles`, the worker `FilesVerified`. A worker that does not
               know this purpose closes the connection
    status     the worker sends a `WorkerStatus`. `muster status` asks this if no daemon answers

Daemon and worker may have different releases, because an upgrade does not restart the worker. So
fields are only appended.

Everybody who can connect may run programs with the worker's rights. So the socket belongs to root
and the daemon's group.
"""

from __future__ import annotations

import enum
from typing import Annotated, Final, Literal

import msgspec

from muster_protocol.base.wire.framing import Decoder
from muster_protocol.programs.access_log import Request, Selection
from muster_protocol.programs.records import ProgramName, Wall
from muster_protocol.types import NodeId, UInt

LINES_MAX: Final = 500
"""Log lines in one message."""

MISSING: Final = "if it has lines, they are missing here: {}"
"""The note on a host that does not answer."""


class WorkerHello(msgspec.Struct, frozen=True, array_like=True):
    """The first frame."""

    purpose: Literal[
        "renewals", "logs", "agents", "data", "archives", "scope", "code", "exec", "files", "status"
    ]
    wants_scope: bool = False
    process: str = ""


class DataStream(msgspec.Struct, frozen=True, array_like=True):
    """A connection over which the snapshots of a program's volume go to one other host, for the
    processes that carry them. `key`: seals the bytes of this connection. `is_sender`: whether this
    host sends. `why_not`: why there is no connection; then no descriptor comes."""

    node: NodeId
    name: ProgramName
    key: bytes = b""
    is_sender: bool = False
    why_not: str = ""


class StoredCode(msgspec.Struct, frozen=True, array_like=True):
    """A lock, or code. `content`: None if the store has none. `error`: why that is not known."""

    digest: str
    content: bytes | None = None
    error: str = ""
    owner: str = ""


class VerifyFiles(msgspec.Struct, frozen=True, array_like=True):
    """Check and repair the unpacked blobs of this program, or with "" those of all. With None,
    only report what earlier checks have found."""

    owner: str | None


class FilesVerified(msgspec.Struct, frozen=True, array_like=True):
    """`failed`: the owner and the digest of each blob whose files were not found intact.
    `damaged`, `exposed`: the programs with a file that could not be replaced, and those that still
    run since before a damaged file was found."""

    failed: tuple[tuple[str, str], ...]
    damaged: tuple[str, ...] = ()
    exposed: tuple[str, ...] = ()


class WorkerStatus(msgspec.Struct, frozen=True, array_like=True):
    """`programs`: those that run, and were not asked to stop. `stop_in_s`: the time until they are,
    unless a leader answers; None if they need none."""

    programs: tuple[ProgramName, ...]
    stop_in_s: float | None = None


Cursor = tuple[UInt, UInt]
"""A place in the access log: the number of a file, and an offset in it."""


class Search(msgspec.Struct, frozen=True, array_like=True):
    """`until_wall`: 0 for no end. `requests`: search the access log instead of a program's output,
    from the place `after` on."""

    until_wall: Wall = 0.0
    requests: Selection | None = None
    after: Cursor = (0, 0)


class Progress(enum.IntEnum):
    """How far a search is."""

    UNKNOWN = 0
    """The worker's release has no searches."""
    GOING = 1
    DONE = 2
    FAILED = 3


class LogsWanted(msgspec.Struct, frozen=True, array_like=True):
    """Send the newest `last` lines of a program, of one instance or of all. With `follow`, go on.

    `epoch`: instead of lines, send what this instance of a job has written after its first `at`
    bytes. `containing`: search all lines, and send only those with this text. An earlier release
    ignores that. `search`: send all lines of a time, and notes with the epoch 0 on those that are
    missing. An earlier release sends the newest `last` lines instead.
    """

    name: ProgramName
    slot: str = ""
    last: Annotated[int, msgspec.Meta(ge=0, le=100_000)] = 100
    since_wall: Wall = 0.0
    follow: bool = False
    epoch: UInt = 0
    at: UInt = 0
    containing: str = ""
    search: Search | None = None


class LogLine(msgspec.Struct, frozen=True, array_like=True):
    """One line that a program wrote, or that the worker wrote about it (`is_note`)."""

    wall: float
    slot: str
    epoch: UInt
    text: str
    is_note: bool = False
    key: str = ""
    trace_id: str = ""
    w3c_trace_id: str = ""


class Output(msgspec.Struct, frozen=True, array_like=True):
    """A part of a job's output, as it came. `at`: how many bytes it wrote before. If that is more
    than the reader asked for, the bytes between are lost. `errors`: where in the whole output each
    piece of standard error begins and ends."""

    data: bytes
    at: UInt
    is_last: bool
    errors: tuple[tuple[UInt, UInt], ...] = ()


class LogLines(msgspec.Struct, frozen=True, array_like=True):
    """Lines in their order. An empty message shows that the connection works while nothing is
    written. An older worker sends no `output`. `cursor`: the place after these `requests`."""

    lines: tuple[LogLine, ...]
    output: Output | None = None
    progress: Progress = Progress.UNKNOWN
    requests: tuple[Request, ...] = ()
    cursor: Cursor = (0, 0)


def gap_note(wall: float, text: str) -> LogLine:
    """A note on lines that are missing."""
    return LogLine(wall, "", 0, text, is_note=True)


HELLOS: Final[Decoder[WorkerHello]] = Decoder(WorkerHello)
DATA_STREAMS: Final[Decoder[DataStream]] = Decoder(DataStream)
VERIFY_FILES: Final[Decoder[VerifyFiles]] = Decoder(VerifyFiles)
FILES_VERIFIED: Final[Decoder[FilesVerified]] = Decoder(FilesVerified)
STORED_CODE: Final[Decoder[StoredCode]] = Decoder(StoredCode)
WORKER_STATUS: Final[Decoder[WorkerStatus]] = Decoder(WorkerStatus)
LOGS_WANTED: Final[Decoder[LogsWanted]] = Decoder(LogsWanted)
LOG_LINES: Final[Decoder[LogLines]] = Decoder(LogLines)
