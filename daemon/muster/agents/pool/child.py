"""The process that runs the functions of a pool. It starts in the project's directory.

It reads chunks from a socket, and writes the end of each call at once. So if it dies, its parent
knows in which call. Each frame follows its length. The last one for a chunk has its seconds.
"""

from __future__ import annotations

import os
import socket
import sys
import time
from pathlib import Path
from typing import Final

import msgspec

from muster.client.batches.pickling import run_chunk
from muster.client.batches.project import SOURCE_FOLDER
from muster_protocol.agents.batches import Chunk
from muster_protocol.base.wire.framing import encode

LENGTH_BYTES: Final = 4

NICENESS: Final = 5
"""A pool fills all cores, and its leases must still be renewed in time."""


def framed(value: object) -> bytes:
    """A value as it goes over the socket."""
    data = encode(value)
    return len(data).to_bytes(LENGTH_BYTES) + data


def main() -> None:
    """Run chunks until the parent closes the socket, whose descriptor is the argument."""
    os.nice(NICENESS)
    project = Path.cwd()
    sys.path[:0] = [str(project), str(project / SOURCE_FOLDER)]
    node = os.environ["MUSTER_NODE"]
    with socket.socket(fileno=int(sys.argv.pop())) as parent, parent.makefile("rb") as incoming:
        parent.set_inheritable(False)
        while length := int.from_bytes(incoming.read(LENGTH_BYTES)):
            chunk = msgspec.msgpack.decode(incoming.read(length), type=Chunk)
            began_at = time.monotonic()
            for returned in run_chunk(chunk, node):
                parent.sendall(framed(returned))
                os.chdir(project)  # the next call may be another client's
            parent.sendall(framed(time.monotonic() - began_at))
