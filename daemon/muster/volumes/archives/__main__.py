"""One export or import: `python -m muster.volumes.archives DESCRIPTOR`.

The worker starts this process with a connection to the daemon, on which it speaks the messages of
`muster_protocol.volumes.archives`. Its standard input has the request, the first directory of the
volume, a `Begin`, and the program's processes as in `TakeSnapshot`, as JSON. The worker kills it if
the program needs the volume.
"""

from __future__ import annotations

import contextlib
import os
import socket
import sys
import threading
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Final

import msgspec

from muster.volumes.archives.pack import pack
from muster.volumes.archives.volumes import replace_volume
from muster.volumes.btrfs import retained
from muster.volumes.engines import stored
from muster.volumes.files import Volume
from muster.volumes.messages import Begin, reason, source_of
from muster.volumes.metadata import VolumeMetadata
from muster_protocol.base.wire.framing import FrameDecoder, encode, frame
from muster_protocol.errors import MusterError
from muster_protocol.limits import FRAME_BYTES_MAX
from muster_protocol.volumes import archives as a

SEND_BUFFER_BYTES: Final = 8 * a.PIECE_BYTES
"""The default holds less than one piece, so packing would stand still while the daemon reads."""

_SO_SNDBUFFORCE: Final = 32


class Daemon:
    """The connection. All methods block. Errors of all: OSError, RemoteError."""

    def __init__(self, descriptor: int) -> None:
        self._socket = socket.socket(fileno=descriptor)
        self._socket.settimeout(a.TRANSFER_TIMEOUT_S)
        try:
            self._socket.setsockopt(socket.SOL_SOCKET, _SO_SNDBUFFORCE, SEND_BUFFER_BYTES)
        except PermissionError:  # then net.core.wmem_max limits it
            self._socket.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, SEND_BUFFER_BYTES)
        self._decoder = FrameDecoder(bytes_max=FRAME_BYTES_MAX)
        self._sending = threading.Lock()

    def send(self, message: a.Message) -> None:
        with self._sending:
            self._socket.sendall(frame(encode(message), bytes_max=FRAME_BYTES_MAX))

    def send_heartbeats(self) -> None:
        """Send heartbeats, until the connection ends."""
        with contextlib.suppress(OSError):  # the main thread meets the same error
            while True:
                time.sleep(a.KEEPALIVE_INTERVAL_S)
                self.send(a.Piece())

    def pieces(self) -> Iterator[bytes]:
        """The parts of an archive, up to its end."""
        while True:
            while (payload := self._decoder.next_frame()) is None:
                if not (data := self._socket.recv(a.PIECE_BYTES)):
                    raise ConnectionError("the import was aborted")
                self._decoder.receive(data)
            message = a.MESSAGES.decode(payload)
            if not isinstance(message, a.Piece):
                return
            yield message.data

    def fail(self, reason: str) -> None:
        """Send the reason, and read until the daemon has it: unread bytes would reset the
        connection."""
        with contextlib.suppress(OSError):  # nobody listens any more
            self.send(a.Failed(reason))
            while self._socket.recv(a.PIECE_BYTES):
                pass


def main(descriptor: str) -> None:
    os.nice(10)  # if the host is busy, programs come first
    Path("/proc/self/oom_score_adj").write_text("0")  # if memory runs out, the worker stays
    kind = tuple[a.ArchiveWanted, str, Begin, str | int]
    request, directory, begin, source = msgspec.json.decode(sys.stdin.buffer.read(), type=kind)
    daemon = Daemon(int(descriptor))
    threading.Thread(target=daemon.send_heartbeats, daemon=True).start()
    try:
        metadata = VolumeMetadata.of(Path(directory), begin)
        if request.kind not in ("import", "export"):
            for reply in retained.replies_to(request, metadata, begin, source_of(source)):
                daemon.send(reply)
            return
        if request.kind == "import":
            daemon.send(a.Began())
            replace_volume(metadata, daemon.pieces(), request.task.volume, begin)
        else:
            with (
                stored(metadata, begin) as engine,
                engine.reading(request.at_least, source_of(source)) as (directories, wall),
            ):
                volume = Volume(*directories, is_numeric=begin.is_numeric)
                parts = pack(volume, request.task.volume, is_read_only=engine.name == "btrfs")
                _export(daemon, parts, wall)
        daemon.send(a.Finished())
    except (MusterError, OSError) as error:
        daemon.fail(reason(error))


def _export(daemon: Daemon, parts: Iterator[bytes], wall: float) -> None:
    daemon.send(a.Began(wall))
    waiting: list[bytes] = []
    size = 0
    for part in parts:
        waiting.append(part)
        size += len(part)
        while size >= a.PIECE_BYTES:
            data = b"".join(waiting)
            daemon.send(a.Piece(data[: a.PIECE_BYTES]))
            waiting = [data[a.PIECE_BYTES :]]
            size -= a.PIECE_BYTES
    daemon.send(a.Piece(b"".join(waiting)))


if __name__ == "__main__":
    main(*sys.argv[1:])
