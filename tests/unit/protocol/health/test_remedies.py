"""What the cluster may do by itself."""

from __future__ import annotations

from typing import Any

import pytest
from msgspec.structs import replace

from muster_protocol.health.problems import Problem
from muster_protocol.health.remedies import REMEDY_DELAY_S, advise
from muster_protocol.types import Severity


def problem(key: str, node: str, since: float = 0.0, severity: str = "error") -> Problem:
    return Problem(key, node, Severity(severity), "", "", since)


FULL = problem("disk:/", "web2", 5.0)
PARKED = problem("agent:hosting", "web2")
RAID = replace(problem("check:raid", "web2"), drains=True)
PATCHES = problem("check:apt", "web3")
SLOW = problem("sync", "web1", 2.0, "warning")


@pytest.mark.parametrize(
    ("problems", "changed", "step"),
    [
        ([FULL], {}, "drain web2"),
        ([FULL], {"is_leader": False}, None),
        ([FULL], {"drained": ["web3"]}, None),
        ([FULL], {"needed": ["web2"]}, None),
        ([RAID], {"needed": ["web2"]}, None),
        ([FULL], {"needed": ["web3"]}, "drain web2"),
        ([FULL], {"wall": REMEDY_DELAY_S}, None),
        ([FULL], {"tried": [("drain", "disk:/", "web2")]}, None),
        ([FULL, problem("disk:/var", "web3")], {}, None),
        ([problem("disk:/", "web2", severity="warning")], {}, None),
        ([FULL, problem("memory", "web3", 1.0)], {}, "drain web3"),
        ([SLOW, FULL], {}, "hand-over web1"),
        ([SLOW], {"me": "web3"}, None),
        ([SLOW], {"has_spare_voter": False}, None),
        ([PARKED], {}, None),
        ([PARKED], {"me": "web2", "is_leader": False, "drained": ["web3"]}, "restart web2"),
        ([problem("raid.missing:md0", "web1")], {}, None),
        ([RAID, PATCHES], {}, "drain web2"),
        ([RAID, replace(RAID, node="web3")], {}, None),
        ([PATCHES], {}, None),
    ],
)
def test_one_step_is_advised_if_it_helps_and_harms_nobody(
    problems: list[Problem], changed: dict[str, Any], step: str | None
) -> None:
    usual: dict[str, Any] = {"me": "web1", "is_leader": True, "has_spare_voter": True}
    advice = advise(problems, **{**usual, "wall": 100.0, **changed})
    assert (f"{advice.step} {advice.problem.node}" if advice else None) == step


def test_a_problem_from_the_future_is_no_new_one() -> None:
    """The clock was ahead when it began, and has been set back since."""
    sick = problem("disk:/", "n2", since=1e9)
    assert advise([sick], me="n1", is_leader=True, wall=1e9 + 1.0) is None
    assert advise([sick], me="n1", is_leader=True, wall=1e9 - 1e7) is not None
