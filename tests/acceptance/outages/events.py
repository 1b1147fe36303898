"""The events of `outages`. Each prepares the cluster, calls `begin`, lets its fault last for a
time, and takes it back. Faults of fewer than three hosts always hit the host of the stack."""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from functools import partial
from typing import Final, Literal, NamedTuple

from acceptance.outages.cluster import Cluster, Role
from acceptance.outages.hosts import Host
from acceptance.outages.judge import Aim
from systemd.cluster import each
from systemd.journey import expect

BRIEF_S: Final = 15.0
"""Longer than the default failover time."""
EVICTION_S: Final = 40.0
"""Longer than a leader waits before it evicts programs."""
ELECTION_S: Final = 5.0
KEEPER_RULE: Final = "INPUT ! -i lo -p udp --dport 7416 -j DROP"


class Fault(NamedTuple):
    """`sustain` is called every second."""

    begin: Callable[[Host], object]
    end: Callable[[Host], object]
    sustain: Callable[[Host], object] = lambda _: None

    def last(self, hosts: Sequence[Host], seconds: float) -> None:
        deadline = time.monotonic() + seconds
        while time.monotonic() < deadline:
            for host in hosts:
                self.sustain(host)
            time.sleep(1.0)  # the fault lasts for a given time

    def hit(self, hosts: Sequence[Host], seconds: float) -> None:
        each(hosts, self.begin)
        self.last(hosts, seconds)
        each(hosts, self.end)


def _unblock(host: Host) -> None:
    rule = host.run("iptables --list INPUT --verbose --exact --numeric | grep dpt:7416")
    expect(int(rule.split()[0]) > 0, f"the firewall of {host.name} has dropped no packet")
    host.run(f"iptables --delete {KEEPER_RULE}")


DEAD: Final = Fault(Host.kill_daemon, Host.start_daemon)
STALLED: Final = Fault(lambda x: x.state.stall(), lambda x: x.state.release())
FULL: Final = Fault(lambda x: x.state.fill(), lambda x: x.state.free(), lambda x: x.state.fill())
UNPLUGGED: Final = Fault(Host.isolate, Host.reconnect)
BLOCKED: Final = Fault(lambda x: x.run(f"iptables --insert {KEEPER_RULE}"), _unblock)


def on_all(fault: Fault, cluster: Cluster, seconds: float) -> None:
    cluster.arrange()
    cluster.begin()
    fault.hit(cluster.hosts, seconds)


def on_one(fault: Fault, cluster: Cluster, seconds: float) -> None:
    cluster.arrange()
    cluster.begin()
    fault.hit([cluster.stack], seconds)


def bad_setting(cluster: Cluster, seconds: float) -> None:
    def push(host: Host) -> None:
        host.configure("failover", '"soon"')
        host.run("systemctl restart musterd", code=1)

    def correct(host: Host) -> None:
        host.configure("failover", f'"{cluster.setting}"')
        host.start_daemon()

    on_all(Fault(push, correct), cluster, seconds)


def disks(
    fault: Fault, which: Literal["all", "leader", "followers"], cluster: Cluster, seconds: float
) -> None:
    """A client writes, and a crash of the leader's daemon forces an election. A leader with a sound
    disk crashes only near the end, so that it has the time to evict programs by mistake."""
    cluster.arrange(Role.SPARE if which == "followers" else Role.STACK)
    hosts = cluster.hosts if which == "all" else [cluster.stack, cluster.ingress]
    leader = cluster.spare if which == "followers" else cluster.stack
    before_s = seconds - ELECTION_S if which == "followers" else ELECTION_S
    cluster.begin()
    each(hosts, fault.begin)
    cluster.spare.run("muster kv put probe begun --timeout 1", code=None)
    fault.last(hosts, before_s)
    leader.crash_daemon()
    fault.last(hosts, seconds - before_s)
    each(hosts, fault.end)


def full_and_dead(cluster: Cluster, seconds: float) -> None:
    """The other hosts can still commit an eviction, but perhaps not the next start."""
    cluster.arrange()
    others = [cluster.ingress, cluster.spare]
    cluster.begin()
    each(others, FULL.begin)
    DEAD.begin(cluster.stack)
    FULL.last(others, seconds)
    each(others, FULL.end)
    DEAD.end(cluster.stack)


def maintenance(
    fault: Fault, which: Literal["leader", "follower"], cluster: Cluster, seconds: float
) -> None:
    """One host is drained and off when the fault hits another."""
    cluster.arrange(Role.STACK if which == "leader" else Role.INGRESS)
    cluster.stack.run(f"muster drain {cluster.spare.name}")
    cluster.spare.power_off(within_s=60.0)
    cluster.begin()
    fault.begin(cluster.stack)
    cluster.ingress.run("! muster kv put probe begun --timeout 1")
    fault.last([cluster.stack], seconds)
    fault.end(cluster.stack)
    cluster.spare.start()
    cluster.await_recovery()
    cluster.stack.run(f"muster undrain {cluster.spare.name}")


def paused(cluster: Cluster, seconds: float) -> None:
    cluster.arrange()
    cluster.begin()
    cluster.spare.run("muster failover pause --for 30m")
    UNPLUGGED.hit(cluster.hosts, seconds)
    cluster.await_recovery()
    cluster.spare.run("muster failover resume")


def power_cut(which: Literal["one", "all"], cluster: Cluster, seconds: float) -> None:
    """After a time without daemons. The host of the stack returns only after the failover, because
    nothing would be lost otherwise."""
    cluster.arrange()
    others = [cluster.ingress, cluster.spare]
    cluster.begin()
    each(cluster.hosts, DEAD.begin)
    DEAD.last(cluster.hosts, seconds)
    cluster.await_answer()
    each(cluster.hosts if which == "all" else [cluster.stack], Host.cut_power)
    each(others, Host.start if which == "all" else DEAD.end)
    cluster.await_answer()
    cluster.stack.start()


def broken_host(fault: Fault, cluster: Cluster, _seconds: float) -> None:
    """It leads, and runs all programs. The fault lasts until stack and ingress have left it."""
    cluster.arrange(Role.STACK, is_together=True)
    host = cluster.stack
    cluster.begin()
    fault.begin(host)
    cluster.spare.run("muster kv put probe begun --timeout 1", code=None)
    cluster.until(lambda: not host.proxies(), "the ingress has not moved")
    cluster.until(lambda: cluster.await_answer() is not host, "the stack has not moved")
    fault.end(host)


def stalled_ingress(cluster: Cluster, seconds: float) -> None:
    """Both disks of its host stall, so it could send no final snapshot."""
    cluster.arrange()
    cluster.begin()
    cluster.ingress.disk.stall()
    STALLED.hit([cluster.ingress], seconds)
    cluster.ingress.disk.release()


class Event(NamedTuple):
    """`full_s`, `short_s`: how long the fault lasts in each form; 0 if its effect ends it."""

    happen: Callable[[Cluster, float], None]
    full_s: float
    short_s: float = BRIEF_S
    aim: Aim = Aim.UNNOTICED
    settings: tuple[str, ...] = ("default", "fast")


EVENTS: Final = {
    "daemons-killed": Event(partial(on_all, DEAD), 300),
    "daemons-bad-setting": Event(bad_setting, 300),
    "stalled-all": Event(partial(disks, STALLED, "all"), 120),
    "stalled-with-leader": Event(partial(disks, STALLED, "leader"), 120),
    "stalled-followers": Event(partial(disks, STALLED, "followers"), 120, EVICTION_S),
    "stalled-ingress": Event(stalled_ingress, 120, EVICTION_S),
    "full-all": Event(partial(disks, FULL, "all"), 120),
    "full-with-leader": Event(partial(disks, FULL, "leader"), 120, EVICTION_S),
    "full-followers": Event(partial(disks, FULL, "followers"), 120),
    "full-and-dead": Event(full_and_dead, 120, EVICTION_S + ELECTION_S),
    "off-dead-leader": Event(partial(maintenance, DEAD, "leader"), 120),
    "off-dead-follower": Event(partial(maintenance, DEAD, "follower"), 120),
    "off-stalled-leader": Event(partial(maintenance, STALLED, "leader"), 120),
    "off-stalled-follower": Event(partial(maintenance, STALLED, "follower"), 120, EVICTION_S),
    "network-paused": Event(paused, 300, aim=Aim.RUNS_ON),
    "network-90s": Event(partial(on_all, UNPLUGGED), 60, aim=Aim.RUNS_ON, settings=("90s",)),
    "power-one": Event(partial(power_cut, "one"), 600, aim=Aim.ANNOUNCED),
    "power-all": Event(partial(power_cut, "all"), 600, aim=Aim.ANNOUNCED),
    "broken-daemon": Event(partial(broken_host, DEAD), 0, 0, Aim.MOVES),
    "broken-disk": Event(partial(broken_host, STALLED), 0, 0, Aim.MOVES),
    "firewall-all": Event(partial(on_all, BLOCKED), 60),
    "firewall-one": Event(partial(on_one, BLOCKED), 60),
}
