"""Both ends of a control connection, without I/O, and their messages."""

from __future__ import annotations

import enum
from typing import Annotated, Any, Final

import msgspec

from muster_protocol.base.wire.framing import Decoder, FrameDecoder, encode, frame
from muster_protocol.errors import RemoteError
from muster_protocol.limits import (
    CONTROL_FRAME_BYTES_MAX,
    HELLO_FRAME_BYTES_MAX,
    TOKEN_CHARACTERS_MAX,
)
from muster_protocol.types import UInt

# --- messages -------------------------------------------------------------------------------------
# Messages between daemon and client on the control socket.
#
# Each message is one length-prefixed MessagePack value. The client begins with `ClientHello`. The
# daemon answers with `ServerHello`, or with `Failure` and closes. Then the client sends requests.
# For each, the daemon returns one `Reply`, or any number of `Item`s and one `End`, or a `Failure`;
# answers to different requests may mix. An unknown parameter is an error, so that a client learns
# that this daemon does not know it.

PROTOCOL_MAJOR = 1
PROTOCOL_MINOR = 8
"""Since 1, `kv.get` and `kv.list` take `seen`; `hosts.drain` and `safe-to-stop` take `vote`.
Since 2, `programs.call` takes `may_defer`. Since 3, the hello takes a token. Since 4,
`programs.call` takes `prefer` and `takes_chunks`. Since 5, it takes `is_json`, and since 6
`takes_blobs`, `waited_s` and `trace_context`. Since 7, `ingress.backends` takes `list_receipt`.
`base.features` lists what later ones add."""

Method = Annotated[str, msgspec.Meta(max_length=64)]
"""A method's name. The daemon looks it up in `methods.METHODS`, because a pattern would cost more
than all other decoding."""

RequestId = UInt


class Code(enum.StrEnum):
    """The reason of a failure. The CLI maps each to an exit code (docs/reference/exit-codes.md)."""

    FAILED = "failed"
    USAGE = "usage"
    NOT_QUORATE = "not-quorate"
    NOT_FOUND = "not-found"
    PERMISSION = "permission"
    TIMED_OUT = "timed-out"
    CONFLICT = "conflict"
    UNKNOWN_OUTCOME = "unknown-outcome"
    UNSUPPORTED = "unsupported"


class ClientHello(msgspec.Struct, frozen=True, array_like=True, tag=1):
    """`client` is a name for the daemon's log. With a `token`, that decides what the client may
    do, and its user does not count. `peer`: the address of a remote client, which `muster-api` adds
    for the log."""

    major: UInt
    minor: UInt
    client: Annotated[str, msgspec.Meta(max_length=100)]
    token: Annotated[str, msgspec.Meta(max_length=TOKEN_CHARACTERS_MAX)] = ""
    peer: Annotated[str, msgspec.Meta(max_length=100)] = ""

    def __repr__(self) -> str:
        return f"ClientHello({self.major}, {self.minor}, {self.client!r})"


class ServerHello(msgspec.Struct, frozen=True, array_like=True, tag=2):
    major: UInt
    minor: UInt
    node: str
    name: str
    build: str
    revision: UInt = 0
    """The store's revision, as far as this node knows."""


class Request(msgspec.Struct, frozen=True, array_like=True, tag=3):
    """The client chooses the id. It must not reuse one before the request is answered."""

    id: RequestId
    method: Method
    params: dict[str, Any]


class RawRequest(msgspec.Struct, frozen=True, array_like=True, tag=3):
    """A `Request` as the daemon reads it. It decodes the parameters later, as the method's own
    type: one megabyte of empty lists would otherwise take 64 MiB and a third of a second."""

    id: RequestId
    method: Method
    params: msgspec.Raw


class Cancel(msgspec.Struct, frozen=True, array_like=True, tag=4):
    """Asks the daemon to stop answering this request. The daemon then sends `End`, or the reply
    that was already in flight."""

    id: RequestId


class Reply(msgspec.Struct, frozen=True, array_like=True, tag=5):
    id: RequestId
    result: Any


class Item(msgspec.Struct, frozen=True, array_like=True, tag=6):
    id: RequestId
    value: Any


class End(msgspec.Struct, frozen=True, array_like=True, tag=7):
    id: RequestId


FORGOTTEN: Final = "forgotten"
"""The key in a failure's `details` if the outcome is unknown and a retry cannot clear it up."""

BUSY: Final = "busy"
"""The key in a failure's `details` if the wait for a lock has ended because others have it."""

TEMPORARY: Final = "temporary"
"""The key in a failure's `details` if the cluster is already removing the cause of the refusal, so
that the same request may succeed soon."""

UNAUTHENTICATED: Final = "unauthenticated"
"""The key in a failure's `details` if the token is missing, wrong, expired or revoked, or if the
user has no rights at all. Such a failure has the id 0, and the daemon closes the connection."""


class Failure(msgspec.Struct, frozen=True, array_like=True, tag=8):
    """`message` is one line for users. `hint` says what to do, if that is known."""

    id: RequestId
    code: Code
    message: str
    hint: str = ""
    details: dict[str, Any] = {}


FromClient = ClientHello | Request | Cancel
Received = ClientHello | RawRequest | Cancel
FromServer = ServerHello | Reply | Item | End | Failure

FROM_CLIENT: Decoder[Received] = Decoder(Received)
FROM_SERVER: Decoder[FromServer] = Decoder(FromServer)


# --- machine --------------------------------------------------------------------------------------
# Both ends of a control connection, without I/O.
#
# `receive(bytes)` returns the incoming messages and checks that the protocol allows them in this
# order. `to_bytes(message)` returns the bytes to send. The daemon's trio task and the CLI's
# blocking client share this framing and these rules.

REQUESTS_AT_ONCE_MAX: Final = 256
"""Unanswered requests on one connection. A service may send the requests of hundreds of clients
over a few connections, and a client that never reads its replies gets no further.
`WAITING_BYTES_MAX` limits their size."""

FAILURE_CHARACTERS_MAX: Final = 2_000
"""The text of a failure. It may quote the request, which could fill a whole frame."""


def to_bytes(message: FromClient | FromServer) -> bytes:
    """Encode one message as a frame. A reply that is too large becomes a failure that says so,
    and a long failure text is cut."""
    if type(message) is Failure and len(message.message) > FAILURE_CHARACTERS_MAX:
        shortened = f"{message.message[:FAILURE_CHARACTERS_MAX]} ..."
        message = msgspec.structs.replace(message, message=shortened)
    payload = encode(message)
    if len(payload) > CONTROL_FRAME_BYTES_MAX and isinstance(message, Reply | Item):
        what = f"the answer has {len(payload)} bytes, and an answer has {CONTROL_FRAME_BYTES_MAX}"
        payload = encode(Failure(message.id, Code.FAILED, f"{what} at most: ask for less"))
    return frame(payload, bytes_max=CONTROL_FRAME_BYTES_MAX)


class ServerSession:
    """The daemon's end of one connection."""

    def __init__(self) -> None:
        self._frames = FrameDecoder(bytes_max=HELLO_FRAME_BYTES_MAX)
        self._in_flight: dict[int, int] = {}
        """Unanswered requests, with their sizes."""
        self.open_bytes = 0
        """The total size of the unanswered requests."""
        self.client: ClientHello | None = None

    def receive(self, data: bytes) -> list[Received]:
        """Errors: RemoteError if the protocol forbids a message; then close the connection."""
        self._frames.receive(data)
        messages: list[Received] = []
        while (payload := self._frames.next_frame()) is not None:
            message = FROM_CLIENT.decode(payload)
            self._check(message, len(payload))
            messages.append(message)
        return messages

    @property
    def unfinished_bytes(self) -> int:
        """The received bytes of an incomplete message."""
        return self._frames.waiting_bytes

    def close(self) -> None:
        """Check the end of the stream. Errors: RemoteError("truncated") if it is inside a frame."""
        if not self._frames.is_between_frames:
            raise RemoteError("truncated", "the connection ended inside a frame")

    def clear(self) -> None:
        """Free the buffer after the connection has ended."""
        self._frames.clear()

    def answered(self, request_id: int) -> None:
        """Forget a request, because the last message of its reply was sent."""
        self.open_bytes -= self._in_flight.pop(request_id, 0)

    def _check(self, message: Received, size: int) -> None:
        if type(message) is ClientHello:
            if self.client is not None:
                raise RemoteError("protocol", "a second hello")
            if message.major != PROTOCOL_MAJOR:
                raise RemoteError(
                    "version",
                    f"the client speaks control protocol {message.major}, "
                    f"this daemon {PROTOCOL_MAJOR}: install the same version of both",
                )
            self.client = message
            self._frames.raise_limit(CONTROL_FRAME_BYTES_MAX)
        elif self.client is None:
            raise RemoteError("protocol", "a request before the hello")
        elif isinstance(message, RawRequest):
            if message.id in self._in_flight:
                raise RemoteError("protocol", f"request {message.id} is still being answered")
            if len(self._in_flight) >= REQUESTS_AT_ONCE_MAX:
                raise RemoteError("overload", "too many requests at once on this connection")
            self._in_flight[message.id] = size
            self.open_bytes += size
        else:
            assert isinstance(message, Cancel)


class ClientSession:
    """The client's end of one connection."""

    def __init__(self) -> None:
        self._frames = FrameDecoder(bytes_max=CONTROL_FRAME_BYTES_MAX)
        self.server: ServerHello | None = None

    def receive(self, data: bytes) -> list[FromServer]:
        """Errors: RemoteError; then close the connection."""
        self._frames.receive(data)
        messages: list[FromServer] = []
        while (payload := self._frames.next_frame()) is not None:
            message = FROM_SERVER.decode(payload)
            if isinstance(message, ServerHello):
                self.server = message
            elif self.server is None and not isinstance(message, Failure):
                raise RemoteError("protocol", "a reply before the daemon's hello")
            messages.append(message)
        return messages
