"""The kit's faults are real on each back end. Otherwise, no other test would prove anything."""

import os
import socket

import pytest

from hostkit import faults
from hostkit.host import Service
from hostkit.lab import GIB
from hostkit.systems import MINIMAL
from hostkit.waiting import until

PORT = 7411


@pytest.fixture(params=["namespaces", "booted"])
def cluster(request, lab):
    if request.param == "namespaces":
        return lab.namespaces(disk_bytes=GIB, has_state_disk=True)
    made = lab.booted(has_state_disk=True)
    made.form("--worker")
    return made


def is_reachable(host):
    with socket.socket() as probe:
        probe.settimeout(1.0)
        return probe.connect_ex((host.address, PORT)) == 0


def test_each_fault_hits_and_ends(cluster):
    host = cluster.leader()
    for fault in (faults.PARTITION, faults.dropped(f"tcp dport {PORT}"), faults.SHUTDOWN):
        with fault(host):
            assert not is_reachable(host)
        until(lambda: is_reachable(host), f"{fault} does not end")
    with faults.dead(Service.DAEMON)(host):
        assert not host.succeeds("muster status --timeout 1")
    with faults.FULL_DISK(host):
        assert not host.succeeds("head -c 9M /dev/zero >/srv/full")
    with faults.STALLED_STATE_DISK(host):
        host.run("rm /srv/full")
    host.write("/srv/synced", "yes")
    host.run("echo yes >/srv/unsynced && ip addr add 10.77.0.80/24 dev eth0")
    assert host.has_address("10.77.0.80")
    with faults.POWER_CUT(host):
        assert cluster.leader() is not host
    assert host.read("/srv/synced") == "yes"
    assert not host.succeeds("grep yes /srv/unsynced")
    assert not host.has_address("10.77.0.80")
    cluster.await_healthy()
    host.configure("cluster", failover="fast")
    host.configure("cluster", failover="90s")
    assert '"fast"' not in host.read(host.config)
    host.run("muster run --name sleeper -- sleep 1d")
    assert "started" in host.log()


def test_a_host_that_loses_its_disks_is_new(lab):
    (host,) = lab.booted(1)
    host.write("/etc/note", "old")
    host.lose_disks()
    host.boot()
    assert not host.has("/etc/note")
    assert host.succeeds("muster --version")


@pytest.mark.needs("user-mode-linux")
def test_a_guest_has_its_own_kernel_and_loses_its_page_cache(lab):
    guest = lab.guest(*lab.booted(1, system=MINIMAL.having("busybox-static")))
    assert guest.run("uname --kernel-release").strip() != os.uname().release
    guest.write("/srv/synced", "yes")
    guest.run("echo yes >/srv/unsynced")
    guest.cut_power()
    guest.boot()
    assert guest.read("/srv/synced") == "yes"
    assert not guest.succeeds("grep yes /srv/unsynced")
    guest.power_off()
