"""When a recovered or restored cluster may run the programs of its former one.

Its store may lack the newest sessions and terms, so it can prove nothing about them. The former
keepers may also outlive their daemons, and go on granting leases. So `muster resume` is the
operator's word for the hosts that nobody reaches. The leader still waits:

- for `EXTENDED_TIMEOUT_S`, after which no ordinary lease of a former leader is left;
- while any keeper hears a worker of another cluster. It asks the keepers of its own members, and
  those that the former sessions name.
"""

from __future__ import annotations

import math
from typing import Final

from muster_protocol.base.wire.keepers import CensusReport
from muster_protocol.programs.failover import EXTENDED_TIMEOUT_S
from muster_protocol.programs.records import CLUSTER, FORMER_SESSIONS, record_bytes
from muster_protocol.programs.terms import Keepers
from muster_protocol.scheduler.changes import PlannedChange
from muster_protocol.scheduler.stored import StoredPrograms
from muster_protocol.store.commands import DeletePrefix, Put
from muster_protocol.types import NodeId

CENSUS_INTERVAL_S: Final = 1.0
ROUNDS_MAX: Final = 3

QUIET_ROUNDS: Final = 10
"""A worker is gone when so many rounds in a row have not found it. Rounds are counted, not seconds,
because a leader that waits for its disk asks nobody."""


class FormerCluster:
    """What one leader knows about it."""

    def __init__(self, *, now: float) -> None:
        self.living: dict[NodeId, int] = {}
        """The hosts that still have a session of it, each with the rounds since that was seen."""
        self.due_at = -math.inf
        self._since = now
        self._rounds: list[int] = []
        self._asked = 0

    def begin_round(self, stored: StoredPrograms, round_id: int, *, now: float) -> Keepers:
        """Returns the keepers to ask, besides those of the members."""
        self.due_at = now + CENSUS_INTERVAL_S
        self._asked += 1
        self._rounds = [*self._rounds, round_id][-ROUNDS_MAX:]
        self.living = {node: n + 1 for node, n in self.living.items() if n < QUIET_ROUNDS}
        sessions = (*stored.sessions.values(), *stored.former_sessions.values())
        return tuple({keeper: None for each in sessions for keeper in each.record.terms.keepers})

    def reported(self, report: CensusReport) -> None:
        if report.round in self._rounds:
            self.living |= dict.fromkeys(report.nodes, 0)

    def decide(self, stored: StoredPrograms, *, now: float) -> list[PlannedChange]:
        """The next changes while the programs are on hold."""
        changes = [
            PlannedChange(Put(FORMER_SESSIONS + session, record_bytes(entry.record)))
            for session, entry in stored.sessions.items()
            if entry.record.terms.keepers and session not in stored.former_sessions
        ]
        has_asked = self._asked >= QUIET_ROUNDS or not stored.former_sessions
        is_over = now - self._since >= EXTENDED_TIMEOUT_S and has_asked and not self.living
        if stored.may_resume and not stored.sessions and is_over:
            changes.append(PlannedChange(Put(CLUSTER, stored.cluster.encode())))
            if stored.former_sessions:
                changes.append(PlannedChange(DeletePrefix(FORMER_SESSIONS)))
        return changes
