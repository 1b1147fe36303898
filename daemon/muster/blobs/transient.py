"""The transient blobs of one host: unlinked files, without a hash, a sync or a Raft entry.

Only this process writes them. So no client can change a blob that another one reads, or take more
space than it has reserved.
"""

from __future__ import annotations

import collections
import contextlib
import os
import sys
import threading
import time

from muster.blobs.peers import Peers
from muster.blobs.scratch_files import SPARE_S, ScratchFile, ScratchFiles, Sender
from muster.blobs.session import Requests, Session
from muster.blobs.space import Space
from muster.client._blob_channel import BlobMissing, error_of, failure_of
from muster_protocol.blobs import messages as m
from muster_protocol.errors import MusterError


class _Blob:
    def __init__(self, ref: m.BlobRef) -> None:
        self.ref = ref
        self.users = 0
        """Holds, and requests in progress. The blob ends with the last one."""
        self.file: ScratchFile | None = None
        self.is_settled = threading.Event()
        self.failure: m.Failed | None = m.Failed("failed", "see the log of musterd")
        """Once it is settled: None if it is complete."""


class TransientBlobs:
    """Answers the requests about them. Threads share it."""

    def __init__(self, start: m.Start, space: Space, peers: Peers) -> None:
        self._node = start.node
        self._host = start.name
        self._files = ScratchFiles(space)
        self._peers = peers
        self._lock = threading.RLock()
        self._blobs: dict[m.BlobRef, _Blob] = {}
        """The key includes the owner, so a known id with another owner finds nothing."""
        self._bytes_of = collections.Counter[str]()
        """The reserved space of each program."""
        self.of_clients: Requests = {
            m.Put: self._put,
            m.Keep: self._keep,
            m.Get: self._get,
            m.Release: lambda session, request: session.release(request.hold),
        }
        self.of_peers: Requests = {m.Pull: self._serve_pull}

    # --- requests -----------------------------------------------------------------------------

    def _put(self, session: Session, request: m.Put) -> None:
        session.check("use", request.owner)
        blob = _Blob(m.BlobRef(os.urandom(16).hex(), request.size, self._node, request.owner))
        with contextlib.ExitStack() as stack:
            self._use(blob, stack)
            file = self._create(blob, session.who)
            session.channel.send(m.Ready())
            file.receive(session.channel)
            blob.failure = None
            blob.is_settled.set()
            session.channel.send(m.Held(blob.ref, session.hold(stack)))

    def _keep(self, session: Session, request: m.Keep) -> None:
        with contextlib.ExitStack() as stack:
            self._fetch(session, request.ref, stack)
            session.channel.send(m.Held(request.ref, session.hold(stack)))

    def _get(self, session: Session, request: m.Get) -> None:
        with contextlib.ExitStack() as stack:
            file = self._fetch(session, request.ref, stack)
            if request.as_file:
                with file.for_reader() as descriptor:
                    session.channel.send(m.Held(request.ref, session.hold(stack)), descriptor)
            else:
                session.channel.send(m.Ready())
                file.send(session.channel)

    def _serve_pull(self, session: Session, request: m.Pull) -> None:
        with contextlib.ExitStack() as stack:
            with self._lock:
                blob = self._blobs.get(request.ref)
                if blob is None or blob.file is None or blob.failure is not None:
                    raise self._missing()
                self._use(blob, stack)
            session.channel.send(m.Ready())
            blob.file.send(session.channel)

    # --- blobs of other hosts -----------------------------------------------------------------

    def _fetch(self, session: Session, ref: m.BlobRef, stack: contextlib.ExitStack) -> ScratchFile:
        """Wait until the blob is here. All who ask meanwhile share one transfer."""
        session.check("use", ref.owner)
        with self._lock:
            known = self._blobs.get(ref)
            if known is None and ref.node == self._node:
                raise self._missing()
            blob = known or _Blob(ref)
            self._use(blob, stack)
            if known is None:
                pulling = contextlib.ExitStack()
                self._use(blob, pulling)
                threading.Thread(target=self._pull, args=(blob, pulling), daemon=True).start()
        while not blob.is_settled.wait(m.PROGRESS_INTERVAL_S):
            session.channel.send(m.Progress(blob.file.written if blob.file else 0))
        if blob.failure is not None:
            raise error_of(blob.failure)
        assert blob.file is not None
        return blob.file

    def _pull(self, blob: _Blob, use: contextlib.ExitStack) -> None:
        def check_wanted() -> None:
            if blob.users == 1:
                raise BlobMissing("the transfer was given up, because nobody waited for it")

        try:
            file = self._create(blob, None)
            with self._peers.connect(blob.ref.node) as peer:
                peer.send(m.Pull(blob.ref))
                peer.expect(m.Ready)
                file.receive(peer, check_wanted)
            blob.failure = None
        except MusterError as error:
            blob.failure = failure_of(error)
        except OSError as error:
            blob.failure = m.Failed("failed", f"{self._host}: {error}")
        finally:
            if blob.failure is not None:
                self._forget(blob)  # the next request tries again
            blob.is_settled.set()
            use.close()

    def _missing(self) -> BlobMissing:
        return BlobMissing(f"{self._host} does not have the value any more")

    # --- files --------------------------------------------------------------------------------

    def _create(self, blob: _Blob, sender: Sender) -> ScratchFile:
        """Reserve the blob's file. A program must leave as much space as it has already, so its
        many values take half of the disk at most."""
        with self._lock:
            leave = self._bytes_of[_program(blob)]
            blob.file = self._files.take(blob.ref.size, sender, leave=leave)
            self._bytes_of[_program(blob)] += blob.ref.size
        return blob.file

    def keep_flushing(self) -> None:
        """The work of a thread."""
        while True:
            time.sleep(SPARE_S)
            self._files.close_spare(time.monotonic())
            self.flush_old(time.monotonic())

    def flush_old(self, now: float) -> None:
        """Write out the blobs that the kernel would soon write at once."""
        for blob in list(self._blobs.values()):
            file = blob.file
            if file and not blob.failure and file.is_old(now) and file.flushed < file.size:
                self._flush(blob, file)

    def _flush(self, blob: _Blob, file: ScratchFile) -> None:
        with contextlib.ExitStack() as stack:
            with self._lock:
                if not blob.users:
                    return
                self._use(blob, stack)
            try:
                file.flush(lambda: blob.users > 1)
            except OSError as error:  # its pages may be lost, so its sender must resend it
                sys.stderr.write(f"the blob server drops a blob: {error}\n")
                self._forget(blob)

    def _use(self, blob: _Blob, stack: contextlib.ExitStack) -> None:
        with self._lock:
            self._blobs[blob.ref] = blob
            blob.users += 1
        stack.callback(self._end_use, blob)

    def _end_use(self, blob: _Blob) -> None:
        with self._lock:
            blob.users -= 1
            if blob.users:
                return
            self._forget(blob)
            if blob.file is None:
                return
            self._bytes_of -= collections.Counter({_program(blob): blob.ref.size})
        self._files.give_back(blob.file)

    def _forget(self, blob: _Blob) -> None:
        with self._lock:
            if self._blobs.get(blob.ref) is blob:
                del self._blobs[blob.ref]


def _program(blob: _Blob) -> str:
    return blob.ref.owner.partition("/")[0]
