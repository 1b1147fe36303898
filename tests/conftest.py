"""Choose tests, and set up Hypothesis.

`make test` leaves out the tests that are marked `slow` or `thorough`. `make test-rest` runs those.
"""

from __future__ import annotations

import contextlib
import gc
import os
import sys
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
