"""Programs outlive failures of the control plane.

Three booted hosts run a routed stack with a volume, the ingress on a floating address, and a
program on every host. A visitor outside the hosts writes through the ingress twice a second. Then
daemons die, state disks stall or fill up, and the network or the power fails. A judge reads the
records of the visitor and the programs after each event.

Each sleep here is the time for which a fault lasts.
"""

import contextlib
import time

import pytest

from acceptance.outages.judge import Aim
from acceptance.outages.site import Role, Site, proxies_of
from hostkit import faults
from hostkit.cluster import each
from hostkit.host import Service
from hostkit.visitor import Visitor
from hostkit.waiting import until

BRIEF_S = 15.0
"""Longer than the default failover time."""
EVICTION_S = 40.0
"""Longer than a leader waits before it evicts programs."""
ELECTION_S = 5.0
KEEPER_RULE = "INPUT ! -i lo -p udp --dport 7416 -j DROP"
WRITE = "muster kv put probe begun --timeout 1"

DEAD = faults.dead(Service.DAEMON)
STALLED = faults.STALLED_STATE_DISK


@contextlib.contextmanager
def kept_full(*hosts):
    """The state disks are full, and whatever becomes free is taken again."""

    def refill(_):
        for host in hosts:
            host.state_disk.fill()

    with faults.FULL_STATE_DISK(*hosts), Visitor(refill, interval_s=1.0, errors=()):
        yield


def soak(*values):
    return pytest.param(*values, marks=pytest.mark.soak)


def both_settings(short="default"):
    """Run a test with the default and the fast failover. The short form has only this one."""
    settings = [name if name == short else soak(name) for name in ("default", "fast")]
    return pytest.mark.parametrize("site", settings, indirect=True)


@pytest.fixture(scope="module")
def shared_site(shared_lab):
    return Site(shared_lab)


@pytest.fixture
def site(shared_site, request):
    shared_site.configure(request.param)
    return shared_site


@both_settings()
def test_nobody_notices_that_all_daemons_are_dead(site, shared_lab):
    with DEAD(*site.arrange()):
        time.sleep(shared_lab.size(BRIEF_S, 300))
    assert site.objections(Aim.UNNOTICED) == []


@pytest.mark.soak
@both_settings()
def test_nobody_notices_that_no_daemon_starts_with_a_bad_setting(site):
    for host in site.arrange():
        host.configure("cluster", failover="soon")
    site.cluster.run_everywhere("systemctl restart musterd", code=1)
    time.sleep(300)
    for host in site.cluster:
        host.configure("cluster", failover=site.setting)
    each(site.cluster, lambda host: host.start(Service.DAEMON))
    assert site.objections(Aim.UNNOTICED) == []


@both_settings()
@pytest.mark.parametrize(("fault", "count"), [
    soak(STALLED, 2), soak(STALLED, 3), (kept_full, 2), soak(kept_full, 3),
], ids=["stalled-2", "stalled-3", "full-2", "full-3"])  # fmt: skip
def test_nobody_notices_bad_state_disks_of_the_leader_and_others(site, shared_lab, fault, count):
    leader, _, spare = hosts = site.arrange(leader=Role.STACK)
    with fault(*hosts[:count]):
        spare.attempt(WRITE)
        time.sleep(ELECTION_S)
        leader.crash(Service.DAEMON)
        time.sleep(shared_lab.size(EVICTION_S, 120) - ELECTION_S)
    assert site.objections(Aim.UNNOTICED) == []


@both_settings()
@pytest.mark.parametrize("fault", [STALLED, soak(kept_full)], ids=["stalled", "full"])
def test_nobody_notices_bad_state_disks_of_both_followers(site, shared_lab, fault):
    """The leader crashes only near the end, so it has the time to evict programs by mistake."""
    *followers, leader = site.arrange(leader=Role.SPARE)
    with fault(*followers):
        leader.attempt(WRITE)
        time.sleep(shared_lab.size(EVICTION_S, 120) - ELECTION_S)
        leader.crash(Service.DAEMON)
        time.sleep(ELECTION_S)
    assert site.objections(Aim.UNNOTICED) == []


@pytest.mark.soak
@both_settings()
def test_nobody_notices_that_both_disks_of_the_ingress_stall(site):
    """Its host could send no final snapshot."""
    _, ingress, _ = site.arrange()
    with faults.STALLED_DISK(ingress), STALLED(ingress):
        time.sleep(120)
    assert site.objections(Aim.UNNOTICED) == []


@pytest.mark.soak
@both_settings()
def test_nobody_notices_a_dead_daemon_while_the_other_disks_are_full(site):
    """The other hosts can still commit an eviction, but perhaps not the next start."""
    stack, *others = site.arrange()
    with kept_full(*others):
        stack.kill(Service.DAEMON)
        time.sleep(120)
    stack.start(Service.DAEMON)
    assert site.objections(Aim.UNNOTICED) == []


@both_settings()
@pytest.mark.parametrize("fault", [DEAD, soak(STALLED)], ids=str)
@pytest.mark.parametrize("leader", [Role.STACK, soak(Role.INGRESS)], ids=["leader", "follower"])
def test_nobody_notices_a_fault_while_another_host_is_off(site, shared_lab, leader, fault):
    stack, ingress, spare = site.arrange(leader)
    stack.run(f"muster drain {spare.name}")
    with faults.SHUTDOWN(spare):
        site.begin()
        with fault(stack):
            assert not ingress.succeeds(WRITE)
            time.sleep(shared_lab.size(BRIEF_S, 120))
    site.await_recovery()
    stack.run(f"muster undrain {spare.name}")
    assert site.objections(Aim.UNNOTICED) == []


@both_settings()
@pytest.mark.parametrize("count", [1, soak(3)])
def test_nobody_notices_firewalls_that_block_the_keepers(site, shared_lab, count):
    hosts = site.arrange()[:count]
    each(hosts, lambda host: host.run(f"iptables --insert {KEEPER_RULE}"))
    time.sleep(shared_lab.size(BRIEF_S, 60))
    for host in hosts:
        rule = host.run("iptables --list INPUT --verbose --exact --numeric | grep dpt:7416")
        assert int(rule.split()[0]) > 0, f"the firewall of {host.name} has dropped no packet"
    each(hosts, lambda host: host.run(f"iptables --delete {KEEPER_RULE}"))
    assert site.objections(Aim.UNNOTICED) == []


@both_settings()
def test_programs_run_on_without_a_network_while_failover_is_paused(site, shared_lab):
    *_, spare = site.arrange()
    spare.run("muster failover pause --for 30m")
    with faults.PARTITION(*site.cluster):
        time.sleep(shared_lab.size(BRIEF_S, 300))
    site.await_recovery()
    spare.run("muster failover resume")
    assert site.objections(Aim.RUNS_ON) == []


@pytest.mark.parametrize("site", [soak("90s")], indirect=True)
def test_programs_run_on_without_a_network_within_a_long_failover_time(site):
    with faults.PARTITION(*site.arrange()):
        time.sleep(60)
    assert site.objections(Aim.RUNS_ON) == []


@both_settings()
@pytest.mark.parametrize("fault", [DEAD, soak(STALLED)], ids=str)
def test_the_programs_leave_one_broken_host_gracefully(site, fault):
    broken, _, spare = site.arrange(leader=Role.STACK, is_together=True)
    with fault(broken):
        spare.attempt(WRITE)
        until(lambda: not proxies_of(broken), "the ingress has not moved")
        until(lambda: site.await_answer() is not broken, "the stack has not moved")
    assert site.objections(Aim.MOVES) == []


@both_settings(short="fast")
@pytest.mark.parametrize("count", [1, soak(3)])
def test_a_power_cut_without_daemons_loses_only_what_is_announced(site, shared_lab, count):
    """The host of the stack returns only after the failover, or else nothing would be lost."""
    stack, *others = hosts = site.arrange()
    each(hosts, DEAD.begin)
    time.sleep(shared_lab.size(BRIEF_S, 600))
    site.await_answer()
    each(hosts[:count], faults.POWER_CUT.begin)
    each(others, lambda host: DEAD.end(host) if host.is_up else host.boot())
    site.await_answer()
    stack.boot()
    assert site.objections(Aim.ANNOUNCED) == []
