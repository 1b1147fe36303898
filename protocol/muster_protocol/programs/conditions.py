"""Judges whether an instance, a member of a group or a whole program serves.

Every view and every decision takes its answer from here, and adds only its own policy. The status
waits for a grace period. DNS and routes keep an impaired instance, because its next health check
may succeed, and its worker restarts it otherwise. A rollout accepts only one that serves.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Any, Self

import msgspec

from muster_protocol.programs.reasons import (
    LOADS,
    Cause,
    Code,
    Plain,
    Reason,
    cause_of,
    code_of,
    with_text,
)
from muster_protocol.programs.released_reasons import received
from muster_protocol.programs.wording import say
from muster_protocol.programs.workloads import is_agent, is_group

if TYPE_CHECKING:
    from muster_protocol.programs.exchange import InstanceState, MemberState
    from muster_protocol.programs.records import Program


class _Condition(msgspec.Struct, frozen=True, tag_field="kind", tag=str.lower):
    why: str = ""
    cause: Cause | None = None
    for_s: float = 0.0
    """It has been so for at least this long. 0: that is not known."""

    @classmethod
    def of(cls, reason: Reason, for_s: float = 0.0, **fields: Any) -> Self:
        return cls(str(reason), cause_of(reason), for_s, **fields)

    @property
    def kind(self) -> str:
        """Its name for users, and in JSON."""
        return type(self).__name__.lower()

    @property
    def reason(self) -> Reason:
        return received(self.why, self.cause, {})

    @property
    def is_up(self) -> bool:
        """Whether it has finished its start, and has not begun to stop."""
        return isinstance(self, Serving | Impaired)


class Serving(_Condition, frozen=True):
    """It works. `why` may name a problem that clients do not notice."""


class Starting(_Condition, frozen=True):
    """It runs, but has not passed its first health check, or is still loading."""


class Impaired(_Condition, frozen=True):
    """It has started and still runs, but does not work. `is_partial`: a part of it still does."""

    is_partial: bool = False


class Down(_Condition, frozen=True):
    """It does not run, or is stopping. `has_failed`: its last run has ended in a failure."""

    has_failed: bool = False


Condition = Serving | Starting | Impaired | Down


def judge(
    phase: str, problem: Reason = "", for_s: float = 0.0, members: Mapping[str, Condition] = {}
) -> Condition:
    """The condition of an instance or a member. `phase`: as its worker reports it, or the `state`
    of its row. `members`: those of a group that should run."""
    if phase == "starting":
        return Starting.of(problem, for_s)
    if phase != "running":
        return Down.of(problem, for_s, has_failed=phase == "failed")
    if code_of(problem) is Code.UNRESPONSIVE:
        return Down.of(problem)
    if troubles := [_trouble(*each) for each in members.items() if not serves(each[1])]:
        reason = say(Code.MEMBER_DOWN, members="; ".join(troubles))
        return Impaired.of(reason, is_partial=len(troubles) < len(members))
    return Impaired.of(problem) if problem else Serving(for_s=for_s)


def _trouble(name: str, member: Condition) -> str:
    what = "is unhealthy" if member.is_up else "is starting"
    if isinstance(member, Down):
        what = "has failed" if member.has_failed else "is not up"
    return f"its member {name} {what}{member.why and ': '}{member.why}"


def condition_of(program: Program | None, state: InstanceState | None) -> Condition:
    """Judge an instance by the report of its worker. `program`: None if it was removed."""
    if state is None:
        return Down()
    problem = health_note(program, state)
    if state.phase == "starting":
        return judge(state.phase, problem, state.age_s)
    if state.phase != "running":
        return judge(state.phase, Plain("it is stopping"), state.down_s)
    for_s = state.age_s - state.start_s
    if problem and program is not None:
        if is_agent(program.task) and not stops_calls(problem):
            return Serving.of(problem, for_s)
        if is_group(program.task) and not state.members:  # an older worker does not report them
            return Impaired.of(problem, is_partial=True)
    members = {
        each.name: member_condition(each)
        for each in state.members
        if each.phase != "done"
        if not each.is_outdated or program is None or each.name in program.task.member_names
    }
    return judge(state.phase, problem, for_s, members)


def member_condition(member: MemberState) -> Condition:
    return judge("stopping" if member.is_outdated else member.phase, Plain(member.problem))


def program_condition(program: Program, instances: Sequence[Condition]) -> Condition:
    """The condition of its best instance. A keyed class needs all of its shards."""
    idle = [each for each in instances if not serves(each)]
    if program.keyed and 0 < len(idle) < len(instances):
        return Impaired.of(idle[0].reason, idle[0].for_s, is_partial=True)
    return max(instances, key=_rank, default=Down.of(Plain("no host runs it")))


def _rank(condition: Condition) -> tuple[float, ...]:
    is_starting = isinstance(condition, Starting)
    return serves(condition), is_partial(condition), condition.is_up, is_starting, -condition.for_s


def serves(condition: Condition) -> bool:
    return isinstance(condition, Serving)


def is_partial(condition: Condition) -> bool:
    return isinstance(condition, Impaired) and condition.is_partial


def outage_words(*, is_partial: bool) -> str:
    return "is partly down" if is_partial else "is down"


def stops_calls(problem: Reason) -> bool:
    """Whether an agent with this problem answers nobody. Others concern single actions."""
    return code_of(problem) in (Code.BLOCKED, Code.UNHEALTHY, Code.UNRESPONSIVE, *LOADS)


def health_note(program: Program | None, state: InstanceState) -> Reason:
    """The note about the problem that the worker reports of an instance; "" if there is none."""
    problem = state.problem_reason
    if not problem or program is None or code_of(problem) in LOADS:
        return problem
    has_check = any(task.health for task in (program.task, *program.task.members))
    if has_check and state.phase == "starting":
        return say(Code.AWAITS_HEALTH, detail=state.problem)
    is_of_check = program.task.health and code_of(problem) is Code.OTHER
    if not is_of_check:
        return problem
    note = say(Code.UNHEALTHY, detail=state.problem)
    return note if state.phase == "running" else with_text(note, state.problem)
