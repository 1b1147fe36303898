"""Control groups of version 2, as systemd gives them to a service with `Delegate=yes`."""

from __future__ import annotations

import contextlib
import os
import uuid
from collections.abc import Iterator
from pathlib import Path

import pytest

from hostkit.waiting import until

MOUNTS = ("/sys/fs/cgroup", "/sys/fs/cgroup/unified")


def is_possible() -> bool:
    return any((top / "cgroup.controllers").exists() for top in hierarchies())


@contextlib.contextmanager
def delegated() -> Iterator[Path]:
    """A new group, which ends with all its processes. Skips the test if this user may make none."""
    if not is_possible():
        pytest.skip("needs root and control groups of version 2")
    group = hierarchies()[0] / f"muster-test-{uuid.uuid4().hex[:8]}"
    group.mkdir()
    try:
        yield group
    finally:
        remove(group)


@contextlib.contextmanager
def frozen(group: Path) -> Iterator[None]:
    """Pause all processes of a group. They can still be killed."""
    (group / "cgroup.freeze").write_text("1")
    try:
        yield
    finally:
        (group / "cgroup.freeze").write_text("0")


def kill(group: Path) -> None:
    """Kill all processes of a group, and wait until they have ended."""
    (group / "cgroup.kill").write_text("1")
    events = group / "cgroup.events"
    until(lambda: "populated 0" in events.read_text(), f"processes of {group} still run")


def remove(group: Path) -> None:
    """Delete a group. In version 2, this first kills its processes."""
    if (group / "cgroup.kill").exists():
        kill(group)
    for path, _, _ in os.walk(group, topdown=False):
        Path(path).rmdir()


def hierarchies() -> list[Path]:
    """The hierarchies in which this user can make groups for systemd: that of version 2 first, and
    then systemd's own one of version 1 if the machine has it."""
    tops = [Path(top) for top in (*MOUNTS, "/sys/fs/cgroup/systemd")]
    return [top for top in tops if os.access(top / "cgroup.procs", os.W_OK)]


def remove_all(name: str) -> None:
    """Remove the groups of this name from all hierarchies."""
    for top in hierarchies():
        remove(top / name)
