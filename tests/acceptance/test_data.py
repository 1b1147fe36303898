"""Move real databases between hosts, hurt their hosts, and count the writes that are missing.

SQLite, PostgreSQL and Redis run on volumes, and clients write to them all the time. After each
fault, each database has to be valid, and must not have run twice. A failover may lose only writes
of the time that muster has announced as lost, and the old host must have kept them aside. All other
faults may lose nothing.
"""

import time

import pytest

from databases.engines import DATABASES
from databases.site import Site
from hostkit import faults
from hostkit.cluster import each
from hostkit.host import Host, Service

pytestmark = pytest.mark.needs("postgresql", "redis-server")


def planned_move(site):
    began = time.time()
    targets = {x: site.random.choice(site.cluster.without(x.host)) for x in site.databases}
    each(site.databases, lambda database: site.move(database, targets[database]))
    site.judge(began)


def failover(site, fault):
    began = time.time()
    host = site.gather()
    with fault(host):
        site.await_service(site.cluster.without(host), time.time())
    site.judge(began, may_lose=True)


def power_cut(site):
    failover(site, faults.POWER_CUT)


def partition(site):
    failover(site, faults.PARTITION)


def killed_worker(site):
    began = time.time()
    with faults.dead(Service.WORKER)(site.gather()):
        time.sleep(15 * site.random.random() ** 3)  # sometimes, its lease ends meanwhile
    site.judge(began)


def power_cut_of_all(site):
    began = time.time()
    each(site.cluster, Host.cut_power)
    for host in site.random.sample(site.cluster, len(site.cluster)):
        host.boot()
        time.sleep(site.random.uniform(0, 6))  # hosts need different times to boot
    site.judge(began)


@pytest.mark.parametrize(
    "scenarios",
    [
        pytest.param([planned_move, power_cut, killed_worker, power_cut_of_all], id="once"),
        pytest.param(
            [planned_move, power_cut, killed_worker] * 30 + [partition, power_cut_of_all] * 10,
            id="often",
            marks=pytest.mark.soak,
        ),
    ],
)
def test_databases_lose_only_what_a_failover_has_announced(lab, scenarios):
    site = Site(lab, DATABASES, mib=lab.size(2, 20))
    for scenario in lab.random.sample(scenarios, len(scenarios)):
        began = time.time()
        scenario(site)
        outage_s = max(database.ledger.gap_s(began) for database in site.databases)
        lab.report(f"{scenario.__name__}: the longest outage took {outage_s:.1f} s")


@pytest.mark.soak
def test_a_reboot_within_the_failover_time_loses_nothing(lab):
    site = Site(lab, DATABASES, mib=20, failover="90s")
    for _ in range(10):
        began = time.time()
        with faults.POWER_CUT(site.gather()):
            time.sleep(lab.random.uniform(0, 70))  # the boot takes some seconds more
        site.judge(began)
