"""PostgreSQL loses no commit: `make acceptance NAME=postgres`, as root.

Each cluster has three booted hosts, and clients outside that write to all servers. Every part runs
with Debian's Patroni, and with the newest one from PyPI. The clusters run side by side, in three
waves. The last one compares times with Patroni on etcd.
"""

from __future__ import annotations

import argparse
import contextlib
import fcntl
import functools
import multiprocessing
import random
import shutil
import signal
import subprocess
import sys
import tempfile
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Final, NamedTuple

from acceptance.catalog import require
from acceptance.postgres import comparison, faults, operations
from acceptance.postgres.cluster import Cluster
from acceptance.site.hosts import PACKAGES, Host
from systemd.builds import current_packages
from systemd.containers import join_bridge
from systemd.debian_images import programs_tree
from systemd.parts import Part
from systemd.report import Report
from systemd.runner import passes, run_inside
from systemd.trees import cache_directory

ADDED: Final = ("patroni", "python3-etcd", "postgresql", "etcd-server")
PATRONIS: Final = ("debian", "newest")

WAVES: Final = (
    (
        ("daemons", "clients", "restart", "watchdog", "removal", "recovery", "lost-wal"),
        ("faults",),
    ),
    (("hasty-drain", "old-copy", "replace", "backup"),),
    (("drain", "death", "pgbench"),),
)
"""The parts that share a cluster, and the clusters that run at once. With six clusters on two
cores, commands starve, because muster's own units have a higher CPU weight."""

PARTS: Final = [part for wave in WAVES for parts in wave for part in parts]


class Sizes(NamedTuple):
    faults: int
    daemons_s: int
    backup_mb: int
    deaths: int
    drains: int
    benchmarks: int


FULL: Final = Sizes(20, 300, 2_000, 3, 8, 8)
"""For each of the two Patronis."""
SHORT: Final = Sizes(5, 45, 50, 1, 5, 4)


class PostgresPart(Part):
    def hosts(self, work: Path) -> list[Host]:
        return [Host(number, tree=self.tree(), work=work) for number in self.numbers]


class NamedReport(Report):
    def __init__(self, name: str) -> None:
        super().__init__()
        self._name = name

    def step(self, what: str, work: Callable[[], object]) -> object:
        return super().step(f"[{self._name}] {what}", work)


@contextlib.contextmanager
def turn(file: Path, kind: int = fcntl.LOCK_EX) -> Iterator[None]:
    with file.open("a") as opened:
        fcntl.flock(opened, kind)
        yield


def parts_of(
    report: Report, cluster: Cluster, args: argparse.Namespace
) -> dict[str, Callable[[], object]]:
    size = SHORT if args.short else FULL
    seed = args.seed + PATRONIS.index(args.patroni)
    # The size does not concern Patroni, and two large databases at once need 46 GB of disk.
    backup_mb = size.backup_mb if args.patroni == "debian" else SHORT.backup_mb
    peer = functools.cache(lambda: comparison.Peer(cluster))
    return {
        "faults": lambda: faults.random_faults(report, cluster, size.faults, seed),
        "daemons": lambda: faults.dead_daemons(cluster, size.daemons_s),
        "clients": lambda: operations.clients(cluster),
        "restart": lambda: operations.restart(cluster),
        "watchdog": lambda: operations.frozen_patroni(cluster),
        "hasty-drain": lambda: operations.hasty_drains(cluster),
        "removal": lambda: operations.removal(cluster),
        "recovery": lambda: operations.raft_recovery(cluster),
        "old-copy": lambda: operations.old_copy(cluster),
        "lost-wal": lambda: operations.lost_wal(cluster),
        "replace": lambda: operations.replacement(cluster),
        "backup": lambda: operations.backup(cluster, backup_mb),
        "death": lambda: comparison.deaths(peer(), size.deaths),
        "drain": lambda: comparison.drains(cluster, peer(), size.drains),
        "pgbench": lambda: comparison.speed(cluster, peer(), size.benchmarks),
    }


def run_cluster(
    outer: Report, hosts: Sequence[Host], package: Path, args: argparse.Namespace
) -> None:
    """Each part leaves its result in a file beside the package. Errors: Failed."""
    join_bridge()
    shared = package.parent
    report = NamedReport(f"{args.patroni} {args.only[0]}")
    cluster = Cluster(hosts, package, shared / "patroni.tar" if args.patroni == "newest" else None)
    try:
        with turn(shared / "set-up"):  # set-ups at once would starve the running clusters
            report.step("three hosts form a cluster", cluster.form)
        report.step("from there to the first query", cluster.first_query)
        parts = parts_of(report, cluster, args)
        for name in args.only:
            with turn(shared / "cores", fcntl.LOCK_EX if name == "pgbench" else fcntl.LOCK_SH):
                result = report.step(name, parts[name])
            (shared / f"{name}.{args.patroni}").write_text(str(result or "passed"))
    except BaseException:
        outer.last = report.last
        print(f"{report.last}: the logs are in {keep_logs(cluster)}", flush=True)
        raise


def keep_logs(cluster: Cluster) -> Path:
    directory = Path(tempfile.mkdtemp(prefix="postgres-", dir=cache_directory()))
    commands = "muster postgres status; muster ps; muster status; journalctl -u 'muster*' -u peer; "
    commands += "find /var/lib/muster-worker -type f -path '*/db*' | xargs cat"
    for host in (each for each in cluster.hosts if each.is_up):
        try:
            text = host.run(commands, code=None)
        except subprocess.TimeoutExpired as error:  # it must not hide the failure itself
            text = str(error)
        (directory / f"{host.name}.log").write_text(text)
    return directory


def download_patroni(directory: Path) -> None:
    """The hosts have Debian's driver for PostgreSQL."""
    install = ["install", "-qq", "--target", directory / "patroni", "patroni[etcd]"]
    subprocess.run([sys.executable, "-m", "pip", *install], check=True)
    shutil.make_archive(str(directory / "patroni"), "tar", directory, "patroni")


def run_wave(part: Part, directory: Path, clusters: list[list[str]]) -> None:
    """`clusters`: the options of each. Each needs a process of its own."""

    def run(options: list[str]) -> None:
        passes(part, directory, "acceptance.postgres", *sys.argv[1:], *options)

    fork = multiprocessing.get_context("fork")
    processes = [fork.Process(target=run, args=[options]) for options in clusters]
    for process in processes:
        process.start()
    try:
        for process in processes:
            process.join()
    except SystemExit:  # Ctrl-C reaches them by itself
        for process in processes:
            process.terminate()
        raise
    finally:
        for process in processes:
            process.join()


def part_names(text: str) -> list[str]:
    if unknown := set(text.split(",")).difference(PARTS):
        raise argparse.ArgumentTypeError(f"there is no part {min(unknown)!r}")
    return [name for name in PARTS if name in text.split(",")]


def arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__)
    add = parser.add_argument
    add("--only", type=part_names, default=PARTS, help=f"some of {','.join(PARTS)}")
    add("--patroni", choices=PATRONIS, help="only this one")
    add("--short", action="store_true", help="fewer faults and rounds, and a small database")
    add("--seed", type=int, default=random.randrange(10**6), help="of the faults")
    add("--inside", nargs=2, type=Path, help=argparse.SUPPRESS)
    return parser.parse_args()


def main() -> int:
    args = arguments()
    count = 3 + ("replace" in args.only) + 3 * ("backup" in args.only)
    run = functools.partial(run_cluster, args=args)
    part = PostgresPart(run, numbers=range(2, 2 + count), packages=PACKAGES, added=ADDED)
    if args.inside:
        return run_inside(part, *args.inside)
    require("postgres")
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(128 + signal.SIGTERM))  # so clean-up runs
    patronis = [args.patroni] if args.patroni else PATRONIS
    step = Report().step
    step(f"the Debian trees, for --seed {args.seed}", lambda: (part.tree(), programs_tree()))
    with tempfile.TemporaryDirectory(prefix="run-", dir=cache_directory()) as name:
        directory = Path(name)
        step("make deb", lambda: current_packages(directory, "1"))
        if "newest" in patronis:
            step("download the newest Patroni", lambda: download_patroni(directory))
        for wave in WAVES:
            chosen = filter(None, (",".join(x for x in parts if x in args.only) for parts in wave))
            seed = f"--seed={args.seed}"
            options = [[seed, f"--only={x}", f"--patroni={y}"] for x in chosen for y in patronis]
            run_wave(part, directory, options)
        files = [directory / f"{name}.{patroni}" for name in args.only for patroni in patronis]
        results = {x.name: x.read_text() if x.exists() else "FAILED or not run" for x in files}
    print("", *(f"{name:19} {result}" for name, result in results.items()), sep="\n")
    return any(result.startswith(("FAILED", "MISSED")) for result in results.values())


if __name__ == "__main__":
    sys.exit(main())
