"""One host of three boots Debian's own kernel. Commands are slow there, so they go to a peer."""

import pytest

from hostkit.systems import MINIMAL


@pytest.fixture(scope="module")
def cluster(shared_lab):
    hosts = shared_lab.booted(system=MINIMAL.having("busybox-static", "btrfs-progs"))
    hosts.form("--worker --allow-data /srv")
    hosts[-1] = shared_lab.guest(hosts[-1])
    return hosts


@pytest.fixture(scope="module")
def guest(cluster):
    return cluster[-1]
