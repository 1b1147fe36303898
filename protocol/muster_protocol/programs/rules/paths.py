"""Paths in a declaration: its volume, the mounts of its container, and its configuration files."""

from __future__ import annotations

import posixpath
import re
from collections.abc import Sequence
from itertools import combinations
from typing import Final

from muster_protocol.programs.records import DIRECTORIES_MAX, Task
from muster_protocol.programs.rules.broken import first_broken, first_reason, repeated

HOST_DIRECTORY: Final = re.compile(
    r"/*((bin|boot|dev|etc|lib(32|64)?|proc|run|s?bin|sys|usr)(/.*)?"
    r"|home|media|mnt|opt|root|srv|tmp|var(/(cache|lib|log|spool|tmp))?)?"
)
"""Directories that belong to the host, or to many programs."""

CONTROL_CHARACTER: Final = re.compile(r"[\x00-\x1f\x7f-\x9f\u2028\u2029]")

NONCHARACTERS: Final = range(0xFDD0, 0xFDF0)
"""Besides the last two of each plane. systemd ignores a file of variables that has one."""

VOLUME_NAME: Final = re.compile(r"[A-Za-z0-9][A-Za-z0-9_.-]{0,254}")
"""Podman's rule for a volume's name. It is also the name of a folder."""

FILE_NAME_BYTES_MAX: Final = 255
PATH_BYTES_MAX: Final = 1_024
"""Linux takes 4,096, and the worker puts a directory of its own before it."""


def overlap(one: str, other: str) -> bool:
    """Whether two directories are the same, or one is inside the other."""
    return is_in(one, other) or is_in(other, one)


def is_in(path: str, directory: str) -> bool:
    """Whether an absolute path is this directory, or below it."""
    inner, outer = (f"{posixpath.normpath(each).strip('/')}/" for each in (path, directory))
    return path.startswith("/") and inner.startswith(outer)


def why_no_volume(task: Task) -> str:
    """Why these directories cannot be its `data`."""
    if len(task.volume) > DIRECTORIES_MAX:
        return f"a program has at most {DIRECTORIES_MAX} directories as `data`"
    for path in task.volume:
        is_no_text = any(code in NONCHARACTERS or code % 2**16 >= 0xFFFE for code in map(ord, path))
        if CONTROL_CHARACTER.search(path) or (task.unit and is_no_text):
            return f"{path!r} has a control character: name another directory"
        if HOST_DIRECTORY.fullmatch(path):
            return f"{path} belongs to the whole host"
        if task.container is not None and ":" in path:
            return f"Podman cannot mount {path}: name a directory without a colon"
    for outer, inner in combinations(sorted(task.volume, key=len), 2):
        if outer == inner:
            return f"{outer} is named twice as `data`"
        if overlap(outer, inner):
            return f"{inner} is inside {outer}, and moves with it: leave it out"
    mounts = mounts_of(task)
    volume_paths = [
        at for at, source in mounts.items() if any(is_in(source, d) for d in task.volume)
    ]
    volume_paths += task.volume  # also if another mount has the same path
    for target, source in mounts.items():
        if not source and any(is_in(target, each) for each in volume_paths):
            return f"the anonymous volume {target} would hide a part of its `data`: leave it out"
    return ""


def mounts_of(task: Task) -> dict[str, str]:
    """The mounts of a task's container, by their paths inside. The value is a path of the host, the
    name of a Podman volume, or "" for an anonymous one."""
    if task.container is None:
        return {}
    mounts = {directory: directory for directory in task.volume}
    for volume in task.container.volumes:
        source, target, *_ = _parts(volume)
        mounts[posixpath.normpath(target)] = source and posixpath.normpath(source)
    return mounts


def _parts(volume: str) -> list[str]:
    """Its source, its path inside, and its options if it has some."""
    return volume.split(":") if ":" in volume else ["", volume]


def why_no_mounts(volumes: Sequence[str]) -> str:
    """Why a container cannot have these as `volume`."""
    if reason := first_reason(map(_why_no_mount, volumes)):
        return reason
    twice = repeated(posixpath.normpath(_parts(each)[1]) for each in dict.fromkeys(volumes))
    return f"two volumes have the path {twice}: leave one out" if twice else ""


def _why_no_mount(volume: str) -> str:
    source, target, *options = _parts(volume)
    is_path = source.startswith((".", "~")) or "/" in source
    return first_broken(
        (CONTROL_CHARACTER.search(volume), f"the volume {volume!r} has a control character"),
        (
            is_path and not source.startswith("/"),
            (
                f"the volume {volume} is relative, but any host may run it: give the whole path "
                "of a directory in `data`, or send configuration files with `file`"
            ),
        ),
        (
            not target.startswith("/") or options[1:] or volume.startswith(":"),
            f"{volume!r} is no volume such as /srv/shop:/data or /srv/shop:/data:ro",
        ),
        (
            source and not is_path and VOLUME_NAME.fullmatch(source) is None,
            f"{source!r} is no name for a volume: use letters, digits, and . _ -",
        ),
    )


def why_no_files(task: Task) -> str:
    """Why a task cannot get its configuration files."""
    if not task.files:
        return ""
    if task.container is None and not task.command:
        return "only a command or a container gets a `file`"
    paths = [file.path for file in task.files]
    is_inside = task.container is not None
    if reason := first_reason(_why_no_file(path, is_inside=is_inside) for path in paths):
        return reason
    if twice := repeated(paths):
        return f"two files have the path {twice}: leave one out"
    folders = {path[: slash.start()] for path in paths for slash in re.finditer("/", path)}
    mounts = mounts_of(task)
    for path in paths:
        if path in folders:
            return f"{path} is a file, and also the folder of another one"
        if path in mounts:
            return f"{path} is a file, and also a volume: leave one out"
    return ""


def _why_no_file(path: str, *, is_inside: bool) -> str:
    """`is_inside`: it is a path in a container."""
    names = path.removeprefix("/").split("/")
    is_long = any(len(name.encode()) > FILE_NAME_BYTES_MAX for name in names)
    return first_broken(
        (is_long or len(path.encode()) > PATH_BYTES_MAX, f"the path {path[:40]!r}... is too long"),
        (CONTROL_CHARACTER.search(path), f"the file {path!r} has a control character"),
        (
            not {"", ".", ".."}.isdisjoint(names),
            f"{path!r} is no path for a file: write it without . or .. or a needless /",
        ),
        (
            is_inside and not path.startswith("/"),
            f"the file {path} needs its whole path in the container, such as /etc/{names[-1]}",
        ),
        (
            not is_inside and path.startswith("/"),
            f"a command finds its files below $MUSTER_FILES: name a relative path, not {path}",
        ),
        (
            is_inside and re.search("[:,]", path),
            f"Podman cannot mount {path}: name a path without a colon or a comma",
        ),
    )


def container_mounts(task: Task) -> tuple[dict[str, str], ...]:
    """The `mounts_of` each container. A member's named volume is a folder of the group's volume."""
    members = (
        {at: source and posixpath.join(task.data, source) for at, source in mounts_of(each).items()}
        for each in task.members
    )
    return tuple(filter(None, (mounts_of(task), *members)))
