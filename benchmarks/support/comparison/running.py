"""The options and the course of a comparison.

The benchmark checks its needs, installs the peers, and starts itself again in namespaces. There,
all sides run at once. Each round goes through all cells, and the sides take turns in each cell.
"""

from __future__ import annotations

import argparse
import contextlib
import functools
import math
import os
import sys
import tempfile
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Final

import msgspec
from msgspec.structs import replace

from muster_protocol.errors import MusterError
from support.comparison import packages
from support.comparison.isolation import require_namespaces, require_only_loopback, run_isolated
from support.comparison.report import Headline, Results, cell_table, headline_table, table
from support.comparison.servers import Programs, find, muster_cluster
from support.comparison.sides import Driver, Side, started
from support.drivers.serving import Turn
from support.turns import RELEASE, compiled_release, in_turn
from testkit.recording import Record, add_record_option, recording
from testkit.releases import environment

WARM_UP_S: Final = 0.3
FIXED_WORK_TIMEOUT_S: Final = 3_600.0
INTERRUPTED: Final = 130


class Comparison(msgspec.Struct, frozen=True, kw_only=True):
    """One benchmark. `driver`, `after_process` and `after_host` are those of muster's `Side`.
    `programs` packs the agents that some cells need, in a directory. `download` fetches what all
    sides need, while there is a network. `environment` is for the drivers of all sides."""

    name: str
    driver: str
    after_process: str
    after_host: str
    programs: Callable[[Path, Sequence[str]], Programs]
    peers: Mapping[str, Side]
    title: Callable[[str], str]
    headlines: Sequence[Headline]
    has_p99: bool = False
    download: Callable[[], None] = lambda: None
    environment: Mapping[str, str] = {}


def add_options(
    parser: argparse.ArgumentParser, peers: Sequence[str], *, rounds: int, seconds: float | None
) -> None:
    """Add the options that all comparisons have, except `--cells`. `seconds`: None if a turn is a
    fixed amount of work."""
    parser.add_argument(
        "--peers", nargs="+", choices=[*peers, "none"], default=peers, help="default: all"
    )
    parser.add_argument("--rounds", type=int, default=rounds, help=f"default: {rounds}")
    parser.set_defaults(
        seconds=seconds or FIXED_WORK_TIMEOUT_S, is_timed=seconds is not None, record=None
    )
    if seconds is not None:
        parser.add_argument("--seconds", type=float, help=f"of a turn; default: {seconds}")
        add_record_option(parser)
    parser.add_argument("--release", action="store_true", help=f"take turns with {RELEASE}")
    parser.add_argument("--commit", help="take turns with this commit, instead of --release")
    parser.add_argument("--roles", action="store_true", help="show CPU time by kind of process")
    parser.add_argument("--inside", type=Path, help=argparse.SUPPRESS)


def parse(parser: argparse.ArgumentParser) -> argparse.Namespace:
    arguments = parser.parse_args()
    if arguments.rounds < 1 or not 0 < arguments.seconds < math.inf:
        parser.error("--rounds and --seconds must be positive")
    if arguments.peers == ["none"]:
        arguments.peers = []
    if "none" in arguments.peers:
        parser.error("--peers takes either none or some peers")
    if arguments.commit and arguments.release:
        parser.error("give either --release or --commit")
    arguments.cells = list(dict.fromkeys(arguments.cells))
    return arguments


def run(comparison: Comparison, arguments: argparse.Namespace) -> int:
    """Run the benchmark, and return its exit code."""
    peers = {name: comparison.peers[name] for name in arguments.peers}
    try:
        if arguments.inside is None:
            return _start_isolated(comparison, list(peers.values()))
        require_only_loopback()
        round_s = arguments.seconds if arguments.is_timed else None
        with recording(comparison.name, arguments, round_s=round_s) as record:
            _compare(comparison, peers, arguments, record)
    except MusterError as error:
        print(f"bench {comparison.name}: {error}", file=sys.stderr)
        return 1
    except KeyboardInterrupt:
        return INTERRUPTED
    return 0


def _start_isolated(comparison: Comparison, peers: Sequence[Side]) -> int:
    for program in ("unshare", "ip", *(each for peer in peers for each in peer.programs)):
        find(program)
    require_namespaces()
    packages.install(each for peer in peers for each in peer.packages)
    comparison.download()
    with tempfile.TemporaryDirectory(prefix="muster-bench-") as directory:
        Path(directory).chmod(0o711)  # PostgreSQL runs as another user
        os.environ["TMPDIR"] = directory  # killed processes leave their files
        return run_isolated([sys.executable, *sys.argv, "--inside", directory])


def _compare(
    comparison: Comparison, peers: Mapping[str, Side], arguments: argparse.Namespace, record: Record
) -> None:
    load = os.getloadavg()[0]
    with contextlib.ExitStack() as stack:
        programs = comparison.programs(arguments.inside, arguments.cells)
        sides = {"muster": _muster(comparison, "127.0.67", programs, None)}
        if commit := arguments.commit or (arguments.release and RELEASE):
            release = stack.enter_context(compiled_release(commit))
            sides[commit[:8]] = _muster(comparison, "127.0.68", programs, release)
        for name, peer in peers.items():
            found = environment(packages.site_packages())
            sides[name] = replace(
                peer, environment={**peer.environment, **found, **comparison.environment}
            )
        drivers = {  # one after the other, because Ray gives up if its start is slow
            name: stack.enter_context(started(name, side, arguments.inside / name))
            for name, side in sides.items()
        }
        record.versions |= {name: driver.version for name, driver in drivers.items()}
        results = _measure(drivers, arguments, record)
    length = f" of {arguments.seconds:g} s" if arguments.is_timed else ""
    print(
        f"Medians of {arguments.rounds} rounds{length}, and the range of their "
        f"ratios. {os.cpu_count()} cores with a load of {load:.1f}, "
        f"Python {sys.version.split()[0]}.\n"
    )
    head = ["side", "version", "after a crash of a process", "after a crash of a host"]
    rows = [
        [name, drivers[name].version, s.after_process, s.after_host] for name, s in sides.items()
    ]
    print(table(head, rows, text_columns=len(head)))
    for cell, turns in results.items():
        print(f"**{cell}**: {comparison.title(cell)}\n")
        print(cell_table(turns, has_roles=arguments.roles, has_p99=comparison.has_p99))
    print(headline_table(comparison.headlines, results), end="")


def _muster(comparison: Comparison, network: str, programs: Programs, release: Path | None) -> Side:
    """The side of today's code, or of a release. That one also uses its own client."""
    return Side(
        driver=comparison.driver,
        servers=functools.partial(
            muster_cluster, network=network, programs=programs, release=release
        ),
        after_process=comparison.after_process,
        after_host=comparison.after_host,
        environment=environment(release) if release else comparison.environment,
    )


def _measure(
    drivers: Mapping[str, Driver], arguments: argparse.Namespace, record: Record
) -> Results:
    print("warming up", file=sys.stderr)
    results = {
        cell: {
            name: list[Turn]()
            for name, driver in drivers.items()
            if driver.measure(cell, WARM_UP_S) is not None
        }
        for cell in arguments.cells
    }
    for number in range(arguments.rounds):
        print(f"round {number + 1} of {arguments.rounds}", file=sys.stderr)
        for cell, turns in results.items():
            for name in in_turn(list(turns), number):
                turn = drivers[name].measure(cell, arguments.seconds)
                assert turn is not None
                turns[name].append(turn)
                record.add(
                    cell,
                    name,
                    rate=turn.rate,
                    latency_ms=turn.latency_ms,
                    max_ms=turn.max_ms,
                    cpu_us=turn.cpu_us,
                    took_s=turn.took_s,
                )
    return results
