"""Programs outlive failures of the control plane: `make acceptance NAME=outages`, as root.

Three booted hosts run a routed stack with a volume, the ingress on a floating address, and a
program on every host. A visitor outside the hosts writes through the ingress twice a second. Then
daemons die, state disks stall or fill up, and the network or the power fails. A judge reads the
records of the visitor and the programs after each event.

Independent clusters share the events: each takes the next one that nobody has begun.
"""

from __future__ import annotations

import argparse
import fcntl
import fnmatch
import functools
import json
import multiprocessing
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Final, NamedTuple

from acceptance.catalog import require
from acceptance.outages.cluster import FAILOVER_S, Cluster
from acceptance.outages.events import EVENTS
from acceptance.outages.hosts import Host
from acceptance.outages.judge import objections
from acceptance.site.hosts import PACKAGES
from systemd.builds import current_packages
from systemd.containers import join_bridge
from systemd.debian_images import programs_tree
from systemd.parts import Part
from systemd.report import Report
from systemd.runner import passes, run_inside
from systemd.trees import cache_directory

FULL_CLUSTERS: Final = 4
"""Each takes 0.2 to 0.4 of a core, and 18 of the 128 inotify instances that root usually has. With
more on two slow cores, a daemon needs so long to start that its programs are evicted."""
FULL_AFTERMATH_S: Final = 15.0
SHORT_AFTERMATH_S: Final = 8.0
"""The records go on for so long after the recovery, which must not stop programs either."""

COLUMNS: Final = (
    "fault s", "stopped", "requests", "failed", "longest gap s", "lost", "announced s", "verdict",
)  # fmt: skip
PASSED: Final = "passed"


class Case(NamedTuple):
    event: str
    setting: str

    def row_file(self, directory: Path) -> Path:
        """It exists once a cluster has taken the case, and has its figures at the end."""
        return directory / f"{self.event}.{self.setting}.row"


class OutagesPart(Part):
    def hosts(self, work: Path) -> list[Host]:
        return [Host(number, tree=self.tree(), work=work) for number in self.numbers]


def selected(args: argparse.Namespace) -> list[Case]:
    settings = [args.failover] if args.failover else FAILOVER_S
    return [Case(x, each) for each in settings for x in args.only if each in EVENTS[x].settings]


def taken(args: argparse.Namespace, directory: Path) -> Iterator[Case]:
    """The cases of one cluster. The longest come first, so that all clusters end together."""
    for case in sorted(selected(args), key=lambda x: 0 if args.short else -EVENTS[x.event].full_s):
        try:
            case.row_file(directory).touch(exist_ok=False)
        except FileExistsError:
            continue
        yield case


def run_case(cluster: Cluster, case: Case, directory: Path, *, is_short: bool) -> str:
    """Write the row of a case, and return the judge's verdict. Errors: Failed."""
    event = EVENTS[case.event]
    seconds = event.short_s if is_short else event.full_s
    cluster.configure(case.setting)
    event.happen(cluster, seconds)
    cluster.await_recovery()
    time.sleep(SHORT_AFTERMATH_S if is_short else FULL_AFTERMATH_S)  # nothing may happen
    evidence = cluster.evidence()
    found = "; ".join(objections(evidence, event.aim))
    row = [
        f"{seconds:g}" if seconds else "-",
        len(evidence.stopped) + evidence.has_ingress_stopped,
        len(evidence.requests),
        len(evidence.failed),
        f"{evidence.unanswered_s:.1f}",
        len(evidence.lost),
        ", ".join(f"{x.ended - x.began:.0f}" for x in evidence.announced) or "-",
        "FAILED" if found else PASSED,
    ]
    case.row_file(directory).write_text(json.dumps(row))
    return f"FAILED at {time.strftime('%T')}: {found}" if found else PASSED


def outages(report: Report, hosts: Sequence[Host], package: Path, args: argparse.Namespace) -> None:
    """Run one cluster. It goes on after an objection. Errors: Failed if it does not recover."""
    join_bridge()
    cluster = Cluster(hosts)
    has_passed = False
    try:
        with package.open("rb") as turn:
            fcntl.flock(turn, fcntl.LOCK_EX)  # set-ups at once would starve the running clusters
            report.step("three hosts form a cluster", lambda: cluster.create(package))
        report.step("the ingress, the programs and the visitor", cluster.declare)
        run = functools.partial(run_case, cluster, directory=package.parent, is_short=args.short)
        cases = taken(args, package.parent)
        verdicts = {report.step(", ".join(case), functools.partial(run, case)) for case in cases}
        has_passed = verdicts <= {PASSED}
    finally:
        cluster.close()
        if not has_passed:
            print(f"the journals are in {keep_journals(hosts)}", flush=True)


def keep_journals(hosts: Sequence[Host]) -> Path:
    directory = Path(tempfile.mkdtemp(prefix="outages-", dir=cache_directory()))
    for host in hosts:
        with (directory / f"{host.name}.log").open("wb") as file:
            journal = host.work / "journals" / host.name
            subprocess.run(["journalctl", "-o", "short-precise", "-D", journal], stdout=file)
    return directory


def run_clusters(part: Part, directory: Path, count: int) -> bool:
    """Whether all clusters have run to their end. Each needs a process of its own."""

    def run() -> None:
        sys.exit(not passes(part, directory, "acceptance.outages", *sys.argv[1:]))

    clusters = [multiprocessing.get_context("fork").Process(target=run) for _ in range(count)]
    for cluster in clusters:
        cluster.start()

    def terminate(*_: object) -> None:
        for cluster in clusters:
            cluster.terminate()

    signal.signal(signal.SIGTERM, terminate)
    signal.signal(signal.SIGINT, signal.SIG_IGN)  # Ctrl-C reaches them, and they have to clean up
    for cluster in clusters:
        cluster.join()
    return not any(cluster.exitcode for cluster in clusters)


def print_table(cases: Sequence[Case], directory: Path) -> bool:
    """Returns whether all cases have passed."""
    rows = {Case("event", "setting"): COLUMNS}
    for case in cases:
        file = case.row_file(directory)
        unfinished = [*"-" * (len(COLUMNS) - 1), "ABORTED" if file.exists() else "NOT RUN"]
        text = file.read_text() if file.exists() else ""
        rows[case] = json.loads(text) if text else unfinished
    print()
    for case, row in rows.items():
        cells = (f"{cell:>{len(title)}}" for cell, title in zip(row, COLUMNS, strict=True))
        print(f"{case.event:20}", f"{case.setting:7}", *cells, sep="  ")
    return all(rows[case][-1] == PASSED for case in cases)


def event_names(text: str) -> list[str]:
    names = []
    for pattern in text.split(","):
        if not (found := fnmatch.filter(EVENTS, pattern)):
            raise argparse.ArgumentTypeError(f"no event matches {pattern!r}")
        names += found
    return list(dict.fromkeys(names))


def arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__)
    add = parser.add_argument
    names = ", ".join(EVENTS)
    add("--only", type=event_names, default="*", help=f"events, as in power-one,full-*: {names}")
    add("--failover", choices=FAILOVER_S, help="only the events with this setting")
    add("--short", action="store_true", help="faults last 15 or 40 s, and not for minutes")
    add("--clusters", type=int, default=FULL_CLUSTERS, help="how many run at once, at most")
    add("--inside", nargs=2, type=Path, help=argparse.SUPPRESS)
    args = parser.parse_args()
    if args.clusters < 1:
        parser.error("--clusters must be positive")
    if not selected(args):
        parser.error(f"none of these events runs with --failover {args.failover}")
    return args


def main() -> int:
    args = arguments()
    part = OutagesPart(functools.partial(outages, args=args), packages=PACKAGES)
    if args.inside:
        return run_inside(part, *args.inside)
    require("outages")
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(128 + signal.SIGTERM))  # so clean-up runs
    step = Report().step
    step("the Debian trees", lambda: (part.tree(), programs_tree()))
    cases = selected(args)
    with tempfile.TemporaryDirectory(prefix="run-", dir=cache_directory()) as name:
        directory = Path(name)
        step("make deb", lambda: current_packages(directory, "1"))
        is_complete = run_clusters(part, directory, min(args.clusters, len(cases)))
        return 0 if print_table(cases, directory) and is_complete else 1


if __name__ == "__main__":
    sys.exit(main())
