"""Which hosts check whether they can run a program, and for how long.

Hosts check a program while a decision needs their replies, or `muster explain` waits for them.
At other times, they only build the environment of one with `deps`, and fetch artifacts and large
code. So a failover needs no index and no transfer.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from typing import Final

import msgspec

from muster_protocol.base import features
from muster_protocol.programs.artifacts import needs_preparation
from muster_protocol.programs.records import Program, StoredRecord
from muster_protocol.programs.requirements import is_too_new
from muster_protocol.programs.workloads import is_agent
from muster_protocol.scheduler.hosts import is_drained
from muster_protocol.scheduler.placement import (
    CandidateHost,
    Choice,
    excluded,
    is_awaited,
    mismatch,
)
from muster_protocol.scheduler.standby import Standby
from muster_protocol.scheduler.stored import StoredPrograms
from muster_protocol.scheduler.worker_sessions import ReportedWorker

EXPLAIN_CHECK_S: Final = 10.0
"""How long the hosts check a program after a user has asked where it can run."""


class ExplainRequest(msgspec.Struct, frozen=True):
    """A user's `muster explain`, which repeats its request until all hosts have checked the
    program. `began`, `repeated`: when the first and the newest request came. `was_stopped`: the
    program was stopped then."""

    began: float
    repeated: float
    is_answered: bool
    was_stopped: bool


class Checks:
    """The checks that one leader has ordered."""

    def __init__(self) -> None:
        self.since: Mapping[str, float] = {}
        """The programs that the hosts check, and since when."""
        self._standby = Standby()
        self._explains: dict[str, ExplainRequest] = {}
        """By program."""
        self._programs: Mapping[str, StoredRecord[Program]] = {}
        self._built_ahead: list[str] = []
        """Those of `_programs` whose environments the hosts keep ready."""

    def update(
        self,
        needed: Mapping[str, float],
        stored: StoredPrograms,
        workers: Collection[ReportedWorker],
        *,
        now: float,
    ) -> None:
        """End the checks that nobody waits for. `needed`: by the newest decision, since when."""
        self._explains = {
            name: request
            for name, request in self._explains.items()
            if now - request.repeated < EXPLAIN_CHECK_S
        }
        explained = {name: request.began for name, request in self._explains.items()}
        self.since = {**explained, **needed}
        self._standby.update(self.since, stored.programs, workers, now=now)

    def of(self, worker: ReportedWorker, host_name: str, stored: StoredPrograms) -> list[str]:
        """The programs that this worker checks. A check imports an agent and installs packages, so
        that is left to the hosts that may run it, and ends when somebody stops it."""
        names = [name for name in {**self._standby.until, **self.since} if name in stored.programs]
        if worker.renew.knows(features.MODELS):
            names += filter(self.is_only_build, self._to_build(stored))
        if not names:
            return []
        host = CandidateHost(
            worker.node,
            host_name,
            worker.renew.load,
            worker.renew.facts.labels,
            is_drained=is_drained(worker, stored.drains),
            gpus=len(worker.renew.facts.gpus),
        )

        def may_check(name: str) -> bool:
            program = stored.programs[name].record
            request = self._explains.get(name)
            is_wanted = program.is_wanted or (request is not None and request.was_stopped)
            task = program.task
            if task.blobs and self.is_only_build(name) and never_runs(program, worker, host_name):
                return False
            is_cheap = not is_agent(task) and not needs_preparation(task)
            # Any host may have the newest replica of a volume.
            return is_cheap or bool(task.data) or (is_wanted and not excluded(program, host))

        return list(filter(may_check, names))

    def is_only_build(self, name: str) -> bool:
        """`CheckProgram.only_build` for a program of `of`."""
        return name not in self.since and name not in self._standby.until

    def _to_build(self, stored: StoredPrograms) -> list[str]:
        if stored.programs is not self._programs:
            self._programs = stored.programs
            programs = stored.programs.items()
            self._built_ahead = [name for name, each in programs if _is_built_ahead(each.record)]
        return self._built_ahead

    def asked_at(self, name: str) -> float:
        """When a user's request about this program began; 0 if there is none."""
        request = self._explains.get(name)
        return request.began if request is not None else 0.0

    def request_began(self, name: str, *, now: float) -> float:
        """When the request began that a user makes or repeats now. An answered one begins anew, so
        that the hosts check again."""
        last = self._explains.get(name)
        return now if last is None or last.is_answered else last.began

    def explained(
        self, name: str, program: Program, choices: Collection[Choice], *, now: float
    ) -> None:
        """Record the reply that a user gets."""
        began = self.request_began(name, now=now)
        is_answered = not any(is_awaited(choice.why_not) for choice in choices)
        self._explains[name] = ExplainRequest(began, now, is_answered, not program.is_wanted)


def never_runs(program: Program, worker: ReportedWorker, host_name: str) -> bool:
    """Whether a host cannot get a program. It must reply to a check, but fetches nothing."""
    is_excluded = bool(mismatch(program, host_name, worker.renew.facts.labels))
    return is_excluded or is_too_new(program, worker.renew.known_version)


def _is_built_ahead(program: Program) -> bool:
    """Whether a program has packages or blobs, and may start on another host by itself."""
    may_start = not program.task.once or program.has_schedule or program.retry
    return needs_preparation(program.task) and program.is_wanted and may_start
