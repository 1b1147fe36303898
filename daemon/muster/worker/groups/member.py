"""One start of a member of a group, and what it shares with the others."""

from __future__ import annotations

import sys
from collections.abc import Callable, Mapping
from functools import partial

import msgspec
import trio
from msgspec.structs import replace

from muster.worker.groups.parents import Parent
from muster.worker.instances import OrderedInstance, RunningInstance
from muster_protocol.programs.exchange import (
    HealthChecked,
    Killed,
    MemberPhase,
    MemberState,
    RunInstance,
)
from muster_protocol.programs.reasons import Reason
from muster_protocol.programs.records import Task
from muster_protocol.scheduler.instances import FAILURES_MAX


class Shared(msgspec.Struct, frozen=True, kw_only=True):
    """The resources that the members of a group share on this host."""

    parent: Parent | None = None
    """For a group with a volume."""
    volume: tuple[str, ...] = ()
    variables: Mapping[str, str] = {}
    """For its commands."""
    networks: Mapping[str, tuple[str, ...]] = {}
    """For a group with a network: the options of `podman run` for each member."""


class Member(OrderedInstance):
    """One start of a member of a group."""

    def __init__(
        self,
        group: RunInstance,
        name: str,
        shared: Shared,
        report: Callable[[Member, HealthChecked | Killed], object],
    ) -> None:
        task = group.task.member(group.task.member_names.index(name))
        if task.schedule is not None:
            task = replace(task, once=True)
        if task.container is None:
            task = replace(task, environment={**task.environment, **shared.variables})
        if task.health is not None and task.restart == "no":  # its check only reports
            task = replace(task, health=replace(task.health, failures=sys.maxsize))
        self.own_secrets = group.task.secrets_of(name)
        secrets = {
            entry.rpartition("/")[2]: content
            for entry, content in group.secrets.items()
            if entry.rpartition("/")[0] in ("", name)
        }
        super().__init__(replace(group, task=task, secrets=secrets), partial(report, self))
        self.name = name
        self.shared = shared
        self._may_group_overlap = group.task.may_overlap
        has_own_network = task.container is not None and task.container.network
        self.network = () if has_own_network else shared.networks.get(name, ())
        self.digest = digest_in(group, name)
        self.is_replacement = False
        """It has joined a group that was running already."""
        self.began = 0.0
        """When it had its turn."""
        self.problem: Reason = ""
        self.failures = 0
        """In a row."""
        self.has_worked = False
        self.is_up = False
        """The group does not wait for it any more."""
        self.lets_next_start = False
        self.outcome: MemberPhase | None = None
        """Set once it has ended for good."""
        self.failed_check: Reason = ""
        """Why its health check ends it, if it restarts alone, or the time limit of its run."""
        self.is_outdated = False
        self.has_started = trio.Event()
        self.is_dead = trio.Event()
        """Set once it is certain that none of its processes runs any more."""
        self.has_ended = trio.Event()

    @property
    def restarts_without_leader(self) -> bool:
        """After its last allowed failure, the whole group stops."""
        is_alone = self.run.task.restarts_alone and self.failures + 1 < FAILURES_MAX
        return is_alone or self._may_group_overlap

    @property
    def must_settle(self) -> bool:
        """Whether only time shows that it is up."""
        task = self.run.task
        is_alone = task.restarts_alone or self.is_replacement
        return is_alone and task.health is None and not task.once

    @property
    def phase(self) -> MemberPhase:
        if self.has_ended.is_set():
            return self.outcome or MemberPhase.WAITING
        if self.stopping.is_set():
            return MemberPhase.STOPPING
        return MemberPhase.RUNNING if self.is_up else MemberPhase.STARTING

    @property
    def state(self) -> MemberState:
        """The report about this start."""
        is_active = self.phase in (MemberPhase.STARTING, MemberPhase.RUNNING)
        return MemberState(
            self.name,
            self.phase,
            serves=self.has_worked and is_active and not self.is_outdated,
            is_outdated=self.is_outdated,
            digest=self.digest,
            image=_image(self.run.task),
            problem=str(self.problem),
            version=self.run.version,
            failures=self.failures,
            is_migration=self.run.task.is_migration,
        )

    def started(self, running: RunningInstance) -> None:
        super().started(running)
        self.has_started.set()


def waiting_state(group: RunInstance, name: str, task: Task) -> MemberState:
    """The report about a member that has not had its turn."""
    digest = digest_in(group, name)
    return MemberState(
        name, MemberPhase.WAITING, digest=digest, image=_image(task), is_migration=task.is_migration
    )


def digest_in(group: RunInstance, name: str) -> bytes:
    """The digest of a member in an order. Empty if the order has none."""
    return group.digests.members.get(name, b"") if group.digests is not None else b""


def _image(task: Task) -> str:
    return task.container.image if task.container is not None else ""
