"""What `WorkerMachine` knows about its instances."""

from __future__ import annotations

from collections.abc import Collection
from typing import Final

import msgspec
from msgspec.structs import asdict, replace

from muster_protocol.programs.exchange import (
    Described,
    InstanceState,
    Measured,
    MemberState,
    Phase,
    RunInstance,
    Usage,
)
from muster_protocol.programs.overlap import Role
from muster_protocol.programs.reasons import Reason, cause_of

_UNMEASURED: Final = Usage()


class TrackedInstance(msgspec.Struct):
    """One instance on this host, from its order to its end."""

    run: RunInstance
    key: int
    """The epoch under which it was launched, by which the worker knows its processes."""
    began: float
    phase: Phase = Phase.STARTING
    start_s: float = 0.0
    ended: float = 0.0
    kill_at: float | None = None
    """When to kill it. None if it need not stop, or was killed already."""
    killed: float | None = None
    """Since when it is certain that none of its processes goes on."""
    was_asked_to_stop: bool = False
    code: int | None = None
    why: Reason = ""
    problem: Reason = ""
    described: Described = Described(0)
    updated_s: float = 0.0

    @property
    def may_overlap(self) -> bool:
        return self.run.task.may_overlap

    @property
    def has_ended(self) -> bool:
        return self.phase is Phase.ENDED

    @property
    def limit_at(self) -> float | None:
        """When this job has run for too long; None if it has no limit, or is stopping."""
        limit_s = self.run.task.limit_s
        is_ending = self.phase in (Phase.STOPPING, Phase.ENDED)
        return self.began + limit_s if limit_s and not is_ending else None

    def ends_by(self, at: float) -> bool:
        """Whether it was asked to stop, and is killed at this time at the latest."""
        return self.was_asked_to_stop and (self.kill_at is None or self.kill_at <= at)

    def describe(self, described: Described, now: float) -> None:
        """Take a report. The trial of new members begins when the outdated ones have ended, and
        again when the traffic has switched to them."""
        before = self.described
        is_new = bool(before.members) and described.version != before.version
        has_switched = bool(before.candidates) and not described.candidates
        if is_new or has_switched or any(each.is_outdated for each in before.members):
            self.updated_s = max(0.0, now - self.began)
        self.described = described

    def state(self, measured: Measured, now: float) -> InstanceState:
        """The report to the leader."""
        run = self.run
        until = self.ended if self.has_ended else now
        usage = measured.usage.get(self.key, _UNMEASURED)

        def with_usage(states: tuple[MemberState, ...], role: Role) -> tuple[MemberState, ...]:
            used = (measured.of_members.get((self.key, role.label(x.name))) for x in states)
            pairs = zip(states, used, strict=True)
            return tuple(replace(state, **asdict(own or _UNMEASURED)) for state, own in pairs)

        members = with_usage(self.described.members, Role.CURRENT)
        checks = (each.health for each in (run.task, *run.task.members))
        return InstanceState(
            name=run.name,
            slot=run.slot,
            epoch=run.epoch,
            phase=self.phase,
            age_s=max(0.0, until - self.began),
            code=self.code,
            why=str(self.why),
            cause=cause_of(self.why),
            was_asked_to_stop=self.was_asked_to_stop,
            problem=str(self.problem),
            problem_cause=cause_of(self.problem),
            memory_bytes=usage.memory_bytes,
            cores=usage.cores,
            version=self.described.version or run.version,
            members=members,
            runs=self.described.runs,
            candidates=with_usage(self.described.candidates, Role.CANDIDATE),
            old_members=with_usage(self.described.old_members, Role.OLD),
            group_digest=run.digests.group if run.digests is not None and members else b"",
            updated_s=self.updated_s,
            lacks_check=not self.described.has_check
            and any(each and each.from_image for each in checks),
            start_s=self.start_s,
            down_s=0.0 if self.killed is None else max(0.0, until - self.killed),
        )


class RunningInstances:
    """The instances that have not ended, by `key`. The indexes let an event find those that it
    concerns, without a visit to the hundreds of others."""

    def __init__(self) -> None:
        self.all: dict[int, TrackedInstance] = {}
        self.lease_bound: dict[int, TrackedInstance] = {}
        """Those that must end with the lease."""
        self.timed: dict[int, TrackedInstance] = {}
        """Those that may have a `kill_at` or a `limit_at`."""
        self._by_name: dict[str, dict[int, TrackedInstance]] = {}

    def add(self, instance: TrackedInstance) -> None:
        self.all[instance.key] = instance
        self._by_name.setdefault(instance.run.name, {})[instance.key] = instance
        self.update(instance, instance.run)

    def update(self, instance: TrackedInstance, run: RunInstance) -> None:
        """Let an instance go on under another order, whose task may differ."""
        instance.run = run
        if instance.may_overlap:
            self.lease_bound.pop(instance.key, None)
        else:
            self.lease_bound[instance.key] = instance
        if instance.limit_at is not None:
            self.timed[instance.key] = instance

    def remove(self, instance: TrackedInstance) -> None:
        siblings = self._by_name[instance.run.name]
        for index in (self.all, self.lease_bound, self.timed, siblings):
            index.pop(instance.key, None)
        if not siblings:
            del self._by_name[instance.run.name]

    def of_program(self, name: str) -> Collection[TrackedInstance]:
        return self._by_name.get(name, {}).values()
