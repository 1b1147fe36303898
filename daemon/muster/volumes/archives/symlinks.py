"""Finds the symbolic links in an archive that `pack` has written, without reading its files.

`unpack` needs longer for a small file than `pack`. So it gets only the headers of the links.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from os import SEEK_CUR
from pathlib import Path
from typing import IO

from muster.volumes.archives.pack import BLOCK
from muster.volumes.archives.unpack import TRUNCATED, unpack
from muster.volumes.channel import Symlink
from muster_protocol.errors import LocalError
from muster_protocol.volumes.archives import PIECE_BYTES


def symlinks_in(archive: Path, declared: Sequence[str]) -> list[Symlink]:
    """`declared`: the directories of the program. Errors: LocalError, OSError."""
    with archive.open("rb", buffering=PIECE_BYTES) as file:
        return [each for each in unpack(_thinned(file), declared) if isinstance(each, Symlink)]


def _thinned(file: IO[bytes]) -> Iterator[bytes]:
    """The archive with only its first member and its links. Errors: LocalError, ValueError."""
    end = bytes(BLOCK)
    extension = b""
    is_first = True  # `unpack` refuses a global header that no member follows
    while (header := file.read(BLOCK)) != end:
        if len(header) < BLOCK:
            raise LocalError(TRUNCATED)
        kind = header[156:157]
        size = int(header[124:135], 8)
        if kind == b"x":  # the pax records of the next member
            extension = header + file.read(size + -size % BLOCK)
            continue
        if kind == b"g":  # those of the whole archive
            yield header + file.read(size + -size % BLOCK)
        elif kind == b"2" or is_first:
            yield extension + header
            is_first = False
        else:
            size = size or _large_size(extension[BLOCK:])
            file.seek(size + -size % BLOCK, SEEK_CUR)
        extension = b""
    yield end + file.read()


def _large_size(records: bytes) -> int:
    """The size in these pax records, where files of 8 GiB or more have it; else 0."""
    while records := records.rstrip(b"\0"):
        digits, _, record = records.partition(b" ")
        if record.startswith(b"size="):
            return int(record[5 : record.index(b"\n")])
        records = records[max(1, int(digits)) :]
    return 0
