"""Random faults, and the death of all daemons. Errors of all functions: Failed."""

from __future__ import annotations

import random
import time
from collections.abc import Callable
from typing import Final

from acceptance.postgres.cluster import ADDRESS, Cluster, signal_all
from acceptance.site.hosts import Host
from systemd.cluster import each
from systemd.journey import expect
from systemd.report import Report

PATRONI: Final = r"/patroni\.yml"
SUPERVISOR: Final = r"muster\.postgres\x00serve"

FAILSAFE_GAP_S: Final = 5.0
"""Loaded cores may delay a commit for so long. A demotion would last until the daemons return."""

Fault = Callable[[Cluster, Host, float], None]


def power_cut(_cluster: Cluster, host: Host, seconds: float) -> None:
    host.cut_power()
    time.sleep(seconds)
    host.start()


def power_cut_of_all(cluster: Cluster, _host: Host, _seconds: float) -> None:
    each(cluster.hosts, Host.cut_power)
    each(cluster.hosts, Host.start)


def reboot_of_all(cluster: Cluster, _host: Host, _seconds: float) -> None:
    each(cluster.hosts, lambda host: host.power_off(within_s=180))
    each(cluster.hosts, Host.start)


def partition(cluster: Cluster, host: Host, seconds: float) -> None:
    """The clients still reach both sides."""
    others = [each.address for each in cluster.hosts if each is not host]
    host.run(f"iptables -I INPUT -s {','.join(others)} -j DROP")
    host.run(f"iptables -I OUTPUT -d {','.join(others)} -j DROP")
    time.sleep(seconds)
    host.run(f"iptables -D INPUT -s {','.join(others)} -j DROP")
    host.run(f"iptables -D OUTPUT -d {','.join(others)} -j DROP")


def frozen_host(_cluster: Cluster, host: Host, seconds: float) -> None:
    with host.frozen():
        time.sleep(seconds)


def frozen(pattern: str) -> Fault:
    def fault(_cluster: Cluster, host: Host, seconds: float) -> None:
        signal_all(host, pattern, "STOP")
        time.sleep(seconds)
        signal_all(host, pattern, "CONT")

    return fault


def drain(cluster: Cluster, host: Host, _seconds: float) -> None:
    cluster.drain(host)
    cluster.await_commit()
    cluster.run(f"muster undrain {host.name}")


FAULTS: Final[dict[str, Fault]] = {
    "power cut": power_cut,
    "partition": partition,
    "power cut of all": power_cut_of_all,
    "frozen Patroni": frozen(PATRONI),
    "drain": drain,
    "frozen PostgreSQL": frozen(r"^postgres: |bin/postgre[s]|^postgres\x00"),
    "frozen supervisor": frozen(SUPERVISOR),
    "frozen musterd": frozen(r"bin/muster[d]"),
    "frozen host": frozen_host,
    "reboot of all": reboot_of_all,
}
ROLES: Final = ("the primary", "the synchronous standby", "the other standby")


def random_faults(report: Report, cluster: Cluster, count: int, seed: int) -> str:
    """All kinds come equally often. Half of the faults outlast Patroni's TTL."""
    chance = random.Random(seed)
    kinds = (list(FAULTS) * count)[:count]
    chance.shuffle(kinds)
    order = cluster.recovered()

    def suffer(kind: str, role: int, seconds: float) -> str:
        began = time.monotonic()
        FAULTS[kind](cluster, order[role], seconds)
        order[:] = cluster.recovered()
        return f"no commit for {cluster.ledger.gap_s(began):.1f} s"

    for kind in kinds:
        role = chance.choice((0, 0, 0, 1, 1, 2))
        seconds = chance.uniform(*chance.choice(((1, 18), (18, 28))))
        what = kind if kind.endswith("of all") else f"{kind}, {ROLES[role]}, {seconds:.0f} s"
        report.step(what, lambda fault=(kind, role, seconds): suffer(*fault))
    return f"{count} faults of seed {seed}, none of {len(cluster.ledger.commits)} commits lost"


def dead_daemons(cluster: Cluster, seconds: float) -> str:
    primary = cluster.recovered()[0]
    for host in cluster.hosts:
        has_keepers = lambda x=host: "from the keepers" in x.run("muster status", code=None)  # noqa: E731
        cluster.until(has_keepers, f"{host.name} has no lease from the keepers")
    began = time.monotonic()
    kill = "systemctl kill --kill-whom=main --signal=KILL musterd && systemctl stop musterd"
    each(cluster.hosts, lambda host: host.run(kill))
    time.sleep(seconds)
    cluster.ledger.query(ADDRESS, "SELECT 1")  # a new connection works, too
    each(cluster.hosts, lambda host: host.run("systemctl start musterd"))
    time.sleep(25)  # a key that expires wrongly does so within its TTL
    expect(cluster.recovered()[0] is primary, "another server has become the primary")
    gap_s = cluster.ledger.gap_s(began, ADDRESS)
    summary = f"{seconds:g} s; the longest wait for a commit through the address was {gap_s:.1f} s"
    expect(gap_s < FAILSAFE_GAP_S, summary)
    return summary
