"""Announces the repairs and prunings that the hosts report, each one once."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Final

from muster_protocol.programs.exchange import Pruning, Repair
from muster_protocol.scheduler.changes import NOTHING, ClusterSignal, PlannedChange
from muster_protocol.scheduler.worker_sessions import WorkerSessions
from muster_protocol.types import NodeId

REPLAY_S: Final = 30.0
"""A new leader announces the events of this time again, rather than miss one."""


class VolumeEvents:
    """The events that one leader has announced."""

    def __init__(self, sessions: WorkerSessions) -> None:
        self._sessions = sessions
        self._announced: dict[tuple[str, str, NodeId], float] = {}
        """The time of the newest event, by signal, program and reporting node."""

    def new(self, name_of: Callable[[str], str], wall: float) -> list[PlannedChange]:
        changes = []
        for signal, name, reporter, event in self._reported():
            before = self._announced.get((signal, name, reporter))
            self._announced[signal, name, reporter] = event.wall
            if before != event.wall and (before is not None or wall - event.wall < REPLAY_S):
                node = event.node if isinstance(event, Repair) else reporter
                fields = {"name": name, "slot": "0", "node": name_of(node), "why": event.what}
                changes.append(PlannedChange(NOTHING, (ClusterSignal(signal, fields),)))
        return changes

    def _reported(self) -> Iterator[tuple[str, str, NodeId, Repair | Pruning]]:
        for worker in self._sessions.workers.values():
            for name, data in worker.data.items():
                if data.repair is not None:
                    yield "cluster.agent.repaired", name, worker.node, data.repair
                if data.pruned is not None:
                    yield "cluster.agent.pruned", name, worker.node, data.pruned
