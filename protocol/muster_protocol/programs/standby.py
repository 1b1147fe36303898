"""Which hosts import an agent, and how long they keep its trial process.

An import may load a model onto a GPU. So only hosts that may run an agent check it, and a trial
process ends as soon as the leader's orders no longer name its version.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping, Sequence
from typing import Final

from muster_protocol.programs.exchange import CheckProgram, Order, StopCopy
from muster_protocol.programs.loading import is_loading
from muster_protocol.programs.program_records import Program, StoredRecord
from muster_protocol.programs.worker_sessions import ReportedWorker

STANDBY_S: Final = 3.0
"""Hosts go on checking an agent for so long after the leader has its answer. `muster run` asks
about all hosts next, which would import the agent a second time."""

ORPHANED_S: Final = 60.0
"""A worker keeps its trial processes for so long after its session has ended. An overloaded host
may lose several sessions during one import, which would never finish if it began again."""


class Standby:
    """On the leader: the agents whose checks go on, although no decision waits for them."""

    def __init__(self) -> None:
        self.until: dict[str, float] = {}
        """By program."""

    def update(
        self,
        checked: Iterable[str],
        programs: Mapping[str, StoredRecord[Program]],
        workers: Collection[ReportedWorker],
        *,
        now: float,
    ) -> None:
        """`checked`: the programs for which a decision or a user waits. An import that has begun
        may finish, so that the next `muster explain` has its result."""
        self.until = {name: until for name, until in self.until.items() if now < until}
        fits = (fit for worker in workers for fit in worker.renew.fits) if self.until else ()
        for name in (*checked, *(fit.name for fit in fits if is_loading(fit.why_not))):
            if name in programs and programs[name].record.task.agent is not None:
                self.until[name] = now + STANDBY_S


class WantedAgents:
    """On a worker: the agents whose trial processes it keeps."""

    def __init__(self) -> None:
        self._ordered: dict[str, int] = {}
        self._orphaned: dict[str, int] = {}
        self._orphaned_until = 0.0

    def versions(self, now: float) -> dict[str, int]:
        """The wanted version of each, by program."""
        if self._orphaned and now < self._orphaned_until:
            return self._orphaned | self._ordered
        return self._ordered

    def follow(self, orders: Sequence[Order]) -> None:
        """Take the leader's new orders. An instance that has started needs no trial process, and
        its order has no task any more (`exchange.fitted`)."""
        self._ordered = {}
        for order in orders:
            self._orphaned.pop(order.name, None)
            if isinstance(order, StopCopy) or order.task.agent is None:
                continue
            if isinstance(order, CheckProgram) or order.name not in self._ordered:
                self._ordered[order.name] = order.version

    def orphan(self, now: float) -> None:
        """The session has ended, so no orders come for a while."""
        if self._ordered:
            self._orphaned, self._ordered = self.versions(now), {}
            self._orphaned_until = now + ORPHANED_S
