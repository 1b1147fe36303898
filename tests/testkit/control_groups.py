"""Control groups of version 2, as systemd gives them to a service with `Delegate=yes`."""

from __future__ import annotations

import contextlib
import os
import uuid
from collections.abc import Iterator
from pathlib import Path

import pytest

MOUNTS = ("/sys/fs/cgroup", "/sys/fs/cgroup/unified")


@contextlib.contextmanager
def delegated() -> Iterator[Path]:
    """A new group, which ends with all its processes. Skips the test if this user may make none."""
    top = next((mount for mount in MOUNTS if os.access(f"{mount}/cgroup.procs", os.W_OK)), None)
    if top is None:
        pytest.skip("needs root and control groups of version 2")
    group = Path(top) / f"muster-test-{uuid.uuid4().hex[:8]}"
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


def remove(group: Path) -> None:
    """Kill all processes of a group, and delete it."""
    (group / "cgroup.kill").write_text("1")
    while "populated 1" in (group / "cgroup.events").read_text():
        pass
    for path, _, _ in os.walk(group, topdown=False):
        Path(path).rmdir()
