"""Three hosts with fast failover: each kind of program ends before it starts elsewhere.

Each program ignores SIGTERM. Either its host loses the network, and the worker ends the program, or
the worker hangs, and the kernel and systemd have to.
"""

import time

import pytest

from hostkit import faults, images
from hostkit.host import Service
from hostkit.images import BASE, REGISTRY
from hostkit.waiting import until
from muster_protocol.programs.failover import HEARTBEAT_INTERVAL_S
from systemd.succession import COMMAND, CONTAINER, await_successor, holder_of, new_beats

FAST_S = 2.5
AS_ROOT_S = 4.0

ESCAPE = f"(echo 0 >/sys/fs/cgroup/init.scope/cgroup.procs; {COMMAND}) & wait"
KINDS = {
    "container": (f"{CONTAINER} --network host -- {COMMAND}", FAST_S),
    "volume": (f"--data /srv/shop --data-every 1s -- {COMMAND}", FAST_S),
    "escapes-its-group": (f"--user root -- sh -c '{ESCAPE}'", AS_ROOT_S),
    "unit": ("--unit shop.service", AS_ROOT_S),
}
"""The options of each, and the failover time of its host."""

BUSY = "for n in 1 2 3 4; do while :; do :; done & done; wait"

NO_DAEMON_S = 15.0
"""Longer than the ordinary timeout."""

SHUTDOWN_S = 25.0
"""A lease that was extended for a restart of the daemon would last longer."""


@pytest.fixture(scope="module")
def cluster(shared_lab):
    cluster = shared_lab.booted()
    for host in cluster:
        host.write("/etc/systemd/system/shop.service", f"[Service]\nExecStart={COMMAND}\n")
        host.configure("worker", users=["daemon", "root"], units=["shop.service"])
    cluster.form(f"--worker --allow-image '{REGISTRY}/*' --allow-data /srv")
    for host in cluster:
        host.configure("cluster", failover="fast")
    cluster.run_everywhere("systemctl reload musterd")
    images.load(cluster, BASE)
    return cluster


def settled_holder(cluster, beats, timeout_s):
    """The host of the program, once all hosts have their short leases."""

    def found():
        holder = holder_of(cluster, beats)
        for host in (*cluster.without(holder), holder):
            failover = host.json("muster status").get("failover") or {}
            if failover.get("timeout_s") != (timeout_s if host is holder else FAST_S):
                return None
        return holder

    return until(found, "the hosts do not have their failover times")


def unplug(host):
    """Each fault returns the time since which the worker is silent."""
    host.isolate()
    return time.monotonic()


def hang(host):
    """The next worker would report the end of this one, so it must not reach the leader."""
    faults.hung(Service.WORKER).begin(host)
    silent_since = time.monotonic()
    host.isolate()
    return silent_since


def hang_beside_busy_loops(host):
    host.run(f"systemd-run --unit=busy --collect sh -c '{BUSY}'")
    return hang(host)


def test_the_units_have_their_weights(cluster):
    for unit in ("musterd", "muster-worker", "muster-units"):
        for name in ("CPUWeight", "IOWeight"):
            assert 100 < int(cluster[0].shown(unit, name)) <= 10_000


SHORT = {
    *((kind, hang) for kind in KINDS if kind != "unit"),
    ("unit", hang_beside_busy_loops),
    ("container", unplug),
    ("unit", unplug),
}
CASES = [
    pytest.param(kind, fault, marks=() if (kind, fault) in SHORT else pytest.mark.soak)
    for kind in KINDS
    for fault in (unplug, hang, hang_beside_busy_loops)
]


@pytest.mark.parametrize(("kind", "fault"), CASES)
def test_a_program_ends_within_the_failover_time(shared_lab, cluster, kind, fault):
    """A slow start elsewhere would hide a late end, so the end is also compared with the timeout.
    The last heartbeat has left up to one interval before the silence."""
    options, timeout_s = KINDS[kind]
    beats = new_beats(shared_lab)
    cluster.run(f"muster run --name shop --stop-after 1s {options}")
    holder, old = settled_holder(cluster, beats, timeout_s), beats.runs()[-1]
    silent_since = fault(holder)
    ended_s = await_successor(cluster.without(holder), beats, old).last - silent_since
    shared_lab.report(f"it ended after {ended_s:.2f} s, of {timeout_s:g} s")
    assert ended_s < timeout_s - HEARTBEAT_INTERVAL_S

    holder.run("systemctl stop busy", code=None)
    holder.reconnect()
    holder.start(Service.WORKER)
    cluster.without(holder).run("muster rm shop")


def test_a_program_outlives_its_daemon_but_a_shutdown_extends_no_lease(shared_lab, cluster):
    beats = new_beats(shared_lab)
    cluster.run(f"muster run --name shop --stop-after 1s -- {COMMAND}")
    holder, old = settled_holder(cluster, beats, FAST_S), beats.runs()[-1]
    with faults.stopped(Service.DAEMON)(holder):
        time.sleep(NO_DAEMON_S)  # the length of the fault
    assert settled_holder(cluster, beats, FAST_S) is holder
    assert beats.runs()[-1].epoch == old.epoch

    began = time.monotonic()
    with faults.SHUTDOWN(holder):
        await_successor(cluster.without(holder), beats, old)
    assert beats.runs()[-1].first - began < SHUTDOWN_S
    cluster.without(holder).run("muster rm shop")
