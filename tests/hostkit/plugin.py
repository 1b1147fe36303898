"""The fixtures, marks and options for tests on real hosts.

The tests in `FOLDERS` take minutes, so pytest runs them only if its command line names them. It
then starts itself again in the sandbox. Other tests can use `lab` too, but cannot boot hosts.
"""

from __future__ import annotations

import contextlib
import logging
import os
import re
import sys
from collections.abc import Generator, Iterator
from pathlib import Path
from typing import Final

import pytest

from hostkit import needs, sandbox
from hostkit.host import LOG
from hostkit.lab import Lab

FOLDERS: Final = ("tests/acceptance", "tests/systemd", "tests/kernel")
BOOTING: Final = ("debootstrap", "systemd-container")
TIMEOUT_S: Final = 1800
SOAK_TIMEOUT_S: Final = 4 * 3600
LAST_LINES: Final = 40
LOGS_VARIABLE: Final = "HOSTKIT_LOGS"
"""The folder for the whole logs of the hosts of a failed test; by default, build/hosts."""

_LABS = pytest.StashKey[list[Lab]]()
_HARMED = pytest.StashKey[bool]()


def pytest_addoption(parser: pytest.Parser) -> None:
    add = parser.getgroup("hostkit", "tests on real hosts").addoption
    add("--soak", action="store_true", help="the long forms, and the tests marked `soak`")
    add("--seed", type=int, default=1, help="for the random choices of faults; default: 1")


def _is_of_hosts(path: Path, config: pytest.Config) -> bool:
    return any(path.resolve().is_relative_to(config.rootpath.resolve() / x) for x in FOLDERS)


def _names_hosts(config: pytest.Config) -> bool:
    paths = (config.invocation_params.dir / each.partition("::")[0] for each in config.args)
    return any(_is_of_hosts(path, config) for path in paths)


@pytest.hookimpl(tryfirst=True)
def pytest_cmdline_main(config: pytest.Config) -> int | None:
    if sandbox.directory() or not _names_hosts(config) or config.option.collectonly:
        return None
    if config.getoption("numprocesses", None):
        raise pytest.UsageError("tests on real hosts cannot use xdist: start pytest twice instead")
    if not sandbox.is_possible():
        return None  # the tests skip, and say why
    os.environ["PATH"] = needs.search_path()
    os.umask(0o022)  # programs of other users read the files of a test
    return sandbox.run([sys.executable, "-m", "pytest", *config.invocation_params.args])


def pytest_configure(config: pytest.Config) -> None:
    config.stash[_LABS] = []
    LOG.setLevel(logging.INFO)
    for mark in (
        "soak: only with --soak, as in `make check-soak`",
        "needs(*packages): it is skipped without these Debian packages",
    ):
        config.addinivalue_line("markers", mark)


def pytest_ignore_collect(collection_path: Path, config: pytest.Config) -> bool | None:
    is_folder = any(collection_path == config.rootpath / folder for folder in FOLDERS)
    return True if is_folder and not _names_hosts(config) else None


@pytest.hookimpl(tryfirst=True)
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    if not _names_hosts(config):
        return
    if not config.option.soak:
        config.hook.pytest_deselected(items=[x for x in items if x.get_closest_marker("soak")])
        items[:] = [item for item in items if not item.get_closest_marker("soak")]
    for item in items:
        item.add_marker(pytest.mark.slow)
        item.add_marker(pytest.mark.timeout(SOAK_TIMEOUT_S if config.option.soak else TIMEOUT_S))


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_setup(item: pytest.Item) -> None:
    if reason := needs.lacking(x for mark in item.iter_markers("needs") for x in mark.args):
        pytest.skip(reason)
    if "shared_lab" in item.fixturenames and _HARMED in item.getparent(pytest.Module).stash:
        pytest.skip("an earlier test has failed on the same hosts")


@contextlib.contextmanager
def _opened(config: pytest.Config) -> Iterator[Lab]:
    if reason := needs.why_no_lab() or (sandbox.directory() and needs.lacking(BOOTING)):
        pytest.skip(reason)
    with Lab(seed=config.option.seed, is_soak=config.option.soak) as opened:
        config.stash[_LABS].append(opened)
        opened.callback(config.stash[_LABS].remove, opened)
        yield opened


@pytest.fixture
def lab(pytestconfig: pytest.Config) -> Iterator[Lab]:
    """For hosts that end with the test."""
    with _opened(pytestconfig) as opened:
        yield opened


@pytest.fixture(scope="module")
def shared_lab(pytestconfig: pytest.Config) -> Iterator[Lab]:
    """For hosts that the tests of one file share. Each test leaves them healthy, and can also run
    alone. After a failure, the other tests are skipped."""
    with _opened(pytestconfig) as opened:
        yield opened


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(
    item: pytest.Item,
) -> Generator[None, pytest.TestReport, pytest.TestReport]:
    report = yield
    for opened in item.config.stash[_LABS]:
        report.user_properties += [("figure", figure) for figure in opened.figures]
        opened.figures.clear()
        if report.failed:
            item.getparent(pytest.Module).stash[_HARMED] = True
            report.sections += _keep_logs(opened, item)
    return report


def _keep_logs(opened: Lab, item: pytest.Item) -> Iterator[tuple[str, str]]:
    top = Path(os.environ.get(LOGS_VARIABLE) or item.config.rootpath / "build/hosts")
    folder = top / re.sub(r"[^\w.-]+", "-", f"{item.path.stem}.{item.name}")
    folder.mkdir(parents=True, exist_ok=True)
    for host in opened.hosts:
        for disk in host.disks:
            disk.release()
        file, log = folder / f"{host.name}.log", host.log()
        file.write_text(log)
        yield f"the end of {file}", "\n".join(log.splitlines()[-LAST_LINES:])


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter) -> None:
    for outcome in ("", "passed", "failed"):
        for report in terminalreporter.getreports(outcome):
            for name, figure in report.user_properties:
                if name == "figure":
                    terminalreporter.write_line(f"{report.head_line}: {figure}")
