"""The control protocol inside TLS: pass frames between a remote client and the daemon.

The relay adds the client's address to the hello. Of later frames it reads only the kind and the id,
to count the open requests. Once the blob server has taken the connection over, it passes all bytes
as they come: they cost the daemon nothing.
"""

from __future__ import annotations

import contextlib
from typing import Final

import msgspec
import trio

from muster.api.connections import ClientConnection, ClientConnections, TooMany
from muster.api.logins import CONNECTION_COST, REQUEST_BYTES, Greeting, Login, Logins
from muster.base.net.tcp import SocketStream, dial_unix
from muster.base.world import Clock
from muster_protocol.base.wire.framing import Decoder, FrameDecoder, frame
from muster_protocol.control.blobs import OPEN
from muster_protocol.control.connection import (
    PROTOCOL_MAJOR,
    PROTOCOL_MINOR,
    UNAUTHENTICATED,
    ClientHello,
    ClientSession,
    Code,
    End,
    Failure,
    Item,
    Reply,
    Request,
    ServerHello,
    to_bytes,
)
from muster_protocol.errors import RemoteError
from muster_protocol.limits import CONTROL_FRAME_BYTES_MAX, HELLO_FRAME_BYTES_MAX

RECEIVE_BYTES: Final = 64 * 1024

GREETING_TIMEOUT_S: Final = 6.0
"""For the daemon's reply to a hello. It ends before the anonymous connection that waits for it."""

OPEN_REQUESTS_MAX: Final = 4_096
"""Unanswered requests and streams of one token on this host: sixteen full connections."""

LOST: Final = (OSError, trio.BrokenResourceError, trio.ClosedResourceError)
"""The errors of a connection whose other end is gone."""


class _Head(msgspec.Struct, frozen=True, array_like=True):
    """The beginning of each message after the hellos."""

    tag: int
    id: int


class _RequestHead(_Head, frozen=True, array_like=True):
    method: str


_REQUEST_HEAD: Final[Decoder[_RequestHead]] = Decoder(_RequestHead)
_HEAD: Final[Decoder[_Head]] = Decoder(_Head)
_HELLO: Final[Decoder[ClientHello]] = Decoder(ClientHello)
_FAILURE: Final[Decoder[Failure]] = Decoder(Failure)
_REQUEST_TAG: Final = Request.__struct_config__.tag
_ITEM_TAG: Final = Item.__struct_config__.tag
_FAILURE_TAG: Final = Failure.__struct_config__.tag
_LAST_TAGS: Final = (Reply.__struct_config__.tag, End.__struct_config__.tag, _FAILURE_TAG)


async def greet(path: str, clock: Clock, token: str, host: str) -> Greeting:
    """Ask the daemon at `path` whether it accepts a token."""
    hello = ClientHello(PROTOCOL_MAJOR, PROTOCOL_MINOR, "muster-api", token, host)
    session = ClientSession()
    with clock.move_on_after(GREETING_TIMEOUT_S), contextlib.suppress(RemoteError, *LOST):
        async with contextlib.aclosing(await dial_unix(path)) as daemon:
            await daemon.send_all(to_bytes(hello))
            while data := await daemon.receive_some(RECEIVE_BYTES):
                for message in session.receive(data):
                    assert isinstance(message, ServerHello | Failure)
                    return message
    return None


class Relay:
    """One client's connection."""

    def __init__(
        self,
        client: trio.abc.Stream,
        connection: ClientConnection,
        connections: ClientConnections,
        logins: Logins,
    ) -> None:
        self._client = client
        self._connection = connection
        self._connections = connections
        self._logins = logins
        self._frames = FrameDecoder(bytes_max=HELLO_FRAME_BYTES_MAX)
        self._open: set[int] = set()
        self._sending = trio.Lock()
        self._is_new = True
        self._may_be_taken_over = False
        """The only request so far is `blobs.open`."""
        self._is_taken_over = False

    async def run(self, path: str) -> Failure | None:
        """Relay to the daemon at `path` until one side closes. Returns why the client was refused,
        if it was. Without a daemon, this only closes, and the client tries another host.

        Errors: `LOST` and RemoteError, perhaps in a group.
        """
        try:
            hello = await self._read_hello()
            login = await self._logins.check(hello.token, self._connection)
            if isinstance(login, Login):
                self._connections.authenticate(self._connection)
        except RemoteError as error:
            login = Failure(0, Code.USAGE, f"expected a hello of muster's protocol: {error}")
        except TooMany as error:
            login = Failure(0, Code.FAILED, str(error), error.hint)
        if isinstance(login, Failure):
            await self._send(to_bytes(login))
            return login
        if login is not None:
            await self._relay(path, hello, login)
        return None

    async def _read_hello(self) -> ClientHello:
        while (payload := self._frames.next_frame()) is None:
            if not (data := await self._client.receive_some(RECEIVE_BYTES)):
                raise trio.BrokenResourceError("closed before the hello")
            self._frames.receive(bytes(data))
        self._frames.raise_limit(CONTROL_FRAME_BYTES_MAX)
        return msgspec.structs.replace(_HELLO.decode(payload), peer=self._connection.host)

    async def _relay(self, path: str, hello: ClientHello, login: Login) -> None:
        self._connection.set_idle()
        await self._logins.pace(login, requests=CONNECTION_COST)
        async with contextlib.aclosing(await dial_unix(path)) as daemon:
            await daemon.send_all(to_bytes(hello))
            try:
                async with trio.open_nursery() as nursery:
                    nursery.start_soon(self._pass_requests, daemon, login, nursery.cancel_scope)
                    await self._pass_replies(daemon, login, hello.token)
                    nursery.cancel_scope.cancel()
            finally:
                login.open_requests -= len(self._open)

    async def _pass_requests(
        self, daemon: SocketStream, login: Login, both: trio.CancelScope
    ) -> None:
        while True:
            frames: list[bytes] = []
            while (payload := self._frames.next_frame()) is not None:
                head = _HEAD.decode(payload)
                is_first = self._is_new and head.tag == _REQUEST_TAG
                self._may_be_taken_over = is_first and _REQUEST_HEAD.decode(payload).method == OPEN
                self._is_new = False
                if head.tag != _REQUEST_TAG or self._begin(head.id, login):
                    frames.append(frame(payload, bytes_max=CONTROL_FRAME_BYTES_MAX))
                else:
                    reason = (
                        f"this token has {OPEN_REQUESTS_MAX} open requests on this host already"
                    )
                    await self._send(to_bytes(Failure(head.id, Code.FAILED, reason)))
            if batch := b"".join(frames):
                await self._logins.pace(login, requests=len(frames), size_bytes=len(batch))
                try:
                    await daemon.send_all(batch)
                except trio.BrokenResourceError:
                    return  # the daemon's last answers still go to the client
            if not (data := await self._client.receive_some(RECEIVE_BYTES)):
                both.cancel()
                return
            if self._is_taken_over:
                await daemon.send_all(bytes(data))
            else:
                self._frames.receive(bytes(data))

    async def _pass_replies(self, daemon: SocketStream, login: Login, token: str) -> None:
        decoder = FrameDecoder(bytes_max=CONTROL_FRAME_BYTES_MAX)
        while data := await daemon.receive_some(RECEIVE_BYTES):
            if self._is_taken_over:
                await self._send(data)
                continue
            decoder.receive(data)
            frames: list[bytes] = []
            while (payload := decoder.next_frame()) is not None:
                head = _HEAD.decode(payload)
                self._is_taken_over = self._may_be_taken_over and head.tag == _ITEM_TAG
                if head.tag in _LAST_TAGS:
                    self._end(head.id, login)
                if head.tag == _FAILURE_TAG and UNAUTHENTICATED in _FAILURE.decode(payload).details:
                    self._logins.forget(token)
                frames.append(frame(payload, bytes_max=CONTROL_FRAME_BYTES_MAX))
            if frames:
                await self._send(b"".join(frames))
            if len(data) >= REQUEST_BYTES:
                await self._logins.pace(login, size_bytes=len(data))

    def _begin(self, request_id: int, login: Login) -> bool:
        """Count a request, unless the token has too many."""
        if login.open_requests >= OPEN_REQUESTS_MAX:
            return False
        if request_id not in self._open:  # else the daemon closes the connection
            self._open.add(request_id)
            login.open_requests += 1
        self._connection.set_busy()
        return True

    def _end(self, request_id: int, login: Login) -> None:
        if request_id in self._open:
            self._open.remove(request_id)
            login.open_requests -= 1
        if not self._open:
            self._connection.set_idle()

    async def _send(self, data: bytes) -> None:
        async with self._sending:
            await self._client.send_all(data)
