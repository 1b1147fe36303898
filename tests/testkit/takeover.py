"""Programs with beats on three hosts, for tests and benchmarks of the failover time."""

import shlex
import time

from hostkit.beats import Beats
from hostkit.cluster import status_of
from hostkit.namespace import WITHOUT_SYSTEMD
from hostkit.waiting import until
from testkit.releases import environment

ADDRESS = "10.77.0.100"
TIMEOUTS_S = {"fast": 2.5, "default": 10.0}


def settled_hosts(lab, setting, release=None):
    """Hosts with this `cluster.failover`, which may have `ADDRESS`. `release`: the packages of an
    earlier one."""
    settings = {"cluster": {"failover": setting}, "worker": {"addresses": [f"{ADDRESS}/24"]}}
    variables = map("=".join, environment(release).items()) if release else ()
    cluster = lab.namespaces(settings=settings, prefix=(*WITHOUT_SYSTEMD, *variables))
    settle(cluster, setting)
    return cluster


def timeouts_s(cluster):
    """The failover time that each host reports."""
    return [x.failover.timeout_s if x and x.failover else None for x in map(status_of, cluster)]


def settle(cluster, setting):
    """Wait until all hosts are healthy, with the failover time of their setting."""

    def is_in_force():
        time.sleep(0.2)  # each poll costs the daemons CPU time
        return set(timeouts_s(cluster)) == {TIMEOUTS_S[setting]}

    cluster.await_healthy()
    until(is_in_force, f"the hosts have not the {setting} failover time")


def run_beats(cluster, name, options=""):
    beats = Beats(cluster.up.path(f"{cluster.up.shared}/{name}"))
    command = shlex.join(beats.command)
    cluster.run(f"muster run --name {name} --stop-after 0.1s {options} -- {command}")
    until(beats.runs, f"{name} does not run")
    return beats


def holder(cluster, name):
    """The host on which a program runs."""

    def running():
        rows = [row for row in cluster.up.call("programs.list").programs if row.name == name]
        return [each.node for row in rows for each in row.copies if each.state == "running"]

    return cluster.named(until(running, f"{name} runs nowhere")[0])


def move(cluster, name, to):
    if holder(cluster, name) is not to:
        cluster.run(f"muster move {name} --to {to.name}")
