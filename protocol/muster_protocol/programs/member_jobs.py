"""A member of a group with a schedule is a cron job, which is named GROUP/MEMBER.

Its declaration is in the group's `Program`, and its state in a `MemberJob`. `as_program` joins them
into the record of an ordinary job, so that the same rules decide when it is due, when it has
failed, and what users are shown.
"""

from __future__ import annotations

from typing import Final

from msgspec.structs import asdict, replace

from muster_protocol.base.wire.framing import Decoder
from muster_protocol.programs.records import Allocation, MemberSchedule, Program, Record, Task
from muster_protocol.types import UInt

RUNS: Final = "\0runs/"


class MemberJob(Record, frozen=True, kw_only=True):
    """The newest run of a member, and what users want of its schedule. Both they and the leader
    write it, each at the revision that they have read. The last four fields are a `Program`'s."""

    allocation: Allocation = Allocation()
    epoch: UInt = 0
    """Names the group's instance that has got the newest run. No other one may start it."""
    run: UInt = 0
    """Identifies that run. It follows the store's revision, so it never repeats."""
    assigned_wall: float = 0.0
    """When the leader ordered that run."""
    is_preempted: bool = False
    """That run has to stop, because it holds up a change of its group."""
    began_wall: float = 0.0
    """When the last finished run began, by the clock of its host's log."""
    times: MemberSchedule | None = None
    """The schedule that counts from `declared_wall`. None while the group is stopped."""
    declared_wall: float = 0.0
    asked_wall: float = 0.0
    is_wanted: bool = True
    is_paused: bool = False

    @property
    def is_stopping(self) -> bool:
        return self.is_preempted or not self.is_wanted


MEMBER_JOBS: Final[Decoder[MemberJob]] = Decoder(MemberJob)


def job_key(name: str, member: str) -> str:
    return f"{RUNS}{name}/{member}"


def jobs_of(group: Task) -> dict[str, Task]:
    """The members with a schedule, by name."""
    return {each.name: each for each in group.members if each.schedule is not None}


def started_names(group: Task) -> list[str]:
    """The members that start with their group, in order."""
    jobs = jobs_of(group)
    return [name for name in group.member_names if name not in jobs]


def last_started(group: Task) -> int:
    """The position of the last member that starts with its group."""
    return max((at for at, each in enumerate(group.members) if each.schedule is None), default=-1)


def as_program(group: Program, member: Task, job: MemberJob) -> Program:
    """The job for which a member stands. It lacks the variables and files, which need a right."""
    assert member.schedule is not None
    return Program(
        task=replace(member, once=True, environment={}, files=(), artifacts={}, schedule=None),
        number=group.number,
        email_to=group.email_to,
        declared_wall=job.declared_wall,
        asked_wall=job.asked_wall,
        is_wanted=group.is_wanted and job.is_wanted,
        is_paused=job.is_paused,
        **asdict(member.schedule),
    )


def with_wishes(job: MemberJob, changed: Program) -> MemberJob:
    """The record after a user's command has changed the result of `as_program`."""
    return replace(
        job,
        declared_wall=changed.declared_wall,
        asked_wall=changed.asked_wall,
        is_wanted=changed.is_wanted,
        is_paused=changed.is_paused,
    )
