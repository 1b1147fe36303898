"""The main loop of a driver: it reads requests for turns, and replies with their figures.

Both are lines of JSON. The first reply comes without a request, when the driver is ready.
"""

from __future__ import annotations

import collections
import contextlib
import functools
import os
import statistics
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from typing import Final, Protocol

import msgspec
import psutil

ROLES: Final = {
    "-m muster --config": "daemons",
    "muster.worker": "workers",
    "muster.programs.worker": "workers",
    "user_agents": "agents",
    "ray::": "actors",
    "/ray/": "servers",
    "postgres": "servers",
    "redis-server": "servers",
    "support.drivers.": "consumers",
}
"""The role of a process, by a part of its command line."""


class WrongResult(Exception):
    """A side has not done the work that it has acknowledged."""


class Request(msgspec.Struct, frozen=True):
    """A request for one turn. `pids`: the side's servers."""

    cell: str
    seconds: float
    pids: list[int]


class Turn(msgspec.Struct, frozen=True):
    """The figures of one turn. `latency_ms` is the median, or 0 if operations have no latency of
    their own. CPU time is for one operation."""

    rate: float
    latency_ms: float
    cpu_us_by_role: dict[str, float]
    p99_ms: float = 0.0
    took_s: float = 0.0
    max_ms: float = 0.0

    @property
    def cpu_us(self) -> float:
        return sum(self.cpu_us_by_role.values())


class Reply(msgspec.Struct, frozen=True):
    """The driver's version, a turn or an error. It is empty if the side lacks the cell."""

    version: str = ""
    turn: Turn | None = None
    error: str = ""


class Done(msgspec.Struct, frozen=True):
    """The operations of one turn."""

    count: int
    latencies_s: Sequence[float] = ()


class Workload(Protocol):
    """The work of one side in one cell. Only `run` is measured."""

    def prepare(self) -> None:
        """Get ready for a turn."""

    def run(self, seconds: float) -> Done:
        """Work for about this long."""

    def check(self, done: Done, /) -> None:
        """Errors: WrongResult."""


class System(Protocol):
    """A system under load."""

    version: str

    def workload(self, cell: str) -> Workload | None:
        """Set up a cell; None if the system lacks it."""


def cpu_s_by_role(pids: Sequence[int]) -> dict[str, float]:
    """The CPU time of these processes, and of all below them or this one. It includes that of
    children which have ended."""
    servers = [psutil.Process(pid) for pid in pids]
    below = [each for top in (psutil.Process(), *servers) for each in top.children(recursive=True)]
    used = collections.defaultdict[str, float](float)
    for process in (*servers, *below):
        with contextlib.suppress(psutil.NoSuchProcess):
            line = " ".join(process.cmdline())
            role = next((role for part, role in ROLES.items() if part in line), "others")
            used[role] += sum(process.cpu_times()[:4])
    return used


def measure(workload: Workload, seconds: float, pids: Sequence[int]) -> Turn:
    """Run and check one turn. Errors: WrongResult."""
    workload.prepare()
    before = cpu_s_by_role(pids)
    began = time.perf_counter()
    own_s = time.process_time()
    done = workload.run(seconds)
    took_s = time.perf_counter() - began
    own_s = time.process_time() - own_s
    used = {role: now - before.get(role, 0.0) for role, now in cpu_s_by_role(pids).items()}
    workload.check(done)
    latencies_s = sorted(done.latencies_s or [0.0])
    return Turn(
        rate=done.count / took_s,
        took_s=took_s,
        latency_ms=1e3 * statistics.median(latencies_s),
        p99_ms=1e3 * latencies_s[len(latencies_s) * 99 // 100],
        max_ms=1e3 * latencies_s[-1],
        cpu_us_by_role={
            role: 1e6 * each_s / done.count for role, each_s in {**used, "caller": own_s}.items()
        },
    )


def serve(start: Callable[..., System]) -> None:
    """Start a system with this process's arguments, and answer requests."""
    with os.fdopen(os.dup(1), "wb", buffering=0) as pipe:
        os.dup2(2, 1)  # libraries and their processes print
        for reply in _replies(start):
            pipe.write(msgspec.json.encode(reply) + b"\n")


def _replies(start: Callable[..., System]) -> Iterator[Reply]:
    doing = "start"
    try:
        system = start(*sys.argv[1:])
        workloads = functools.cache(system.workload)
        yield Reply(version=system.version)
        for line in sys.stdin:
            request = msgspec.json.decode(line, type=Request)
            doing = f"cell {request.cell}"
            workload = workloads(request.cell)
            yield Reply(turn=measure(workload, request.seconds, request.pids) if workload else None)
    except Exception as error:  # noqa: BLE001 (each library has its own errors; all end the run)
        yield Reply(error=f"{doing}: {type(error).__name__}: {error}")
