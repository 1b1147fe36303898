"""How long a worker keeps the trial process in which it has imported an agent.

`scheduler.standby` is the leader's side of this.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from muster_protocol.programs.exchange import CheckProgram, Order, StopInstance
from muster_protocol.programs.workloads import is_agent

ORPHANED_S: Final = 60.0
"""A worker keeps its trial processes for so long after its session has ended. An overloaded host
may lose several sessions during one import, which would never finish if it began again."""


class WantedAgents:
    """On a worker: the agents whose trial processes it keeps."""

    def __init__(self) -> None:
        self._ordered: dict[str, int] = {}
        self._orphaned: dict[str, int] = {}
        self._orphaned_until = 0.0
        self._with_orphaned: dict[str, int] = {}

    def versions(self, now: float) -> dict[str, int]:
        """The wanted version of each, by program. This is the same object until it may differ."""
        return self._with_orphaned if now < self._orphaned_until else self._ordered

    def follow(self, orders: Iterable[Order]) -> None:
        """Take the leader's new orders. An instance that has started needs no trial process, and
        its order has no task any more (`orders.fitted`)."""
        self._ordered = {}
        for order in orders:
            if isinstance(order, CheckProgram) and order.only_build:
                continue
            self._orphaned.pop(order.name, None)
            if isinstance(order, StopInstance) or not is_agent(order.task):
                continue
            if isinstance(order, CheckProgram) or order.name not in self._ordered:
                self._ordered[order.name] = order.version
        self._with_orphaned = self._orphaned | self._ordered

    def orphan(self, now: float) -> None:
        """The session has ended, so no orders come for a while."""
        if self._ordered:
            self._with_orphaned = self.versions(now)
            self._orphaned = dict(self._with_orphaned)
            self._ordered = {}
            self._orphaned_until = now + ORPHANED_S
