"""In the blob server: moves the bytes of durable blobs. It knows nothing of their records."""

from __future__ import annotations

import contextlib
import time
from collections.abc import Iterable, Iterator

from muster.blobs.durable.files import BlobFiles
from muster.blobs.peers import Peers
from muster.blobs.session import Requests, Session
from muster.blobs.space import Space
from muster.client._blob_channel import BlobMissing, Channel, ChannelBroken
from muster_protocol.blobs.durable.messages import Download, Replicate, Upload, Verify
from muster_protocol.blobs.layout import Buffer
from muster_protocol.blobs.messages import PROGRESS_INTERVAL_S, Progress, Ready, Start


class DurableTransfers:
    """Answers the requests about them. Threads share it."""

    def __init__(self, start: Start, space: Space, peers: Peers) -> None:
        self._start = start
        self._space = space
        self._peers = peers
        self._files = BlobFiles(space.directory)
        self.of_clients: Requests = {Upload: self._upload, Download: self._download}
        self.of_peers: Requests = {Upload: self._store, Download: self._send_copy}
        self.of_daemon: Requests = {Replicate: self._replicate, Verify: self._verify}

    def _upload(self, session: Session, request: Upload) -> None:
        file = request.file
        session.check("deploy", file.owner)
        if not request.candidates or self._start.node in request.candidates:
            self._store(session, request)
            return
        # If either connection breaks, both end, and the client starts again.
        with self._peers.connect(request.candidates[0]) as peer:
            peer.send(request)
            session.channel.send(peer.expect(Ready))
            for piece in session.channel.receive_bytes(file.size):
                peer.send_bytes(piece)
            session.channel.send(peer.expect(Ready))

    def _store(self, session: Session, request: Upload) -> None:
        file = request.file
        with self._files.reserve(file, self._space) as descriptor:
            session.channel.send(Ready())
            pieces = session.channel.receive_bytes(file.size)
            try:
                self._files.fill(file, descriptor, pieces)
            except OSError:
                _exhaust(pieces)  # the client reads the error after it has sent all
                raise
        session.channel.send(Ready())

    def _download(self, session: Session, request: Download) -> None:
        session.check("deploy", request.file.owner)
        if request.node == self._start.node:
            self._send_copy(session, request)
            return
        with self._pull(request) as pieces:
            _send(session.channel, pieces)

    def _send_copy(self, session: Session, request: Download) -> None:
        if not self._files.has(request.file):
            raise BlobMissing(f"{self._start.name} has no intact copy of {request.file}")
        _send(session.channel, self._files.read(request.file))

    def _replicate(self, session: Session, request: Replicate) -> None:
        file = request.file
        if not self._files.has(file):
            with (
                self._files.reserve(file, self._space) as descriptor,
                self._pull(Download(file, request.node)) as pieces,
            ):
                self._files.fill(file, descriptor, _with_progress(session.channel, pieces))
        session.channel.send(Ready())

    def _verify(self, session: Session, request: Verify) -> None:
        with contextlib.suppress(FileNotFoundError):  # it was collected meanwhile
            _exhaust(_with_progress(session.channel, self._files.read(request.file, is_scrub=True)))
        session.channel.send(Ready())

    @contextlib.contextmanager
    def _pull(self, request: Download) -> Iterator[Iterator[Buffer]]:
        """Errors: BlobMissing, but no ChannelBroken, which would mean the asker's connection."""
        try:
            with self._peers.connect(request.node) as peer:
                peer.send(request)
                peer.expect(Ready)
                yield peer.receive_bytes(request.file.size)
        except ChannelBroken as error:
            raise BlobMissing(str(error)) from error


def _send(channel: Channel, pieces: Iterable[Buffer]) -> None:
    channel.send(Ready())
    try:
        for piece in pieces:
            channel.send_bytes(piece)
    except (OSError, BlobMissing):
        channel.close()  # the other end would take a `Failed` for content
        raise


def _with_progress(channel: Channel, pieces: Iterable[Buffer]) -> Iterator[Buffer]:
    done = 0
    reported_at = time.monotonic()
    for piece in pieces:
        yield piece
        done += len(piece)
        if time.monotonic() >= reported_at + PROGRESS_INTERVAL_S:
            channel.send(Progress(done))
            reported_at = time.monotonic()


def _exhaust(pieces: Iterable[Buffer]) -> None:
    for _ in pieces:
        pass
