"""Operators act on a database while things go wrong. The clients and their judge are
those of test_postgres.py. Here, the short form runs the newest Patroni, and the long form both."""

import shlex
import subprocess
import time

import pytest

from acceptance.postgres.database import DIRECTORY, PATRONI, SUPERVISOR, Database, frozen
from hostkit import faults
from hostkit.booted import SHARED
from hostkit.cluster import each
from hostkit.host import Service
from hostkit.waiting import until

DATA = f"{DIRECTORY}/data"
WATCHDOG_S = 18
"""From then on, another server could be promoted."""

SLOW_RECOVERY = r"""for _ in $(seq 200); do
    for pid in $(grep -laP 'postgres\x00--single' /proc/[0-9]*/cmdline | cut -d/ -f3); do
        kill -STOP $pid; sleep {seconds}; kill -CONT $pid; break 2
    done
    sleep 0.02
done >/dev/null 2>&1 &"""
"""Delays the next crash recovery, as a large database would, if Patroni uses single-user mode."""


def soak(*values):
    return pytest.param(*values, marks=pytest.mark.soak)


@pytest.fixture(scope="module", params=["newest", soak("debian")])
def database(shared_lab, request):
    with Database(shared_lab, request.param) as made:
        yield made


def outdate(database, standby):
    standby.stop(Service.WORKER)
    time.sleep(2)  # it misses the commits of this time
    database.await_commit()


def assert_it_waits_for_the_others(database, outdated):
    def role():
        return database.servers().get(outdated.name, {}).get("role")

    until(lambda: role() in ("waiting", "standby", "primary"), "its server does not start")
    time.sleep(25)  # longer than Patroni's TTL, and nothing may happen
    assert role() in ("waiting", "standby")
    database.await_problem("the database db has no primary")
    each(database.cluster, lambda host: host.start(Service.WORKER))
    database.judge()


@pytest.mark.parametrize(
    "processes", [soak(PATRONI), f"{PATRONI}|{SUPERVISOR}"], ids=["alone", "with-supervisor"]
)
def test_the_server_of_a_frozen_patroni_ends_in_time(database, processes):
    primary, *_ = database.judge()
    pid = primary.read(f"{DATA}/postmaster.pid").split()[0]
    directory = primary.path(f"/proc/{pid}/cwd")
    frozen(processes).begin(primary)
    until(lambda: not directory.exists(), "its server runs on", WATCHDOG_S)
    database.judge()


@pytest.mark.parametrize(
    ("delay_s", "recovery_s"), [(0, 0), soak(1, 0), soak(2, 0), soak(0, 7), soak(0, 20)]
)
def test_commits_go_on_after_a_hasty_drain_of_a_crashed_primary(database, delay_s, recovery_s):
    primary, *_ = database.judge()
    crash = f"kill -KILL $(head -1 {DATA}/postmaster.pid); sleep {delay_s}"
    if recovery_s:
        crash = f"{SLOW_RECOVERY.format(seconds=recovery_s)} {crash}"
    # Exit code 8 is the refusal, once the crash is known.
    primary.run(f"{crash}; muster drain {primary.name} || test $? = 8")
    database.await_commit()
    primary.run(f"muster undrain {primary.name}")
    database.judge()


def test_a_hasty_drain_of_the_successor_of_a_dead_primary_fails(database):
    primary, synchronous, _ = database.judge()
    with faults.POWER_CUT(primary):
        assert not synchronous.succeeds(f"muster drain {synchronous.name}")
        database.await_commit()
    database.judge()


def test_an_outdated_server_is_not_promoted_after_a_removal(database):
    primary, synchronous, outdated = database.judge()
    outdate(database, outdated)
    database.await_problem(f"the standby of the database db on {outdated.name} is down")
    for command, code in (("muster safe-to-stop", 1), (f"muster drain {synchronous.name}", 8)):
        assert "needs two current servers" in synchronous.run(command, code=code)
    synchronous.stop(Service.WORKER)
    database.await_problem("commits wait")
    assert not database.ledger.since(time.time() - 5).acknowledged(), "one server alone confirms"

    primary.run(f"muster export >{SHARED}/all.toml && muster rm db")
    primary.stop(Service.WORKER)
    outdated.start(Service.WORKER)
    primary.attempt(f"timeout 10 muster apply {SHARED}/all.toml --yes")
    assert_it_waits_for_the_others(database, outdated)


@pytest.mark.soak
def test_an_outdated_server_is_not_promoted_after_a_recovery_of_the_store(database):
    """The surviving store names its own host as the synchronous standby, which is long wrong."""
    primary, survivor, third = database.judge()
    survivor.stop(Service.DAEMON)
    outdate(database, survivor)
    each([primary, third], lambda host: host.run("systemctl stop muster-worker musterd"))
    survey = survivor.json("muster raft recover --inspect")
    as_of = f"{survey['last_term']}/{survey['last_index']}"
    survivor.run(f"muster raft recover --yes --as-of {as_of} && systemctl start musterd")
    database.cluster.sort(key=lambda host: host is not survivor)
    identity = until(lambda: survivor.json("muster status").get("cluster"), "it has no cluster")
    for host in (primary, third):
        host.run(f"muster raft recover --rejoin {identity} --yes && systemctl start musterd")
    survivor.run("systemctl start muster-worker && muster resume --yes")
    assert_it_waits_for_the_others(database, survivor)


@pytest.mark.soak
def test_a_primary_that_returns_alone_with_an_old_copy_is_not_promoted(database):
    """The copy is from the same timeline."""
    primary, *_ = database.judge()
    with primary.frozen():
        subprocess.run(["cp", "-a", primary.path(DATA), primary.path(f"{DATA}.old")], check=True)
    database.await_commit()
    stamp = f"{DATA}/muster-stamp"
    for _ in range(2):  # the second one shows that the store has the first
        seen = primary.read(stamp)
        until(lambda seen=seen: primary.read(stamp) != seen, "its data get no stamp")
    database.cluster.run_everywhere("systemctl disable muster-worker && sync -f /srv")
    with faults.POWER_CUT(*database.cluster):
        pass
    database.cluster.run_everywhere("systemctl enable muster-worker && sync -f /srv")
    primary.run(f"rm -r {DATA} && mv {DATA}.old {DATA} && systemctl start muster-worker")
    assert_it_waits_for_the_others(database, primary)


def test_a_standby_recovers_after_the_primary_has_dropped_its_wal(database):
    primary, _, standby = database.judge()
    limits = "muster postgres ctl db -- edit-config --force --pg wal_keep_size={0} "
    limits += "--pg max_slot_wal_keep_size={1}"
    primary.run(f"{limits.format('16MB', '16MB')} && muster drain {standby.name}")
    # The commit waits for the synchronous standby. If that lagged, it would lose its WAL too.
    commit = "SELECT pg_logical_emit_message(true, 'test', '')"
    switch = f"-c 'SELECT pg_switch_wal()' -c {shlex.quote(commit)} -c CHECKPOINT "
    primary.run(f"muster postgres psql db -- {switch * 6}")
    primary.run(f"{limits.format('1GB', '8GB')} && muster undrain {standby.name}")
    database.await_problem(f"on {standby.name} is behind")
    database.await_problem("has already been removed")
    database.judge()
