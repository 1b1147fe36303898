"""A rolling upgrade from each earlier release's package, while visitors write all the time."""

import socket
import time

import pytest

from hostkit import faults, packages
from hostkit.cluster import each
from hostkit.host import Service
from hostkit.ledger import Period, overlapping
from hostkit.visitor import Visitor
from hostkit.waiting import until
from muster.base.config.schema import NODE_PORT
from systemd import earlier, workload
from systemd.admin import await_healthy, await_keepers, is_active
from systemd.earlier import WITH_PACKAGE, WITH_VOLUMES_AND_QUEUES

SHORT = (WITH_PACKAGE[0], *WITH_PACKAGE[-2:])
RELEASES = [pytest.param(x, marks=() if x in SHORT else pytest.mark.soak) for x in WITH_PACKAGE]

MOVE_S = 30.0
"""No move of the service, and no restart of its worker, keeps it away for so long."""

NO_DAEMONS_S = 35.0
"""Longer than any lease that needs a leader."""

UNATTENDED = """set -e
mkdir /srv/apt && cd /srv/apt && mv {package} muster.deb
{{
    dpkg-deb --field muster.deb
    echo "Filename: ./muster.deb"
    echo "Size: $(stat -c %s muster.deb)"
    echo "SHA256: $(sha256sum muster.deb | cut -c -64)"
}} >Packages
echo "deb [trusted=yes] copy:/srv/apt ./" >/etc/apt/sources.list
echo 'Unattended-Upgrade::Origins-Pattern {{ "origin=*"; }};' >/etc/apt/apt.conf.d/51muster
apt-get update
unattended-upgrade --verbose
"""
"""It skips a package if it expects a question about a conffile."""


@pytest.mark.parametrize("release", RELEASES)
def test_a_rolling_upgrade_loses_no_request(lab, release):
    package, kinds = packages.current(), earlier.kinds_of(release)
    first, second, third = cluster = earlier.cluster_of(lab, release)
    with workload.visited(kinds, cluster) as ledger:
        began = time.time()
        for host in (first, second):
            with earlier.changing_package(host):
                host.install(package)
        with earlier.changing_package(third):
            third.run(UNATTENDED.format(package=third.take(package)))
        earlier.await_newest_version(first)
        assert ledger.failed() == []
        await_outdated_workers(first, cluster)

        # The old workers move the programs, although the upgrade has replaced their files.
        for name in earlier.programs_of(release):
            place = first.run(f"muster where {name}")
            target = next(host for host in cluster if host.name not in place)
            target.run(f"muster move {name} --to {target}")

        earlier.restart_worker(first)  # without a drain
        for host in (second, third):
            with faults.DRAIN(host):
                earlier.restart_worker(host)
        await_outdated_workers(first, [])
        assert_daemons_take_turns(cluster)
        ledger.next_answer("service")

    assert all(is_active(host, "gateway") for host in cluster)
    for kind in kinds:
        lab.report(f"{kind}: {ledger.of(kind).summary()}")
        if kind != "service":
            assert ledger.of(kind).failed() == []
            assert workload.kept(kind, first) == [x.token for x in ledger.of(kind)]
    service = ledger.of("service")
    assert [x for x in service if "status" in x.error] == []
    assert service.gap_s(began, service[-1].ended) < MOVE_S
    if release in WITH_VOLUMES_AND_QUEUES:
        assert service.lost(workload.kept("service", first)) == []

    each(cluster, await_keepers)
    if lab.is_soak or release == "0.5.0":  # the last release without keepers
        assert_service_outlives_all_daemons(cluster)


def await_outdated_workers(asked, hosts):
    wanted = {(host.name, "outdated:worker") for host in hosts}

    def reported():
        problems = asked.json("muster status")["problems"]
        return {(row["node"], row["key"]) for row in problems if "outdated" in row["key"]}

    until(lambda: reported() == wanted, f"the status does not have just {wanted}")


def assert_daemons_take_turns(cluster):
    """Configure the package on all hosts at once. A daemon does not vote from the beginning of its
    stop until its port is open again."""

    def reconfigure(host):
        def connect(_):
            socket.create_connection((host.address, NODE_PORT)).close()

        with Visitor(connect, interval_s=0.05) as probes:
            host.run("dpkg-reconfigure muster")
        assert probes.failed(), f"the daemon of {host} was not restarted"
        stopped = int(host.shown("musterd", "ActiveExitTimestampMonotonic")) / 1e6
        return Period("musterd", booted + stopped, probes.failed()[-1].began)

    booted = time.time() - time.monotonic()  # all hosts have these two clocks
    assert list(overlapping(each(cluster, reconfigure))) == []


def assert_service_outlives_all_daemons(cluster):
    with workload.visited(["service"], cluster) as ledger:
        with faults.stopped(Service.DAEMON)(*cluster):
            time.sleep(NO_DAEMONS_S)  # the length of the fault
        each(cluster, lambda host: await_healthy(host, voters=3))
        ledger.next_answer()
    assert ledger.failed() == []
