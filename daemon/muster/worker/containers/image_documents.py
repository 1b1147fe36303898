"""Reads the configuration and the manifests of an image, as its registry has sent them.

No command of Podman prints them, but its storage has each in a file. That layout is no promise of
Podman's, so a file counts only if it has the right digest, and each use has a slower way, too.
"""

from __future__ import annotations

import base64
import hashlib
import re
import tempfile
from pathlib import Path
from typing import Final

import trio

from muster.worker.containers.podman import PULL_TIMEOUT_S, Podman, last_line
from muster.worker.instances import CannotStart

STORE: Final = "images={{.Store.GraphRoot}}/{{.Store.GraphDriverName}}-images;"


class ImageDocuments:
    """The documents of this host's images, which are named by their ids."""

    def __init__(self, podman: Podman) -> None:
        self._podman = podman
        self._directory = ""
        self._exported: dict[str, bytes] = {}

    async def manifest(self, image_id: str, digest: str) -> bytes | None:
        """A manifest or an index through which an image was pulled; None if it is not found."""
        return await self._stored(image_id, f"manifest-{digest}")

    async def configuration(self, image_id: str) -> bytes:
        """The document of which the id is the digest. Errors: CannotStart."""
        found = self._exported.get(image_id) or await self._stored(image_id, f"sha256:{image_id}")
        if found is None:  # it may be in an additional store
            found = self._exported[image_id] = await self._export(image_id)
        return found

    async def _stored(self, image_id: str, key: str) -> bytes | None:
        if not self._directory:
            _, output = await self._podman.ask("info", "--format", STORE)
            if (found := re.search(r"^images=(.+);$", output, re.MULTILINE)) is None:
                return None
            self._directory = found[1]
        path = trio.Path(self._directory, image_id, f"={base64.b64encode(key.encode()).decode()}")
        try:
            content = await path.read_bytes()
        except OSError:
            return None
        return content if key.endswith(hashlib.sha256(content).hexdigest()) else None

    async def _export(self, image_id: str) -> bytes:
        """This copies all layers, too. Errors: CannotStart."""
        failure = "cannot read the configuration of its image"
        try:
            # Podman has its own large files there, because /tmp may be in memory.
            scratch = tempfile.TemporaryDirectory(prefix="muster-image-", dir="/var/tmp")
            try:
                push = "push", "--quiet", "--remove-signatures", image_id, f"dir:{scratch.name}"
                code, output = await self._podman.ask(*push, timeout_s=PULL_TIMEOUT_S)
                if code:
                    raise CannotStart(f"{failure}: {last_line(code, output)}")
                return await trio.to_thread.run_sync(Path(scratch.name, image_id).read_bytes)
            finally:
                with trio.CancelScope(shield=True):
                    await trio.to_thread.run_sync(scratch.cleanup)
        except OSError as error:
            raise CannotStart(f"{failure}: {error.strerror}") from error
