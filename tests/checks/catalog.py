"""All checks. Each is one command of make, so that anybody can repeat it alone."""

from __future__ import annotations

import runpy
import shlex
from collections.abc import Sequence
from typing import Final, NamedTuple

from acceptance.catalog import TESTS
from systemd.parts import PARTS
from testkit.releases import ROOT

SHARDS: Final = 8
"""A release runs the slow tests and the mutants in so many pieces, so an interruption loses
little."""


class Check(NamedTuple):
    name: str
    argv: tuple[str, ...]

    @property
    def command(self) -> str:
        return shlex.join(self.argv)


def _make(name: str, target: str, **variables: object) -> Check:
    return Check(name, ("make", target, *(f"{key}={value}" for key, value in variables.items())))


def slow_tests(name: str, files: Sequence[str]) -> Check:
    return _make(name, "test-slow", FILES=" ".join(files))


def always(commit: str) -> list[Check]:
    """The checks of each change, apart from its slow tests. Each commit has other seeds."""
    seed = int(commit[:6], 16)
    return [
        _make("test", "test"),
        _make("docs", "docs"),
        _make("sim", "sim", SEEDS=100_000, WITHIN=60, START=seed),
        _make("nemesis", "nemesis", FOR="45s", SEED=seed),
        _make("nemesis-fast", "nemesis", FOR="30s", SEED=seed, FAILOVER="fast"),
        _make("acceptance-site", "acceptance", NAME="site"),
    ]


DEPENDENCIES: Final = (_make("oldest-deps", "test-oldest-deps"), _make("python", "test-python"))
"""These also run whenever the dependencies change."""

ROTATING: Final = (
    *DEPENDENCIES,
    *(
        _make(f"acceptance-{name}", "acceptance", NAME=name)
        for name, test in TESTS.items()
        if name != "site" and not test.needs_quiet
    ),
)


def release(commit: str, test_files: Sequence[str]) -> list[Check]:
    mutants = sorted(path.stem for path in ROOT.glob("tests/mutants/*.patch"))
    machines = runpy.run_path(str(ROOT / "scripts/sim.py"))["MACHINES"]
    kinds = ["nodes", *(name for name, _, _ in machines)]
    return [
        *always(commit),
        # The mixed run may not reach a rare kind. These seeds are also the control of the mutants.
        *(_make(f"sim-{kind}", "sim", ONLY=kind, SEEDS=1000, WITHIN=30) for kind in kinds),
        *(slow_tests(f"slow-{n + 1}", test_files[n::SHARDS]) for n in range(SHARDS)),
        *ROTATING,
        _make("acceptance-alerts-full", "acceptance", NAME="alerts", FULL=1),
        *(
            _make(f"acceptance-{name}", "acceptance", NAME=name, FULL=1)
            for name, test in TESTS.items()
            if test.needs_quiet
        ),
        _make("rolling-upgrade", "test-rolling-upgrade"),
        _make("tour", "test-tour"),
        *(_make(f"systemd-{part}", "test-systemd", ONLY=part) for part in PARTS),
        _make("kernel", "test-kernel"),
        *(
            _make(f"mutants-{n + 1}", "sim-mutants", ONLY=",".join(mutants[n::SHARDS]))
            for n in range(SHARDS)
        ),
    ]
