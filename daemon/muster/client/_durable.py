"""Uploads and downloads durable blobs, for the commands and the worker. All of it blocks."""

from __future__ import annotations

import contextlib
import errno
import hashlib
import io
import time
from collections.abc import Callable, Iterable
from typing import TYPE_CHECKING, Any, BinaryIO, Final, Literal, Self, TypeVar

from muster.client import errors
from muster.client._blob_channel import PIECE_BYTES, BlobMissing, BlobsUnavailable, Channel, NoSpace
from muster.client._blobs import open_channel
from muster_protocol.backoff import ExponentialBackoff
from muster_protocol.blobs.durable.messages import Download, Upload
from muster_protocol.blobs.durable.records import ALL_OWNERS, BLOB_BYTES_MAX, BlobFile, Content
from muster_protocol.blobs.messages import Ready
from muster_protocol.errors import UsageError
from muster_protocol.units import format_size

if TYPE_CHECKING:
    from muster.client.blocking_base import BaseClient
    from muster_protocol.control.durable import CopiesResult

T = TypeVar("T")

Chunks = Callable[[], Iterable[bytes]]
"""Gives the same bytes each time."""

OnProgress = Callable[[Literal["send", "replicate"], int, int], object]
"""Gets the stage, the bytes that are done, and all bytes."""

RETRY_DELAYS_S: Final = (1.0, 4.0, 8.0)
"""Together they outlast an election, or the restart of a daemon."""

POLL_BACKOFF: Final = ExponentialBackoff(first_s=0.05, max_s=1.0, factor=1.3)
PIN_TIMEOUT_S: Final = 30.0

_RETRIED: Final = (
    BlobMissing,
    errors.Unreachable,
    errors.NotQuorate,
    errors.TimedOut,
    errors.OutcomeUnknown,
)


def content_of(chunks: Iterable[bytes]) -> Content:
    """The digest and size of these bytes."""
    digest = hashlib.sha256()
    size = 0
    for chunk in chunks:
        digest.update(chunk)
        size += len(chunk)
    return Content(digest.hexdigest(), size)


class DurableBlobs:
    """As a context manager, it keeps its uploads and pins until the block ends. Each method needs
    the role `deploy` for the owner, and may raise BlobsUnavailable or the errors of any request."""

    def __init__(self, client: BaseClient) -> None:
        self._client = client
        self._pins = contextlib.ExitStack()
        self._leases: dict[str, str] = {}

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_error: object) -> None:
        self._leases.clear()
        self._pins.close()

    def pin(self, owner: str = ALL_OWNERS) -> str:
        """Stop the collection of one program's blobs, or of all. Returns the pin's lease."""
        if lease := self._leases.get(owner) or self._leases.get(ALL_OWNERS):
            return lease
        items = self._client.stream("blobs.pin", name=owner, item_timeout_s=PIN_TIMEOUT_S)
        self._pins.callback(items.close)
        try:
            self._leases[owner] = next(items).lease
        except errors.Unsupported as error:
            raise BlobsUnavailable(str(error)) from error
        except StopIteration:
            raise errors.Unreachable("the daemon is stopping") from None
        return self._leases[owner]

    def upload(
        self, owner: str, content: Content, chunks: Chunks, progress: OnProgress | None = None
    ) -> bool:
        """Return when enough hosts have synced this content. False if nothing had to be sent.
        Errors: NoSpace; BlobMissing; UsageError if it is too large, or has changed."""
        if content.size > BLOB_BYTES_MAX:
            limit = f"{format_size(BLOB_BYTES_MAX)} ({BLOB_BYTES_MAX:,} bytes)"
            raise UsageError(f"the upload has {content.size:,} bytes, but the limit is {limit}")
        progress = progress or (lambda _stage, _done, _total: None)
        delays = list(RETRY_DELAYS_S)
        was_sent = False
        while True:
            try:
                fields = {"size": content.size, "lease": self.pin(owner)}
                prepared = self._ask("blobs.prepare", owner, content.sha256, **fields)
                if not prepared.nodes:
                    self._send(Upload(prepared.file, prepared.candidates), chunks, progress)
                    was_sent = True
                self._replicate(prepared.file, progress)
            except _RETRIED:
                if not delays:
                    raise
                self._leases.clear()  # they may have ended with their daemon
                time.sleep(delays.pop(0))
            else:
                return was_sent

    def download(self, owner: str, sha256: str, consume: Callable[[BinaryIO], T]) -> T:
        """Let `consume` read a blob, and return its result once the content is verified. If a copy
        fails, `consume` gets the next one. Errors: BlobMissing; those of `consume`."""
        located = self._ask("blobs.locate", owner, sha256)
        failure = BlobMissing(f"no running host has a copy of {located.file}")
        for node in located.nodes:
            try:
                return self._receive(Download(located.file, node), consume)
            except BlobMissing as error:
                failure = error
        raise failure

    def _send(self, request: Upload, chunks: Chunks, progress: OnProgress) -> None:
        file = request.file
        digest = hashlib.sha256()
        done = 0
        content = chunks()  # this may take long, and a server does not wait for an idle channel
        with self._channel() as channel:
            channel.send(request)
            channel.expect(Ready)
            for chunk in content:
                digest.update(chunk)
                done += len(chunk)
                if done > file.size:
                    break
                channel.send_bytes(chunk)
                progress("send", done, file.size)
            if (digest.hexdigest(), done) != (file.sha256, file.size):
                raise UsageError(f"the files of {file.owner} have changed since they were hashed")
            channel.expect(Ready)

    def _replicate(self, file: BlobFile, progress: OnProgress) -> None:
        delay_s = POLL_BACKOFF.first_s
        while not (result := self._ask("blobs.replicate", file.owner, file.sha256)).is_complete:
            if not result.nodes:
                raise BlobMissing(f"the only copy of {file} was lost during the upload")
            progress("replicate", result.copied_bytes, file.size)
            time.sleep(delay_s)
            delay_s = POLL_BACKOFF.after(delay_s)

    def _receive(self, request: Download, consume: Callable[[BinaryIO], T]) -> T:
        with self._channel() as channel:
            channel.send(request)
            channel.expect(Ready)
            reader = _Reader(channel, request.file)
            try:
                result = consume(io.BufferedReader(reader, PIECE_BYTES))
            except (BlobMissing, NoSpace):
                raise
            except Exception as error:
                if not (isinstance(error, OSError) and error.errno in (errno.ENOSPC, errno.EDQUOT)):
                    reader.verify()  # a parser may have failed because the copy is damaged
                raise
            reader.verify()
            return result

    def _channel(self) -> contextlib.closing[Channel]:
        return contextlib.closing(open_channel(self._client._target))

    def _ask(self, method: str, owner: str, sha256: str, **fields: Any) -> CopiesResult:
        try:
            result: CopiesResult = self._client.call(method, name=owner, sha256=sha256, **fields)
        except errors.NotFound as error:
            raise BlobMissing(str(error)) from error
        except errors.Unsupported as error:
            raise BlobsUnavailable(str(error)) from error
        except errors.Failed as error:
            if "free" in error.details:
                raise NoSpace(str(error), "muster blobs shows what the hosts store") from error
            raise
        return result


class _Reader(io.RawIOBase):
    """The bytes of one download."""

    def __init__(self, channel: Channel, file: BlobFile) -> None:
        self._channel = channel
        self._file = file
        self._left = file.size
        self._digest = hashlib.sha256()

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: Any) -> int:
        piece = memoryview(buffer)[: self._left]
        self._channel.read_into(piece)
        self._digest.update(piece)
        self._left -= len(piece)
        return len(piece)

    def verify(self) -> None:
        """Read the rest. Errors: BlobMissing if the content is not that of the blob."""
        buffer = bytearray(PIECE_BYTES)
        while self._left:
            self.readinto(buffer)
        if self._digest.hexdigest() != self._file.sha256:
            raise BlobMissing(f"a copy of {self._file} is damaged")
