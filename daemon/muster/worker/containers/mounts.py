"""How the directories of a volume get into a container.

For each `VOLUME` of an image, Podman makes an anonymous volume, which is deleted with the
container. Below a `--data` directory, that would hide the files from muster. So Podman ignores the
image's list, and gets only those entries that hide nothing. The others become plain folders.

A new directory belongs to root. Podman's option `U` gives it to the container's user, whose number
only the image knows. That option changes all files below, so a directory with data never gets it.

A member of a group gets only the folders that it mounts. A source that is only a name stands for
that folder of the group's first directory. Podman follows links in a source, so each start refuses
them.
"""

from __future__ import annotations

import contextlib
import os
import posixpath
import stat
from collections.abc import Mapping, Sequence
from pathlib import Path, PurePosixPath

import msgspec

from muster.volumes.folders import OPEN_FOLDER, is_empty, opened
from muster.worker.instances import CannotStart
from muster_protocol.programs.declare import mounts_of
from muster_protocol.programs.records import Task


class Mounts(msgspec.Struct, frozen=True):
    """`options`: for `podman run`. `anonymous`: the image's volumes that end with the container."""

    options: tuple[str, ...]
    anonymous: tuple[str, ...]
    volumes: tuple[str, ...] | None = None
    """For a member of a group with a volume: in place of `Container.volumes`."""


def prepare_mounts(task: Task, volumes: Sequence[str], *, user: str, below: str) -> Mounts:
    """Make the directories of a task ready for its container. `volumes`, `user`: of the image.
    `below`: `data_below` of the settings. Blocks. Errors: CannotStart."""
    folders, anonymous = _sort_volumes(task, mounts_of(task), task.volume, volumes)
    if not task.volume:
        return Mounts((), anonymous)
    options = _only_anonymous(anonymous)
    is_root = _is_root(task, user)
    for directory, wanted in folders.items():
        try:
            is_new = _prepare(Path(below + directory), wanted, is_root=is_root)
        except OSError as error:
            raise CannotStart(f"cannot prepare {directory}: {error.strerror}") from error
        options.append(f"--volume={below}{directory}:{directory}{':U' if is_new else ''}")
    return Mounts(tuple(options), anonymous)


def named_volumes(member: Task, *, are_read_only: bool) -> list[tuple[str, str]]:
    """The read-only or the writable folders that a member's image fills, each with its path in the
    container."""
    volumes = member.container.volumes if member.container is not None else ()
    return [
        (source, target)
        for source, target, options in map(_split, volumes)
        if _is_name(source) and "nocopy" not in options and ("ro" in options) == are_read_only
    ]


def prepare_member_mounts(
    group_volume: Sequence[str], task: Task, volumes: Sequence[str], *, user: str, below: str
) -> Mounts:
    """Make these directories of a group ready for a member's container."""
    assert task.container is not None
    mounts = {
        target: f"{group_volume[0]}/{source}" if _is_name(source) else source
        for target, source in mounts_of(task).items()
    }
    folders, anonymous = _sort_volumes(task, mounts, group_volume, volumes)
    is_root = _is_root(task, user)
    resolved = []
    try:
        for volume in task.container.volumes:
            _, target, options = _split(volume)
            source = mounts[posixpath.normpath(target)]
            if place := _locate(PurePosixPath(source), group_volume):
                is_new = _prepare_source(Path(below + place[0]), place[1])
                options = [each for each in options if each not in ("copy", "nocopy")]
                if is_new and not is_root and {"ro", "U"}.isdisjoint(options):
                    options.append("U")
                volume = f"{below}{source}:{target}:{','.join(options)}".removesuffix(":")
            resolved.append(volume)
        for source, wanted in folders.items():
            for folder in wanted:
                if not os.path.lexists(Path(below + source, folder)):
                    _make(Path(below + source), folder, 0o755)
        for file in task.files:
            source = str(_host_path(file.path, mounts))
            if place := _locate(PurePosixPath(source), group_volume):
                _make_mount_point(Path(below + place[0]), place[1])
    except OSError as error:
        is_link = isinstance(error, NotADirectoryError)
        reason = "a link or a file is in the place of a folder" if is_link else error.strerror
        raise CannotStart(f"cannot prepare {source}: {reason}") from error
    return Mounts(tuple(_only_anonymous(anonymous)), anonymous, tuple(resolved))


def host_sources(task: Task) -> list[str]:
    """The paths of the host that a program mounts read-only, and cannot create itself. Podman
    starts no container without them."""
    containers = [each.container for each in task.members or (task,)]
    if None in containers:  # a command or a unit may create any path
        return []
    mounts = [_split(volume) for each in containers if each for volume in each.volumes]
    paths = [(source, "ro" in options) for source, _, options in mounts if source.startswith("/")]
    written = [*task.volume, *(source for source, is_read_only in paths if not is_read_only)]
    return [source for source, _ in paths if not _locate(PurePosixPath(source), written)]


def is_mounted(task: Task, volumes: Sequence[str], path: str) -> bool:
    """Whether a path of the container is inside a mount. `volumes`: those of the image."""
    assert task.container is not None
    given = (_split(volume)[1] for volume in task.container.volumes)
    in_memory = (each.partition(":")[0] for each in task.container.tmpfs)
    targets = (*given, *in_memory, *volumes, *task.volume, "/dev", "/proc", "/sys")
    return any(map(PurePosixPath(posixpath.normpath(path)).is_relative_to, targets))


def _split(volume: str) -> tuple[str, str, list[str]]:
    """The source, the target and the options of a `--volume`."""
    source, target, *options = volume.split(":", 2) if ":" in volume else ("", volume)
    return source, target, options[0].split(",") if options else []


def _is_name(source: str) -> bool:
    return "/" not in source and source not in ("", ".", "..")


def _is_root(task: Task, image_user: str) -> bool:
    return (task.user or image_user).partition(":")[0] in ("", "0", "root")


def _host_path(path: str, mounts: Mapping[str, str]) -> PurePosixPath:
    """Where a path of the container is on the host. It is relative if no bind mount has it."""
    inside = PurePosixPath(posixpath.normpath(PurePosixPath("/", path)))
    target = max(filter(inside.is_relative_to, mounts), key=len, default="/")
    return PurePosixPath(mounts.get(target, ""), inside.relative_to(target))


def _locate(path: PurePosixPath, directories: Sequence[str]) -> tuple[str, PurePosixPath] | None:
    """The directory that has this path of the host, and the rest of the path."""
    directory = next(filter(path.is_relative_to, directories), None)
    return None if directory is None else (directory, path.relative_to(directory))


def _sort_volumes(
    task: Task, mounts: Mapping[str, str], directories: Sequence[str], volumes: Sequence[str]
) -> tuple[dict[str, list[PurePosixPath]], tuple[str, ...]]:
    """The volumes of an image that are folders of each directory, and those that nothing mounts."""
    assert task.container is not None
    in_memory = [posixpath.normpath(each.partition(":")[0]) for each in task.container.tmpfs]
    mounts = {**mounts, **dict.fromkeys(in_memory, "")}
    folders: dict[str, list[PurePosixPath]] = {directory: [] for directory in directories}
    anonymous = []
    for volume in volumes:
        inside = str(PurePosixPath("/", volume))
        if place := _locate(_host_path(inside, mounts), directories):
            folders[place[0]].append(place[1])
        elif inside not in mounts:
            anonymous.append(inside)
    return folders, tuple(anonymous)


def _only_anonymous(anonymous: Sequence[str]) -> list[str]:
    """Options that leave only these of an image's volumes. Errors: CannotStart."""
    with_colon = [path for path in anonymous if ":" in path]
    if with_colon:  # Podman would mount a path of the host
        raise CannotStart(
            f"the image's VOLUME {with_colon[0]} has a colon, which Podman cannot take"
        )
    return ["--image-volume=ignore", *(f"--volume={path}" for path in anonymous)]


def _prepare_source(directory: Path, source: PurePosixPath) -> bool:
    """Make the source of a mount a folder, unless it is a plain file or a socket. Returns whether
    it is an empty folder that nobody has been given. Errors: OSError."""
    with contextlib.suppress(FileNotFoundError), opened(directory, source.parent) as above:
        mode = os.lstat(source.name or ".", dir_fd=above).st_mode
        if stat.S_ISREG(mode) or stat.S_ISSOCK(mode):
            return False
    with opened(directory, source, creates=True) as folder:
        status = os.fstat(folder)
        is_private = status.st_uid == os.geteuid() and not status.st_mode & stat.S_IWGRP
        return is_private and is_empty(folder)


def _make_mount_point(directory: Path, file: PurePosixPath) -> None:
    """Make an empty file, which Podman cannot do in a read-only mount. Errors: OSError."""
    with (
        contextlib.suppress(FileExistsError, NotADirectoryError),  # Podman follows links inside
        opened(directory, file.parent, creates=True) as above,
    ):
        os.mknod(file.name, stat.S_IFREG | 0o644, dir_fd=above)


def _prepare(directory: Path, wanted: Sequence[PurePosixPath], *, is_root: bool) -> bool:
    """Make these folders in a directory. Returns whether it is new. Errors: OSError."""
    is_new = _is_new(directory, wanted)
    # Images of databases start as root, and give only their VOLUME to the user that they become.
    mode = 0o711 if is_root else 0o700
    if is_new and is_root and any(folder.parts for folder in wanted):
        directory.chmod(directory.stat().st_mode | mode)
    for folder in wanted:
        _make(directory, folder, mode)
    return is_new


def _is_new(directory: Path, wanted: Sequence[PurePosixPath]) -> bool:
    """Whether nobody has been given this directory, and it holds at most the wanted folders. A
    start that failed may have made these. Errors: OSError."""
    allowed = {each for folder in wanted for each in (folder, *folder.parents)}
    pending = [PurePosixPath()]
    while pending:
        folder = pending.pop()
        status = (directory / folder).lstat()
        is_private = status.st_uid == os.geteuid() and not status.st_mode & stat.S_IWGRP
        if not (stat.S_ISDIR(status.st_mode) and is_private):
            return False
        children = [folder / each.name for each in (directory / folder).iterdir()]
        if not allowed.issuperset(children):
            return False
        pending += children
    return True


def _make(directory: Path, folder: PurePosixPath, mode: int) -> None:
    """Make a folder, with the owner of the one above. So also an empty one of root: the mount point
    of a former anonymous volume. No link is followed, because the container may have made it.
    Errors: OSError."""
    with contextlib.ExitStack() as stack:
        parent = os.open(directory, OPEN_FOLDER)
        stack.callback(os.close, parent)
        for name in folder.parts:
            with contextlib.suppress(FileExistsError):
                os.mkdir(name, mode, dir_fd=parent)
            try:
                child = os.open(name, OPEN_FOLDER, dir_fd=parent)
            except NotADirectoryError:
                return  # the program has put a link or a file there
            stack.callback(os.close, child)
            if is_empty(child) and os.fstat(child).st_uid == os.geteuid():
                above = os.fstat(parent)
                os.fchown(child, above.st_uid, above.st_gid)
            parent = child
