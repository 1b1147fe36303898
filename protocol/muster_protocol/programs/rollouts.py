"""The stored state of a program's rollout: its last good version, and the trial of the newest one.

    a new version ─▶ trial ─┬─▶ healthy: it is the good version now
                            └─▶ failed ─┬─▶ healthy after all
                                        └─▶ rollback: the good version is declared again

Only the leader writes a `Rollout` (`scheduler.trials`). It follows from the program's record, so no
request that changes a program has to know of it, and a new leader goes on with the trial.

**Old code never meets data that a new version has migrated.** With `on_failure = "rollback"`, the
start of a new version with a volume is *gated* until its verdict: it sends no snapshots, and has
neither its address nor its name. So other hosts keep the final snapshot of the good version, and no
client has been promised anything. Each start after a gated one begins with that snapshot again
(`volumes.start_rules`). Once any other start has had the volume, there is no automatic rollback.

An overlapping release (`programs.overlap`) is the exception: it is never gated, and a rollback
keeps its data. If it fails before the traffic has switched, it is always rolled back.
"""

from __future__ import annotations

import re
from collections.abc import Collection
from typing import Final, Literal

import msgspec
from msgspec.structs import replace

from muster_protocol.base.wire.framing import Decoder
from muster_protocol.programs.host_ports import binds_its_address
from muster_protocol.programs.members import MIGRATION_WAIT_S_MAX, changed_members, returning
from muster_protocol.programs.overlap import overlaps, starting_first
from muster_protocol.programs.reasons import Cause, Reason
from muster_protocol.programs.records import (
    IMPORT_TIMEOUT_S,
    START_GRACE_S,
    Allocation,
    Program,
    Record,
    Task,
    Wall,
)
from muster_protocol.programs.released_reasons import OF_END, received
from muster_protocol.programs.routes import routed_ports, with_lists_of
from muster_protocol.programs.rules.storage import with_storage_of
from muster_protocol.programs.side_members import side_members
from muster_protocol.types import UInt

UP_S: Final = 3.0
"""A program that has run for so long has started. An agent reports by itself when it has."""

HEALTHY_TIMEOUT_S: Final = 300.0
"""The default of `Program.healthy_within_s`, as Nomad's `healthy_deadline`."""

UNCHECKED: Final = "so only a crash in its first seconds rolls a new version back: set `health`"

VERDICTS_MAX: Final = 10
"""More than the history has declarations, of which some have no verdict."""

State = Literal["trial", "healthy", "failed", "untried"]
"""`untried`: the program has become one without a trial, such as a job."""


class Failure(Record, frozen=True, kw_only=True):
    """Why declaration `number` has failed. `slot`, `node`, `epoch`: of the instance; `epoch` is 0
    if none ran. `note`: what has become of the data, or why there was no rollback."""

    number: UInt
    why: str
    wall: Wall
    slot: str = ""
    node: str = ""
    epoch: UInt = 0
    note: str = ""
    cause: Cause | None = None
    member: str = ""
    """The first member of a running group that has a problem, with its `overlap.Role`."""
    declared_wall: Wall = 0.0
    """For an overlapping release. Earlier lines in the log are those of other versions."""

    @property
    def reason(self) -> Reason:
        return received(self.why, self.cause, OF_END)


class Verdict(Record, frozen=True, kw_only=True):
    """How the newest trial of a declaration has ended."""

    state: Literal["healthy", "failed", "rolled-back"]
    why: str = ""


class Rollout(Record, frozen=True, kw_only=True):
    """The rollout of a program's `version`, which has declaration `number`."""

    version: UInt
    number: UInt
    state: State
    is_new: bool = False
    """It replaces other code: it is neither the first version, nor the good one again."""
    good: Program | None = None
    """The last declaration of which all instances were healthy, or an earlier `serving`."""
    good_versions: tuple[UInt, ...] = ()
    """The versions under which instances run its code, or last ran it."""
    is_return: bool = False
    """It returns to the good version, whose instances need no restart."""
    passed: UInt = 0
    """No start of this version or of an earlier one is gated."""
    is_migrated: bool = False
    """For a group with `replicas`: its first instance has finished this version's migrations."""
    failure: Failure | None = None
    """Of this version, or of the one from which the leader has rolled back."""
    verdicts: dict[UInt, Verdict] = msgspec.field(default_factory=dict)
    """By the number of the declaration."""
    outdated: UInt = 0
    """Instances of this version and of earlier ones have an outdated URL of a database."""
    overlapping: tuple[UInt, ...] = ()
    """The versions that share their data with the good one: this one, or those of instances."""
    has_switched: bool = False
    """With `start-first`: an instance has served with this version."""
    serving: Program | None = None
    """With `start-first`: this declaration, while all instances serve with it, until it has passed.
    The next release overlaps with it, and so has to return to it, even if a side member was ill. A
    restart keeps it, and a rollback does so until its own switch."""

    @property
    def overlaps(self) -> bool:
        return self.version in self.overlapping

    @property
    def awaits_switch(self) -> bool:
        return self.overlaps and not self.has_switched

    @property
    def is_open(self) -> bool:
        """Whether not all instances have been healthy yet."""
        return self.state in ("trial", "failed")

    @property
    def is_change(self) -> bool:
        """Whether a rollback has something to undo: new code, or other options such as labels."""
        return self.is_new or (self.good is not None and self.good.number != self.number)

    @property
    def continuing(self) -> tuple[int, ...]:
        """The earlier versions whose instances are as good as those of this one."""
        return tuple(x for x in self.good_versions if self.is_return and x > self.outdated)


ROLLOUT_RECORDS: Final[Decoder[Rollout]] = Decoder(Rollout)


def deadline_s(program: Program) -> float:
    """How long an instance of a new version may take to become healthy."""
    task = program.task
    if program.healthy_within_s:
        return program.healthy_within_s
    if task.agent is not None:
        return max(HEALTHY_TIMEOUT_S, task.start_within_s or IMPORT_TIMEOUT_S)
    checks = [each.health for each in (task, *task.members) if each.health is not None]
    return HEALTHY_TIMEOUT_S + sum(max(0.0, each.start_period_s - START_GRACE_S) for each in checks)


def has_check(task: Task) -> bool:
    """Whether more than its first seconds can show that a version works."""
    return task.agent is not None or any(each.health for each in (task, *task.members))


def has_same_code(one: Program, other: Program) -> bool:
    """Whether the instances of two declarations run the same, with the same secrets and ports."""
    has_same_ports = routed_ports(one) == routed_ports(other)
    return one.task == other.task and one.secrets_id == other.secrets_id and has_same_ports


def has_same_hosts(one: Program, other: Program) -> bool:
    """Whether two declarations allow the same hosts."""
    return one.on == other.on and one.labels == other.labels


def is_gated(rollout: Rollout | None, allocation: Allocation, cluster: str) -> bool:
    """Whether the newest start of an instance is provisional. `cluster`: the id of this one. After
    a restore or a recovery, a trial that was still open may have passed long ago."""
    origin = allocation.origin
    if (
        rollout is None
        or origin is None
        or not origin.kept_on
        or allocation.version <= rollout.passed
    ):
        return False
    return origin.cluster == cluster or rollout.version > allocation.version


def has_good_data(rollout: Rollout, allocation: Allocation, cluster: str) -> bool:
    """Whether the next start would get a volume that the good version can use."""
    if allocation.origin is None or allocation.version in rollout.overlapping:
        return True
    return allocation.version in rollout.good_versions or is_gated(rollout, allocation, cluster)


def current(
    stored: Rollout | None, program: Program, allocations: Collection[Allocation], cluster: str
) -> Rollout | None:
    """The rollout of a program as it is declared now. None if it has never had a trial."""
    if stored is None and not program.has_trial:
        return None
    if stored is None:
        version = program.version
        return Rollout(version=version, number=program.number, state="trial", passed=version - 1)
    if stored.version != program.version:
        return _of_new_version(stored, program, allocations, cluster)
    if stored.number == program.number:
        good = stored.good
        if good is None or good.number != program.number or has_same_hosts(good, program):
            return stored
        return replace(stored, good=replace(good, on=program.on))  # a restore has renamed them
    # This declaration needs no restart. It has a trial all the same: it may exclude all hosts.
    return replace(
        stored,
        number=program.number,
        state="trial" if program.has_trial else "untried",
        is_new=stored.is_new and stored.is_open,
        failure=None,
    )


def _of_new_version(
    before: Rollout, program: Program, allocations: Collection[Allocation], cluster: str
) -> Rollout:
    if not any(each and has_same_code(each, program) for each in (before.good, before.serving)):
        before = before_release(before)
    good = before.good
    if not all(has_good_data(before, allocation, cluster) for allocation in allocations):
        good = None
    is_good = good is not None and has_same_code(good, program)
    is_restart = before.number == program.number and before.good is None
    is_rollback = good is not None and before.number != program.number == good.number
    in_use = {allocation.version for allocation in allocations}
    good_versions = [each for each in before.good_versions if each in in_use] if good else []
    return Rollout(
        version=program.version,
        number=program.number,
        state="trial" if program.has_trial else "untried",
        is_new=before.is_new if is_restart else not is_good,
        good=good,
        good_versions=(*good_versions, program.version) if is_good else tuple(good_versions),
        is_return=is_good and before.is_open and (before.is_new or is_rollback),
        passed=before.passed,
        verdicts=before.verdicts,
        outdated=before.outdated,
        overlapping=_overlapping(before, good, program, in_use) if good else (),
        has_switched=before.has_switched and _is_restart_on_trial(before, program),
        serving=before.serving,
    )


def _overlapping(
    before: Rollout, good: Program, program: Program, in_use: Collection[int]
) -> tuple[int, ...]:
    kept = tuple(each for each in before.overlapping if each in in_use)
    goes_on = before.overlaps and _is_restart_on_trial(before, program)
    return (*kept, program.version) if goes_on or would_overlap(good, program) else kept


def _is_restart_on_trial(before: Rollout, program: Program) -> bool:
    return before.is_open and before.number == program.number


def based_on_serving(rollout: Rollout) -> Rollout:
    """With `serving` as its good version, if it has one."""
    serving = rollout.serving
    if serving is None:
        return rollout
    return replace(rollout, good=serving, good_versions=(serving.version,), serving=None)


def before_release(rollout: Rollout) -> Rollout:
    """With the good version to which a release of other code may return. That is `serving`, unless
    a rollback is leaving it."""
    is_left = rollout.good is not None and not rollout.is_new
    return replace(rollout, serving=None) if is_left else based_on_serving(rollout)


def may_return_to(earlier: Program, program: Program) -> bool:
    """Whether the leader may declare this good version again by itself, if `program` fails."""
    return program.on_failure == "rollback" or would_overlap(earlier, program)


def would_overlap(before: Program, after: Program) -> bool:
    """Whether `after` can start beside an instance of the declaration `before`. Restarts of
    members since then change no code."""
    if not starting_first(after.task):
        return False
    before = replace(before, member_restarts=after.member_restarts)
    return overlaps(after.task, changed_members(before, after), side_members(after))


def migration_wait_s(program: Program) -> float:
    """How long a running migration holds up a change of its group."""
    return deadline_s(program) if starting_first(program.task) else MIGRATION_WAIT_S_MAX


def with_verdict(rollout: Rollout, verdict: Verdict) -> Rollout:
    """With this verdict on its declaration."""
    verdicts = {**rollout.verdicts, rollout.number: verdict}
    needed = (rollout.number, rollout.good.number if rollout.good is not None else 0)
    healthy = sorted(number for number, each in verdicts.items() if each.state == "healthy")
    newest = sorted(verdicts)[-VERDICTS_MAX:] + healthy[-VERDICTS_MAX:]
    kept = {number: each for number, each in verdicts.items() if number in (*newest, *needed)}
    return replace(rollout, verdicts=kept)


def returned(program: Program, good: Program, *, wall: float) -> Program:
    """The record with which a program returns to its good version. An operator's choice of a
    replica belongs to the volume, and not to a version."""
    good = with_lists_of(program, with_storage_of(program, good))
    good = replace(good, name_rank=program.name_rank)
    rules = good.data
    if rules is not None and program.data is not None:
        rules = replace(rules, use=program.data.use, use_wall=program.data.use_wall)
    version = program.version + 1
    good = replace(
        good, in_place_since=program.in_place_since, member_restarts=program.member_restarts
    )
    good = returning(program, good)
    return replace(
        good, version=version, is_wanted=True, alike_since=0, declared_wall=wall, data=rules
    )


def why_no_snapshot(program: Program, before: Program | None, *, hosts: int) -> str:
    """Why no snapshot can be kept for the rollback of this declaration; "" if it can, or needs
    none. `before`: the declaration that it replaces. `hosts`: the number of the cluster's."""
    rules = program.data
    if rules is None:
        return ""
    if not rules.copies:
        return "another host has to keep the snapshot, and `data-replicas` is 0"
    if len(program.on) == 1 or hosts < 2:
        return "another host has to keep the snapshot, and it may run on one host only"
    if before is not None and before.task.volume != program.task.volume:
        return "the running version has other directories: deploy this one with `on-failure pause`"
    if before is not None and before.task.data_engine != program.task.data_engine:
        return "the volume gets another engine: deploy this version with `on-failure pause`"
    if _needs_its_address(program.task):
        return "a version on trial lacks its address: check 127.0.0.1, and publish on all addresses"
    if 0 < rules.max_loss_s < deadline_s(program):
        return (
            f"a version on trial sends no snapshots for up to {deadline_s(program):g} s: lower "
            f"`healthy-within`, or raise `max-loss`, which is {rules.max_loss_s:g} s"
        )
    return ""


def _needs_its_address(task: Task) -> bool:
    """Whether a health check or a published port names the program's floating address, and
    would not reach it. If Podman binds that address, it is open to the worker's own checks."""
    address = task.address.partition("/")[0]
    texts: list[str] = []
    for each in (task, *task.members):
        texts += each.health.command if each.health is not None else ()
        if not binds_its_address(task):
            texts += each.container.publish if each.container is not None else ()
            texts += (each.health.target,) if each.health is not None else ()
    return bool(address) and address in re.findall(r"[\d.]{7,}|(?<=\[)[\da-f:]+", " ".join(texts))
