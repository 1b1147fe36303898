"""Which starts wait for the ingress and for DNS, on the model of a cluster."""

import math

import pytest
from msgspec.structs import replace

from muster_protocol.programs.listings import Receipt
from muster_protocol.programs.records import MOVES, record_bytes
from muster_protocol.scheduler.list_holders import NAMES_TIMEOUT_S
from muster_protocol.store.commands import Put
from testkit.routes_swarm import INGRESS, RoutesCluster, RoutesRun, site

ON_H1 = {"on": ("h1",)}


class OldWorkers(RoutesCluster):
    def send(self, host, machine, renew):
        super().send(host, machine, replace(renew, version=6))


def serving(cluster=None, **programs):
    cluster = cluster or RoutesCluster()
    for name, program in programs.items():
        cluster.put(name, program)
    cluster.run(15.0 if "wiki" in programs else 6.0)
    cluster.launches.clear()
    return cluster


def started(cluster):
    return [run.name for run in cluster.launches]


def note(cluster, name):
    return str(cluster.leader.director.outcome.notes[name, "0"])


def with_address(program):
    return replace(program, task=replace(program.task, address="192.0.2.9/24"))


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(8))
def test_no_request_reaches_a_port_that_has_a_new_meaning(seed):
    RoutesRun(seed).run()


@pytest.mark.parametrize("has_election", [False, True])
def test_only_the_next_owner_of_a_port_waits_until_a_hung_ingress_is_restarted(has_election):
    cluster = serving(ingress=replace(INGRESS, on=("h2",)), a=site("a", **ON_H1))
    cluster.fronts[0].hangs_until = math.inf
    cluster.remove("a")
    cluster.run(2.0)
    if has_election:
        cluster.elect()
    cluster.put("b", site("b", **ON_H1))
    cluster.put("other", site("other", 8001, **ON_H1))
    cluster.run(6.5)
    assert started(cluster) == ["other"]
    assert "the ingress on h2" in note(cluster, "b")
    cluster.run(15.0, lambda: len(cluster.launches) == 3)
    assert sorted(started(cluster)) == ["b", "ingress", "other"]
    assert "a" not in cluster.stored().listed


def test_the_next_owner_of_an_address_waits_whatever_its_host_and_port():
    cluster = serving(ingress=INGRESS, a=with_address(site("a", **ON_H1)))
    cluster.fronts[0].hangs_until = cluster.heap.now + 6.0
    cluster.remove("a")
    cluster.put("b", with_address(site("b", 8001, on=("h2",))))
    cluster.run(8.0)
    assert not started(cluster)
    cluster.run(3.0)
    assert [(run.name, run.delay_s) for run in cluster.launches] == [("b", 0.0)]


@pytest.mark.slow
def test_a_site_does_not_stop_for_a_trial_that_could_not_start():
    cluster = serving(ingress=INGRESS, wiki=site("wiki"))
    cluster.fronts[0].hangs_until = cluster.heap.now + 9.0
    cluster.run(3.5)
    cluster.deploy_wiki()
    cluster.run(5.0)
    assert cluster.ask(routes=True).routes[0].nodes
    assert "the ingress on" in note(cluster, "wiki")
    cluster.run(30.0, lambda: started(cluster))
    assert cluster.launches[0].data.is_trial


def test_under_an_older_worker_lists_expire_and_starts_keep_their_delay():
    cluster = serving(OldWorkers(), ingress=INGRESS, a=site("a"))
    (front,) = cluster.fronts
    assert front.backends.usable((), cluster.heap.now).routes[0].backends
    front.hangs_until = math.inf
    cluster.put("b", site("b"))
    cluster.run(15.0)
    assert front.backends.usable((), cluster.heap.now) is None
    assert [(run.name, run.delay_s) for run in cluster.launches] == [("b", 2.0)]


def acknowledge_names(cluster):
    session = cluster.hosts[2].machine.session
    stamp = cluster.ask(names=True, receipt=Receipt(session)).stamp
    cluster.ask(names=True, receipt=Receipt(session, stamp))


@pytest.mark.slow
@pytest.mark.parametrize("is_dead", [False, True])
def test_a_trial_waits_for_dns_but_not_for_ever(is_dead):
    cluster = serving(wiki=site("wiki", prefer=("h1",)))
    acknowledge_names(cluster)
    cluster.deploy_wiki()
    director = cluster.leader.director
    cluster.run(30.0, lambda: "DNS on h2" in str(director.outcome.notes.get(("wiki", "0"))))
    cluster.run(3.0)
    assert not started(cluster)
    if not is_dead:
        acknowledge_names(cluster)
    cluster.run(NAMES_TIMEOUT_S if is_dead else 1.0)
    assert started(cluster) == ["wiki"]


@pytest.mark.parametrize(("is_removed", "expected"), [(False, ["b"]), (True, [])])
def test_an_announced_port_waits_for_dns_unless_both_programs_share_it(is_removed, expected):
    program = replace(site("a", **ON_H1), routes=(), ports={"http": 8000})
    cluster = serving(a=program)
    acknowledge_names(cluster)
    if is_removed:
        cluster.remove("a")
    cluster.put("b", program)
    cluster.run(4.0)
    assert started(cluster) == expected


@pytest.mark.parametrize("has_address", [False, True])
def test_a_site_does_not_move_to_where_a_silent_ingress_would_not_find_it(has_address):
    program = site("a", prefer=("h1",))
    cluster = serving(ingress=INGRESS, a=with_address(program) if has_address else program)
    cluster.fronts[0].hangs_until = cluster.heap.now + 9.0
    cluster.run(3.5)
    cluster.change(Put(f"{MOVES}a/0", record_bytes("h2")))
    cluster.run(5.0)
    assert (cluster.hosts[1].node in cluster.ask(routes=True).routes[0].nodes) != has_address
    cluster.run(30.0, lambda: started(cluster))
    assert started(cluster) == ["a"]


def test_requests_at_one_time_share_a_list_until_a_record_changes():
    cluster = serving(ingress=INGRESS, a=site("a"))
    receipt = Receipt(cluster.fronts[0].epoch)
    first, second = (cluster.ask(routes=True, receipt=receipt) for _ in range(2))
    assert first.routes is second.routes
    assert first.stamp < second.stamp
    cluster.remove("a")
    cluster.leader.stored = cluster.stored()
    assert not cluster.ask(routes=True, receipt=receipt).routes
