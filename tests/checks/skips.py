"""A pytest plugin that fails a run with an unexpected skip, if FAIL_ON_SKIP is 1.

A test skips if the machine lacks something. That is right for `make test`. But a check that has
lost a package must not look like one that has passed.

It also adds each failed test at once to the file that FAILED_TESTS names.
"""

from __future__ import annotations

import fnmatch
import os
import sys
from pathlib import Path
from typing import Final

import pytest

VARIABLE: Final = "FAIL_ON_SKIP"
FAILURES_VARIABLE: Final = "FAILED_TESTS"


def expected() -> list[str]:
    """Patterns for the ids of the tests that cannot run here, although `.ci/install` has run."""
    patterns = [
        "*::test_a_configuration_that_only_root_may_read_is_not_checked",  # checks run as root
    ]
    if sys.version_info < (3, 14):  # `make test-python` runs them
        patterns += ["*/test_new_annotations.py::*", "*::test_lazy_annotations_*"]
    if not os.environ.get("MUSTER_HISTORIES"):  # they belong to other projects
        patterns += ["*/test_known_histories.py::*"]
    if not _has_controllers():  # `make test-kernel` still tries the memory limit of a command
        patterns += [
            "*::test_a_member_has_its_limits_below_its_parent",
            "*::test_a_*_ends_when_it_needs_more_memory_than_it_may*",
        ]
    return patterns


def _has_controllers() -> bool:
    listed = Path("/sys/fs/cgroup/cgroup.controllers")
    return listed.exists() and {"cpu", "memory"} <= set(listed.read_text().split())


class SkipGuard:
    def __init__(self) -> None:
        self._expected = expected()
        self._unexpected: dict[str, str] = {}

    def pytest_runtest_logreport(self, report: pytest.TestReport | pytest.CollectReport) -> None:
        is_skip = report.skipped and not hasattr(report, "wasxfail")
        if is_skip and not any(fnmatch.fnmatch(report.nodeid, each) for each in self._expected):
            _, _, self._unexpected[report.nodeid] = report.longrepr

    pytest_collectreport = pytest_runtest_logreport

    def pytest_sessionfinish(self, session: pytest.Session) -> None:
        harmless = pytest.ExitCode.OK, pytest.ExitCode.NO_TESTS_COLLECTED
        if self._unexpected and session.exitstatus in harmless:
            session.exitstatus = pytest.ExitCode.TESTS_FAILED

    def pytest_terminal_summary(self, terminalreporter: pytest.TerminalReporter) -> None:
        for test, reason in self._unexpected.items():
            terminalreporter.write_line(f"UNEXPECTED SKIP {test}: {reason}", red=True)


class FailureList:
    def __init__(self, path: str) -> None:
        self._path = path

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        if report.failed:
            with open(self._path, "a", encoding="utf-8") as file:
                print(report.nodeid, report.longreprtext, sep="\n", file=file)


def pytest_configure(config: pytest.Config) -> None:
    # Workers of xdist report to this process, and a pytest that a test starts is free to skip.
    if os.environ.pop(VARIABLE, "") == "1":
        config.pluginmanager.register(SkipGuard())
    if path := os.environ.pop(FAILURES_VARIABLE, ""):
        config.pluginmanager.register(FailureList(path))
