"""The messages of a blob server, with its clients, its peers on other hosts, and its daemon.

    client ── Put ─▶ server     ◀─ Ready ──     ── the bytes ─▶     ◀─ Held ──
    client ── Keep ─▶ server    ◀─ Progress, ... ──     ◀─ Held ──
    client ── Get ─▶ server     ◀─ Progress, ... ──     ◀─ Ready + bytes, or Held + file ──
    server ── Pull ─▶ peer      ◀─ Ready, and the bytes ──

A connection has one request at a time, and `Failed` may replace any reply. A transient blob stays
on a host while somebody has a *hold* on it. A hold ends with `Release`, or with its connection.
"""

from __future__ import annotations

from typing import Annotated, Final, Literal

import msgspec

from muster_protocol.access.rights import Rights
from muster_protocol.limits import BLOB_BYTES_MAX
from muster_protocol.types import HexId, UInt

PROGRESS_INTERVAL_S: Final = 1.0

Owner = Annotated[str, msgspec.Meta(min_length=1, max_length=512)]
Size = Annotated[int, msgspec.Meta(gt=0, le=BLOB_BYTES_MAX)]


class BlobRef(msgspec.Struct, frozen=True):
    """Names a transient blob. `node`: the id of the host where it was put. `owner`: the name for
    which a reader needs the role `use`."""

    id: HexId
    size: Size
    node: Annotated[str, msgspec.Meta(max_length=64)]
    owner: Owner


class Message(msgspec.Struct, frozen=True, tag=True):
    """The base of all messages. The name of a class is its tag on the wire."""


class Put(Message, frozen=True):
    """Reserve space for a new blob."""

    owner: Owner
    size: Size


class Keep(Message, frozen=True):
    """Fetch a blob to this host, and hold it."""

    ref: BlobRef


class Get(Message, frozen=True):
    """Read a blob. `as_file`: the client is on this host, and takes a read-only descriptor."""

    ref: BlobRef
    as_file: bool


class Release(Message, frozen=True):
    """End a hold of this connection. There is no reply."""

    hold: UInt


class Pull(Message, frozen=True):
    """Send a blob of this host. The asking server has checked its client's rights."""

    ref: BlobRef


class Ready(Message, frozen=True):
    """The bytes may follow."""


class Progress(Message, frozen=True):
    """A heartbeat, with the bytes that are done. It also reveals a client that has left."""

    done: UInt = 0


class Held(Message, frozen=True):
    """This host has the blob until the hold with this number ends."""

    ref: BlobRef
    hold: UInt


FailureCode = Literal["missing", "no-space", "permission", "failed"]


class Failed(Message, frozen=True):
    """The request has failed, and the connection takes the next one."""

    code: FailureCode
    reason: str


# --- between the daemon and its server: one packet each ------------------------------------------


class Start(Message, frozen=True):
    """The first packet. `node`, `name`: of this host. `directory`: for the files."""

    node: str
    name: str
    directory: str


class ServeClient(Message, frozen=True):
    """Serve the client whose socket comes along. `who`: for messages."""

    rights: Rights
    who: str


class ServePeer(Message, frozen=True):
    """Serve the peer whose socket comes along. The daemons agree on the key by this message."""

    key: Annotated[bytes, msgspec.Meta(min_length=32, max_length=32)]


class ServeDaemon(Message, frozen=True):
    """Serve requests of the daemon itself on the socket that comes along."""


class Dial(Message, frozen=True):
    """The server asks for a connection to the server of this node."""

    number: UInt
    node: str


class Dialed(Message, frozen=True):
    """The reply to `Dial`, with a socket, or else with the `reason` why there is none."""

    number: UInt
    key: bytes = b""
    reason: str = ""


PACKET_BYTES_MAX: Final = 64 * 1024
