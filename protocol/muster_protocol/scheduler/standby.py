"""Which hosts import an agent.

An import may load a model onto a GPU. So only hosts that may run an agent check it, and a trial
process ends as soon as the leader's orders no longer name its version (`worker.wanted_agents`).
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping
from typing import Final

from muster_protocol.programs.records import Program, StoredRecord
from muster_protocol.programs.workloads import is_agent
from muster_protocol.scheduler.worker_sessions import ReportedWorker

STANDBY_S: Final = 3.0
"""Hosts go on checking an agent for so long after the leader has its reply. `muster run` asks
about all hosts next, which would import the agent a second time."""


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
        importing = (name for worker in workers for name in worker.answers.importing)
        for name in (*checked, *importing) if self.until else checked:
            if name in programs and is_agent(programs[name].record.task):
                self.until[name] = now + STANDBY_S
