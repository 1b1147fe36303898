"""Choose the checks for a change. All of them would take hours.

The choice depends only on the repository, so a commit gets the same checks on each machine.
"""

from __future__ import annotations

import itertools
import random
import textwrap
import zlib
from collections.abc import Sequence
from typing import Final, NamedTuple

from checks import catalog
from checks.subjects import ON_HOSTS, host_test_of, package_of, tested_packages, users_of

TURNS: Final = 12
"""So many turns in a row run each slow test and each acceptance test."""

ALWAYS: Final = ("tests/compat/", "tests/style/", "tests/unit/scripts/")
"""A change anywhere can break the slow tests in these folders."""

INTEGRATION_FILES_MAX: Final = 40
"""For one change. That covers any two packages. With all of them, a slow machine would come near
CI's limit of 90 minutes."""


HOSTS_MINUTES_MAX: Final = 20
"""For the tests on real hosts of one change. That covers any one package."""


class Choice(NamedTuple):
    checks: list[catalog.Check]
    explanation: str


def choose(tree: str, *, changed: Sequence[str], test_files: Sequence[str], turn: int) -> Choice:
    packages = set(filter(None, map(package_of, changed)))
    others = [file for file in test_files if not file.startswith(ALWAYS)]
    users = users_of(changed, others)
    affected = [file for file in others if file in users or tested_packages(file) & packages]
    # A file keeps its turn when other files come and go.
    rotating = [file for file in others if zlib.crc32(file.encode()) % TURNS == turn]
    postponed = _too_many(set(affected) - set(rotating), changed, turn)
    affected = [file for file in affected if file not in postponed]
    further = catalog.ROTATING[turn::TURNS]
    has_new_packages = any(path == "pyproject.toml" or path.endswith(".lock") for path in changed)
    own, left_out = _on_hosts(packages, changed, turn)
    checks = [
        *catalog.always(tree),
        catalog.slow_tests("slow", [*ALWAYS, *sorted({*affected, *rotating})]),
        *(catalog.DEPENDENCIES if has_new_packages else ()),
        *map(catalog.on_hosts, own),
        *further,
    ]
    lines = [
        f"Changed packages: {', '.join(sorted(packages)) or 'none'}.",
        f"Slow tests that always run: {', '.join(ALWAYS)}.",
        f"Slow tests of this change: {_summary(affected)}.",
        f"Slow tests of turn {turn}: {_summary(rotating)}.",
        f"Tests on real hosts of this change: {', '.join(own) or 'none'}.",
        f"Other checks of this turn: {', '.join(check.name for check in further)}.",
    ]
    chosen = {check.name for check in checks}
    if omitted := [*postponed, *(name for name in left_out if name not in chosen)]:
        lines.append(f"NOT RUN, because the change is so wide: {_summary(omitted)}.")
        lines.append("`make check-release` runs those, too.")
    wrapper = textwrap.TextWrapper(100, subsequent_indent="    ", break_on_hyphens=False)
    return Choice(catalog.in_order(checks), "\n".join(map(wrapper.fill, lines)))


def _on_hosts(packages: set[str], changed: Sequence[str], turn: int) -> tuple[list[str], list[str]]:
    """The tests on real hosts that belong to the change, and those of them that exceed the limit.
    The turn decides which come first."""
    edited = set(filter(None, map(host_test_of, changed)))
    names = [x for x in catalog.SHORT_FORMS if x in edited or packages & ON_HOSTS[x].packages]
    random.Random(turn).shuffle(names)
    totals = itertools.accumulate(ON_HOSTS[name].minutes for name in names)
    count = sum(total <= HOSTS_MINUTES_MAX for total in totals)
    return sorted(names[:count]), sorted(names[count:])


def _too_many(files: set[str], changed: Sequence[str], turn: int) -> list[str]:
    """The files beyond the limit. Changed ones have priority, and the turn orders the others."""
    costly = sorted(file for file in files if file.startswith("tests/integration/"))
    random.Random(turn).shuffle(costly)
    costly.sort(key=lambda file: file not in changed)
    return sorted(costly[INTEGRATION_FILES_MAX:])


def _summary(files: Sequence[str]) -> str:
    named = [file for file in files if not file.startswith("tests/unit/")]
    if units := len(files) - len(named):
        named.append(f"and {units} in tests/unit/")
    return ", ".join(named) or "none"
