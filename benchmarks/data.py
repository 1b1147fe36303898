"""Outage and lost writes of databases on volumes (root).

Run as root by `make bench NAME=data`. It has the hosts, the clients and the judges of the
acceptance test `data`.
"""

from __future__ import annotations

import argparse
import statistics
import subprocess
import time

from databases.engines import DATABASES
from databases.site import Site, announced_losses
from hostkit import faults
from hostkit.lab import Lab
from support.real_hosts import enter_sandbox
from testkit.recording import add_record_option, recording


def move(site: Site) -> float:
    (database,) = site.databases
    return site.move(database, site.random.choice(site.cluster.without(database.host)))


def power_cut(site: Site) -> float:
    host = site.gather()
    with faults.POWER_CUT(host):
        return site.await_service(site.cluster.without(host), time.time())


FAULTS = {"moves": move, "killed": power_cut}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--only", default=",".join(FAULTS), help="faults, with commas between")
    parser.add_argument("--database", choices=DATABASES, default="postgres")
    parser.add_argument("--runs", type=int, default=5, help="of each fault")
    parser.add_argument("--mib", type=int, default=20, help="the content of the database")
    parser.add_argument("--every", type=float, default=5.0, help="seconds between two snapshots")
    parser.add_argument("--copies", type=int, default=2, help="on other hosts")
    parser.add_argument("--rate", type=float, default=20.0, help="writes a second")
    parser.add_argument("--seed", type=int, default=1)
    add_record_option(parser)
    args = parser.parse_args()
    names = args.only.split(",")
    if unknown := set(names) - set(FAULTS):
        parser.error(f"there is no fault {', '.join(sorted(unknown))}")
    enter_sandbox("data", "postgresql", "redis-server")
    with recording("data", args) as record, Lab(seed=args.seed) as lab:
        initdb = subprocess.check_output(["initdb", "--version"], text=True)
        record.versions["PostgreSQL"] = initdb.split()[2]
        rules = {"every_s": args.every, "replicas": args.copies}
        site = Site(lab, [args.database], mib=args.mib, rate=args.rate, **rules)
        for name in names * args.runs:
            began = time.time()
            recovery_s = FAULTS[name](site)
            missing = len(site.judge(began, may_lose=name == "killed"))
            losses = announced_losses(site.cluster, args.database, began)
            lost_s = sum(high - low for low, high in losses)
            record.add(name, args.database, recovery_s=recovery_s, missing=missing, lost_s=lost_s)
    for name, sides in record.samples.items():
        times, missing = sides[args.database]["recovery_s"], sides[args.database]["missing"]
        print(f"{name}: serves again after {statistics.median(times):.1f} s, at worst "
              f"{max(times):.1f} s; at most {max(missing)} writes are lost")  # fmt: skip


if __name__ == "__main__":
    main()
