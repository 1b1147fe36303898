"""Control groups with a memory limit, as `MemoryMax=` makes them. The page cache counts, too."""

from __future__ import annotations

import contextlib
import os
import re
import uuid
from collections.abc import Iterator
from pathlib import Path
from typing import Final

from muster.node.commands.local_cluster import STOP_TIMEOUT_S, wait_for

TOP: Final = Path("/sys/fs/cgroup")


def parent_group() -> Path | None:
    """Where this user can make such groups. In version 2, that cannot be a group with processes."""
    if own := re.search(r":memory:/(.*)", Path("/proc/self/cgroup").read_text()):
        parent = TOP / "memory" / own[1]
        return parent if os.access(parent, os.W_OK) else None
    controllers = TOP / "cgroup.subtree_control"
    return TOP if os.access(controllers, os.W_OK) and "memory" in controllers.read_text() else None


@contextlib.contextmanager
def limited(limit_bytes: int) -> Iterator[Path]:
    """A new group. Its processes must end within the block."""
    parent = parent_group()
    assert parent is not None
    group = parent / f"muster-test-{uuid.uuid4().hex[:8]}"
    group.mkdir()
    try:
        setting = "memory.max" if parent == TOP else "memory.limit_in_bytes"
        (group / setting).write_text(str(limit_bytes))
        yield group
    finally:
        wait_for(lambda: not (group / "cgroup.procs").read_text(), STOP_TIMEOUT_S, "no empty group")
        group.rmdir()


def anonymous_mib(group: Path) -> float:
    """The anonymous memory of all processes in a group."""
    (size,) = re.findall(r"^(?:anon|rss) (\d+)", (group / "memory.stat").read_text(), re.MULTILINE)
    return int(size) / 2**20
