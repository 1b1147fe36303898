"""Choose tests, keep the user's settings away from them, and set up Hypothesis.

`make test` leaves out the tests that are marked `slow` or `thorough`. `make test-slow` runs those.
"""

from __future__ import annotations

import contextlib
import gc
import getpass
import os
import re
import shutil
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest
from hypothesis import HealthCheck, settings

# By itself Hypothesis fails a test if one example took 0.2 s, or if it made its examples slowly. On
# a busy host any process stands still for longer, and no test here is about that.
settings.register_profile("muster", deadline=None, suppress_health_check=[HealthCheck.too_slow])
settings.load_profile("muster")

QUICK = {"seed": 1, "operations": 2, "scenario": 1}
"""How many cases `make test` runs of a test that has one of these parameters."""

VIRTUAL_TIME = ("tests/simulation/", "tests/unit/protocol/", "tests/unit/simulator/")
"""The tests in these folders only compute, so it does not matter how slowly they run."""

YOUNG_OBJECTS = 20_000
"""The number of new objects that starts a garbage collection. Python's default is 700."""

USER_SETTINGS = re.compile(
    r"MUSTER_(?!(CACHE|HISTORIES|SYNC)$).*|OTEL_.*|KUBERNETES_.*|CUDA_VISIBLE_DEVICES"
    r"|(NO|FORCE)_COLOR|CLICOLOR.*|PY(THON)?_COLORS|TTY_(COMPATIBLE|INTERACTIVE)|COLUMNS|LINES"
    r"|NOTIFY_SOCKET|WATCHDOG_.*|JOURNAL_STREAM|INVOCATION_ID"
    r"|(RUNTIME|STATE|CONFIGURATION|CREDENTIALS)_DIRECTORY|GIT_(DIR|WORK_TREE|INDEX_FILE)"
)
"""No test inherits these variables of a shell, a systemd unit or a Git hook. The three exceptions
are options of the tests themselves."""

DOWNLOAD_SETTINGS = re.compile(r"(?i:(https?|all|no)_proxy)|UV_.*|PIP_.*|XDG_.*")
"""The tests of `make test` download nothing, so they do not inherit these either."""

PLAIN_DIRECTORY = re.compile(r"[\w/.-]{1,20}", flags=re.ASCII)
"""The path of a Unix socket has at most 107 bytes. pytest's numbered folders take up to 56 of them,
and a cluster about 30. Tests also write temporary paths into shell commands without quotes."""

OWN_DIRECTORY = pytest.StashKey[str]()


@pytest.hookimpl(tryfirst=True)
def pytest_configure(config: pytest.Config) -> None:
    """Put `tmp_path` below /tmp if pytest's own choice would be too long or need quotes. The
    product still gets the user's TMPDIR."""
    if config.option.basetemp or PLAIN_DIRECTORY.fullmatch(_default_directory()):
        return
    parent = "/tmp" if os.access("/tmp", os.W_OK) else None
    config.option.basetemp = tempfile.mkdtemp(prefix="pytest-", dir=parent)
    config.stash[OWN_DIRECTORY] = config.option.basetemp


def _default_directory() -> str:
    try:
        user = getpass.getuser()
    except (KeyError, OSError):  # In a container, a user may have no name.
        user = "unknown"
    return f"{os.path.realpath(tempfile.gettempdir())}/pytest-of-{user}"


@pytest.hookimpl(trylast=True)
def pytest_sessionfinish(session: pytest.Session) -> None:
    """Like pytest, keep the files of failed tests."""
    if OWN_DIRECTORY in session.config.stash and not session.testsfailed:
        shutil.rmtree(session.config.stash[OWN_DIRECTORY], ignore_errors=True)


def pytest_sessionstart() -> None:
    for name in list(filter(USER_SETTINGS.fullmatch, os.environ)):
        del os.environ[name]


@pytest.fixture(scope="session")
def _empty_home(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return tmp_path_factory.mktemp("home")


@pytest.fixture(autouse=True)
def _away_from_home(request: pytest.FixtureRequest, _empty_home: Path) -> Iterator[None]:
    """Hide the user's login to a cluster, Git settings and proxies, and the command service of an
    installed muster, from the tests of `make test`. The other tests need the caches in the real
    home, and its settings for a package index."""
    with pytest.MonkeyPatch.context() as patch:
        if not any(map(request.node.get_closest_marker, ("slow", "thorough"))):
            for name in list(filter(DOWNLOAD_SETTINGS.fullmatch, os.environ)):
                patch.delenv(name)
            patch.setenv("HOME", str(_empty_home))
            patch.setattr("muster.base.operator_commands.SERVICE", f"{_empty_home}/none")
        # `muster dev` announces its cluster there, and commands would find another test's.
        patch.setenv("XDG_STATE_HOME", f"{_empty_home}/state-{os.urandom(4).hex()}")
        yield


@pytest.fixture(autouse=True)
def _repeatable_task_order(request: pytest.FixtureRequest) -> Iterator[None]:
    """Trio shuffles its tasks. On virtual time, that would be the only part of a test that cannot
    be repeated. `TASK_ORDER=2` tries another order."""
    with contextlib.ExitStack() as stack:
        if "autojump_clock" in request.fixturenames:
            from muster_simulator.deterministic import seeded_scheduler

            stack.enter_context(seeded_scheduler(os.environ.get("TASK_ORDER", "1")))
        yield


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    for item in items:
        has_processes = "integration" in item.keywords
        if (has_processes and "quick" not in item.keywords) or _is_another_seed(item):
            item.add_marker(pytest.mark.thorough)
        if not has_processes and item.nodeid.startswith(VIRTUAL_TIME):
            item.add_marker(pytest.mark.virtual_time)


def _is_another_seed(item: pytest.Item) -> bool:
    callspec = getattr(item, "callspec", None)
    return callspec is not None and any(
        callspec.indices.get(name, -1) >= most for name, most in QUICK.items()
    )


@pytest.hookimpl(wrapper=True)
def pytest_collection() -> Iterator[None]:
    """Keep the tests as bytecode, although containers often set PYTHONDONTWRITEBYTECODE. pytest
    takes longer to compile them than for all the rest of the collection.

    The collected tests and their imports live until the end, so the garbage collector skips them.
    """
    before = sys.dont_write_bytecode
    sys.dont_write_bytecode = False
    gc.disable()
    try:
        yield
    finally:
        sys.dont_write_bytecode = before
        gc.freeze()
        gc.set_threshold(YOUNG_OBJECTS)
        gc.enable()


@pytest.hookimpl(wrapper=True)
def pytest_runtest_teardown(item: pytest.Item, nextitem: pytest.Item | None) -> Iterator[None]:
    """No file of tests moves threads of pytest apart. A thread that enters a namespace of mounts
    has a working directory of its own from then on. If a later test calls `chdir`, other threads do
    not follow, and what they start may wait for a file for ever."""
    yield
    if nextitem is not None and nextitem.path == item.path:
        return
    for kind in ("cwd", "ns/mnt", "ns/net"):
        seen = set()
        for thread in Path("/proc/self/task").iterdir():
            with contextlib.suppress(FileNotFoundError, ProcessLookupError):  # it has just ended
                seen.add(os.readlink(thread / kind))
        assert len(seen) == 1, f"after {item.path.name}, threads differ in {kind}: {seen}"
