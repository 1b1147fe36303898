"""Sends the artifacts, images and large code of a declaration, and shows the progress."""

from __future__ import annotations

import contextlib
import hashlib
import io
import os
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import partial
from typing import TYPE_CHECKING, Any, Final

import msgspec
from msgspec.structs import replace

from muster_protocol.errors import UsageError
from muster_protocol.limits import VALUE_BYTES_MAX
from muster_protocol.programs.artifacts import STORED_CODE_BYTES_MAX, image_digests
from muster_protocol.programs.dependencies import with_digests
from muster_protocol.programs.records import Artifact, Container, PushedImage, Task
from muster_protocol.programs.rules.artifacts import why_no_names
from muster_protocol.units import format_size

if TYPE_CHECKING:
    import argparse

    from muster.control.cli.context import Context
    from muster.scheduler.commands.images.local_image import LocalImage

REDRAW_INTERVAL_S: Final = 0.1

VERBS: Final = {"read": "reading", "send": "sending", "replicate": "replicating", "save": "saving"}


class Upload(msgspec.Struct, frozen=True):
    """One blob. `what`: its name in messages. `chunks` reads it from the start."""

    what: str
    digest: str
    size: int
    chunks: Callable[[], Iterable[bytes]]


class Uploads:
    """Collects the `blobs` of the program `name`. `paths`: as in `ArtifactArchive`."""

    def __init__(self, name: str, directory: str, context: Context) -> None:
        """`directory`: where relative paths begin."""
        self._name = name
        self._directory = directory
        self._context = context
        self.blobs: list[Upload] = []
        self.paths: set[str] = set()
        self._images: dict[str, LocalImage] = {}

    def with_image(self, container: Container | None, args: argparse.Namespace) -> Container | None:
        """The container of a program or a member, with its pushed image if it has one.
        `args.built`: the images that this command has built, by name. Errors: LocalError."""
        stored = dict(getattr(args, "stored_image", ()))
        if not (args.push or stored):
            return container
        if container is None:
            raise UsageError("only a container has an image to push: name its `image`")
        if stored and args.push:
            raise UsageError("to push a new image, leave out `stored-image`")
        if stored:
            return replace(container, pushed=_stored_image(stored))
        image = getattr(args, "built", {}).get(container.image) or self._find(container.image)
        container = replace(container, pushed=image.pushed)
        known = {blob.digest for blob in self.blobs}
        self.blobs += [
            Upload(what, digest, image.sizes[digest], partial(image.chunks, digest))
            for digest, what in image_digests(Task(container=container)).items()
            if digest not in known
        ]
        return container

    def _find(self, name: str) -> LocalImage:
        from muster.scheduler.commands.images.engines import find_image
        from muster.scheduler.commands.images.local_image import LocalImage

        if not name.isprintable():
            raise UsageError(f"{name!r} is no name of an image")
        if name not in self._images:
            self._images[name] = LocalImage(name, *find_image(name, self._context.environ))
        return self._images[name]

    def artifacts(self, args: argparse.Namespace) -> dict[str, Artifact]:
        """The artifacts of a program or a member. This reads all files. Errors: UsageError."""
        stored = getattr(args, "stored_artifact", ())
        paths = dict(args.artifact)  # the parser has warned of a repeated name
        if reason := why_no_names([*paths, *dict(stored)]):
            raise UsageError(reason)
        found = {name: self._read(name, path) for name, path in paths.items()}
        return found | dict(stored)

    def _read(self, name: str, path: str) -> Artifact:
        from muster.scheduler.commands.artifact_archive import ArtifactArchive

        if not (path and path.isprintable()):
            raise UsageError(f"--artifact {name}: {path!r} is no name of a file or a directory")
        # Most shells leave the tilde in NAME=~/PATH.
        archive = ArtifactArchive(os.path.join(self._directory, os.path.expanduser(path)))
        what = f"the artifact {name}"
        digest = hashlib.sha256()
        done = 0
        with progress_bar(self._context, self._name, what) as progress:
            for chunk in archive.chunks():
                digest.update(chunk)
                done += len(chunk)
                progress("read", done, archive.size)
        self.blobs.append(Upload(what, digest.hexdigest(), archive.size, archive.chunks))
        self.paths |= archive.paths
        return Artifact(digest=digest.hexdigest(), file=archive.file)

    def completed(self, task: Task, files: dict[str, Any]) -> tuple[Task, dict[str, Any]]:
        """The task with its blobs, and the parameters of `retries.put` that carry its files.
        `files`: those parameters, with code and a lock of any size."""
        large = {key: files[key] for key in ("code", "lock") if _is_large(files.get(key))}
        for key, content in large.items():
            digest = hashlib.sha256(content).hexdigest()
            self.blobs.append(Upload(f"its {key}", digest, len(content), partial(_parts, content)))
        if not self.blobs:
            return task, files
        task = with_digests(task, code=large.get("code", b""), lock=large.get("lock", b""))
        task = replace(task, blobs={each.digest: each.size for each in self.blobs})
        return task, {key: files[key] for key in files if key not in large} | {"blobs": self.blobs}


def stored_image_entry(image: PushedImage) -> dict[str, str]:
    """The value of `stored-image`, which names an image that the cluster already has."""
    return {"id": image.id, "architecture": image.architecture, "layers": " ".join(image.layers)}


def _stored_image(entry: dict[str, str]) -> PushedImage:
    try:
        if entry.keys() == set(PushedImage.__struct_fields__):
            return msgspec.convert({**entry, "layers": entry["layers"].split()}, PushedImage)
    except msgspec.ValidationError as error:
        raise UsageError(f"stored-image: {error}") from error
    raise UsageError("stored-image: expected id, architecture and layers, as muster export writes")


def _is_large(content: bytes | None) -> bool:
    """Whether a zip file does not fit the store."""
    if not content:
        return False
    import zipfile

    size = sum(each.file_size for each in zipfile.ZipFile(io.BytesIO(content)).infolist())
    return len(content) > VALUE_BYTES_MAX or size > STORED_CODE_BYTES_MAX


def _parts(content: bytes) -> Iterator[bytes]:
    return iter(partial(io.BytesIO(content).read, VALUE_BYTES_MAX), b"")


@contextlib.contextmanager
def uploaded(context: Context, name: str, blobs: Sequence[Upload]) -> Iterator[None]:
    """Send those of a program's blobs that the cluster lacks. After the block, it keeps only those
    that a version names. Errors: MusterError."""
    from muster.client._blob_channel import NoSpace
    from muster.client._durable import DurableBlobs
    from muster_protocol.blobs.durable.records import Content

    with DurableBlobs(context.client) as store:
        for blob in blobs:
            content = Content(blob.digest, blob.size)
            try:
                with progress_bar(context, name, blob.what) as progress:
                    was_sent = store.upload(name, content, blob.chunks, progress)
            except NoSpace as error:
                raise NoSpace(f"{name}: {blob.what} does not fit: {error}", error.hint) from error
            except KeyboardInterrupt:
                how = "repeat the command to send the rest"
                context.terminal.note(f"{name} is unchanged: its upload was interrupted; {how}")
                raise
            if was_sent and not context.as_json:
                context.terminal.note(f"{name}: sent {blob.what} ({format_size(blob.size)})")
        yield


def send_again(context: Context, name: str, blobs: Sequence[Upload]) -> None:
    """Send blobs that a version names already, if the cluster has lost them."""
    with uploaded(context, name, blobs):
        pass


@contextlib.contextmanager
def progress_bar(
    context: Context, name: str, what: str
) -> Iterator[Callable[[str, int, int], None]]:
    """A function that shows a stage of `VERBS`, with the bytes that are done, and all bytes."""
    from muster.scheduler.commands.progress import Activity, Reporter

    reporter = Reporter(context)
    next_draw = 0.0

    def show(stage: str, done: int, total: int) -> None:
        nonlocal next_draw
        if (now := time.monotonic()) >= next_draw:
            next_draw = now + REDRAW_INTERVAL_S
            text = f"{VERBS[stage]} {what}: {format_size(done)} of {format_size(total)}"
            activity = Activity(name=name, text=text, done=done, total=total, topic=stage)
            reporter.show([activity], now=now)

    try:
        yield show
    finally:
        reporter.clear()
