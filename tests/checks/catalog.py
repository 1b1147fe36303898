"""All checks. Each is one command of make, so that anybody can repeat it alone."""

from __future__ import annotations

import enum
import runpy
import shlex
from collections.abc import Sequence
from typing import Final, NamedTuple

from checks.subjects import ON_HOSTS
from testkit.releases import ROOT

SHARDS: Final = 8
"""A release runs the slow tests and the mutants in so many pieces, so an interruption loses
little."""

TARGETS: Final = {
    "acceptance": ("acceptance", "NAME"),
    "systemd": ("test-systemd", "ONLY"),
    "kernel": ("test-kernel", "ONLY"),
}
"""For each folder of tests on real hosts: its target, and the variable that chooses a file."""


class Load(enum.IntEnum):
    """How many of the two lanes a check takes."""

    BACKGROUND = 0
    """It only computes and has no deadlines, so it gets the CPU time that the others leave."""
    LIGHT = 1
    HEAVY = 2


class Check(NamedTuple):
    name: str
    argv: tuple[str, ...]
    load: Load = Load.LIGHT

    @property
    def command(self) -> str:
        return shlex.join(self.argv)


def _make(name: str, target: str, load: Load = Load.LIGHT, **variables: object) -> Check:
    return Check(name, ("make", target, *(f"{x}={value}" for x, value in variables.items())), load)


def _seed(tree: str) -> int:
    """Each change of the repository gets other seeds."""
    return int(tree[:6], 16)


def slow_tests(name: str, files: Sequence[str]) -> Check:
    return _make(name, "test-slow", Load.HEAVY, FILES=" ".join(files))


def _mutants(name: str, mutants: Sequence[str]) -> Check:
    return _make(name, "sim-mutants", Load.BACKGROUND, ONLY=",".join(mutants))


def on_hosts(name: str, **variables: object) -> Check:
    """The check that runs tests/FOLDER/test_FILE.py. Its `name` is FOLDER-FILE."""
    folder, _, file = name.partition("-")
    target, chooses = TARGETS[folder]
    load = Load.HEAVY if ON_HOSTS[name].is_heavy else Load.LIGHT
    return _make(name, target, load, **{chooses: file}, **variables)


def in_order(checks: Sequence[Check]) -> list[Check]:
    """The heavy checks come first, and the longest light ones next, so that no lane stays empty."""

    def order(check: Check) -> tuple[int, float]:
        return -check.load, -ON_HOSTS[check.name].minutes if check.name in ON_HOSTS else 0

    return sorted(dict.fromkeys(checks), key=order)


def always(tree: str) -> list[Check]:
    """The checks of each change, apart from its slow tests."""
    seed = _seed(tree)
    return [
        _make("test", "test-varied", Load.HEAVY, SEED=seed),
        _make("docs", "docs"),
        _make("sim", "sim", Load.BACKGROUND, SEEDS=100_000, WITHIN=60, START=seed),
        _make("nemesis", "nemesis", FOR="45s", SEED=seed),
        _make("nemesis-fast", "nemesis", FOR="30s", SEED=seed, FAILOVER="fast"),
        on_hosts("acceptance-site"),
    ]


DEPENDENCIES: Final = (_make("oldest-deps", "test-oldest-deps"), _make("python", "test-python"))
"""These also run whenever the dependencies change."""

SHORT_FORMS: Final = [name for name, test in ON_HOSTS.items() if test.minutes]
ROTATING: Final = (
    *DEPENDENCIES,
    *(on_hosts(name) for name in SHORT_FORMS if name.startswith("acceptance-")),
)


def release(tree: str, test_files: Sequence[str]) -> list[Check]:
    mutants = sorted(path.stem for path in ROOT.glob("tests/mutants/*.patch"))
    machines = runpy.run_path(str(ROOT / "scripts/sim.py"))["MACHINES"]
    kinds = ["nodes", *(name for name, _, _ in machines)]
    checks = [
        *always(tree),
        *(slow_tests(f"slow-{n + 1}", test_files[n::SHARDS]) for n in range(SHARDS)),
        *DEPENDENCIES,
        *map(on_hosts, SHORT_FORMS),
        _make("rolling-upgrade", "test-rolling-upgrade"),
        _make("tour", "test-tour"),
        # The mixed run may not reach a rare kind. These seeds are also the control of the mutants.
        *(_make(f"sim-{x}", "sim", Load.BACKGROUND, ONLY=x, SEEDS=1000, WITHIN=30) for x in kinds),
        *(_mutants(f"mutants-{n + 1}", mutants[n::SHARDS]) for n in range(SHARDS)),
    ]
    return in_order(checks)


def soak(tree: str) -> list[Check]:
    """The long forms. They have the full sizes, so each runs alone."""
    seed = _seed(tree)
    checks = [
        *(on_hosts(name, FULL=1, ARGS=f"--seed={seed}") for name in ON_HOSTS),
        _make("nemesis", "nemesis", FOR="10m", SEED=seed),
        _make("nemesis-fast", "nemesis", FOR="10m", SEED=seed, FAILOVER="fast"),
        _make("leaks", "test-soak", MINUTES=30),
        _make("sim", "sim", SEEDS=100_000, WITHIN=1800, START=seed),
    ]
    return [Check(f"soak-{check.name}", check.argv, Load.HEAVY) for check in checks]
