"""Three hosts: PostgreSQL and an application with a second volume fail over as one group."""

import contextlib
import math
import time

import pytest

from hostkit import faults, images
from hostkit.host import Service
from hostkit.waiting import until
from systemd import shop

FAILOVER_S = 90.0

LEFTOVERS = """
podman ps --all --format 'container {{.Names}}'
podman network ls --filter label=muster.program --format 'network {{.Name}}'
podman volume ls --format 'volume {{.Name}}'
ip -brief link | grep -E '^(podman|veth)'
grep -sx aardvark-dns /proc/[0-9]*/comm
iptables-save | grep -e '-j DNAT'
grep -o '/run/muster-worker/files/[^ ]*' /proc/mounts
find /sys/fs/cgroup/system.slice/muster-worker.service -name 'copy-shop-*' 2>/dev/null
"""
"""Prints a line for each thing that a stack has on a host, besides its volume."""


def await_clean(hosts):
    until(lambda: not any(hosts.run_everywhere(LEFTOVERS, code=None)), f"{hosts} keep a part")


class Judge:
    """Compares the database with the client's ledger after each change of hosts."""

    def __init__(self, lab, cluster):
        self._lab = lab
        self._cluster = cluster
        self._ledger = lab.enter_context(shop.visitor())
        self._lost = set()

    def holder(self):
        return self._cluster.named(self._ledger.next_answer(within_s=FAILOVER_S).answer.node)

    def check_alone(self):
        holder = self.holder()
        found = holder.run(LEFTOVERS, code=None)
        for kind in ("container", "network", "veth", "aardvark-dns", "DNAT", "copy-shop"):
            assert kind in found, "the search for leftovers would miss this"
        await_clean(self._cluster.without(holder))

    @contextlib.contextmanager
    def change(self, *, may_lose=False):
        """Yields the holder. A loss must be of the newest rows, and newer than a last sync."""
        holder, safe_until = self.holder(), math.inf
        if may_lose:
            safe_until = time.time()
            holder.run("muster data sync shop")
        last = self._ledger.next_answer()
        yield holder
        epoch = last.answer.epoch
        until(lambda: self.holder() is not holder, "there is no new start", FAILOVER_S)
        replies = [each for each in self._ledger.acknowledged() if each not in self._lost]
        before = [each for each in replies if each.answer.epoch <= epoch]
        found = replies[len(before)].answer
        assert found.in_file - found.in_database in (0, 1), "the volumes are of different moments"
        lost = [each for each in shop.lost(self._ledger) if each not in self._lost]
        assert lost == before[len(before) - len(lost) :], "rows in the middle are lost"
        assert all(each.ended > safe_until for each in lost)
        self._lost.update(lost)
        self._lab.report(f"outage {self._ledger.gap_s(last.began):.1f} s, {len(lost)} rows lost")


@pytest.fixture(scope="module")
def cluster(shared_lab):
    hosts = shared_lab.booted()
    hosts.form(shop.WORKER)
    images.load(hosts, *shop.IMAGES)
    shop.apply(hosts.up)
    return hosts


@pytest.fixture(scope="module")
def judge(shared_lab, cluster):
    return Judge(shared_lab, cluster)


def test_a_planned_move_loses_nothing_and_leaves_nothing(shared_lab, cluster, judge):
    judge.check_alone()
    for _ in range(shared_lab.size(1, 10)):
        with judge.change() as holder:
            holder.run(f"muster move shop --to {cluster[cluster.index(holder) - 1].name}")
        judge.check_alone()


def test_after_a_power_cut_both_volumes_are_of_one_moment(shared_lab, cluster, judge):
    for _ in range(shared_lab.size(1, 10)):
        with judge.change(may_lose=True) as holder:
            time.sleep(
                shop.EVERY_S * shared_lab.random.uniform(1, 2)
            )  # hit any phase of a snapshot
            holder.cut_power()
        holder.boot()
        cluster.await_healthy()
        judge.check_alone()


@pytest.mark.parametrize("kind", [faults.dead, faults.stopped])
def test_the_stack_leaves_with_its_worker_although_no_next_one_cleans_up(judge, kind):
    fault = kind(Service.WORKER)
    with judge.change(may_lose=kind is faults.dead) as holder:
        fault.begin(holder)
    judge.check_alone()
    fault.end(holder)


def test_an_export_has_both_volumes_with_their_owners(judge):
    listing = judge.holder().run("muster data export shop - | tar -tv --numeric-owner")
    for owner, name in (("999/999", "db/PG_VERSION"), ("1000/1000", "files/numbers")):
        (line,) = (line for line in listing.splitlines() if line.endswith(name))
        assert owner in line


RESTRICTED = f"""\
name: back
x-service: &service {{image: {images.APPLICATION.name}, init: true, command: httpd -f -h /etc}}
services:
  db:
    <<: *service
    networks: [back]
    secrets: [{{source: key, uid: "999", mode: 0400}}, {{source: key, target: open}}]
    configs: [{{source: hook, target: /hook, gid: "1000", mode: 0550}}]
  web:
    <<: *service
    networks: [back, front]
    depends_on: {{db: {{condition: service_started, restart: true}}}}
networks: {{back: {{internal: true}}, front: }}
secrets: {{key: {{environment: KEY}}}}
configs: {{hook: {{content: "#!/bin/sh\\necho hooked"}}}}
"""


def test_a_compose_project_gets_its_isolation_and_its_restarts(cluster):
    host = cluster[0]
    host.write("/root/compose.yaml", RESTRICTED)
    host.run("KEY=sesame muster apply /root/compose.yaml --yes")

    def inside(member, script):
        return host.run(f"muster exec back/{member} -- sh -c '{script}'").split()

    def reaches(member, url):
        return inside(member, f"timeout 10 wget -q -O /dev/null {url}; echo $?")[-1] == "0"

    outside = f"http://{shop.ADDRESS}/cgi-bin/ping"
    assert [reaches("web", outside), reaches("db", outside)] == [True, False]
    assert reaches("db", "http://web/group")
    assert reaches("web", "http://db/group")
    modes = inside("db", "stat -c %u:%g:%a /run/secrets/key /hook")
    assert modes == ["999:0:400", "0:1000:550"]
    assert inside("db", "cat /run/secrets/* 2>/dev/null; echo; /hook") == ["sesame", "hooked"]
    inside("web", "touch /dev/shm/old")
    host.run("muster restart back/db")
    assert inside("web", "ls /dev/shm") == []
    host.run("muster rm back")


def test_a_removed_stack_leaves_nothing(cluster):
    cluster.run("muster rm shop")
    await_clean(cluster)
