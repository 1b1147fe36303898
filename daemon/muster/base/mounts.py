"""The file systems that are mounted on this host, from the kernel's list. This reads no file on
them, because a network's file system hangs if its server is gone."""

from __future__ import annotations

import re
from pathlib import Path
from typing import Final

import msgspec

VOLUME_IMAGES: Final = "/run/muster-volumes"
"""Where a worker mounts the images of volumes, below its `data_below`. This is not in its runtime
directory, which is deleted with all its contents."""


class Mount(msgspec.Struct, frozen=True):
    """One line of proc_pid_mountinfo(5)."""

    device: str
    path: str
    kind: str
    source: str
    is_whole: bool
    """Whether it shows a whole file system, or a subvolume of btrfs, and not a directory of it."""
    can_write: bool
    """Whether the file system is mounted for writing. This process may see it read-only."""
    options: tuple[str, ...] = ()
    """Those of the file system, which all its mounts share."""


def mounts(root: str = "") -> list[Mount]:
    """All mounts that this process sees, in the order in which they were made. `root`: the
    directory that holds `proc`. Errors: OSError."""
    with Path(f"{root}/proc/self/mountinfo").open("rb") as file:  # as text, a line ends at \r, too
        return [_mount(line[:-1].decode(errors="replace")) for line in file]


def _mount(line: str) -> Mount:
    place, _, system = line.partition(" - ")
    _, _, device, part, path, *_ = map(_unescaped, place.split(" "))
    kind, source, settings = map(_unescaped, system.split(" ", 2))
    options = settings.split(",")
    is_whole = part == "/" or f"subvol={part}" in options
    return Mount(device, path, kind, source, is_whole, "ro" not in options, tuple(options))


def _unescaped(word: str) -> str:
    """The word with its escapes decoded: the kernel writes a blank as `\\040`."""
    if "\\" not in word:
        return word
    return re.sub(r"\\([0-7]{3})", lambda code: chr(int(code[1], 8)), word)
