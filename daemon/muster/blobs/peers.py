"""The encrypted connections between the blob servers of two hosts.

The daemons authenticate each other by TLS, agree on a fresh key, and hand the socket over. Each
frame is then sealed with AES-256-GCM. Its nonce has the direction and the frame's number, so a
frame that is changed, lost, repeated or sent back ends the connection.
"""

from __future__ import annotations

import contextlib
import itertools
import queue
import socket
import threading
import time
from collections.abc import Callable, Iterator
from typing import Final

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers import Cipher, algorithms, modes
from cryptography.hazmat.primitives.ciphers.aead import AESGCM

from muster.client._blob_channel import PIECE_BYTES, BlobMissing, Channel, broken
from muster_protocol.base.wire.framing import PREFIX_BYTES
from muster_protocol.blobs.layout import Buffer
from muster_protocol.blobs.messages import Dial, Dialed

TAG_BYTES: Final = 16

REUSE_S: Final = 20.0
"""A connection takes new requests for so long after its handshake. So no key is used for long, and
a host that was removed gets no more blobs."""

PULL_SILENCE_TIMEOUT_S: Final = 15.0
"""A host that loses its power closes no connection."""


def _nonces(direction: bytes) -> Iterator[bytes]:
    return (direction + number.to_bytes(8) for number in itertools.count())


class SealedChannel(Channel):
    """A `Channel` between two hosts."""

    def __init__(self, sock: socket.socket, key: bytes, *, has_dialed: bool) -> None:
        super().__init__(sock)
        self.opened_at = time.monotonic()
        self._cipher = AESGCM(key)
        self._algorithm = algorithms.AES(key)
        self._sent = _nonces(b"dial" if has_dialed else b"serv")
        self._received = _nonces(b"serv" if has_dialed else b"dial")
        self._buffer = memoryview(bytearray(PIECE_BYTES + TAG_BYTES))

    def send_frame(self, payload: Buffer) -> None:
        sealed = self._cipher.encrypt(next(self._sent), payload, None)
        self._write(len(sealed).to_bytes(PREFIX_BYTES), socket.MSG_MORE)
        self._write(sealed)

    def receive_frame(self) -> Buffer:
        sealed = self._buffer[: self._read_length(len(self._buffer))]
        self.read_into(sealed)
        try:
            return self._cipher.decrypt(next(self._received), sealed, None)
        except InvalidTag:
            raise broken("bytes were changed on the way") from None

    def send_bytes(self, data: Buffer) -> None:
        for offset in range(0, len(data), PIECE_BYTES):
            self.send_frame(memoryview(data)[offset : offset + PIECE_BYTES])

    def receive_bytes(self, size: int) -> Iterator[Buffer]:
        while size:
            piece = self.receive_frame()
            if not 0 < len(piece) <= size:
                raise broken("the other host has sent another size")
            size -= len(piece)
            yield piece

    def receive_into(self, content: memoryview) -> None:
        while content:
            sealed = self._buffer[: self._read_length(len(self._buffer))]
            if not 0 < (size := len(sealed) - TAG_BYTES) <= len(content):
                raise broken("the other host has sent another size")
            self.read_into(sealed)
            mode = modes.GCM(next(self._received), bytes(sealed[size:]))
            decryptor = Cipher(self._algorithm, mode).decryptor()
            decryptor.update_into(sealed[:size], content)
            try:
                decryptor.finalize()
            except InvalidTag:
                raise broken("bytes were changed on the way") from None
            content = content[size:]


class Peers:
    """This server's connections to others. Threads share it."""

    def __init__(self, ask_daemon: Callable[[Dial], object]) -> None:
        self._ask_daemon = ask_daemon
        self._numbers = itertools.count()
        self._dials: dict[int, queue.SimpleQueue[tuple[Dialed, socket.socket | None]]] = {}
        self._idle: dict[SealedChannel, str] = {}
        """With the node of each."""
        self._lock = threading.Lock()

    @contextlib.contextmanager
    def connect(self, node: str) -> Iterator[Channel]:
        """A connection for one request. Errors: BlobMissing if there is none."""
        channel = self._reuse(node) or self._dial(node)
        try:
            yield channel
        except BaseException:
            channel.close()
            raise
        with self._lock:
            self._idle[channel] = node

    def dialed(self, reply: Dialed, sock: socket.socket | None) -> None:
        """Take the daemon's reply."""
        self._dials.pop(reply.number).put((reply, sock))

    def _reuse(self, node: str) -> SealedChannel | None:
        with self._lock:
            for channel, peer in list(self._idle.items()):
                if time.monotonic() > channel.opened_at + REUSE_S or channel.has_ended:
                    del self._idle[channel]
                    channel.close()
                elif peer == node:
                    del self._idle[channel]
                    return channel
        return None

    def _dial(self, node: str) -> SealedChannel:
        number = next(self._numbers)
        replies = self._dials[number] = queue.SimpleQueue()
        self._ask_daemon(Dial(number, node))
        reply, sock = replies.get()  # the daemon has the timeout, and this process ends with it
        if sock is None:
            raise BlobMissing(reply.reason or "the blob server has too many open files")
        channel = SealedChannel(sock, reply.key, has_dialed=True)
        sock.settimeout(PULL_SILENCE_TIMEOUT_S)
        return channel
