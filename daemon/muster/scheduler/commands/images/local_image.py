"""An image of this machine, as blobs: one for each layer, and one for its configuration."""

from __future__ import annotations

import contextlib
import functools
import hashlib
import tempfile
import weakref
from collections.abc import Iterator
from pathlib import Path

from muster.client._durable import content_of
from muster.scheduler.commands.images.archive import ImageArchive
from muster.scheduler.commands.images.engines import Engine
from muster.scheduler.commands.images.podman_store import UNREADABLE, StoredImage
from muster_protocol.errors import LocalError
from muster_protocol.programs.image_configuration import described


class LocalImage:
    """`pushed` describes it, and `sizes` has its blobs. Errors of all methods: LocalError."""

    def __init__(self, name: str, engine: Engine, image_id: str) -> None:
        self._name = name
        self._engine = engine
        self._id = image_id
        with self._named_errors():
            self._stored = self._find_stored() if engine.name == "podman" else None
            source = self._stored or self._archive
        self._configuration = source.configuration
        self.pushed = described(source.configuration)
        self.sizes = {**source.sizes, self.pushed.id: len(source.configuration)}

    def chunks(self, digest: str) -> Iterator[bytes]:
        """The content of a blob. The slow preparations happen in this call, not in the iterator."""
        if digest == self.pushed.id:
            return iter([self._configuration])
        with contextlib.suppress(*UNREADABLE):
            if self._stored and content_of(self._stored.chunks(digest)).sha256 == digest:
                return self._stored.chunks(digest)
        with self._named_errors():
            return self._verified(self._archive, digest)

    def _verified(self, archive: ImageArchive, digest: str) -> Iterator[bytes]:
        found = hashlib.sha256()
        with self._named_errors():
            for chunk in archive.chunks(digest):
                found.update(chunk)
                yield chunk
            if found.hexdigest() != digest:
                raise LocalError(f"its layer {digest[:12]} is damaged: build it without the cache")

    def _find_stored(self) -> StoredImage | None:
        top = self._engine.run(
            "image", "inspect", '--format={{index .GraphDriver.Data "UpperDir"}}', self._id
        )
        try:
            stored = StoredImage(Path(top).parent.parent.parent, self._id)
        except UNREADABLE:
            return None
        return stored if described(stored.configuration).id == self._id else None

    @functools.cached_property
    def _archive(self) -> ImageArchive:
        """Its file has no name, so a killed command leaves nothing. /tmp may be in memory."""
        directory = self._engine.environ.get("TMPDIR") or "/var/tmp"  # noqa: S108 (it has no name)
        file = tempfile.TemporaryFile(dir=directory)  # noqa: SIM115 (the next line closes it)
        weakref.finalize(self, file.close)
        # With its containerd store, Docker takes a bare id for a wrong name.
        self._engine.run("save", f"sha256:{self._id}", output=file)
        file.seek(0)
        return ImageArchive(file)

    @contextlib.contextmanager
    def _named_errors(self) -> Iterator[None]:
        try:
            yield
        except (LocalError, OSError) as error:
            raise LocalError(f"cannot read the local image {self._name}: {error}") from error
