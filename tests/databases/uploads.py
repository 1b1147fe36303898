"""Clients of `upload_server`. The content of each file follows from its number."""

from __future__ import annotations

import shlex
import sys
from pathlib import Path
from random import Random
from typing import Final

from databases import upload_server
from databases.engines import Stream
from databases.hosts import Host
from databases.ledger import Ledger

SERVER: Final = shlex.join([sys.executable, "-IS", upload_server.__file__])


def content_of(number: int) -> str:
    """btrfs keeps the smallest of these in its metadata, and the others in extents."""
    random = Random(number)
    return random.randbytes(random.choice((50, 3_000, 20_000))).hex()


class Uploads(Stream):
    def write(self, number: int, _page: int) -> None:
        self.socket.sendall(f"{number} {content_of(number)}\n".encode())
        self.line()

    def numbers(self) -> set[int]:
        self.socket.sendall(b"\n")
        return set(map(int, self.line().split()))


class UploadLedger(Ledger):
    def connect(self, host: Host) -> Uploads:
        with host.network():
            return Uploads(upload_server.PORT)


def write_expected(found: Path, expected: Path) -> None:
    """Fill `expected` with what was uploaded under the names in `found`. The ledger checks these
    names."""
    expected.mkdir(exist_ok=True)
    names, before = ({each.name for each in top.iterdir()} for top in (found, expected))
    for name in names - before:
        (expected / name).write_text(content_of(int(name)))
    for name in before - names:
        (expected / name).unlink()
