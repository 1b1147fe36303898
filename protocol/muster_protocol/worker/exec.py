"""The messages of `muster exec`, between the client and the worker of an instance.

    client ── ExecWanted ──▶ worker        the client's daemon makes this one
           ◀── Began ──
           ◀── Data, Ack ──▶               and `Resize` from the client
           ◀── Ended ──                    or `Failed`, at any time

**Flow control is end to end.** Each side sends at most `WINDOW` chunks that the other has not
acknowledged, and always reads its connection. The back pressure of sockets would not do: daemons
close a connection that is not read for some seconds, and a pager may not read for hours.

The worker never closes first, because a reset would discard its last messages.
"""

from __future__ import annotations

from typing import Annotated, Final

import msgspec

from muster_protocol.base.wire.framing import Decoder

CHUNK_BYTES: Final = 64 * 1024
"""The capacity of a pipe."""

WINDOW: Final = 32
"""2 MiB, which is enough for 40 MB/s at a round-trip time of 50 ms."""

CHUNKS_PER_ACK: Final = WINDOW // 4

HEARTBEAT_INTERVAL_S: Final = 5.0
SILENCE_TIMEOUT_S: Final = 60.0
"""Each side gives up if it hears nothing of the other for so long."""

Cells = Annotated[int, msgspec.Meta(ge=0, lt=2**16)]


class Began(msgspec.Struct, frozen=True, array_like=True, tag=1):
    """The worker has accepted the request."""


class Data(msgspec.Struct, frozen=True, array_like=True, tag=2):
    """A chunk of input or output. An empty one ends the input."""

    data: Annotated[bytes, msgspec.Meta(max_length=CHUNK_BYTES)]
    is_stderr: bool = False

    def __repr__(self) -> str:
        return f"Data({len(self.data)} bytes)"


class Ack(msgspec.Struct, frozen=True, array_like=True, tag=3):
    """The sender has written so many more chunks. With 0, this is a heartbeat."""

    chunks: Annotated[int, msgspec.Meta(ge=0, le=WINDOW)] = 0


class Resize(msgspec.Struct, frozen=True, array_like=True, tag=4):
    """The size of the terminal."""

    rows: Cells
    columns: Cells


class Ended(msgspec.Struct, frozen=True, array_like=True, tag=5):
    """All output is sent. `code`: as a shell reports it. `reason`: why the command was killed."""

    code: int
    reason: str = ""


class Failed(msgspec.Struct, frozen=True, array_like=True, tag=6):
    """The command was not started."""

    reason: str


class ExecWanted(msgspec.Struct, frozen=True, array_like=True):
    """Run `argv` in an instance. `control.exec.ExecParams` explains the fields."""

    name: str
    slot: str
    argv: Annotated[tuple[bytes, ...], msgspec.Meta(min_length=1)]
    member: str = ""
    user: str = ""
    terminal: Resize | None = None
    term: str = ""
    may: tuple[str, ...] = ()
    """The grants that the daemon has checked. The worker refuses an instance with others."""


ToCommand = Data | Ack | Resize
FromCommand = Began | Data | Ack | Ended | Failed

EXEC_WANTED: Final[Decoder[ExecWanted]] = Decoder(ExecWanted)
TO_COMMAND: Final[Decoder[ToCommand]] = Decoder(ToCommand)
FROM_COMMAND: Final[Decoder[FromCommand]] = Decoder(FromCommand)
