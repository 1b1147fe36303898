"""One site with all features, under faults: `make acceptance NAME=site`, as root.

Three booted hosts with firewalls run the ingress, a PostgreSQL cluster, four routed stacks, a cron
job, a keyed agent with a gigabyte of data, a queue, a model with an artifact, and a pool. A seeded
schedule mixes the actions of an operator with faults, also two at once. After each event, the site
has to recover by itself, and five judges read the records of the clients and the programs.

The seed chooses the events and their hosts. Where the programs run is muster's choice, and may
differ between runs. After a failure, the hosts' journals are in a directory that the test names.
"""

from __future__ import annotations

import argparse
import functools
import random
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator, Sequence
from pathlib import Path

from acceptance.catalog import require
from acceptance.site import old_carts, schedule
from acceptance.site.defects import DEFECTS
from acceptance.site.hosts import PACKAGES, SITE_PACKAGES, SITE_WORKER, Host
from acceptance.site.trial import Objection, Trial
from muster_protocol.errors import LocalError
from systemd.cluster import each
from systemd.containers import Failed, join_bridge
from systemd.debian_images import programs_tree
from systemd.journey import expect
from systemd.parts import Part
from systemd.report import Report
from systemd.runner import build_and_run, run_inside
from systemd.trees import cache_directory


class SitePart(Part):
    def hosts(self, work: Path) -> list[Host]:
        return [Host(number, tree=self.tree(), work=work) for number in self.numbers]


def events(args: argparse.Namespace) -> Iterator[schedule.Event]:
    if args.only:
        yield from args.only
        return
    deadline = time.monotonic() + 60 * args.minutes
    for event in schedule.events(random.Random(args.seed)):
        if time.monotonic() > deadline:
            return
        yield event


def site(report: Report, hosts: Sequence[Host], package: Path, args: argparse.Namespace) -> None:
    """Run all steps. Errors: Failed."""
    step = report.step
    join_bridge()
    trial = Trial(hosts, package, args.seed)
    operator = trial.operator
    try:
        step("three hosts get the package", lambda: each(hosts, lambda x: x.provision(package)))
        if args.plant:
            each(hosts, DEFECTS[args.plant].plant)
        step(
            "muster init on one, muster join on the others",
            lambda: operator.create_cluster(SITE_WORKER),
        )
        step("the ingress, the database and all programs", operator.declare)
        carts = args.store_mib * old_carts.PER_MIB
        step(f"the store gets {args.store_mib} MiB", lambda: operator.import_carts(carts))
        step(f"the shop gets {args.files} files", lambda: trial.fill(args.files))
        step("all services answer", trial.visit)
        if args.plant:
            step(f"the judge `{args.plant}` objects", lambda: expose(trial, args.plant))
            return
        violations = list[str]()
        for event in events(args):
            step("+".join(event), functools.partial(endure, trial, event, violations))
        step(f"the verdict on seed {args.seed}", trial.finish)
        expect(not violations, "\n".join(violations))
    except (Failed, LocalError, OSError, subprocess.SubprocessError):
        print(f"the records are in {keep_records(trial, hosts)}", flush=True)
        raise
    finally:
        trial.close()


def endure(trial: Trial, event: schedule.Event, violations: list[str]) -> str:
    """Let an event happen, and add to `violations`. The run goes on, because its set-up is long."""
    try:
        return trial.happen(event)
    except Objection as objection:
        new = [line for line in objection.lines if line not in violations]
        violations += new
        return "\n".join(["FAILED", *new]) if new else "no further violation"


def expose(trial: Trial, judge: str) -> str:
    """Let the events happen that show a planted defect. Errors: Failed if the judge misses it."""
    try:
        for event in schedule.parse(DEFECTS[judge].events):
            trial.happen(event)
    except Objection as objection:
        expect(judge in objection.judges, f"only other judges object: {objection}")
        return str(objection)
    raise Failed("no judge has found the defect")


def keep_records(trial: Trial, hosts: Sequence[Host]) -> Path:
    work = hosts[0].work
    directory = Path(tempfile.mkdtemp(prefix="site-", dir=cache_directory()))
    (directory / "views").write_text(trial.describe())
    for name, records in vars(trial.records).items():
        if isinstance(records, list | set):
            (directory / name).write_text("".join(f"{record}\n" for record in records))
    for log in work.glob("retries"):
        shutil.copy(log, directory)
    for host in hosts:
        with (directory / f"{host.name}.log").open("wb") as file:
            journal = work / "journals" / host.name
            subprocess.run(["journalctl", "-o", "short-precise", "-D", journal], stdout=file)
    return directory


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    names = ", ".join([*schedule.ACTIONS, *schedule.FAULTS])
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--files", type=int, default=150_000, help="in the volume of the shop")
    parser.add_argument("--store-mib", type=int, default=1024, help="of imported agents")
    what = parser.add_mutually_exclusive_group()
    what.add_argument("--minutes", type=float, default=30.0, help="of seeded events")
    what.add_argument(
        "--only", type=schedule.parse, help=f"these events, as in deploy,drain+power: {names}"
    )
    what.add_argument(
        "--plant", choices=DEFECTS, help="plant a defect in muster, which this judge has to find"
    )
    parser.add_argument("--inside", nargs=2, type=Path, help=argparse.SUPPRESS)
    args = parser.parse_args()
    if min(args.files, args.store_mib, args.minutes) <= 0:
        parser.error("--files, --store-mib and --minutes must be positive")
    part = SitePart(
        functools.partial(site, args=args),
        packages=PACKAGES,
        added=SITE_PACKAGES,
        fill_cache=programs_tree,
    )
    if args.inside:
        return run_inside(part, *args.inside)
    require("site")
    return build_and_run(part, "acceptance.site")


if __name__ == "__main__":
    sys.exit(main())
