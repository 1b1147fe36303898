"""How long a worker keeps the trial process in which it has imported an agent.

`scheduler.standby` is the leader's side of this.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from muster_protocol.programs.exchange import CheckProgram, Order, StopInstance

ORPHANED_S: Final = 60.0
"""A worker keeps its trial processes for so long after its session has ended. An overloaded host
may lose several sessions during one import, which would never finish if it began again."""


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
            if isinstance(order, CheckProgram) and order.only_build:
                continue
            self._orphaned.pop(order.name, None)
            if isinstance(order, StopInstance) or order.task.agent is None:
                continue
            if isinstance(order, CheckProgram) or order.name not in self._ordered:
                self._ordered[order.name] = order.version

    def orphan(self, now: float) -> None:
        """The session has ended, so no orders come for a while."""
        if self._ordered:
            self._orphaned = self.versions(now)
            self._ordered = {}
            self._orphaned_until = now + ORPHANED_S
