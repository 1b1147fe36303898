"""The vital signs that the kernel counts: processors, memory, pressure, network cards, files.

They come from small files that the kernel writes from its memory, so no disk can block the
reader.

In a container, what counts is its control group (cgroup v2): its limit of memory, its pressure,
its killed processes. The container sees it as the root of /sys/fs/cgroup. The root of a host has
no `memory.max` and `memory.events`, and its pressure is the host's.

**Kills.** The kernel also counts a kill at a control group's own limit, which says nothing about
the host. Only such a kill follows an event `oom`, which the topmost groups count for all below
them, also for those that are gone.

**Growth.** Rates, fractions and means since the previous reading, from counters that only grow.
"""

from __future__ import annotations

import io
import os
import resource
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path
from typing import Final, TypeVar

from muster.base.vitals.cached import MINUTE_S, Cached
from muster_protocol.health.signs import sign_of

Counter = tuple[float, float]
"""A count, and the total by which its growth is divided: seconds for a rate, all processor time for
a fraction, the number of readings for a mean."""


class Growth:
    """Remembers the counters of the previous reading."""

    def __init__(self) -> None:
        self._before: Mapping[str, Counter] = {}

    def since(self, counters: Mapping[str, Counter]) -> dict[str, float]:
        """The vital signs since the last call. A counter that is new, or whose total did not grow,
        gives none."""
        before = self._before
        self._before = counters
        signs = {}
        for name, (part, whole) in counters.items():
            part_before, whole_before = before.get(name, (part, whole))
            if whole > whole_before:
                # A counter may begin again: a network card was replaced.
                grown = max(0.0, part - part_before) / (whole - whole_before)
                # The kernel adds up some of them only every 2 s, so a part may exceed its whole.
                signs[name] = min(1.0, grown) if sign_of(name).unit == "share" else grown
        return signs


T = TypeVar("T")

PRESSURES: Final = (("cpu", "some"), ("memory", "full"), ("io", "full"))
"""The resources, each with the line that counts: the time in which some tasks waited for it, or all
of them ("full"). For the processors of a host, the kernel defines no "full"."""

LOST: Final = ("rx_errors", "tx_errors", "rx_missed_errors")
"""Packets that a card has lost. `rx_dropped` also counts those that nobody on the host wanted."""

CACHED: Final = ("active_file", "inactive_file", "slab_reclaimable")

UNLIMITED: Final = 2**62
"""systemd sets a limit of open files that no host reaches."""


class KernelSigns:
    """Reads the files of one host."""

    def __init__(self, root: str = "") -> None:
        """`root`: the directory that holds `proc` and `sys`."""
        self._proc = f"{root}/proc"
        self._sys = f"{root}/sys"
        self._cards = Cached(MINUTE_S, self._find_cards)
        self._growth = Growth()
        self._cores = 0
        self._readings = 0
        self._kills = 0
        self._kills_at_limits = 0
        self._limit_events: dict[str, int] | None = None
        """How often a limit was exceeded in each of the topmost control groups."""
        self._awaits_kill = False
        """The last reading has seen such an event, and may have come before its kill."""

    def read(self, now: float) -> dict[str, float]:
        """All vital signs that this host shows. `now`: monotonic seconds."""
        self._readings += 1
        counters = _available(
            self._processors,
            lambda: self._pressure(now),
            lambda: self._lost_packets(now),
            self._killed,
        )
        levels = _available(self._load, self._memory, self._files, self._daemon)
        return self._growth.since(counters) | levels

    def _processors(self) -> Iterator[tuple[str, Counter]]:
        text = _text(f"{self._proc}/stat")
        self._cores = text.count("\ncpu")
        fields = text.partition("\n")[0].split()
        times = [int(field) for field in fields[1:9]]
        _, _, _, idle, waiting, _, _, stolen = times
        total = sum(times)
        yield "cpu", (total - idle - waiting - stolen, total)
        yield "steal", (stolen, total)

    def _pressure(self, now: float) -> Iterator[tuple[str, Counter]]:
        for name, kind in PRESSURES:
            text = _text_if_any(f"{self._sys}/fs/cgroup/{name}.pressure")
            for line in (text or _text(f"{self._proc}/pressure/{name}")).split("\n"):
                if line.startswith(kind):
                    yield f"pressure.{name}", (int(line.rpartition("=")[2]) / 1e6, now)

    def _find_cards(self) -> list[Path]:
        """The network cards. Bridges, tunnels and the like have no `device`."""
        return [device.parent for device in Path(f"{self._sys}/class/net").glob("*/device")]

    def _lost_packets(self, now: float) -> Iterator[tuple[str, Counter]]:
        for card in self._cards.read(now) or ():
            lost = sum(int(_text(f"{card}/statistics/{name}")) for name in LOST)
            yield f"network.errors:{card.name}", (lost, now)

    def _killed(self) -> Iterator[tuple[str, Counter]]:
        text = _text_if_any(f"{self._sys}/fs/cgroup/memory.events")
        killed = _number(text or _text(f"{self._proc}/vmstat"), "oom_kill")
        is_at_limit = self._has_exceeded_limit()
        if is_at_limit or self._awaits_kill:
            self._kills_at_limits += killed - self._kills
        self._awaits_kill = is_at_limit
        self._kills = killed
        yield "killed", (killed - self._kills_at_limits, self._readings)

    def _has_exceeded_limit(self) -> bool:
        """Whether a control group has run out of its own memory since the last call."""
        before = self._limit_events
        self._limit_events = {
            path.parent.name: _number(text, "oom")
            for path in Path(f"{self._sys}/fs/cgroup").glob("*/memory.events")
            if (text := _text_if_any(str(path)))
        }
        return before is not None and any(
            count > before.get(name, 0) for name, count in self._limit_events.items()
        )

    def _load(self) -> Iterator[tuple[str, float]]:
        if self._cores:
            yield "load", float(_text(f"{self._proc}/loadavg").split()[0]) / self._cores

    def _memory(self) -> Iterator[tuple[str, float]]:
        host = _text(f"{self._proc}/meminfo")
        group = f"{self._sys}/fs/cgroup"
        total = _number(host, "MemTotal:") * 1024
        limit = _text_if_any(f"{group}/memory.max").strip()
        if limit.isdigit() and int(limit) < total:
            # As in the kernel's `MemAvailable`, what it can read again from a disk is free.
            parts = _text(f"{group}/memory.stat")
            cached = sum(_number(parts, name) for name in CACHED)
            yield "memory", max(0, int(_text(f"{group}/memory.current")) - cached) / int(limit)
        else:
            yield "memory", 1.0 - _number(host, "MemAvailable:") * 1024 / total
        if swap := _number(host, "SwapTotal:"):
            yield "swap", 1.0 - _number(host, "SwapFree:") / swap

    def _files(self) -> Iterator[tuple[str, float]]:
        opened, _, limit = map(int, _text(f"{self._proc}/sys/fs/file-nr").split())
        if limit < UNLIMITED:
            yield "files", opened / limit

    def _daemon(self) -> Iterator[tuple[str, float]]:
        pages = int(_text(f"{self._proc}/self/statm").split()[1])
        yield "daemon.memory", float(pages * resource.getpagesize())
        opened = len(os.listdir(f"{self._proc}/self/fd"))  # noqa: PTH208 (there may be thousands)
        yield "daemon.files", opened / resource.getrlimit(resource.RLIMIT_NOFILE)[0]


def _available(*groups: Callable[[], Iterator[tuple[str, T]]]) -> dict[str, T]:
    """All values of the groups. A group ends early if this host does not show one of its files."""
    values: dict[str, T] = {}
    for group in groups:
        try:
            values.update(group())
        except (OSError, LookupError):  # a file or a line that this kernel does not have
            continue
    return values


def _number(text: str, name: str) -> int:
    """The number after this name, which begins a line. Errors: LookupError."""
    return int(f"\n{text}".partition(f"\n{name} ")[2].split(None, 1)[0])


def _text(path: str) -> str:
    """The text of a short file. Errors: OSError."""
    with io.FileIO(path) as file:  # half the time of `open`
        return file.readall().decode(errors="replace")


def _text_if_any(path: str) -> str:
    try:
        return _text(path)
    except OSError:
        return ""
