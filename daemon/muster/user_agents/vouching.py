"""The daemon renews the leases of a local consumer's jobs while its process lives and can run.

The consumer's own thread cannot do that while one call holds the GIL. `muster.client.vouching` is
the other end, and `muster_protocol.control.queues` describes the files that it passes.
"""

from __future__ import annotations

import os
import re
from collections.abc import Awaitable, Callable, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

import trio

from muster.ground.looks import until_look
from muster_protocol.control.queues import FILES, HELD_JOBS, RENEWALS, HeldJob, renewals
from muster_protocol.errors import OutcomeUnknown, Refused, RemoteError, UsageError
from muster_protocol.ground.wire.framing import FrameDecoder
from muster_protocol.limits import CONTROL_FRAME_BYTES_MAX

if TYPE_CHECKING:
    from io import FileIO

    from muster.ground.world import Clock, Offload
    from muster_protocol.user_agents.link import CallOutcome

POLL_S: Final = 1.0
"""How often the daemon reads the list of jobs. That is in time for leases of 3 s or more."""

PROC_BYTES_MAX: Final = 16 * 1024
"""Enough for the line `State` of a process, and for the paths of its cgroups."""

CGROUPS: Final = Path("/sys/fs/cgroup")

Keep = Callable[[str, dict[str, Any]], Awaitable["CallOutcome"]]
"""Calls the action `keep` of the queue with this name."""


class Consumer:
    """A process of this host, seen through the files that it has passed. They are closed with its
    connection."""

    def __init__(self, files: Sequence[FileIO]) -> None:
        """Errors: Refused if the files are missing, as behind a forwarded socket."""
        if len(files) != FILES:
            raise Refused("unsupported", "the daemon cannot see this process")
        self._status, self._cgroup, self._jobs = files

    def jobs(self) -> list[HeldJob]:
        """The jobs that it holds. A list that it is just rewriting counts as empty."""
        frames = FrameDecoder(bytes_max=CONTROL_FRAME_BYTES_MAX)
        try:
            size = os.fstat(self._jobs.fileno()).st_size
            frames.receive(_read(self._jobs, min(size, CONTROL_FRAME_BYTES_MAX)))
            return HELD_JOBS.decode(frames.next_frame() or b"")
        except (OSError, ValueError, RemoteError):  # ValueError: the file is closed
            return []

    def can_run(self) -> bool:
        """Whether it lives, and is neither stopped nor frozen. An open connection does not even
        prove that it lives: a forked child may have inherited it."""
        try:
            status = _read(self._status, PROC_BYTES_MAX)
            cgroups = os.fsdecode(_read(self._cgroup, PROC_BYTES_MAX))
            return re.search(rb"\nState:\t[RSD]", status) is not None and _is_thawed(cgroups)
        except (OSError, ValueError):  # it has ended, or its cgroup is not readable
            return False


def _read(file: FileIO, size: int) -> bytes:
    return os.pread(file.fileno(), size, 0)


def _is_thawed(cgroups: str) -> bool:
    """Whether the freezers of both cgroup versions let a process run. `cgroups`: as in /proc."""
    for controllers, path in re.findall(r"^\d+:(freezer|):/(.*)$", cgroups, re.MULTILINE):
        if path.startswith(".."):  # outside of this daemon's cgroup namespace, so nothing is known
            return False
        if controllers:
            states = [CGROUPS / "freezer" / path / "freezer.state"]
        else:
            states = [CGROUPS / mount / path / "cgroup.events" for mount in ("", "unified")]
        for state in filter(Path.exists, states):  # the root cannot freeze, and has no such file
            if re.search(r"frozen 1|FROZEN|FREEZING", state.read_text()):
                return False
    return True


class Voucher:
    """Renews the leases of one consumer."""

    def __init__(self, consumer: Consumer, keep: Keep, *, clock: Clock, offload: Offload) -> None:
        self._consumer = consumer
        self._keep = keep
        self._clock = clock
        self._offload = offload
        self._renew_at: dict[HeldJob, float] = {}
        self._asked: set[str] = set()
        """The queues that have not answered yet. One that is away does not delay the others."""

    async def run(self) -> None:
        """Renew leases until cancelled."""
        async with trio.open_nursery() as nursery:
            while True:
                due = self._due()
                if due and await self._can_run():
                    for queue, jobs in due.items():
                        self._asked.add(queue)
                        nursery.start_soon(self._renew, queue, jobs)
                await until_look(self._clock, POLL_S)

    async def _can_run(self) -> bool:
        return await self._offload.run(self._consumer.can_run, kind="proc")

    def _due(self) -> dict[str, list[HeldJob]]:
        """The jobs to renew now, by queue. A new job may be one poll old, and a third of its lease
        may have passed before the consumer got it. So its first renewal comes early."""
        now, known = self._clock.now(), self._renew_at
        self._renew_at = {
            job: known.get(job, now + job.lease_s / RENEWALS - 2 * POLL_S)
            for job in self._consumer.jobs()
        }
        due: dict[str, list[HeldJob]] = {}
        for job, renew_at in self._renew_at.items():
            if renew_at <= now and job.queue not in self._asked:
                due.setdefault(job.queue, []).append(job)
        return due

    async def _renew(self, queue: str, jobs: list[HeldJob]) -> None:
        """The consumer learns of a lost job from its own renewals."""
        asked_at = self._clock.now()
        current, earlier = renewals(jobs)
        try:
            outcome = await self._keep(queue, current)
            if outcome.refusal == "usage":
                outcome = await self._keep(queue, earlier)
        except (Refused, OutcomeUnknown, UsageError):
            return  # the next poll tries again, and a queue that moves gives each job a new lease
        finally:
            self._asked.remove(queue)
        if not outcome.refusal:
            for job in jobs:
                self._renew_at[job] = asked_at + job.lease_s / RENEWALS - POLL_S
