"""Keeps Podman's layer cache away from the builds in which it would miss an edit.

Podman's cache key lacks what a `RUN --mount` binds, the text of a here-document, and the value of
an `ARG` in instructions such as `ENV`. Which forms are affected differs by version (Buildah's
issues 5400, 5225, 6043 and 5501), so none is trusted. Such a build runs without the cache. That
always gives a new image, and so a new version. To avoid it, the image gets a tag with a digest of
all its inputs, and is used again until one of them changes.
"""

from __future__ import annotations

import contextlib
import hashlib
import os
import re
from collections.abc import Iterable
from typing import Final

from muster.scheduler.commands.images.engines import Engine

COMMENT: Final = re.compile(r"^[ \t]*(#.*)?\r?\n", re.MULTILINE)
CONTINUATION: Final = re.compile(r"[\\`][ \t]*\r?\n")
HERE_DOCUMENT: Final = re.compile(r"(?<!<)<<-?\s*\w")
MOUNT: Final = re.compile(r"--mount(?:=|\s+)(\S*)")
INSTRUCTION: Final = re.compile(r"^\s*(?:ONBUILD\s+)?(\w+)(.*)", re.MULTILINE | re.IGNORECASE)

EXPANDING: Final = (
    "ADD",
    "COPY",
    "ENV",
    "EXPOSE",
    "LABEL",
    "STOPSIGNAL",
    "USER",
    "VOLUME",
    "WORKDIR",
)
"""The cache knows these instructions by their text, before variables are replaced."""

UNBOUND_TYPES: Final = ("cache", "secret", "ssh", "tmpfs")
"""Docker does not look at the content of these either. Without a type, a mount is a bind."""

OWN_IMAGES: Final = "localhost/muster-"


def escapes_cache(dockerfile: str) -> bool:
    """Whether these instructions may read something that the cache ignores. In doubt, they do."""
    text = CONTINUATION.sub("", COMMENT.sub("", dockerfile))
    text = re.sub(r"""["'\\]""", "", text)
    binds = any(map(_binds, MOUNT.findall(text)))
    return binds or bool(HERE_DOCUMENT.search(text)) or _expands_argument(text)


def _expands_argument(text: str) -> bool:
    arguments: set[str] = set()
    for word, rest in INSTRUCTION.findall(text):
        if word.upper() == "ARG":
            arguments.update(each.partition("=")[0] for each in rest.split())
        elif word.upper() in EXPANDING and arguments & set(re.findall(r"\$\{?(\w+)", rest)):
            return True
    return False


def _binds(mount: str) -> bool:
    fields = [each.partition("=") for each in mount.lower().split(",")]
    types = [value for key, _, value in fields if key == "type"] or ["bind"]
    return any(key == "from" for key, _, _ in fields) or not set(types) <= set(UNBOUND_TYPES)


class LastBuild:
    """The last image of one build. Errors of all methods: LocalError."""

    def __init__(
        self, engine: Engine, key: str, words: Iterable[str], paths: Iterable[str]
    ) -> None:
        """Call this before the build. `key` names the build. `words` and `paths` are its inputs."""
        self._engine = engine
        self._repository = f"{OWN_IMAGES}build/{key}"
        self._inputs = hashlib.sha256(ascii(list(words)).encode())
        for path in paths:
            self._add_tree(os.path.realpath(path))

    def find(self) -> str:
        """The id of the image; "" if an input has changed."""
        images = self._images()
        return images.get(self._tag(images), "").removeprefix("sha256:")

    def replace(self, image_id: str) -> None:
        images = self._images()  # the build may have pulled its base
        for tag in images:
            if tag.startswith(f"{self._repository}:"):
                self._engine.run("untag", images[tag], tag)
        self._engine.run("tag", image_id, self._tag(images))

    def _images(self) -> dict[str, str]:
        listed = self._engine.run(
            "images", "--no-trunc", "--format={{.Repository}}:{{.Tag}} {{.ID}}"
        )
        return dict(line.split() for line in listed.splitlines() if "<none>" not in line)

    def _tag(self, images: dict[str, str]) -> str:
        """Any named image may be a base."""
        bases = sorted(each for each in images.items() if not each[0].startswith(OWN_IMAGES))
        digest = self._inputs.copy()
        digest.update(ascii(bases).encode())
        return f"{self._repository}:{digest.hexdigest()[:32]}"

    def _add_tree(self, top: str) -> None:
        """Each edit sets a file's ctime, so no content has to be read."""
        paths = [top]
        while paths:
            path = paths.pop()
            with contextlib.suppress(OSError):  # the build cannot read it either
                status = os.lstat(path)
                facts = (path, status.st_ino, status.st_mode)
                if os.path.isdir(path) and not os.path.islink(path):
                    paths += sorted(os.path.join(path, name) for name in os.listdir(path))
                    self._inputs.update(ascii(facts).encode())
                else:
                    times = (status.st_size, status.st_mtime_ns, status.st_ctime_ns)
                    self._inputs.update(ascii((facts, times)).encode())
