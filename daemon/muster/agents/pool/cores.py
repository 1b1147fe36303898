"""Counts the cores that a pool may use, and divides them among its processes."""

from __future__ import annotations

import contextlib
import math
import os
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Final

THREAD_VARIABLES: Final = (
    "OMP_NUM_THREADS",
    "OPENBLAS_NUM_THREADS",
    "MKL_NUM_THREADS",
    "BLIS_NUM_THREADS",
    "NUMEXPR_NUM_THREADS",
    "NUMBA_NUM_THREADS",
    "POLARS_MAX_THREADS",
    "LOKY_MAX_CPU_COUNT",
)
"""Without these, the libraries of each process start a thread for each core of the host."""


def usable_cores(root: Path = Path("/")) -> int:
    """The cores of this process's affinity, or fewer if one of its cgroups has a quota."""
    return min([len(os.sched_getaffinity(0)), *map(math.ceil, _quotas(root))])


def with_thread_limits(environ: Mapping[str, str], threads: int) -> dict[str, str]:
    """The environment for one process. The user's own settings win."""
    limit = environ.get("OMP_NUM_THREADS", str(threads))
    return {**dict.fromkeys(THREAD_VARIABLES, limit), **environ}


def _quotas(root: Path) -> Iterator[float]:
    """In cores, for cgroups v2 and v1."""
    listed = root / "proc/self/cgroup"
    for line in listed.read_text().strip().split("\n") if listed.exists() else ():
        _, controllers, name = line.split(":", 2)
        files = ("cpu.cfs_quota_us", "cpu.cfs_period_us") if controllers else ("cpu.max",)
        own = Path(name.lstrip("/"))
        for group in (own, *own.parents):
            folder = root / "sys/fs/cgroup" / controllers / group
            with contextlib.suppress(OSError):  # this cgroup does not control the CPU
                quota, period = " ".join((folder / file).read_text() for file in files).split()
                if quota.isdigit():
                    yield int(quota) / int(period)
