"""The end of a lease ends everything, whatever hangs beside it: no instance runs beside another.

The service is a container: its processes belong to the container's daemon, and only `ExecStopPost=`
in its unit removes it. A script stands in for docker.
"""

import pytest

from hostkit import faults
from hostkit.disks import Disk
from hostkit.host import Service
from hostkit.systems import MINIMAL
from hostkit.waiting import until
from systemd.admin import await_keepers, is_active, processes_with
from systemd.succession import COMMAND, await_successor, holder_of, new_beats

DOCKER = f"""\
#!/bin/sh
case "$1" in
run)
    systemd-run --quiet --unit=box --collect --setenv=MUSTER_EPOCH {COMMAND}
    trap "" TERM
    while systemctl --quiet is-active box; do sleep 0.1; done
    ;;
rm)
    sleep 0.5  # docker takes its time
    systemctl kill --signal=KILL box
    ;;
esac
"""

SHOP = """\
[Service]
ExecStartPre=-/usr/local/bin/docker rm --force shop
ExecStart=/usr/local/bin/docker run --rm --name shop registry.example.org/shop:7
ExecStopPost=-/usr/local/bin/docker rm --force shop
"""
"""As docs/programs/containers.md has it."""

WRITE = "while :; do date | tee -a /srv/disk/file; sleep 0.1; done"
WAITS_FOR_A_DISK = "grep -qs percpu_rwsem /proc/[0-9]*/task/*/wchan"

RESTARTS = 6
"""One more than systemd allows by default."""


@pytest.fixture(scope="module")
def cluster(shared_lab):
    cluster = shared_lab.booted(system=MINIMAL)
    for host in cluster:
        host.write("/usr/local/bin/docker", DOCKER, 0o755)
        host.write("/etc/systemd/system/shop.service", SHOP)
        host.configure("worker", units=["shop.service"])
    cluster.form("--worker")
    return cluster


@pytest.fixture(scope="module")
def beats(shared_lab, cluster):
    beats = new_beats(shared_lab)
    cluster.run("muster run --unit shop.service --stop-after 1s")
    return beats


def test_a_host_without_the_cluster_ends_only_what_needs_the_cluster(cluster, beats):
    cluster.run("muster run --name alone --everywhere --when-alone keep -- sleep 7777")
    holder = holder_of(cluster, beats)
    worker, (alone,) = holder.shown("muster-worker", "MainPID"), processes_with(holder, "7777")
    old = beats.runs()[-1]
    with faults.PARTITION(holder):
        await_successor(cluster.without(holder), beats, old)
        assert holder.shown("muster-worker", "MainPID") == worker
        assert processes_with(holder, "7777") == {alone}
    await_keepers(holder)
    cluster.await_healthy()


@pytest.mark.parametrize(
    "place", ["/srv/disk", "/var/lib/muster-worker/output"], ids=["program", "worker"]
)
def test_the_service_ends_if_the_worker_dies_while_a_disk_hangs(shared_lab, cluster, beats, place):
    """Not even SIGKILL ends a process that waits for this disk."""
    host = cluster.without(holder_of(cluster, beats))[0]
    disk = Disk(shared_lab.shared / "disk", 2**24, image=shared_lab.work / "hanging.disk")
    shared_lab.callback(disk.close)
    host.stop(Service.WORKER)
    host.run(f"mkdir -p /srv/disk {place} && mount --bind {host.shared}/disk {place}")
    host.run(f"chmod 777 /srv/disk {place}")
    host.start(Service.WORKER)
    host.run(f"muster run --name writes --on {host} -- sh -c '{WRITE}'")
    host.run(f"muster move shop --to {host}")
    assert holder_of(cluster, beats) is host

    old = beats.runs()[-1]
    disk.stall()
    until(lambda: host.succeeds(WAITS_FOR_A_DISK), "nobody waits for the disk")
    host.crash(Service.WORKER)
    await_successor(cluster.without(host), beats, old)
    disk.release()

    host.run(f"muster rm writes && systemctl stop muster-worker && umount {place}")
    disk.close()
    host.start(Service.WORKER)


def test_an_empty_condition_of_systemctl_edit_starts_no_second_instance(cluster, beats):
    other = cluster.without(holder_of(cluster, beats))[0]
    override = "/etc/systemd/system/shop.service.d/override.conf"
    other.write(override, "[Unit]\nConditionFileNotEmpty=\n")
    other.run("systemctl daemon-reload && systemctl start shop")
    assert other.shown("shop", "ConditionResult") == "no"
    assert other.shown("shop", "ActiveState") == "inactive"


@pytest.mark.parametrize("service", [Service.DAEMON, Service.WORKER])
def test_systemd_does_not_give_up_after_many_restarts(cluster, service):
    for _ in range(RESTARTS):
        cluster.run(f"systemctl restart {service}")
    assert is_active(cluster.up, service)
