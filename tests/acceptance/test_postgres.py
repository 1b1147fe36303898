"""PostgreSQL loses no commit under faults.

Clients outside the three hosts write to all servers. `Database.judge` waits until the servers have
recovered without help. Then all confirmed commits must be there, and two servers must not have
confirmed at once. The long form also runs the newest Patroni from PyPI.
"""

import time

import asyncpg
import pytest

from acceptance.postgres.database import ADDRESS, CREATE, PATRONI, SUPERVISOR, Database, frozen
from hostkit import faults, images
from hostkit.host import Service
from hostkit.network import NETWORK
from hostkit.waiting import until

FAILSAFE_GAP_S = 5.0
"""Loaded cores may delay a commit for so long. A demotion would last until the daemons return."""

PROJECT = f"""\
name: wiki
services:
  app:
    image: {images.BASE.name}
    volumes: {[*images.HOSTS_PYTHON]}
    restart: always
    entrypoint:
      - /bin/sh
      - -c
      - {images.BIN}/psql "$$DATABASE_URL" -c "CREATE TABLE pages ()" && sleep 9999
    x-muster:
      secret-env: {{DATABASE_URL: database-url}}
x-muster:
  "on": [HOST]
"""


def soak(value, name):
    return pytest.param(value, id=name, marks=pytest.mark.soak)


@pytest.fixture(scope="module", params=["debian", soak("newest", "newest")])
def database(shared_lab, request):
    with Database(shared_lab, request.param) as made:
        yield made


@pytest.fixture
def victims(database, shared_lab):
    """The hosts for a fault, one after the other, each with its length. Half of the faults of the
    long form outlast Patroni's TTL. The short form has one such fault, of the primary."""
    chance = shared_lab.random

    def choose():
        for _ in range(shared_lab.size(1, 2)):
            role = shared_lab.size(0, chance.choice((0, 0, 0, 1, 1, 2)))
            seconds = shared_lab.size(24, chance.uniform(*chance.choice(((1, 18), (18, 28)))))
            yield database.judge()[role], seconds

    began = time.time()
    yield choose()
    shared_lab.report(f"no commit for {database.ledger.gap_s(began):.1f} s")


@pytest.mark.parametrize("fault", [
    pytest.param(faults.POWER_CUT, id="power-cut"),
    pytest.param(frozen(r"^postgres: |bin/postgre[s]|^postgres\x00"), id="frozen-postgres"),
    soak(frozen(PATRONI), "frozen-patroni"),
    soak(frozen(SUPERVISOR), "frozen-supervisor"),
    soak(frozen(r"bin/muster[d]"), "frozen-musterd"),
    soak(lambda host: host.frozen(), "frozen-host"),
])  # fmt: skip
def test_a_fault_of_one_host_loses_no_commit(database, victims, fault):
    for host, seconds in victims:
        with fault(host):
            time.sleep(seconds)  # the length of the fault
    database.judge()


def test_a_partition_loses_no_commit_although_clients_reach_both_sides(database, victims):
    for host, seconds in victims:
        others = database.cluster.without(host)
        with faults.deaf_to(*others)(host), faults.deaf_to(host)(*others):
            time.sleep(seconds)  # the length of the fault
    database.judge()


def test_commits_go_on_after_a_drain(database, victims):
    for host, _ in victims:
        database.cluster.run(f"muster drain {host.name}")
        database.await_commit()
        database.cluster.run(f"muster undrain {host.name}")
    database.judge()


@pytest.mark.parametrize("fault", [faults.POWER_CUT, soak(faults.SHUTDOWN, "shutdown")], ids=str)
def test_a_restart_of_all_hosts_loses_no_commit(database, victims, fault):
    for _ in victims:
        with fault(*database.cluster):
            pass
    database.judge()


def test_commits_go_on_while_all_daemons_are_dead(database, shared_lab):
    primary, *_ = database.judge()
    database.await_keepers()
    began = time.time()
    with faults.dead(Service.DAEMON)(*database.cluster):
        time.sleep(shared_lab.size(30, 300))  # longer than Patroni's TTL
        assert database.clients.query(ADDRESS, "SELECT 1") == [1]  # a new connection works, too
    time.sleep(25)  # a key that expires wrongly does so within its TTL
    assert database.judge()[0] is primary
    gap_s = database.ledger.of(ADDRESS).gap_s(began)
    shared_lab.report(f"no commit through the address for {gap_s:.1f} s")
    assert gap_s < FAILSAFE_GAP_S


def test_only_the_intended_clients_connect(database, shared_lab):
    """A container on the primary's own host connects without NAT."""
    primary, *_ = database.judge()
    images.load([primary], images.BASE)
    primary.write("/root/compose.yaml", PROJECT.replace("HOST", primary.name))
    primary.run("muster postgres add db wiki --for wiki && muster apply /root/compose.yaml --yes")
    until(lambda: "CREATE TABLE" in primary.run("muster logs wiki"), "it cannot connect")
    assert "pg_hba" not in primary.run("muster logs wiki"), "its first connection was refused"
    primary.run("muster rm wiki")

    def refusal(**login):
        with pytest.raises(asyncpg.PostgresError) as caught:
            database.clients.query(primary.address, "SELECT 1", **login)
        return caught.type

    by_rules = asyncpg.InvalidAuthorizationSpecificationError
    assert refusal(database="wiki") is asyncpg.InsufficientPrivilegeError
    assert refusal(ssl=False) is by_rules
    assert refusal(user="postgres") is by_rules
    stranger, lan = f"{NETWORK}.200", shared_lab.lan
    lan.add_other(stranger)
    lan.on_switch("route", "add", primary.address, "dev", "br0", "src", stranger)
    assert refusal() is by_rules
    lan.on_switch("addr", "del", f"{stranger}/24", "dev", "br0")

    logs = "journalctl; muster events --json; muster logs db -n 10000"
    traces = f"{logs}; muster export; cat /proc/*/cmdline"
    assert [x for x in database.cluster if database.password in x.run(traces, code=None)] == []


def test_a_switchover_and_a_rollout_each_change_the_primary_once(database):
    primary, successor, _ = database.judge()
    primary.run("muster postgres switchover db")
    assert database.judge()[0] is successor
    timeline = database.await_commit().timeline
    primary.run(f"{CREATE} --allow 192.0.2.0/24 --replace")
    database.judge()
    assert database.await_commit().timeline == timeline + 1
