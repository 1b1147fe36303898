"""Finds the processes of a program: those of a control group, or those below one process."""

from __future__ import annotations

import contextlib
import os
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Final

Source = Path | int
"""A control group, a directory with `SUBREAPERS`, or all processes below the one with this
number."""

SUBREAPERS: Final = "subreapers"
"""A folder with an empty file for each of several processes, named by its number. It stands for all
processes below them."""


def processes(source: Source) -> set[int]:
    """The processes of a source."""
    if isinstance(source, int):
        return set(descendants(source, children_by_parent()))
    try:
        pids = [int(path.name) for path in (source / SUBREAPERS).iterdir()]
    except FileNotFoundError:
        return set(processes_in(source))
    children = children_by_parent()
    return {below for pid in pids for below in descendants(pid, children)}


def processes_in(group: Path) -> Iterator[int]:
    """The processes of a control group, and of all groups below it."""
    for path, _, names in os.walk(group):
        if "cgroup.procs" in names:
            with contextlib.suppress(FileNotFoundError):
                yield from map(int, Path(path, "cgroup.procs").read_text().split())


def descendants(pid: int, children: Mapping[int, list[int]]) -> list[int]:
    """The processes below `pid`. `children` is the result of `children_by_parent`."""
    pids = list(children.get(pid, ()))
    for child in pids:  # the loop also visits the processes that it appends
        pids += children.get(child, ())
    return pids


def children_by_parent() -> dict[int, list[int]]:
    """The children of each process of this host."""
    children: dict[int, list[int]] = {}
    for name in os.listdir("/proc"):  # noqa: PTH208 (pathlib is slow for every process)
        if name.isdigit() and (parent := parent_of(int(name))) is not None:
            children.setdefault(parent, []).append(int(name))
    return children


def parent_of(pid: int) -> int | None:
    """The parent of a process, or None if the process has ended."""
    # This runs for every process of the host, and pathlib is too slow for that.
    with contextlib.suppress(OSError), open(f"/proc/{pid}/stat", "rb") as file:  # noqa: PTH123
        return int(file.read().rpartition(b")")[2].split()[1])
    return None
