"""Loads a pushed image from its blobs into Podman. All functions block.

The stage is a directory for `podman pull dir:`, which keeps the image's id, and reads no layer that
Podman already has. Podman does not compare the layers with the configuration, of which the id is
the digest. Without that check here, a client could store its files under the id of any image.
"""

from __future__ import annotations

import contextlib
import os
import subprocess
import tempfile
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import IO, Final

import msgspec

from muster.blobs.space import Space
from muster.blobs.writeback import STEP_BYTES
from muster.client._durable import DurableBlobs
from muster.worker.artifacts.orders import Order
from muster.worker.artifacts.unpacking import new_stage
from muster.worker.host.blob_files import LAYERS, BlobDirectory, listed
from muster_protocol.errors import UsageError
from muster_protocol.limits import BLOB_RESERVE_BYTES
from muster_protocol.programs.image_configuration import CONFIGURATION_BYTES_MAX, described

UNCHECKED_BYTES_MAX: Final = BLOB_RESERVE_BYTES // 32
"""Smaller layers fit into the reserve. Finding Podman's disk takes longer than loading them."""

PODMAN_TIMEOUT_S: Final = 3_600.0


def load_image(order: Order, blobs: DurableBlobs, report: Callable[[str], object]) -> None:
    """The tag comes last, so it proves all the rest. Errors: NoSpace, BlobMissing, OSError."""
    layers = [digest for digest, _ in order.layers or ()]
    stage = _Stage(order, blobs, report)
    directory = BlobDirectory(stage.path.parent.parent, order.uid, order.digest, order.owner)
    stage.download([order.digest])
    _check_configuration(stage.path / order.digest, layers)
    if order.digest not in _podman("images", "--all", "--quiet", "--no-trunc"):
        present = _shared_layers(directory.root, layers)
        stage.download(layers[present:])
        try:
            stage.pull()
        except OSError:
            if not present:
                raise
            stage.download(layers)  # somebody may have removed the image with the lower ones
            stage.pull()
    directory.path.mkdir(mode=0o700, exist_ok=True)
    (directory.path / LAYERS).write_text("\n".join(layers))
    _podman("tag", order.digest, directory.tag)


def _check_configuration(path: Path, layers: list[str]) -> None:
    try:
        with path.open("rb") as file:
            image = described(file.read(CONFIGURATION_BYTES_MAX + 1))
    except UsageError as error:
        raise OSError(str(error)) from error
    if list(image.layers) != layers:
        raise OSError("its layers are not those of its configuration: push it again")


def _shared_layers(root: Path, layers: list[str]) -> int:
    """How many of the lowest layers have come with an earlier image."""
    count = 0
    for directory in filter(BlobDirectory.is_image, listed(root)):
        with contextlib.suppress(FileNotFoundError):  # it was collected meanwhile
            theirs = (directory.path / LAYERS).read_text().split()
            while count < len(layers) and layers[: count + 1] == theirs[: count + 1]:
                count += 1
    return count


class _Stage:
    def __init__(self, order: Order, blobs: DurableBlobs, report: Callable[[str], object]) -> None:
        self.path = new_stage(order)
        self._order = order
        self._blobs = blobs
        self._report = report
        self._sizes = {order.digest: order.size, **dict(order.layers or ())}
        self._done = 0
        self._total = 0

    def download(self, digests: list[str]) -> None:
        missing = [each for each in dict.fromkeys(digests) if not (self.path / each).exists()]
        self._total += sum(self._sizes[digest] for digest in missing)
        if self._total > UNCHECKED_BYTES_MAX:
            self._check_space()
        for digest in missing:
            self._blobs.download(self._order.owner, digest, partial(self._write, digest))
            self._done += self._sizes[digest]

    def _check_space(self) -> None:
        """Podman copies the layers once more before it unpacks them, and leaves no reserve."""
        store = Path(_podman("info", "--format={{.Store.GraphRoot}}").strip())
        is_shared = store.stat().st_dev == self.path.stat().st_dev
        needs = {store: 3} if is_shared else {store: 1, self.path.parent: 2}
        for directory, copies in needs.items():
            with tempfile.TemporaryFile(dir=directory) as probe:
                Space(directory, self._order.node).reserve(probe.fileno(), copies * self._total)

    def _write(self, digest: str, blob: IO[bytes]) -> None:
        with (self.path / digest).open("wb") as file:
            Space(self.path.parent, self._order.node).reserve(file.fileno(), self._sizes[digest])
            while chunk := blob.read(STEP_BYTES):
                file.write(chunk)
                if len(chunk) == STEP_BYTES:
                    os.fdatasync(file)  # a large writeback would stall the journal
                    self._report(f"{100 * (self._done + file.tell()) // self._total}%")

    def pull(self) -> None:
        self._report("unpacking")
        (self.path / "manifest.json").write_bytes(_manifest(self._order))
        _podman("pull", "--quiet", f"dir:{self.path}", TMPDIR=str(self.path))


def _manifest(order: Order) -> bytes:
    """In Docker's format, because Podman ignores the HEALTHCHECK of an OCI image."""
    vendor = "application/vnd.docker"

    def entry(kind: str, digest: str, size: int) -> dict[str, object]:
        return {"mediaType": f"{vendor}.{kind}", "size": size, "digest": f"sha256:{digest}"}

    manifest = {
        "schemaVersion": 2,
        "mediaType": f"{vendor}.distribution.manifest.v2+json",
        "config": entry("container.image.v1+json", order.digest, order.size),
        "layers": [entry("image.rootfs.diff.tar", *layer) for layer in order.layers or ()],
    }
    return msgspec.json.encode(manifest)


def _podman(*argv: str, **variables: str) -> str:
    """Returns its output. Errors: OSError, with its last line."""
    command = ["podman", *argv]
    try:
        result = subprocess.run(  # noqa: S603 (no shell)
            command,
            env=os.environ | variables,
            capture_output=True,
            errors="replace",
            timeout=PODMAN_TIMEOUT_S,
            check=False,
        )
    except subprocess.TimeoutExpired as error:
        raise OSError(f"podman {argv[0]} does not end") from error
    if result.returncode:
        # The cause stands at the end of a long chain, and reasons are truncated.
        chain = result.stderr.strip().rpartition("\n")[2].split(": ")
        raise OSError(f"podman {argv[0]} has failed: {': '.join(chain[-3:])[-200:]}")
    return result.stdout
