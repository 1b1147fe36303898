"""Limit and measure the memory of muster's processes."""

from __future__ import annotations

import contextlib
import os
import re
from pathlib import Path
from typing import Final

from hostkit import control_groups
from hostkit.host import Service

TOP: Final = Path("/sys/fs/cgroup")

ENTER: Final = 'mkdir -p "$0" && echo {} >"$0/{}" && echo $$ >"$0/cgroup.procs" && exec "$@"'


def parent_group() -> Path | None:
    """Where this user can make groups with a memory limit."""
    if own := re.search(r":memory:/(.*)", Path("/proc/self/cgroup").read_text()):
        parent = TOP / "memory" / own[1]
        return parent if os.access(parent, os.W_OK) else None
    controllers = TOP / "cgroup.subtree_control"
    return TOP if os.access(controllers, os.W_OK) and "memory" in controllers.read_text() else None


def limit_daemon(lab, host, limit_bytes: int) -> Path:
    """Limit the daemon of a host that is off, as `MemoryMax=` does: the page cache counts, too.
    Returns its control group."""
    parent = parent_group()
    assert parent is not None, "needs control groups with the memory controller"
    if parent == TOP:
        group, setting = host.control_group / "muster", "memory.max"
        host.control_group.mkdir(parents=True, exist_ok=True)
        for above in reversed(group.relative_to(TOP).parents):
            (TOP / above / "cgroup.subtree_control").write_text("+memory")
    else:
        group, setting = parent / f"{lab.work.name}-{host.name}", "memory.limit_in_bytes"
        lab.callback(control_groups.remove, group)
        lab.callback(host.close)
    host.wrappers[Service.DAEMON] = "sh", "-c", ENTER.format(limit_bytes, setting), str(group)
    return group


def anonymous_mib(group: Path) -> float:
    """The anonymous memory of all processes in a group; 0 while it does not exist."""
    with contextlib.suppress(FileNotFoundError):
        sizes = (group / "memory.stat").read_text()
        return int(re.search(r"^(?:anon|rss) (\d+)", sizes, re.MULTILINE)[1]) / 2**20
    return 0.0


def memory_mib(pid: int | str, field: str) -> int:
    """`field`: VmRSS for the resident memory of a process, or VmHWM for its peak."""
    return int(re.search(rf"{field}:\s*(\d+)", Path(f"/proc/{pid}/status").read_text())[1]) // 1024
