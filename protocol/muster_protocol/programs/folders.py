"""Which folders of its volume the containers of a program mount, and what a release leaves behind.

Only the host with the volume knows what is in a folder. So a folder counts as filled if a version
has mounted it, and as empty otherwise.
"""

from __future__ import annotations

import posixpath
from collections.abc import Iterable, Iterator, Mapping
from typing import NamedTuple

from muster_protocol.programs.records import Task
from muster_protocol.programs.rules.paths import is_in, mounts_of


class MountPoint(NamedTuple):
    """`member`: "" outside a group. `target`: the path in the container."""

    member: str
    target: str


class Swap(NamedTuple):
    """`point` gets the empty folder `new`, or no folder at all, and `old` is left behind."""

    point: MountPoint
    old: str
    new: str


def mounted_folders(task: Task) -> dict[MountPoint, str]:
    """A folder of the volume's first directory is relative to it, and any other is absolute."""
    folders = {}
    for member, each in _containers(task):
        for target, source in mounts_of(each).items():
            if member and task.data and source and "/" not in source:
                folders[MountPoint(member, target)] = source
            elif any(is_in(source, directory) for directory in task.volume):
                is_first = is_in(source, task.data)
                folder = posixpath.relpath(source, task.data) if is_first else source
                folders[MountPoint(member, target)] = folder
    return folders


def swaps(before: Task, after: Task, earlier: Iterable[Task] = ()) -> list[Swap]:
    """Where a container would find an empty directory in place of its data. `earlier`: the versions
    before `before`."""
    filled = {folder for task in earlier for folder in mounted_folders(task).values()}
    return _swaps(mounted_folders(before), before, after, filled)


def swaps_after_removal(left: Mapping[MountPoint, str], after: Task) -> list[Swap]:
    """The same for a removed program, of which only the folders `left` are known. They are those
    of all its versions, so a missing mount alone may have gone long ago."""
    new = mounted_folders(after)
    with_empty = {point.member for point, folder in new.items() if folder not in left.values()}
    return [each for each in _swaps(left, Task(), after, set()) if each.point.member in with_empty]


def _swaps(
    old: Mapping[MountPoint, str], before: Task, after: Task, filled: set[str]
) -> list[Swap]:
    new = mounted_folders(after)
    empty = {
        point: folder for point, folder in new.items() if folder not in {*filled, *old.values()}
    }
    members_before, members_after = dict(_containers(before)), dict(_containers(after))
    known = {*members_before, *(point.member for point in old)}
    found = [
        Swap(point, source, folder)
        for point, folder in empty.items()
        if (source := old.get(point) or _other_source(members_before.get(point.member), point))
    ]
    for point, folder in old.items():
        if point in new or point.target in before.volume or _is_reached(folder, new, after):
            continue
        member = members_after.get(point.member)
        if member is not None:
            if not _other_source(member, point):
                found.append(Swap(point, folder, ""))
        else:  # it may have got another name
            heirs = [each for each in empty if each.member not in known]
            heirs.sort(key=lambda each: each.target != point.target)
            found += [Swap(heir, folder, empty[heir]) for heir in heirs[:1]]
    return found


def _is_reached(folder: str, mounts: dict[MountPoint, str], task: Task) -> bool:
    """Outside a group, a directory is also mounted at its own path, where no image looks for it."""
    chosen = (each for point, each in mounts.items() if point.target not in task.volume)
    return any(is_in(f"/{folder}", f"/{each}") for each in chosen)


def _containers(task: Task) -> Iterator[tuple[str, Task]]:
    pairs = (("", task), *zip(task.member_names, task.members, strict=True))
    return ((name, each) for name, each in pairs if each.container is not None)


def _other_source(container: Task | None, point: MountPoint) -> str:
    """The source that fills this path from outside the volume, or ""."""
    if container is None:
        return ""
    if any(is_in(file.path, point.target) for file in container.files):
        return "the files of its declaration"
    return mounts_of(container).get(point.target, "")
