"""A standby takes over as soon as that is safe, and no sooner. The clients and their judge are
those of test_postgres.py, and more of them write through the entries."""

import contextlib
import time

import pytest

from acceptance.postgres.database import PATRONI, Database, frozen
from acceptance.postgres.ledger import ERRORS
from hostkit import faults
from hostkit.visitor import Visitor
from hostkit.waiting import until
from testkit.takeover import settle

PATRONIS = ["debian", pytest.param("newest", marks=pytest.mark.soak)]
EARLY = "its leader key has ended"
LONGER_THAN_TTL_S = 24
FAULTS = 50
"""For each Patroni."""


@pytest.fixture(scope="module", params=PATRONIS)
def database(shared_lab, request):
    with Database(shared_lab, request.param) as made:
        yield made


@contextlib.contextmanager
def apart(host, *others):
    """Clients still reach both sides."""
    with faults.deaf_to(*others)(host), faults.deaf_to(host)(*others):
        yield


@contextlib.contextmanager
def pause(cluster):
    cluster.run("muster failover pause")
    yield
    until(lambda: cluster.up.succeeds("muster failover resume"), "the pause does not end")


def set_failover(cluster, setting):
    for host in cluster:
        host.configure("cluster", failover=setting)
        host.run("systemctl reload musterd")
    settle(cluster, setting)


def test_a_cut_off_primary_steps_down_before_the_promotion_even_with_fast(database, shared_lab):
    cluster = database.cluster
    set_failover(cluster, "fast")
    primary, successor, third = database.judge()

    def is_primary(_token):
        return database.clients.query(primary.address, "SELECT NOT pg_is_in_recovery()")[0]

    with Visitor(is_primary, errors=ERRORS) as reads:
        reads.next_answer()
        with apart(primary, successor, third):
            began = time.time()
            database.await_commit(successor.address)
            assert EARLY in successor.run(f"muster logs db --grep '{EARLY}'")
    first = database.ledger.since(began).of(successor.address).acknowledged()[0]
    last = max(each.began for each in reads.acknowledged() if each.answer)
    shared_lab.report(f"it stepped down after {last - began:.1f} s, of {first.ended - began:.1f} s")
    assert last < first.answer.sent_at
    database.judge()
    set_failover(cluster, "default")


def test_a_primary_without_a_lease_goes_on_while_it_takes_connections(database):
    primary, *_ = database.judge()
    timeline = database.await_commit().timeline
    ports = "meta l4proto { tcp, udp } th dport { 7411, 7416 }"
    others = database.cluster.without(primary)
    with (
        faults.dropped(ports)(primary),
        faults.dropped(f"ip saddr {primary.address} {ports}")(*others),
    ):
        time.sleep(LONGER_THAN_TTL_S)  # the length of the fault
        assert database.await_commit(primary.address).timeline == timeline
    assert database.judge()[0] is primary


def test_in_a_pause_the_ttl_ends_the_key_and_the_status_has_one_primary(database):
    primary, successor, _ = database.judge()
    with pause(database.cluster), faults.POWER_CUT(primary):
        database.await_commit(successor.address)
        until(lambda: database.servers()[successor.name]["role"] == "primary", "it is not shown")
        old = database.servers()[primary.name]
        assert (old["role"], "unreachable" in old["note"]) == ("down", True)
    database.judge()


def test_a_forced_failover_promotes_a_standby_that_is_not_synchronous(database):
    """The clients stop, because such a failover may lose their last commits."""
    primary, successor, third = database.judge()
    database.clients.close()
    end = "SELECT pg_current_wal_lsn() <= min(flush_lsn) FROM pg_stat_replication"
    until(lambda: primary.run(f"muster postgres psql db -- -Atc '{end}'") == "t\n", "it is behind")
    with frozen(PATRONI)(successor), faults.POWER_CUT(primary):
        exec_there = f"muster exec db --instance {database.servers()[third.name]['instance']} --"
        until(lambda: "Leader" not in third.run(f"{exec_there} patronictl list"), "a key stays")
        third.run(f"{exec_there} patronictl failover --force --candidate {third.name}")
        until(lambda: database.servers()[third.name]["role"] == "primary", "it is not promoted")
    database.start_clients()
    assert database.judge()[0] is third


@pytest.mark.soak
def test_random_faults_lose_no_commit(database, shared_lab, pytestconfig):
    cluster, chance = database.cluster, shared_lab.random

    @contextlib.contextmanager
    def cut_in_pause(host):
        with pause(cluster), faults.POWER_CUT(host):
            yield

    kinds = {
        "power cut": faults.POWER_CUT,
        "partition": lambda host: apart(host, *cluster.without(host)),
        "partial partition": lambda host: apart(host, chance.choice(cluster.without(host))),
        "freeze": lambda host: host.frozen(),
        "power cut in a pause": cut_in_pause,
        "drain": faults.DRAIN,
    }
    for _ in range(pytestconfig.option.faults or FAULTS):
        role, kind = chance.choice((0, 0, 0, 0, 1, 2)), chance.choice(list(kinds))
        seconds = 0 if kind == "drain" else chance.uniform(5, LONGER_THAN_TTL_S)
        host, began = database.judge()[role], time.time()
        with kinds[kind](host):
            time.sleep(seconds)  # the length of the fault
        database.judge()
        what = f"{kind} of {('the primary', 'its successor', 'the third')[role]}, {seconds:.0f} s"
        shared_lab.report(f"{what}: no commit for {database.ledger.gap_s(began):.1f} s")
    shared_lab.report(f"{len(database.ledger.acknowledged())} commits were confirmed")
