"""The kernel kills a command at its memory limit, muster restarts it, and its neighbour lives.

Containers are not tried. User-mode Linux has no time namespaces, so muster refuses to run them.
"""

import time

import pytest

from hostkit.waiting import until
from muster.health.monitor.component import READ_INTERVAL_S

pytestmark = pytest.mark.needs("user-mode-linux")

LIMIT_MIB = 40
NEIGHBOUR = "/sys/fs/cgroup/*/muster-worker.service/copy-neighbour-*"
ALLOCATE = "dd if=/dev/zero of=/dev/null count=1 status=none bs={}M".format

PROGRAM = f"""
{ALLOCATE(LIMIT_MIB // 2)} && echo half of the limit fits
read -r order </run/$MUSTER_PROGRAM
{ALLOCATE(LIMIT_MIB * 2)}
exec sleep 1000
"""
"""It exceeds its limit when a line comes through its pipe. Only a child allocates, so the program
restarts only if the kernel kills all its processes."""


def test_only_what_exceeds_its_limit_is_killed(cluster, guest):
    def starts(name):
        return cluster.run(f"muster logs {name}").count("half of the limit fits")

    def neighbour():
        return guest.run(f"grep . {NEIGHBOUR}/cgroup.procs {NEIGHBOUR}/memory.oom.group")

    for name in ("neighbour", "hog"):
        guest.run(f"mkfifo /run/{name}")
        options = f"--name {name} --on {guest.name} --memory {LIMIT_MIB}M"
        cluster.run(f"muster run {options} -- sh -c '{PROGRAM}'")
        until(lambda name=name: starts(name), f"{name} does not start")
    before = neighbour()

    guest.run("echo >/run/hog")
    until(lambda: starts("hog") > 1, "it does not restart")
    guest.run("dmesg | grep 'CONSTRAINT_MEMCG.*oom_memcg=[^,]*/copy-hog-'")
    assert f"more than its {LIMIT_MIB} MiB" in cluster.run("muster logs hog")
    assert neighbour() == before

    cluster.run(f"muster exec neighbour -- {ALLOCATE(LIMIT_MIB * 2)}", code=137)
    assert neighbour() == before

    time.sleep(2 * READ_INTERVAL_S)  # a false alarm about the host would have come by then
    status = cluster.run("muster status", code=None)
    assert "leader" in status
    assert "ran out of memory" not in status
