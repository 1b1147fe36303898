"""A pytest plugin that repeats a test which missed a deadline on an overloaded machine.

A deadline is also how tests assert liveness. If each missed one were repeated, a failover that
hangs in one run of ten would fail CI in one of a hundred. So a test with real processes is repeated
once, and only if the load average shows an overload. The summary lists each rerun with that load.
"""

from __future__ import annotations

import os
import subprocess
from collections.abc import Generator

import pytest

from muster.node.commands.local_cluster import OutOfTime

OVERLOAD = 4.0
"""The load per core above which a process gets less than a quarter of a core. Linux also counts
the processes that wait for a disk."""

MISSED_DEADLINE = (OutOfTime, subprocess.TimeoutExpired)


def load_per_core() -> float:
    """The average of the last minute, which is about as long as a test waits."""
    return os.getloadavg()[0] / (os.cpu_count() or 1)


def is_due_to_overload(error: BaseException | None) -> bool:
    return isinstance(error, MISSED_DEADLINE) and load_per_core() > OVERLOAD


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    for item in items:
        if "integration" in item.keywords:
            item.add_marker(
                pytest.mark.flaky(
                    reruns=1, only_rerun=list(MISSED_DEADLINE), condition=is_due_to_overload
                )
            )


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(
    call: pytest.CallInfo[None],
) -> Generator[None, pytest.TestReport, pytest.TestReport]:
    report = yield
    if call.excinfo is not None and isinstance(call.excinfo.value, MISSED_DEADLINE):
        text = f"{call.excinfo.value} (load per core: {load_per_core():.1f})"
        report.sections.append(("missed deadline", text))
    return report


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter) -> None:
    for report in terminalreporter.stats.get("rerun", ()):
        reason = dict(report.sections).get("missed deadline", "its worker crashed")
        terminalreporter.write_line(f"RERUN {report.nodeid}: {reason}")
