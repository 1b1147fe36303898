"""Measures how much memory and processor time each instance uses.

A control group counts both. Where there is none, or where it counts no memory, its processes do.
Page cache is left out, because the kernel takes it back when a program needs the memory.
"""

from __future__ import annotations

import collections
import contextlib
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Final, TypeVar

import psutil

from muster.base.process_tree import Source, children_by_parent, descendants, processes_in
from muster.base.vitals.kernel import CACHED
from muster_protocol.programs.exchange import Usage

WINDOW_S: Final = 30.0
"""`Usage.cores` is the average of this time."""

K = TypeVar("K")


def totals(parts: Mapping[tuple[int, str], Usage]) -> dict[int, Usage]:
    """The usage of whole instances, by epoch. A group has several parts."""
    by_epoch: dict[int, Usage] = {}
    for (epoch, _), part in parts.items():
        if before := by_epoch.get(epoch):
            memory = (before.memory_bytes or 0) + (part.memory_bytes or 0)
            cores = [each.cores for each in (before, part) if each.cores is not None]
            part = Usage(memory, round(sum(cores), 2) if cores else None)
        by_epoch[epoch] = part
    return by_epoch


class Meter:
    """Measures all instances of this host."""

    def __init__(self) -> None:
        self._samples: dict[Source, list[tuple[float, float]]] = {}
        """The times of the measurements in `WINDOW_S`, each with the processor time until then."""

    def measure(self, sources: Mapping[K, Source], *, now: float) -> dict[K, Usage]:
        """The usage of each instance, by its key. Instances with the same source share it evenly.

        Takes some 0.1 ms for each source, and 15 µs for each process of this host if a source is no
        control group.
        """
        children = (
            children_by_parent() if any(isinstance(each, int) for each in sources.values()) else {}
        )
        previous = self._samples
        self._samples = {}
        usage = {}
        for source, instances in collections.Counter(sources.values()).items():
            with contextlib.suppress(OSError):  # it has just ended
                memory, cpu_s = _read(source, children)
                recent = [
                    (at, used) for at, used in previous.get(source, ()) if now - at <= WINDOW_S
                ]
                self._samples[source] = [*recent, (now, cpu_s)]
                usage[source] = Usage(
                    int(float(f"{memory / instances:.3g}")),  # an idle program keeps its value
                    _cores(self._samples[source], instances),
                )
        return {epoch: usage[source] for epoch, source in sources.items() if source in usage}


def _cores(samples: list[tuple[float, float]], instances: int) -> float | None:
    since, before = samples[0]
    now, used = samples[-1]
    return round(max(0.0, used - before) / (now - since) / instances, 2) if now > since else None


def _read(source: Source, children: Mapping[int, list[int]]) -> tuple[int, float]:
    """The memory in bytes, and the processor time in seconds. Errors: OSError."""
    if isinstance(source, int):
        return _sum(descendants(source, children))
    if not (source / "memory.current").exists():
        return _sum(processes_in(source))
    memory = int((source / "memory.current").read_text())
    counts = _numbers(source / "memory.stat")
    cached = sum(counts.get(name, 0) for name in CACHED)
    return max(0, memory - cached), _numbers(source / "cpu.stat")["usage_usec"] / 1e6


def _sum(pids: Iterable[int]) -> tuple[int, float]:
    """The memory and processor time of these processes. Shared memory counts once."""
    private = 0
    shared = 0
    cpu_s = 0.0
    for pid in pids:
        with contextlib.suppress(psutil.Error):  # it has ended
            process = psutil.Process(pid)
            memory = process.memory_info()
            times = process.cpu_times()
            private += memory.rss - memory.shared
            shared = max(shared, memory.shared)
            cpu_s += sum(times[:4])  # also of the children that have ended
    return private + shared, cpu_s


def _numbers(path: Path) -> dict[str, int]:
    """A file of names and numbers. Errors: OSError."""
    fields = path.read_text().split()
    return dict(zip(fields[::2], map(int, fields[1::2]), strict=True))
