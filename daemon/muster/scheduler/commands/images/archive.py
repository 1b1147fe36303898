"""Reads the archive that `docker save` and `podman save` write.

Its layout has changed twice, but each has a `manifest.json` with the paths of the configuration and
the layers. A repeated layer may be a link. With the containerd store, layers are compressed.
"""

from __future__ import annotations

import contextlib
import gzip
import tarfile
import zlib
from collections.abc import Iterator
from functools import partial
from typing import IO, Final

import msgspec

from muster_protocol.errors import LocalError
from muster_protocol.programs.image_configuration import CONFIGURATION_BYTES_MAX, described

CHUNK_BYTES: Final = 2**20
GZIP: Final = b"\x1f\x8b"
ZSTD: Final = b"\x28\xb5\x2f\xfd"


class _Manifest(msgspec.Struct, frozen=True, rename="pascal"):
    config: str
    layers: list[str]


class ImageArchive:
    """One saved image. `sizes`: of its uncompressed layers. Errors of all methods: LocalError."""

    def __init__(self, file: IO[bytes]) -> None:
        with _reading():
            self._tar = tarfile.TarFile(fileobj=file)
            [manifest] = msgspec.json.decode(
                self._open("manifest.json").read(), type=list[_Manifest]
            )
            self.configuration = self._open(manifest.config).read(CONFIGURATION_BYTES_MAX + 1)
            digests = described(self.configuration).layers
            self._paths = dict(zip(digests, manifest.layers, strict=True))
            self.sizes = {digest: self._layer(digest).seek(0, 2) for digest in self._paths}

    def chunks(self, digest: str) -> Iterator[bytes]:
        """The uncompressed content of a layer."""
        with _reading():
            yield from iter(partial(self._layer(digest).read, CHUNK_BYTES), b"")

    def _layer(self, digest: str) -> IO[bytes] | gzip.GzipFile:
        file = self._open(self._paths[digest])
        magic = file.read(len(ZSTD))
        file.seek(0)
        if magic == ZSTD:
            raise LocalError("a layer is compressed with zstd: load the image into Podman first")
        return gzip.GzipFile(fileobj=file, mode="rb") if magic.startswith(GZIP) else file

    def _open(self, path: str) -> IO[bytes]:
        if (file := self._tar.extractfile(path)) is None:
            raise tarfile.ReadError(f"{path} is not a file")
        return file


@contextlib.contextmanager
def _reading() -> Iterator[None]:
    failures = (tarfile.TarError, zlib.error, msgspec.DecodeError, EOFError, KeyError, ValueError)
    try:
        yield
    except (OSError, *failures) as error:
        raise LocalError(f"its archive is damaged: {error}") from error
