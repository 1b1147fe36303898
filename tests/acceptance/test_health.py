"""Hurt the hosts of real daemons, and check that each fault is reported in time, for its host.

All faults of a test happen at the same time, and the last host says what it knows of them.
"""

import contextlib
import os
import resource
import shutil
import time

import psutil
import pytest

from acceptance.fast_clock import fast_clock
from hostkit import control_groups, faults
from hostkit.host import Service
from hostkit.waiting import until

pytestmark = pytest.mark.needs("libfaketime", "stress-ng")

MINUTE = 60.0
FILES_MAX = 512

CONTAIN = """
echo $$ >"/sys/fs/cgroup/$0/cgroup.procs"
exec unshare --cgroup --mount sh -ec '
    umount /sys/fs/cgroup
    mount -t cgroup2 none /sys/fs/cgroup
    exec "$@"' sh "$@"
"""
"""A daemon then sees only the control group of its host, as in a container. So each host has its
own waits for the processors."""


def five_hosts(lab, prefix=()):
    cluster = lab.namespaces(
        5, services=[Service.DAEMON], disk_bytes=160 * 2**20, is_in_memory=True, has_clocks=True,
        boots=False,
    )  # fmt: skip
    for host in cluster:
        group = host.control_group.relative_to(control_groups.hierarchies()[0])
        host.prefix = (*prefix, "sh", "-ec", CONTAIN, str(group))
        host.boot()
    cluster.await_healthy()
    return cluster


def problems(cluster):
    """The text of each present problem in `muster alerts`, by its kind and its host."""
    rows = [row for row in cluster[-1].call("alerts").alarms if row.state == "lasts"]
    return {(row.key.partition(":")[0], row.node): row.text for row in rows}


@pytest.mark.parametrize("speed", ["fast", pytest.param("real", marks=pytest.mark.soak)])
def test_a_wrong_clock_lost_packets_and_busy_processors_are_reported(lab, speed):
    cluster = five_hosts(lab, fast_clock(lab.work) if speed == "fast" else ())
    n3, n4 = cluster[2:4]
    expected = {("clock", "n3"), ("network.lost", "n4"), ("cpu", "n4")}
    assert not expected & problems(cluster).keys(), "something else has caused it"
    found = {}

    def are_all_found():
        found.update(problems(cluster))
        return expected <= found.keys()

    n4.run(f"nice -n 19 stress-ng --quiet --cpu {2 * os.cpu_count()} >/dev/null 2>&1 &")
    with faults.stepped_clock(60)(n3), faults.packet_loss(20)(n4):
        until(are_all_found, f"not all of {expected}", {"fast": 5, "real": 25}[speed] * MINUTE)
    for problem in sorted(expected):
        lab.report(found[problem])


# Each leak is a function that uses up this fraction of what was free at its beginning.


def disk_leak(host):
    free = shutil.disk_usage(host.disk.path).free
    return lambda fraction: host.disk.fill(leave_bytes=int((1 - fraction) * free))


def descriptor_leak(host, stack):
    """A client opens connections, and never closes them."""
    _, most = resource.prlimit(host.node.pid, resource.RLIMIT_NOFILE)
    resource.prlimit(host.node.pid, resource.RLIMIT_NOFILE, (FILES_MAX, most))
    free = FILES_MAX - psutil.Process(host.node.pid).num_fds()
    clients = []

    def leak(fraction):
        while len(clients) < fraction * free:
            clients.append(stack.enter_context(host.client()))
            clients[-1].call("status")

    return leak


def memory_leak():
    """This process takes it, and at most 8 GiB. All hosts share the machine's memory."""
    free = psutil.virtual_memory().available
    taken = []

    def leak(fraction):
        taken.append(b"x" * (min(int(fraction * free), 8 * 2**30) - sum(map(len, taken))))

    return leak


@pytest.mark.soak
def test_leaks_are_reported_before_they_have_used_up_everything(lab):
    cluster = five_hosts(lab)
    time.sleep(21 * MINUTE)  # a forecast compares the last 20 minutes with as many before
    with contextlib.ExitStack() as stack:
        leaks = {
            ("disk", "n1"): (disk_leak(cluster[0]), 40 * MINUTE),
            ("daemon.files", "n2"): (descriptor_leak(cluster[1], stack), 40 * MINUTE),
            ("memory", "n5"): (memory_leak(), 60 * MINUTE),
        }
        assert not leaks.keys() & problems(cluster).keys(), "something else has caused it"
        began = time.monotonic()
        while leaks:
            time.sleep(1.0)  # the leaks are steady
            since_s = time.monotonic() - began
            for problem, text in problems(cluster).items():
                if leaks.pop(problem, None):
                    lab.report(f"after {since_s / MINUTE:.0f} minutes: {text}")
            for problem, (leak, lasts_s) in leaks.items():
                assert since_s < lasts_s, f"{problem} was not reported"
                leak(since_s / lasts_s)
