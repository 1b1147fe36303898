"""A control group for each instance, below the one that systemd has delegated to this worker.

    muster-worker.service/guard      the worker itself: a group with subgroups may have no processes
    muster-worker.service/copy-web-7 all processes of one command
    muster-worker.service/copy-shop-8/copy-shop-9
                                     a member of a group with a volume, below their parent

A write to `cgroup.kill` ends a group with all its processes, whatever they do (Linux 5.14). When
the worker dies, its `sentinel` kills all groups, and systemd everything in its unit. `process_tags`
finds what has left its group.
"""

from __future__ import annotations

import contextlib
import itertools
import os
import signal
from pathlib import Path
from typing import Final

from muster.base.process_tree import children_by_parent, descendants, processes_in
from muster.base.world import Clock
from muster.worker.host import sentinel
from muster.worker.host.process_tags import ProcessTag, ProcessTags
from muster_protocol.units import mib

MOUNTS: Final = ("/sys/fs/cgroup", "/sys/fs/cgroup/unified")
"""Where version 2 is mounted: alone, or beside version 1."""

GUARD: Final = "guard"
GUARD_CPU_WEIGHT: Final = 1_000
"""Ten times that of a program, so that busy programs do not delay the renewals of their lease."""

LIMITS: Final = ("memory", "cpu")
EMPTY_POLL_INTERVAL_S: Final = 0.02
CPU_PERIOD_US: Final = 100_000
CPU_QUOTA_US_MIN: Final = 1_000
"""The kernel refuses less."""


class Cgroup:
    """One group, with the processes that have left it."""

    def __init__(self, path: Path, tag: ProcessTag) -> None:
        self.path = path
        self.tag = tag
        self._is_killed = False
        self._survived_kills = 0
        """The kernel's kills up to the end of the last guest."""

    def signal(self, number: int) -> None:
        """Send a signal to all its processes. A group that was removed has none."""
        with contextlib.suppress(FileNotFoundError):
            pids = map(int, (self.path / "cgroup.procs").read_text().split())
            for pid in dict.fromkeys([*pids, *self.tag.find()]):
                with contextlib.suppress(ProcessLookupError):
                    os.kill(pid, number)

    def kill(self) -> None:
        """Kill all its processes."""
        self._is_killed = True
        with contextlib.suppress(FileNotFoundError):
            (self.path / "cgroup.kill").write_text("1")
            self.signal(signal.SIGKILL)

    async def kill_strays(self) -> bool:
        """Kill only the processes that have left the group, parents first. Returns whether there
        were any. The tag does not find all: crun gives a process that of its container."""
        tagged = await self.tag.find_now()
        children = children_by_parent()
        inside = list(processes_in(self.path))
        below = [each for pid in inside for each in descendants(pid, children)]
        strays = [pid for pid in (*below, *tagged) if pid not in inside]
        for pid in strays:
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)
        return bool(strays)

    async def emptied(self, clock: Clock) -> None:
        """Wait until none of its processes is left."""
        while "populated 1" in (self.path / "cgroup.events").read_text():
            await clock.sleep(EMPTY_POLL_INTERVAL_S)
        while await self.tag.find_now():
            if self._is_killed:  # a process may start another one while it is being killed
                self.signal(signal.SIGKILL)
            await clock.sleep(EMPTY_POLL_INTERVAL_S)

    def limit(self, memory_bytes: int, cpus: float) -> None:
        """Set limits; 0 for none."""
        if memory_bytes:
            (self.path / "memory.max").write_text(str(memory_bytes))
            swap = self.path / "memory.swap.max"
            if swap.exists():  # not every kernel counts it
                swap.write_text("0")
        if cpus:
            quota_us = max(CPU_QUOTA_US_MIN, int(cpus * CPU_PERIOD_US))
            (self.path / "cpu.max").write_text(f"{quota_us} {CPU_PERIOD_US}")

    def share(self, *, has_guests: bool) -> None:
        """While commands of `muster exec` share its memory, the kernel kills single processes,
        theirs first, and not the whole group."""
        if events := self._memory_events():
            (self.path / "memory.oom.group").write_text("0" if has_guests else "1")
            self._survived_kills = events["oom_kill"]

    def _memory_events(self) -> dict[str, int]:
        try:
            fields = (self.path / "memory.events").read_text().split()
        except FileNotFoundError:
            return {}  # this host does not limit memory
        return dict(zip(fields[::2], map(int, fields[1::2]), strict=True))

    def why_killed(self, *, has_sigkill: bool = False) -> str:
        """Why the kernel has killed it for lack of memory; "" if it has not. Kills while it had
        guests count only with `has_sigkill`: a SIGKILL that was not ours has ended its command."""
        events = self._memory_events()
        survived = 0 if has_sigkill else self._survived_kills
        if events.get("oom_kill", 0) <= survived:
            return ""
        limit = (self.path / "memory.max").read_text().strip()
        if not events["oom"] or limit == "max":
            return "this host ran out of memory"
        return f"it needed more than its {mib(int(limit))} of memory"

    def remove(self) -> None:
        """Delete the empty group. A program that is root may have made groups below it."""
        for path, _, _ in os.walk(self.path, topdown=False):
            Path(path).rmdir()
        self.tag.close()


class Cgroups:
    """The groups of this worker's instances."""

    def __init__(self, root: Path, tags: ProcessTags) -> None:
        """Take over the group `root`, in which this process is. Errors: OSError."""
        self.root = root
        self.tags = tags
        self._numbers = itertools.count(1)
        guard = root / GUARD
        guard.mkdir(exist_ok=True)
        (guard / "cgroup.procs").write_text(str(os.getpid()))
        offered = (root / "cgroup.controllers").read_text().split()
        self.limits = tuple(limit for limit in LIMITS if limit in offered)
        """The limits that can be set: "memory", "cpu"."""
        for limit in self.limits:
            (root / "cgroup.subtree_control").write_text(f"+{limit}")
        if "cpu" in self.limits:
            (guard / "cpu.weight").write_text(str(GUARD_CPU_WEIGHT))

    def start_sentinel(self) -> None:
        """Have all groups killed as soon as this process dies. Errors: OSError."""
        self._sentinel = sentinel.start(self.root)

    async def clear(self, clock: Clock) -> None:
        """End what an earlier worker has left behind."""
        for path in sorted(self.root.glob("copy-*")):
            group = Cgroup(path, self.tags.new(path.name))
            group.kill()
            await group.emptied(clock)
            group.remove()

    def make(
        self, name: str, *, memory_bytes: int = 0, cpus: float = 0.0, parent: Path | None = None
    ) -> Cgroup:
        """A new group. `name`: a part of its directory's name. Errors: OSError."""
        group = self._new(name, parent or self.root)
        try:
            # Below a command's group, there are no controllers: the limits of that one apply.
            is_guest = parent is not None and not (group.path / "memory.oom.group").exists()
            if "memory" in self.limits and not is_guest:  # else a part might survive an OOM kill
                (group.path / "memory.oom.group").write_text("1")
            group.limit(memory_bytes, cpus)
        except OSError:
            group.remove()
            raise
        return group

    def make_parent(self, name: str) -> Cgroup:
        """A new group for other groups, which have their own limits. Errors: OSError."""
        group = self._new(name, self.root)
        try:
            for limit in self.limits:
                (group.path / "cgroup.subtree_control").write_text(f"+{limit}")
        except OSError:
            group.remove()
            raise
        return group

    def _new(self, name: str, parent: Path) -> Cgroup:
        name = f"copy-{name}-{next(self._numbers)}"
        (parent / name).mkdir()
        return Cgroup(parent / name, self.tags.new(name))


def own_cgroup() -> Path | None:
    """This process's group, if this user may change it."""
    for line in Path("/proc/self/cgroup").read_bytes().split(b"\n")[:-1]:
        number, _, path = os.fsdecode(line).split(":", 2)
        for mount in MOUNTS:
            group = Path(mount + path)
            # The topmost group has no such file. It belongs to the host.
            if number == "0" and os.access(group / "cgroup.kill", os.W_OK):
                return group
    return None
