"""The verdict on a program's deployment, for `ProgramRow.verdict` and for the commands that wait.

While a version is on trial, and after it has failed, the verdict is the one that the leader has
stored (`scheduler.trials`). After a successful trial, for a move, and for a program without trials,
the instances decide: each has to run for `UP_S`, and the first failure counts.

The rule reads only a row. So a command gets the same verdict from a daemon of an earlier release.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from typing import Literal, NamedTuple

from muster_protocol.control.programs import InstanceRow, ProgramRow, RolloutRow
from muster_protocol.programs.overlap import Role
from muster_protocol.programs.postgres.declaration import is_database_address
from muster_protocol.programs.reasons import LIMITED_WAITS, Code, code_of
from muster_protocol.programs.rollouts import UP_S
from muster_protocol.programs.side_members import side_members
from muster_protocol.programs.workloads import is_agent
from muster_protocol.scheduler.progress_notes import step_of


class Judgement(NamedTuple):
    """`verdict`: as in `ProgramRow`. `awaited`: the instances that are not up. `ended`: the one
    whose end is the reason for `failed`, unless the rollout has the reason. `may_recover`: the
    cause of the rollout's failure seems to be gone."""

    verdict: Literal["pending", "partial", "up", "refused", "failed", "rolled-back"]
    awaited: Sequence[InstanceRow] = ()
    ended: InstanceRow | None = None
    may_recover: bool = False


def verdict_of(row: ProgramRow) -> str:
    """The value of `ProgramRow.verdict`."""
    program = row.program
    if program is None or not program.is_wanted or program.task.once:
        return ""
    return judge(row, row.rollout).verdict


def judge(row: ProgramRow, rollout: RolloutRow | None, slots: Collection[str] = ()) -> Judgement:
    """`rollout`: the row's, or None if it is about another declaration than the one in question.
    `slots`: these instances have moved. Only they count, and all of them have to run."""
    if rollout is None or rollout.state == "healthy":
        return _of_instances(row, slots)
    given_up = next((each for each in row.copies if each.state == "failed"), None)
    if rollout.state == "trial":
        return Judgement("failed", ended=given_up) if given_up else Judgement("pending")
    if rollout.state == "failed":
        return Judgement("failed", may_recover=not given_up and _may_recover(row, rollout))
    return Judgement("rolled-back")


def _of_instances(row: ProgramRow, slots: Collection[str]) -> Judgement:
    instances = [each for each in row.copies if not slots or each.copy in slots]
    for instance in instances:
        if has_crashed(instance) and is_new(row, instance):
            return Judgement("failed", ended=instance)
    awaited = [each for each in instances if not is_up(row, each, is_move=bool(slots))]
    is_outdated = any(each.node and not is_new(row, each) for each in awaited)
    is_enough = len(awaited) < len(instances) and not (slots or is_outdated)
    if instances and not awaited:
        return Judgement("up")
    if awaited and all(is_refused(row, each) for each in awaited):
        return Judgement("up" if is_enough else "refused", awaited)
    return Judgement("partial" if is_enough else "pending", awaited)


def is_under_way(row: ProgramRow, instance: InstanceRow) -> bool:
    """Whether the cluster is still working on an instance, so that its note is no final word."""
    code = code_of(instance.reason)
    return (
        instance.state in ("starting", "stopping")
        or instance.is_leaving
        or (instance.state == "waiting" and not instance.note)
        or code in (Code.UNRESPONSIVE, Code.AWAITS_RUN, *LIMITED_WAITS)
        or (code is Code.NO_OTHER_HOST and is_database_address(row.program))
        or step_of(instance.reason) is not None
    )


def is_refused(row: ProgramRow, instance: InstanceRow) -> bool:
    """Whether no host can run an instance. A leader of an earlier release also says so while a
    check takes long, or data are on their way."""
    return instance.is_refused and not is_under_way(row, instance)


def has_problem(row: ProgramRow, instance: InstanceRow) -> bool:
    """Whether an instance of the present version runs, but has a note that reports no progress. A
    group runs although a member restarts."""
    is_noted = instance.state == "running" and bool(instance.note)
    return is_noted and is_new(row, instance) and not is_under_way(row, instance)


def is_up(
    row: ProgramRow, instance: InstanceRow, *, min_age_s: float = UP_S, is_move: bool = False
) -> bool:
    """Whether an instance runs the present version, and has done so for long enough. A move
    waits for no side member, and a start only until its first failure."""
    if not instance.judged.is_up or row.program is None or not is_new(row, instance):
        return False
    side = side_members(row.program)
    awaited = [m for m in instance.members if not (m.name in side and (is_move or m.restarts))]
    awaited = [each for each in awaited if each.role != Role.OLD]
    if any(each.role or each.state in ("waiting", "starting", "stopping") for each in awaited):
        return False
    return is_agent(row.program.task) or (instance.age_s or 0.0) >= min_age_s


def is_new(row: ProgramRow, instance: InstanceRow) -> bool:
    """Whether this instance runs, or ran, the program's present version."""
    return row.program is not None and instance.version == row.program.version


def has_crashed(instance: InstanceRow) -> bool:
    """Whether it is down after a failure. One that is only moving may have earlier failures."""
    was_interrupted = instance.ended is not None and instance.ended.was_interrupted
    return bool(instance.failures) and not instance.node and not was_interrupted


def _may_recover(row: ProgramRow, rollout: RolloutRow) -> bool:
    """Whether a version that has failed is on its way to becoming healthy after all."""
    if rollout.state != "failed":
        return False
    if any(member.state == "failed" for each in row.copies for member in each.members):
        return False
    refused = [each for each in row.copies if each.is_refused and step_of(each.reason) is None]
    if len(refused) == len(row.copies) or any(each.node for each in refused):
        return False
    tried = [each for each in row.copies if is_new(row, each) and (each.node or each.failures)]
    if not rollout.epoch:  # the hosts had refused it
        return not any(map(has_crashed, tried))
    failed = [each for each in tried if each.failures or each.copy == rollout.copy] or tried
    return bool(failed) and all(is_up(row, each) and not has_problem(row, each) for each in failed)
