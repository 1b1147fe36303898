"""When the check of an administrator is a problem."""

from __future__ import annotations

import pytest

from muster_protocol.health.checks import CheckState, HealthCheck, evaluate_check
from muster_protocol.health.problems import Problem


def found(code: int, output: str, *, drain: bool = False) -> Problem | None:
    check = HealthCheck(command=("check_raid", "my disk"), drain=drain)
    return evaluate_check("raid", "web2", check, code, output, wall=5.0)


@pytest.mark.parametrize(
    ("code", "output", "severity", "text"),
    [
        (1, "WARNING: 1 spare|spares=1;2\nmd0: [UU]", "warning", "WARNING: 1 spare"),
        (2, "CRITICAL: md0", "error", "CRITICAL: md0"),
        (3, "", "warning", "exit code 3"),
        (127, "not found", "warning", "not found"),
    ],
)
def test_a_result_reads_as_the_first_line_of_the_output(
    code: int, output: str, severity: str, text: str
) -> None:
    problem = found(code, output, drain=True)
    assert problem is not None
    assert (problem.key, problem.severity.value) == ("check:raid", severity)
    assert problem.text == f"the check raid of web2 says: {text}"
    assert problem.next == "see more: run the command of [health.checks.raid] on web2"
    assert problem.drains is (code == 2)


def test_a_flaky_check_alerts_nobody_and_runs_again_soon() -> None:
    state = CheckState()
    now = 0.0
    due = []
    results = []
    for code in (2, 2, 0, 1, 1, 2, 1, 0):
        state.ended(HealthCheck(command=("x",)), found(code, ""), now=now)
        due.append(state.due_at - now)
        results.append(state.problem and state.problem.severity.value)
        now = state.due_at
    assert due == [60.0, 60.0, 300.0, 60.0, 60.0, 300.0, 300.0, 300.0]
    assert results == [None, None, None, None, None, "error", "warning", None]


def test_a_problem_quotes_only_a_command_without_arguments() -> None:
    """An argument may be a password, and settings are only for administrators."""
    for command, is_quoted in ((("check_db",), True), (("check_db", "-p", "secret"), False)):
        problem = evaluate_check("db", "web2", HealthCheck(command=command), 2, "down", wall=0.0)
        assert problem is not None
        assert (command[-1] in problem.next) is is_quoted
