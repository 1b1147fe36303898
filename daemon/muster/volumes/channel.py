"""The connection over which snapshots of a volume go to another host.

Both sides speak in turns, and a turn ends with `End` or `Refused`:

    sender    Offer
    receiver  its replica: a record for each path, with the hashes of its files, then End
    sender    a snapshot: what differs from that replica, then End
    receiver  End, once that snapshot is on its disk; and so on

`Refused` in place of an `End` says why. A receiver that cannot go on reads until the sender's `End`
and refuses then.

Between two snapshots, the sender may send a `Request`, which the receiver answers with a turn.
Release 0.3.0 knows neither these nor `Entries`, so both sides announce them (`verifies`).
The receiver also announces whether it knows `Precopy`, `ReadAhead` and `End.is_precopy`.

Each message has four bytes of length, and then is MessagePack, sealed with AES-256-GCM. The key is
fresh for each connection. The nonce is the number of the message, behind a prefix for each
direction: so a message that is lost, repeated or sent back is noticed.
"""

from __future__ import annotations

import contextlib
import socket
import struct
from collections.abc import Callable, Iterator
from typing import Final, TypeVar

import msgspec
from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM

from muster.volumes.messages import Begin, Report, reason
from muster_protocol.base.wire.framing import Decoder, encode
from muster_protocol.errors import Refused as RefusedError
from muster_protocol.errors import RemoteError
from muster_protocol.programs.reasons import Cause, cause_of, code_of, reason_of
from muster_protocol.programs.records import NO_MARK, DataRules, VolumeVersion
from muster_protocol.programs.released_reasons import OF_RECEIVER, received

BLOCK: Final = 16 * 1024
"""Files are compared in blocks of this size. Smaller ones take more time, larger ones send more."""

BATCH_BYTES: Final = 1024 * 1024
"""Messages wait until they have this size, or the turn ends."""

MESSAGE_BYTES_MAX: Final = 256 * 1024 * 1024
"""Enough for the hashes of a file of 256 GB."""

LINGER_TIMEOUT_S: Final = 0.2
"""A sender that is silent for so long is reading, and gets a refusal."""

T = TypeVar("T")

_LENGTH: Final = struct.Struct(">I")
_NONCE: Final = struct.Struct(">4sQ")


class Base(msgspec.Struct, frozen=True, array_like=True):
    """The volume with which a term began. `edits`: as in `seal.Seal`. `wall`: of its snapshot."""

    mark: VolumeVersion = NO_MARK
    edits: int = 0
    wall: float = 0.0

    def lacks(self, mark: VolumeVersion, edits: int) -> bool:
        """Whether the program may have started without these edits of that version."""
        return edits > 0 and (self.mark != mark or self.edits < edits)


class Offer(msgspec.Struct, frozen=True, array_like=True, tag="offer"):
    """Snapshots of this term. `lost`: as in `Origin`. `size_bytes`: the space that a replica
    needs."""

    term: int
    lost: tuple[tuple[VolumeVersion, VolumeVersion], ...] = ()
    size_bytes: int = 0
    verifies: bool = False
    is_numeric: bool = False
    """Owners are numbers on both hosts."""
    directories: int = 1
    base: Base = Base()
    engine: str = ""
    """The btrfs engine goes on with the messages of `btrfs.wire`."""
    rules: DataRules = DataRules()

    @classmethod
    def of(cls, begin: Begin, local: Report) -> Offer:
        """`local`: what the sender's host has."""
        base = Base(begin.base, begin.base_edits, begin.base_wall)
        if begin.hands_over:
            base = Base(local.mark, local.edits)
        count = 1 + len(begin.more)
        return cls(begin.term, begin.lost, local.size_bytes, True, begin.is_numeric, count, base)


class Refused(msgspec.Struct, frozen=True, array_like=True, tag="refused"):
    """There is no snapshot, or it is not taken."""

    why: str
    cause: Cause | None = None

    def as_error(self) -> RefusedError:
        """The error to raise. Its `reason` is a `Code`."""
        return RefusedError(code_of(received(self.why, self.cause, OF_RECEIVER)), self.why)


class End(msgspec.Struct, frozen=True, array_like=True, tag="end"):
    """The snapshot is complete. `wall`: the time at which the volume had this state. Of a receiver:
    it is safe on its disk."""

    mark: VolumeVersion
    wall: float
    size_bytes: int = 0
    verifies: bool = False
    """Only in the receiver's first reply."""
    takes_precopy: bool = False
    """In the receiver's first reply: it knows `Precopy`. In the reply to that: it has space."""
    is_precopy: bool = False
    """The sender's turn was no snapshot."""


class PathMetadata(msgspec.Struct, frozen=True, array_like=True):
    """The owner and the permissions of a path. Hosts may have other numbers for the same names, so
    an owner is a name, or a number that has none. `attributes`: the extended ones. `acls`: the
    entries of each access control list as (tag, permissions, name), by its attribute."""

    user: str
    group: str
    mode: int
    mtime_ns: int = 0
    """Zero for all but files."""
    attributes: dict[str, bytes] = {}
    acls: dict[str, tuple[tuple[int, int, str], ...]] = {}


class Data(msgspec.Struct, frozen=True, array_like=True, tag="data"):
    """Write this into a file, which may not exist yet."""

    path: bytes
    offset: int
    data: bytes


class File(msgspec.Struct, frozen=True, array_like=True, tag="file"):
    """Follows the changed blocks of a file. It is cut to `size`, or filled up with zeros."""

    path: bytes
    size: int
    meta: PathMetadata


class Hashes(msgspec.Struct, frozen=True, array_like=True, tag="hashes"):
    """Only in the receiver's first reply, after the `File`: xxh3_128 of each of its blocks from
    `offset` on. Holes have none."""

    path: bytes
    data: bytes
    offset: int = 0


class Directory(msgspec.Struct, frozen=True, array_like=True, tag="directory"):
    """Precedes all that it contains. The path of the top one is `.`."""

    path: bytes
    meta: PathMetadata


class Symlink(msgspec.Struct, frozen=True, array_like=True, tag="symlink"):
    """A symbolic link."""

    path: bytes
    target: bytes
    meta: PathMetadata


class Link(msgspec.Struct, frozen=True, array_like=True, tag="link"):
    """A further name of the file `target`, which precedes it."""

    path: bytes
    target: bytes


class Gone(msgspec.Struct, frozen=True, array_like=True, tag="gone"):
    """Remove this, with all below it. It comes before whatever else takes its place, and then all
    of that follows."""

    path: bytes


class Other(msgspec.Struct, frozen=True, array_like=True, tag="other"):
    """Only in the receiver's first reply: what has to be replaced, such as a socket."""

    path: bytes


Record = Data | File | Hashes | Directory | Symlink | Link | Gone | Other
"""`path` is relative to the first directory. In the second one, it begins with `/1`, and so on."""


class Entries(msgspec.Struct, frozen=True, array_like=True, tag="entries"):
    """A part of the receiver's manifest. An empty one is a heartbeat."""

    entries: dict[bytes, bytes] = {}


class BeginScrub(msgspec.Struct, frozen=True, array_like=True, tag="scrub"):
    """Compute a manifest in the background, at this rate."""

    bytes_per_s: float


class EndScrub(msgspec.Struct, frozen=True, array_like=True, tag="scrubbed"):
    """Complete that manifest at once, and send it."""


class Describe(msgspec.Struct, frozen=True, array_like=True, tag="describe"):
    """Send all records again, with the hashes of these files. None: of all."""

    paths: frozenset[bytes] | None = None


class Precopy(msgspec.Struct, frozen=True, array_like=True, tag="precopy"):
    """Prepare so much space for a pre-copy, and describe its files. All records go there until a
    snapshot has ended."""

    size_bytes: int


class ReadAhead(msgspec.Struct, frozen=True, array_like=True, tag="ahead"):
    """Compute the manifest of the pre-copy, for `Check` to reuse."""


class Last(msgspec.Struct, frozen=True, array_like=True, tag="last"):
    """The final snapshot follows. This request has no reply."""


class Check(msgspec.Struct, frozen=True, array_like=True, tag="check"):
    """Compute a manifest, and send it. `may_reuse`: see `Scrub.reusable` and `ReadAhead`."""

    may_reuse: bool


class Agreed(msgspec.Struct, frozen=True, array_like=True, tag="agreed"):
    """Both manifests are equal: seal the replica, and give it this end. See `seal.Seal`."""

    end: End
    edits: int
    is_original: bool


Request = BeginScrub | EndScrub | Describe | Precopy | ReadAhead | Last | Check | Agreed
Message = Record | End | Refused | Entries | Request

_OFFERS: Final[Decoder[Offer]] = Decoder(Offer)
_MESSAGES: Final[Decoder[Message]] = Decoder(Message)


class Channel:
    """One side of the connection. It owns the descriptor. All methods block.

    Errors of all methods: RemoteError if the connection breaks, or the other side breaks its rules.
    """

    def __init__(self, descriptor: int, key: bytes, *, is_sender: bool) -> None:
        self.socket = socket.socket(fileno=descriptor)
        self.socket.setblocking(True)
        self._stream = self.socket.makefile("rwb", buffering=BATCH_BYTES)
        self._cipher = AESGCM(key)
        self._out = b"send" if is_sender else b"recv"
        self._in = b"recv" if is_sender else b"send"
        self._sent = 0
        self._received = 0
        self.end = End(NO_MARK, 0.0)
        """The end of the other side's newest turn."""
        self.entries: dict[bytes, bytes] = {}
        """The manifest in that turn."""
        self._unread: Message | None = None

    def close(self) -> None:
        with contextlib.suppress(OSError):  # nobody reads the rest
            self._stream.close()
        self.socket.close()

    def put(self, message: msgspec.Struct) -> None:
        """Send a message, at the latest with the end of this turn."""
        nonce = _NONCE.pack(self._out, self._sent)
        sealed = self._cipher.encrypt(nonce, encode(message), None)
        self._sent += 1
        try:
            self._stream.write(_LENGTH.pack(len(sealed)) + sealed)
            if not isinstance(message, Record):
                self._stream.flush()
        except OSError as error:
            raise RemoteError("closed", f"the connection broke: {error}") from error

    def refuse(self, error: Exception) -> None:
        """Send the reason, and read until the sender has it: unread bytes reset a connection."""
        with contextlib.suppress(RemoteError, OSError):  # the first error says more
            self.put(Refused(reason(error), cause_of(reason_of(error))))
            self.socket.settimeout(LINGER_TIMEOUT_S)
            while self.socket.recv(BATCH_BYTES):
                pass

    def has_more(self) -> bool:
        """Wait for the next turn. False if the other side has closed the connection."""
        try:
            return bool(self.socket.recv(1, socket.MSG_PEEK))
        except ConnectionResetError:  # it has ended before it read our heartbeat
            return False

    def get(self, decoder: Decoder[T]) -> T:
        return decoder.decode(self._next())

    def offer(self) -> Offer:
        """The sender's first message."""
        return _OFFERS.decode(self._next())

    def read_heartbeat(self) -> bool:
        """Read a heartbeat that the receiver sends after its turn, while it applies a snapshot.
        False if it has closed the connection. Errors: also Refused."""
        try:
            message = _MESSAGES.decode(self._next())
        except RemoteError:
            return False
        if isinstance(message, Refused):
            raise message.as_error()
        return isinstance(message, Entries)

    def request(self) -> Request | None:
        """The sender's next message, if it is a request. None: a snapshot begins."""
        message = _MESSAGES.decode(self._next())
        if isinstance(message, Request):
            return message
        self._unread = message
        return None

    def turn(self, on_progress: Callable[[], None] = lambda: None) -> Iterator[Record]:
        """The records of the other side's turn. `on_progress` is called after each message. Errors:
        Refused, with its reason."""
        self.entries = {}
        while True:
            message = self._unread or _MESSAGES.decode(self._next())
            self._unread = None
            if isinstance(message, Record):
                yield message
            elif isinstance(message, Entries):
                self.entries.update(message.entries)
            elif isinstance(message, End):
                self.end = message
                return
            elif isinstance(message, Refused):
                raise message.as_error()
            else:
                raise RemoteError("garbage", "the other host sent a request within a snapshot")
            on_progress()

    def _next(self) -> bytes:
        try:
            (size,) = _LENGTH.unpack(self._stream.read(_LENGTH.size))
            if size > MESSAGE_BYTES_MAX:
                raise RemoteError("oversized", f"the other host sent a message of {size} bytes")
            sealed = self._stream.read(size)
        except (OSError, struct.error) as error:
            raise RemoteError("closed", "the other host closed the connection") from error
        try:
            message = self._cipher.decrypt(_NONCE.pack(self._in, self._received), sealed, None)
        except InvalidTag as error:
            raise RemoteError("seal", "the key differs, or bytes were lost") from error
        self._received += 1
        return message
