"""A compose project without a registry: `make acceptance NAME=project`, as root.

A laptop deploys Django with PostgreSQL, a migration and a nightly dump to three booted hosts,
always with the same command. A customer outside the hosts places orders meanwhile, and judges.
"""

from __future__ import annotations

import argparse
import sys
from collections.abc import Sequence
from pathlib import Path

from acceptance.catalog import require
from acceptance.project import source
from acceptance.project.hosts import create_cluster, part_of, provision
from acceptance.project.story import Story
from acceptance.site.hosts import Host
from systemd.containers import join_bridge
from systemd.report import Report
from systemd.runner import build_and_run, run_inside


def project(report: Report, machines: Sequence[Host], package: Path) -> None:
    """Run all steps. Errors: Failed."""
    step = report.step
    *hosts, laptop = machines
    story = Story(hosts, laptop, package)
    join_bridge()
    step("three hosts and a laptop get the package", lambda: provision(machines, package))
    step("muster init on one, muster join on the others", lambda: create_cluster(hosts, laptop))
    step("the laptop has the project and its base images", lambda: source.create(laptop))
    step("one command deploys it", story.deploy)
    step("the same command changes nothing", story.repeat)
    step("a release migrates the running database", story.release)
    step("the nightly dump runs", story.dump)
    step("the client is killed during an upload", story.kill_client)
    step("the disks of the hosts are full", story.fill_disks)
    step("a byte of a layer is flipped", story.flip_on_laptop)
    step("a release with automatic rollback", lambda: story.release(with_rollback=True))
    step("a bad release is rolled back with its data", story.release_badly)
    step("without the laptop, the images survive pruning", story.prune)
    step("the project fails over", story.fail_over)
    step("it is restored on new hosts", story.restore)


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--inside", nargs=2, type=Path, help=argparse.SUPPRESS)
    args = parser.parse_args()
    if args.inside:
        return run_inside(part_of(project), *args.inside)
    require("project")
    return build_and_run(part_of(project), "acceptance.project")


if __name__ == "__main__":
    sys.exit(main())
