"""Pins the images of a version to their digests, so that all hosts run the same software.

    declared ──▶ `Container.resolve` is set ──▶ the hosts look the tag up ──▶ `Container.digest`

Only workers can reach a registry, and a pull may take minutes. So a declaration is stored at once,
and no host starts it until the leader has added the digests (`scheduler.images`). An image that no
registry has, such as one built on each host, stays without a digest, and runs by its tag
(`local_images`).

A later declaration with the same tag keeps the digest. It changes only by `--pull`, or by a restart
after somebody has pulled the tag by hand. Both make a new declaration, which can be rolled back.

None of this applies to a pushed image. Its version names it by its id (`artifacts`).
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from typing import Literal

import msgspec
from msgspec.structs import replace

from muster_protocol.programs.records import Container, Program, PushedImage, Task

Source = Literal["tag", "digest", "host", "registry", "pull"]
"""What a host does for a lookup:

    tag        reports the image that it has under the tag
    digest     pulls the pinned image if it is missing, and reports only a failure
    host       as `tag`, and finds the digest under which a registry has that image
    registry   pulls the tag, unless the image under it may have been built or loaded on the host
    pull       pulls the tag
"""


class HostFilter(msgspec.Struct, frozen=True, array_like=True):
    """The hosts that a declaration allows."""

    on: tuple[str, ...] = ()
    labels: tuple[tuple[str, str], ...] = ()
    gpus: int = 0


class TagUse(msgspec.Struct, frozen=True):
    """The current declaration of a program that runs an image by its tag."""

    declared_wall: float
    """Identifies the declaration. Its number would repeat after `muster rm`."""
    version: int
    start: bytes
    """Changes whenever the containers with this image have to start again."""
    rollback: str
    """Changes with each rollback to this declaration; "" before the first."""


class ImageLookup(msgspec.Struct, frozen=True, array_like=True):
    """A question to the hosts about one image of a program. `digest`: the one that is pinned now.
    `request`: with another value, the hosts look again."""

    program: str
    image: str
    source: Source
    digest: str = ""
    request: str = ""
    hosts: HostFilter | None = None
    """For a declaration that is not stored yet. None: the hosts of the stored program."""
    use: TagUse | None = None
    """Such a lookup only describes the declaration to the hosts, and gets no reply."""


class HostImage(msgspec.Struct, frozen=True, array_like=True):
    """A host's reply to an `ImageLookup`."""

    id: str = ""
    """Empty if it has no such image."""
    digest: str = ""
    """Empty if no registry has confirmed one."""
    created: int = 0
    architecture: str = ""
    is_moved: bool = False
    """Somebody has pulled or built another image under the tag since the program was pinned."""
    error: str = ""
    is_allowed: bool = True
    """False if this host would not run the image anyway."""


ImageReplies = tuple[tuple[ImageLookup, HostImage], ...]


def repository(image: str) -> str:
    """An image without its tag and digest. A colon before the last slash is a registry's port."""
    folder, slash, name = image.partition("@")[0].rpartition("/")
    return folder + slash + name.partition(":")[0]


def reference(image: str, digest: str) -> str:
    """The name by which Podman finds an image. In a worker, `digest` may be the id of an image,
    which names no algorithm (`local_images`)."""
    return f"{repository(image)}@{digest}" if ":" in digest else digest or image


def is_pullable_tag(image: str) -> bool:
    """False if the user has named a digest, or an image that Podman has built on the host."""
    return "@" not in image and not image.startswith("localhost/")


def containers(task: Task) -> dict[str, Container]:
    """A container for each image that the hosts find by its name. Members with one image have the
    same digest."""
    found = (each.container for each in (task, *task.members))
    return {each.image: each for each in found if each is not None and each.pushed is None}


def pushed_containers(task: Task) -> list[Container]:
    """The containers of a task whose images travel as blobs."""
    found = (each.container for each in (task, *task.members))
    return [each for each in found if each is not None and each.pushed is not None]


def pushed_images(task: Task) -> dict[PushedImage, str]:
    """The images of a task that travel as blobs, each with one of its names."""
    return {each.pushed: each.image for each in pushed_containers(task) if each.pushed}


def architecture_of(machine: str) -> str:
    """The name that images have for the processor that `uname -m` prints."""
    names = {"x86_64": "amd64", "aarch64": "arm64", "i686": "386", "loongarch64": "loong64"}
    return "arm" if machine.startswith("armv") else names.get(machine, machine)


def is_unresolved(task: Task) -> bool:
    """Whether a task waits for its digests."""
    return any(each.resolve for each in containers(task).values())


def is_pinned(task: Task) -> bool:
    """Whether a task has a digest, which an earlier release's worker would ignore."""
    return any(each.digest for each in containers(task).values())


def inherited(program: Program, earlier: Iterable[Program]) -> Program:
    """With the digests that its tags have in these declarations, of which the last one wins. Those
    that a client has sent do not count: it may have changed only the tag of a stored record."""
    known = {image: each for old in earlier for image, each in containers(old.task).items()}

    def inherit(container: Container) -> Container:
        old = known.get(container.image, Container(image=""))
        return replace(container, digest=old.digest, resolve=old.resolve)

    return _changed(program, inherit)


def to_be_pinned(program: Program, before: Program | None) -> Program:
    """A new version, whose tags without a digest the leader is to resolve. A tag that ran before is
    not pulled, because its user has not asked for another image."""
    in_use = containers(before.task) if before is not None else {}

    def mark(container: Container) -> Container:
        if container.digest or container.resolve or not is_pullable_tag(container.image):
            return container
        return replace(container, resolve="host" if container.image in in_use else "registry")

    return _changed(program, mark)


def resolved_from(
    program: Program, images: list[str], source: Literal["host", "registry"]
) -> Program:
    """A program for which the leader is to resolve these images again."""
    return _changed(
        program, lambda each: replace(each, resolve=source) if each.image in images else each
    )


def without_lookups(program: Program) -> Program:
    """For comparing versions: a tag that is to be resolved again is no change of the user's."""
    return _changed(program, lambda each: replace(each, resolve=""))


def pinned(program: Program, digests: Mapping[str, str]) -> Program:
    """With these digests, by image. An image with an empty one runs by its tag."""

    def pin(container: Container) -> Container:
        if container.image not in digests:
            return container
        return replace(container, digest=digests[container.image], resolve="")

    return _changed(program, pin)


def _changed(program: Program, change: Callable[[Container], Container]) -> Program:
    def of_task(task: Task) -> Task:
        container = task.container
        if container is not None and container.pushed is None:
            container = change(container)
        return replace(task, container=container, members=tuple(map(of_task, task.members)))

    return replace(program, task=of_task(program.task))
