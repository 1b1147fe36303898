"""Decides what the cluster may do by itself against a problem.

`REMEDIES` says which step helps against which problem. Rules keep a step from doing harm:

- **One host at a time.** While a host is drained, by whomever, no other one is, and the
  leadership stays. The oldest problem comes first.
- **Only what helps.** If another host has the same problem, programs and the leadership stay.
- **Never against the quorum.** The leadership moves only while more voters answer than must.
- **Never against a database.** A host is not drained while commits would stop without it.

Each node starts its own components again, which takes nothing from the others. The leader does all
else.
"""

from __future__ import annotations

from collections.abc import Collection, Container, Mapping
from typing import Final, Literal

import msgspec

from muster_protocol.health.problems import Problem
from muster_protocol.health.sign_rules import ERROR, WARNING
from muster_protocol.types import Severity

RecoveryStep = Literal["restart", "hand-over", "drain"]


REMEDIES: Final[Mapping[tuple[str, Severity], RecoveryStep]] = {
    ("agent", ERROR): "restart",  # a component that has failed too often
    ("sync", WARNING): "hand-over",  # each write to the store waits for the leader's disk
    ("memory", ERROR): "drain",
    ("killed", ERROR): "drain",
    ("disk", ERROR): "drain",
    ("inodes", ERROR): "drain",
}
"""The step that helps against a problem of this kind and severity."""

REMEDY_DELAY_S: Final = 60.0
"""How long a problem must last before the cluster takes a step."""


class Advice(msgspec.Struct, frozen=True):
    """The step that would help against a problem."""

    step: RecoveryStep
    problem: Problem


def advise(
    problems: Collection[Problem],
    *,
    me: str,
    is_leader: bool,
    drained: Collection[str] = (),
    needed: Container[str] = (),
    has_spare_voter: bool = False,
    tried: Container[tuple[RecoveryStep, str, str]] = (),
    wall: float,
) -> Advice | None:
    """The step that node `me` should take now. `drained`: names of hosts. `needed`: those that a
    database cannot do without. `tried`: steps that were taken lately, each with the key and the
    node of its problem."""
    for problem in sorted(problems, key=lambda each: (each.since, each.node, each.key)):
        step = remedy(problem)
        is_new = 0 <= wall - problem.since < REMEDY_DELAY_S  # a clock may have been ahead
        if step is None or (is_new and not problem.drains):  # a check has failed several times
            continue
        is_alone = not drained and not any(
            other.node != problem.node and kind(other) == kind(problem) for other in problems
        )
        may = {
            "restart": problem.node == me,
            "hand-over": problem.node == me and is_leader and is_alone and has_spare_voter,
            "drain": is_leader and is_alone and problem.node not in needed,
        }
        if may[step] and (step, problem.key, problem.node) not in tried:
            return Advice(step, problem)
    return None


def remedy(problem: Problem) -> RecoveryStep | None:
    """The step that helps against a problem, if there is one."""
    return "drain" if problem.drains else REMEDIES.get((kind(problem), problem.severity))


def kind(problem: Problem) -> str:
    """The key of a problem without the instance. Each check is a kind of its own."""
    name, _, _ = problem.key.partition(":")
    return problem.key if name == "check" else name
