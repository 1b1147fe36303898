"""One host goes to this release and back, while the others keep the cluster version from rising."""

import pytest

from hostkit import faults, packages
from hostkit.waiting import until
from systemd import earlier, workload
from systemd.admin import ADDRESS, is_active
from testkit.releases import RELEASES, since

DOWNGRADE = "apt-get install -y --allow-downgrades -o Dpkg::Options::=--force-confold"


@pytest.mark.parametrize("release", [pytest.param("0.5.0", marks=pytest.mark.soak), RELEASES[-1]])
def test_a_downgrade_loses_no_request(lab, release):
    new, old = packages.current(), packages.released(release)
    cluster, kinds = earlier.cluster_of(lab, release), earlier.kinds_of(release)
    host = cluster[0]
    with workload.visited(kinds, cluster) as ledger:
        for package, has_keeper in ((new, True), (old, release in since("0.6.0"))):
            with faults.DRAIN(host):
                with earlier.changing_package(host):
                    host.run(f"{DOWNGRADE} {host.take(package)}")
                assert is_active(host, "muster-keeper") == has_keeper
                earlier.restart_worker(host)
            # Commands wait for a starting worker only from cluster version 8 on.
            until(lambda: len(host.json("muster ps")["hosts"]) == 3, "the worker does not report")
            host.run(f"muster move service --to {host}")
            ledger.next_answer("service")
            assert host.has_address(ADDRESS)

    for kind in kinds:
        assert ledger.of(kind).lost(workload.kept(kind, host)) == []
    assert {request.service for request in ledger.failed()} <= {"service"}
