"""Reads single layers straight from Podman's storage.

Podman exports only whole images, which would take most of the time of a small release. It stores
each layer as a directory, and a "tar-split" file with all other bytes of the layer's archive. That
layout is no promise of Podman's, so the caller checks each digest, and falls back on `podman save`.
"""

from __future__ import annotations

import base64
import gzip
import os
import zlib
from collections.abc import Iterator
from pathlib import Path
from typing import Final

import msgspec

from muster.scheduler.commands.images.archive import CHUNK_BYTES
from muster_protocol.programs.image_configuration import described

UNREADABLE: Final = (OSError, KeyError, EOFError, zlib.error, msgspec.DecodeError)
"""Podman may use another driver, run in a virtual machine, or map the owners of files."""

SEGMENT: Final = 2
"""The type of an entry with headers and padding. The others stand for the content of a file."""


class _Layer(msgspec.Struct, frozen=True, rename="kebab"):
    id: str
    diff_digest: str = ""
    diff_size: int = 0


class _Entry(msgspec.Struct, frozen=True):
    type: int
    name: str = ""
    name_raw: bytes = b""
    size: int = 0
    payload: bytes | None = None


class StoredImage:
    """One image of the overlay driver. `sizes`: of its layers. Errors: `UNREADABLE`."""

    def __init__(self, root: Path, image_id: str) -> None:
        self._root = root
        key = base64.b64encode(f"sha256:{image_id}".encode()).decode()
        self.configuration = (root / "overlay-images" / image_id / f"={key}").read_bytes()
        index = (root / "overlay-layers/layers.json").read_bytes()
        layers = msgspec.json.decode(index, type=list[_Layer])
        self._layers = {each.diff_digest.removeprefix("sha256:"): each for each in layers}
        digests = described(self.configuration).layers
        self.sizes = {digest: self._layers[digest].diff_size for digest in digests}

    def chunks(self, digest: str) -> Iterator[bytes]:
        """The archive of a layer, put together again."""
        chunk = bytearray()
        for piece in self._pieces(self._layers[digest].id):
            chunk += piece
            if len(chunk) >= CHUNK_BYTES:
                yield bytes(chunk)
                chunk.clear()
        if chunk:
            yield bytes(chunk)

    def _pieces(self, layer: str) -> Iterator[bytes]:
        files = self._root / "overlay" / layer / "diff"
        with gzip.open(self._root / "overlay-layers" / f"{layer}.tar-split.gz") as lines:
            for entry in map(msgspec.json.Decoder(_Entry).decode, lines):
                if entry.type == SEGMENT:
                    yield entry.payload or b""
                elif left := entry.size:
                    path = files / (entry.name or os.fsdecode(entry.name_raw)).lstrip("/")
                    if not path.is_file():  # a later entry may have replaced it with a pipe
                        raise FileNotFoundError(path)
                    with path.open("rb") as file:
                        while piece := file.read(min(left, CHUNK_BYTES)):
                            left -= len(piece)
                            yield piece
