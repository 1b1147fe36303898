"""The lifecycle of one instance of a program, as its `Allocation` in the store records it.

    free ──assign──▶ held ──the worker reports the end──▶ free
                       └────the session is closed───────▶ free

**Failures.** A service that ends by itself starts again with exponential backoff. After
`FAILURES_PER_HOST` failures it moves to another host once, and after `FAILURES_MAX` it waits for an
operator. Without that limit, a program that eats all memory would visit every host. One that only
its health check ends, after a minute or more, goes on: what it needs may come back. So does a unit
whose own `Restart=` would have gone on.

These are the transitions that all programs have in common. The scheduler makes them through a
`kind`, which adds the rules of jobs, schedules and shards.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

import msgspec

from muster_protocol.backoff import ExponentialBackoff
from muster_protocol.programs.agent_names import SHARDS
from muster_protocol.programs.reasons import Code, Plain, Reason, code_of
from muster_protocol.programs.records import Allocation, InstanceEnd, Program, Task
from muster_protocol.programs.wording import say
from muster_protocol.programs.workloads import is_address
from muster_protocol.types import NodeId

STABLE_S: Final = 60.0
"""After an instance has run for so long, its earlier failures no longer count."""

FAILURES_PER_HOST: Final = 5
FAILURES_MAX: Final = 10
BACKOFF_S_MAX: Final = 60.0
"""The longest backoff after a failure."""

SHARD_BACKOFF_S_MAX: Final = 16.0
"""The longest backoff of a shard. Callers of its other agents wait for 30 s."""

FAILBACK_DELAY_S: Final = 600.0
"""A lost host gets its shards back after this time. If it crashes every minute, their callers would
wait for 12 s each time."""

CLOCK_SKEW_S: Final = 60.0
"""A stored time may be so far ahead. The clocks of two hosts differ, and a run that one leader has
started must not start again by the clock of the next one."""

AWAY: Final = "away"
"""In `Allocation.boot` of a job with `cron`, while the host of its slot has no worker."""


def slots_of(program: Program, nodes: Iterable[str]) -> list[str]:
    """The slots of the instances that there should be. `nodes`: the nodes with a worker."""
    if not program.is_wanted:
        return []
    if program.everywhere:
        return sorted(nodes)
    return [str(n) for n in range(SHARDS if program.keyed else program.replicas)]


def may_move(program: Program) -> bool:
    """Whether its user expects that another host runs this program when its own one dies."""
    is_single = program.replicas == 1 and not program.everywhere
    return is_single and not is_address(program.task) and len(program.on) != 1


def why_not_now(
    program: Program, allocation: Allocation, wall: float, *, backoff_s_max: float = BACKOFF_S_MAX
) -> Reason:
    """Why a free instance without a schedule should not start at this moment; "" if it should."""
    if allocation.version != program.version or allocation.ended is None:
        return ""  # this version has not run yet
    if is_over(program, allocation):
        return Plain("it has ended")
    if allocation.has_given_up:
        return say(Code.GAVE_UP, failures=allocation.failures)
    if allocation.ended.was_interrupted:  # a move or a failover: the backoff came before that run
        return ""
    backoff = ExponentialBackoff(1.0, backoff_s_max)
    backoff_s = backoff.delay_s(allocation.failures - 1) if allocation.failures else 0.0
    age_s = wall - allocation.ended.wall
    is_backing_off = 0 <= age_s < backoff_s  # the age is negative if a leader's clock was wrong
    return say(Code.BACKOFF, backoff_s=backoff_s) if is_backing_off else ""


def is_over(program: Program, allocation: Allocation) -> bool:
    """Whether a job has ended, and is not repeated."""
    ended = allocation.ended
    if not program.task.once or ended is None or allocation.version != program.version:
        return False
    return not (ended.was_interrupted and program.retry)


def has_failed(program: Program, allocation: Allocation) -> bool:
    """Whether the end of this instance is a failure. So is a job that was interrupted for good."""
    ended = allocation.ended
    if ended is None or not program.is_wanted:
        return False
    if program.has_schedule and code_of(ended.reason) is Code.RESULT_UNKNOWN:
        return False  # it may be the very run that has made the backup
    if ended.was_interrupted:  # and not by a user, who has started it again since
        return is_over(program, allocation) and ended.wall >= program.declared_wall
    return not program.task.once or ended.code != 0 or bool(ended.why)


def last_success(allocation: Allocation) -> float:
    """When a run of this job has last succeeded; 0 if none is known to have."""
    ended = allocation.ended
    if ended is None or ended.code != 0 or ended.why or ended.was_interrupted:
        return allocation.succeeded_wall
    return ended.wall


def assigned(program: Program, allocation: Allocation, session: str, node: NodeId) -> Allocation:
    """The allocation of an instance that is assigned to a host."""
    is_new = allocation.version != program.version
    return msgspec.structs.replace(
        allocation,
        session=session,
        node=node,
        version=program.version,
        failures=0 if is_new else allocation.failures,
        has_given_up=False,
        boot="",
        gpus=program.task.gpus,
    )


def freed(
    program: Program, allocation: Allocation, ended: InstanceEnd, *, lived_s: float | None
) -> Allocation:
    """The allocation of an instance that has ended. `lived_s`: None if only its lost host knew
    that."""
    if lived_s is None:
        lived_s = ended.wall - allocation.ended.wall if allocation.ended is not None else 0.0
    was_up = lived_s >= STABLE_S and not program.task.once  # a long job may fail each time
    has_worked = was_up and lived_s >= STABLE_S + _check_grace_s(program.task)
    failures = 0 if has_worked else allocation.failures
    if not ended.was_interrupted:
        # A service that ends by itself has failed, whatever its exit code.
        has_succeeded = program.task.once and ended.code == 0 and not ended.why
        failures = 0 if has_succeeded else failures + 1
    goes_on = was_up or code_of(ended.reason) is Code.UNIT_RETRIES
    return msgspec.structs.replace(
        allocation,
        session="",
        failures=failures,
        has_given_up=failures >= FAILURES_MAX and not goes_on,
        ended=ended,
    )


def _check_grace_s(task: Task) -> float:
    """How long a service may run until its health check ends it, although it has never worked.
    For a group: until a member that restarts alone has failed too often."""
    alone = [_check_grace_s(member) for member in task.members if member.restarts_alone]
    if alone:
        return FAILURES_MAX * (STABLE_S + max(alone) + BACKOFF_S_MAX / 2)
    health = task.health
    if health is None:
        return 0.0
    return health.start_period_s + health.failures * (health.every_s + health.within_s)


def avoided(allocation: Allocation) -> str:
    """The node that gets this instance only if no other can, because it keeps failing there."""
    return allocation.node if allocation.failures == FAILURES_PER_HOST else ""


def evicted_from(allocation: Allocation, wall: float) -> str:
    """The node that this instance has left because it kept failing there, or because that host was
    lost less than `FAILBACK_DELAY_S` ago; "" if there is none."""
    ended = allocation.ended
    if ended is None or ended.node == allocation.node:
        return ""
    has_failed = allocation.failures >= FAILURES_PER_HOST and not ended.was_interrupted
    is_lost = code_of(ended.reason) is Code.HOST_LOST and wall - ended.wall < FAILBACK_DELAY_S
    return ended.node if has_failed or is_lost else ""
