"""One start of a member of a group, and what it shares with the others."""

from __future__ import annotations

import math
import sys
from collections.abc import Callable, Mapping
from functools import partial
from typing import Final, Protocol

import msgspec
import trio
from msgspec.structs import replace

from muster.base.world import Clock
from muster.worker.containers.lanes import Lane
from muster.worker.groups.parents import Parent
from muster.worker.instances import OrderedInstance, RunningInstance
from muster_protocol.programs.exchange import (
    HealthChecked,
    Killed,
    MemberPhase,
    MemberState,
    RunInstance,
)
from muster_protocol.programs.members import MIGRATION_WAIT_S_MAX
from muster_protocol.programs.overlap import Role
from muster_protocol.programs.reasons import Reason
from muster_protocol.programs.records import Task
from muster_protocol.scheduler.instances import FAILURES_MAX

CONNECT_TIMEOUT_S: Final = 30.0
"""How long a replacement waits for a container that is just starting. If Podman is killed while it
connects one, the member's address stays allocated."""
POLL_INTERVAL_S: Final = 0.1


class Holder(Protocol):
    """Keeps the address and the ports of a start-first member, whose versions use its lanes in
    turn (`holders`)."""

    lanes: tuple[Lane, ...]
    """The first one is that of the current version, and the second that of the next."""

    async def forward_to(self, lane: Lane) -> None:
        """Send new connections there. Open ones stay where they are. Errors: CannotStart."""


class Shared(msgspec.Struct, frozen=True, kw_only=True):
    """The resources that the members of a group share on this host."""

    parent: Parent | None = None
    """For a group with a volume."""
    volume: tuple[str, ...] = ()
    variables: Mapping[str, str] = {}
    """For its commands."""
    networks: Mapping[str, tuple[str, ...]] = {}
    """For a group with a network: the options of `podman run` for each member."""
    lanes: Mapping[str, tuple[Lane, ...]] = {}
    holders: Mapping[str, Holder] = {}
    """Both are for the start-first members."""


class Member(OrderedInstance):
    """One start of a member of a group."""

    def __init__(
        self,
        group: RunInstance,
        name: str,
        shared: Shared,
        report: Callable[[Member, HealthChecked | Killed], object],
        role: Role = Role.CURRENT,
    ) -> None:
        task = group.task.member(group.task.member_names.index(name))
        if task.schedule is not None:
            task = replace(task, once=True)
        if task.container is None:
            task = replace(task, environment={**task.environment, **shared.variables})
        if task.health is not None and task.restart == "no":  # its check only reports
            task = replace(task, health=replace(task.health, failures=sys.maxsize))
        holder = shared.holders.get(name)
        self.lane = holder.lanes[role is Role.CANDIDATE] if holder is not None else None
        self.role = role
        self.own_secrets = replace(group.task, secrets=tuple(group.secrets)).secrets_of(name)
        """Also the parts of a database's URL, which the declaration does not list."""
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
        self.image_id = ""
        """In a group with `start-first`, a restart keeps its image: a release may move the tag."""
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
    def label(self) -> str:
        return self.role.label(self.name)

    @property
    def is_optional(self) -> bool:
        """Whether it is a migration that the data may have outgrown (`Program.is_returned`)."""
        digests = self.run.digests
        return self.run.task.is_migration and digests is not None and digests.is_returned

    @property
    def awaited_until(self) -> float:
        """Until this time, a new version waits for its end."""
        if not self.run.task.is_migration:
            return -math.inf
        declared_s = self.run.digests.migration_wait_s if self.run.digests is not None else 0.0
        return self.began + (declared_s or MIGRATION_WAIT_S_MAX)

    @property
    def restarts_without_leader(self) -> bool:
        """After its last allowed failure, the whole group stops."""
        is_alone = self.run.task.restarts_alone and self.failures + 1 < FAILURES_MAX
        return is_alone or self._may_group_overlap or self.role is Role.CANDIDATE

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

    def skip(self) -> None:
        """Count it as done without running it."""
        self.outcome = MemberPhase.DONE
        self.is_up = self.lets_next_start = True
        self.is_dead.set()
        self.has_ended.set()

    async def await_connection(self, clock: Clock) -> None:
        """Call this before a stop after which its address is needed again."""
        with clock.move_on_after(CONNECT_TIMEOUT_S):
            while self.lacks_container and not (self.has_ended.is_set() or self.stopping.is_set()):
                await clock.sleep(POLL_INTERVAL_S)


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
