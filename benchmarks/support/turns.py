"""Let today's code, the earlier release and another system take turns, and compare their figures.

The release comes from this repository's history, and runs with the same interpreter and
dependencies as today's code.
"""

from __future__ import annotations

import contextlib
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Final

from muster.entry_points import WORKER
from muster.node.commands.local_cluster import LocalCluster, ask, launch, wait_for
from muster_protocol.errors import LocalError
from testkit.releases import ROOT, Missing, environment, rewrite, unpack
from testkit.settled import SETTLE_S, WHOLE_WITHIN_S, is_whole

RELEASE: Final = "0.3.0"
"""The name of the release's side. That of today's code is "muster"."""

Figures = dict[str, float]


@contextlib.contextmanager
def compiled_release(release: str = RELEASE) -> Iterator[Path]:
    """The packages of the release. Today's code gets its bytecode too, because a process that
    compiles keeps more memory. Errors: LocalError in a checkout without the release."""
    with tempfile.TemporaryDirectory(prefix="muster-release-") as directory:
        try:
            packages = unpack(release, Path(directory, "packages"))
        except Missing as error:
            raise LocalError(f"{error}: git fetch --unshallow gets it") from error
        trees = (packages, ROOT / "daemon", ROOT / "protocol")
        subprocess.run([sys.executable, "-m", "compileall", "-q", *trees], check=True)
        yield packages


@contextlib.contextmanager
def three_nodes(
    directory: Path, network: str, release: Path | None = None, *, has_workers: bool = False
) -> Iterator[LocalCluster]:
    """A settled cluster of today's code, or of the packages in `release`. Errors: LocalError."""
    environ = environment(release) if release else {}
    with LocalCluster(directory, 3, network=network) as cluster:
        for node in cluster.nodes:
            if release:  # it refuses these settings
                rewrite(node.config_path, r"data = .*\ndata_below = .*\n", "")
            node.start(environ)
            if has_workers:
                node.worker = launch(WORKER, node.config_path, environ=environ)
                if not release:
                    node.start_keeper()
        cluster.wait_for_leader()
        wait_for(lambda: is_whole(cluster), WHOLE_WITHIN_S, "muster is not whole")
        wait_for(lambda: is_upgraded(cluster), WHOLE_WITHIN_S, "muster has not raised its version")
        time.sleep(SETTLE_S)
        yield cluster


def is_upgraded(cluster: LocalCluster) -> bool:
    """Whether the new cluster uses its newest version. Leases and agents need it."""
    replies = [ask(node, "upgrade") for node in cluster.nodes]
    return all(each is not None and each.version == each.newest for each in replies)


def in_turn(sides: Sequence[str], number: int) -> list[str]:
    """The order of the sides in this turn. Each turn begins with the next side."""
    first = number % len(sides)
    return [*sides[first:], *sides[:first]]


def medians(rounds: Sequence[Figures]) -> Figures:
    """The median of each figure."""
    return {name: statistics.median(each[name] for each in rounds) for name in rounds[0]}


def print_ratios(title: str, rounds: Mapping[str, list[Figures]], names: Mapping[str, str]) -> None:
    """Print one line for each other side: today's figures divided by its figures. A ratio is the
    median of the rounds' ratios, and their range follows in brackets.

    `rounds`: by side. `names`: the figures to compare, and what the line calls them.
    """
    ours = rounds["muster"]
    for side, theirs in rounds.items():
        if side == "muster":
            continue
        shown = []
        for what, name in names.items():
            if what in ours[0]:
                ratios = [one[what] / other[what] for one, other in zip(ours, theirs, strict=True)]
                spread = f"{min(ratios):.2f} to {max(ratios):.2f}"
                shown.append(f"{name} {statistics.median(ratios):.2f} ({spread})")
        print(f"ratio: {title}, muster/{side}: {', '.join(shown)}")
