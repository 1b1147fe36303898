"""Debian's Patroni under a local cluster. `make acceptance NAME=postgres` has the faults."""

from __future__ import annotations

import contextlib
import functools
import itertools
import json
import os
import re
import shutil
import signal
import socket
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from unittest.mock import Mock

import psutil
import pytest

from hostkit.network import can_make_namespaces, lan, nodes_on
from muster.node.commands.local_cluster import LocalCluster, ask, wait_for
from muster.postgres import scram
from muster.postgres.server import config, consumers, copies, passwords, pooled_sessions, repairs
from muster.postgres.server.place import PSQL, Place, run_tool

pytestmark = [
    pytest.mark.integration,
    pytest.mark.timeout(600),
    pytest.mark.skipif(
        not (shutil.which("patroni") and can_make_namespaces()),
        reason="needs root, and: apt-get install patroni postgresql iproute2",
    ),
]

MUSTER = (sys.executable, "-m", "muster.control.cli.main")
AS_POSTGRES = ("unshare", "--map-user=postgres", "--map-group=postgres")
"""PostgreSQL refuses root, and the real user postgres may be unable to read this clone."""

DROP_SLOTS = """
DO $$
DECLARE slot name;
BEGIN
    FOR slot IN SELECT slot_name FROM pg_replication_slots LOOP
        LOOP
            PERFORM pg_terminate_backend(active_pid) FROM pg_replication_slots
                WHERE slot_name = slot AND active;
            BEGIN
                PERFORM pg_drop_replication_slot(slot);
                EXIT;
            EXCEPTION WHEN object_in_use THEN  -- its standby has connected again
            END;
        END LOOP;
    END LOOP;
END $$
"""


@pytest.fixture
def hosts(tmp_path: Path, request: pytest.FixtureRequest) -> Iterator[LocalCluster]:
    with database_hosts(tmp_path, getattr(request, "param", 3)) as cluster:
        yield cluster


@contextlib.contextmanager
def database_hosts(tmp_path: Path, count: int) -> Iterator[LocalCluster]:
    settings = {"worker": {"users": ["postgres"]}}
    with lan(f"pg{os.getpid()}", count) as net, nodes_on(net, tmp_path, settings) as cluster:
        for node in cluster.nodes:
            node.prefix += AS_POSTGRES
            node.start_host()
        with cluster.wait_for_leader().client() as client:
            wait_for(lambda: len(client.programs.list().hosts) == count, 60, "a worker is missing")
        yield cluster


def run_muster(hosts: LocalCluster, line: str, *more: str, code: int = 0) -> str:
    argv = [*MUSTER, "--socket", hosts.nodes[1].socket, *line.split()]
    done = subprocess.run([*argv, *more], stdin=subprocess.DEVNULL, capture_output=True)
    assert done.returncode == code, done
    return (done.stdout + done.stderr).decode()


def test_a_database_serves_stops_in_order_and_returns_from_a_backup(
    hosts: LocalCluster, tmp_path: Path
) -> None:
    muster = functools.partial(run_muster, hosts)

    def query(statement: str) -> str:
        script = f'psql -At "$(cat $MUSTER_SECRETS/database-url)" -c "{statement}"'
        return muster("run --name web --once --replace -- sh -c", script)

    assert muster("postgres create db --pg-version 99", code=1).count("install postgresql-99") == 3
    muster("postgres create db")
    assert "ICU has no locale xx" in muster("postgres add db shop --locale xx", code=1)
    assert "\\password shop" in muster("postgres add db shop --locale en-US")
    assert "with another locale" in muster("postgres add db shop --locale de", code=1)
    muster("postgres add db shop --for web --locale en-US")
    assert "add --replace" in muster("postgres add db typo --for web", code=8)
    muster("postgres add db shop --for other --new-password")
    assert "apple" in query("SELECT least('apple', 'Zebra')")
    query("CREATE TABLE orders AS SELECT 'saved' AS name")
    muster("postgres psql db -- shop -c", "CREATE EXTENSION pg_stat_statements")
    muster(f"exec db -- pg_dump --format=custom -f {tmp_path}/shop.dump shop")
    muster("postgres add db moved")
    assert "sorts by code point" in muster(f"postgres load db moved {tmp_path}/shop.dump")
    assert "already exists" in muster(f"postgres load db moved {tmp_path}/shop.dump", code=1)
    assert muster("postgres psql db -- moved -Atc", "TABLE orders") == "saved\n"
    muster("postgres ctl db -- edit-config --force --pg archive_mode=on --pg archive_command=echo")
    muster("run --name uploads --data /srv/uploads --once -- true")
    assert "databases/db.tar" in muster(f"backup {tmp_path}/backups")
    manifest = json.loads(next(tmp_path.glob("backups/*/manifest.json")).read_text())
    assert manifest["databases"]["db"]["wall"] < manifest["volumes"]["uploads"]["wall"]
    muster("postgres psql db -- shop -c", "DROP TABLE orders")

    muster("postgres switchover db")
    muster("stop db")
    logs = muster("logs db")
    assert "received fast shutdown" in logs
    assert "received smart shutdown" not in logs, "the worker has signalled PostgreSQL itself"
    assert "lacks databases/db.tar" in muster(f"backup {tmp_path}/stopped", code=1)

    # All hosts return with old directories, as after a `create` that lacks its `--data`.
    saved = next(tmp_path.glob("backups/*/databases/db.tar"))
    for data in tmp_path.glob("n?/data/var/lib/postgresql/muster/db/data"):
        shutil.rmtree(data)
        data.mkdir(mode=0o700)
        subprocess.run(["tar", "--no-same-owner", "-xf", saved, "-C", data], check=True)
    muster("start db")
    wait_for(lambda: muster("logs db").count("an old copy") >= 3, 120, "old data are not refused")
    assert "has no primary" in muster("postgres status", code=1)

    muster("rm db")
    shutil.copytree(tmp_path / "backups", tmp_path / "damaged", symlinks=True)
    with next(tmp_path.glob("damaged/*/databases/db.tar")).open("r+b") as archive:
        archive.write(b"damage")
    muster(f"restore {tmp_path}/damaged --only db", code=1)
    assert "there is no database" in muster("postgres status"), "the restore has begun"
    assert "archiving is now off" in muster(f"restore {tmp_path}/backups --only db")
    assert muster("postgres psql db -- -Atc", "SHOW archive_mode") == "off\n"
    assert "saved" in query("TABLE orders")
    aside = "n?/data/var/lib/postgresql/muster/db/aside-*/PG_VERSION"
    wait_for(lambda: len(list(tmp_path.glob(aside))) == 3, 60, "former data are not kept aside")


def test_the_figures_of_a_database_agree_with_postgresql_across_a_switchover(
    hosts: LocalCluster,
) -> None:
    muster = functools.partial(run_muster, hosts)

    def sql(statement: str) -> str:
        return muster("postgres psql db -- -Atc", statement).strip()

    def measured(condition):
        def read(client):
            (row,) = client.call("postgres.list").databases
            found = client.admin.sites().databases
            return next((x for x in found if x.node == row.primary and condition(x.figures)), None)

        return wait_for(lambda: hosts.nodes[1].query(read), 120, "the figures are missing")

    muster("postgres create db")
    first = measured(lambda figures: len(figures.lags) == 2)
    limits = [int(sql(f"SHOW {x}connections")) for x in ("max_", "superuser_reserved_")]
    assert first.figures.connections_max == limits[0] - limits[1]
    assert first.figures.archive_age_s is None
    muster("postgres switchover db")
    second = measured(lambda figures: figures.size_bytes)
    assert second.node != first.node
    assert second.figures.promoted_wall > (first.figures.promoted_wall or 0)
    size = int(sql("SELECT sum(pg_database_size(oid)) FROM pg_database"))
    assert second.figures.size_bytes == pytest.approx(size, rel=0.1)

    primaries = {}
    for node in hosts.nodes:
        with node.client() as client:
            text = client.call("debug.metrics").text
        primaries[node.name] = re.findall(r'muster_database_primary{database="db"} (.*)', text)
        assert ("muster_database_size_bytes{" in text) == (node.name == second.node)
    assert [name for name, values in primaries.items() if values == ["1.0"]] == [second.node]


def test_the_leader_confirms_or_undoes_a_drain_for_which_nobody_waits(hosts: LocalCluster) -> None:
    muster = functools.partial(run_muster, hosts)
    muster("postgres create db")
    first, second, third = hosts.nodes

    def drain_is(*states: str) -> bool | None:
        return second.query(lambda c: tuple(x.state for x in c.programs.list().drains) == states)

    def is_whole() -> bool | None:
        return second.query(lambda c: not c.call("postgres.list", name="db").databases[0].problems)

    wait_for(is_whole, 60, "a standby is missing")
    with second.client() as client:
        assert client.programs.drain(first.name).is_checked
        wait_for(drain_is, 60, "the drain is not confirmed")
        muster("postgres psql db -- -c", "CREATE TABLE without_the_first ()")
        client.programs.undrain(first.name)
        wait_for(is_whole, 90, "the server does not return")
        if hosts.wait_for_leader() is third:  # an election would reveal its death in time
            muster("raft transfer")
        third.kill_host()
        assert client.programs.drain(first.name).is_checked
    wait_for(lambda: drain_is("undone"), 60, "the drain stays")
    reason = f"db cannot commit without {first.name}, so the drain is undone"
    wait_for(lambda: reason in muster("events"), 60, "there is no event")
    wait_for(lambda: reason in str(ask(second, "status")), 60, "the status lacks it")
    wait_for(
        lambda: second.query(lambda c: c.call("postgres.list", name="db").databases[0].is_writable),
        120,
        "commits do not resume",
    )
    muster("postgres psql db -- -c", "CREATE TABLE without_the_third ()")


def test_after_a_crash_of_patroni_only_the_successor_confirms_commits(hosts: LocalCluster) -> None:
    muster = functools.partial(run_muster, hosts)
    muster("postgres create db")
    data = Path(muster("postgres psql db -- -Atc", "SHOW data_directory").strip())
    postmaster = psutil.Process(int((data / "postmaster.pid").read_text().split()[0]))
    (patroni,) = (
        each
        for each in psutil.process_iter(["name", "environ"])
        if each.info["name"] == "patroni"
        and (each.info["environ"] or {}).get("PGDATA") == str(data)
    )
    patroni.kill()

    def leads_again() -> bool:
        return "the leader with the lock" in muster("logs db").partition("and starts again")[2]

    def names_its_standby() -> bool:
        return "synchronous_standby_names = 'n" in (data / "postgresql.conf").read_text()

    wait_for(leads_again, 60, "Patroni has not returned")
    wait_for(names_its_standby, 30, "after a reload, any standby could confirm a commit")
    wait_for(lambda: "Sync Standby" in muster("postgres ctl db -- list"), 60, "no successor")
    assert postmaster.is_running()


def test_a_subscriber_does_not_confirm_commits_in_place_of_a_standby(hosts: LocalCluster) -> None:
    """Both standbys are away, so Patroni would accept any replication client."""
    muster = functools.partial(run_muster, hosts)

    def sql(statement: str) -> str:
        return muster("postgres psql db -- -Atq -c", statement).strip()

    def attempts() -> int:
        return muster("logs cdc").count("pg_hba.conf rejects connection")

    muster("postgres create db")
    muster("postgres ctl db -- edit-config --force --pg wal_level=logical")
    wait_for(lambda: "needs a restart" in muster("postgres status"), 60, "it is not applied")
    muster("restart db")
    sql("CREATE ROLE cdc LOGIN REPLICATION PASSWORD 'tea'")
    primary = json.loads(muster("--json postgres status"))["databases"][0]["primary"]
    standbys = [node for node in hosts.nodes if node.name != primary]
    login = f"host={sql('SHOW listen_addresses').split(',')[0]} user=cdc password=tea"
    follow = "pg_recvlogical --slot=cdc --create-slot --start --file=- --fsync-interval=1 -s1"
    muster(f"run --name cdc --on {primary} -- {follow} --dbname", f"{login} dbname=postgres")
    streams = "SELECT count(*) FROM pg_stat_replication WHERE usename = 'cdc' AND sent_lsn > '0/0'"
    wait_for(lambda: sql(streams) == "1", 60, "the subscriber does not stream")

    for node in standbys:
        node.worker.terminate()
    wait_for(attempts, 120, "the subscriber stays connected")
    argv = [*MUSTER, "--socket", hosts.nodes[1].socket, "postgres", "psql", "db", "--", "-c"]
    with contextlib.ExitStack() as stack:
        commit = stack.enter_context(subprocess.Popen([*argv, "CREATE TABLE later ()"]))
        stack.callback(commit.kill)
        waits = "SELECT count(*) FROM pg_stat_activity WHERE wait_event = 'SyncRep'"
        wait_for(lambda: sql(f"{waits} AND query ~ 'later'") == "1", 60, "the commit does not wait")
        before = attempts()
        wait_for(lambda: attempts() > before, 60, "the subscriber does not try again")
        assert commit.poll() is None

        for node in standbys:
            node.worker.wait(60)
            node.start_worker()
        assert commit.wait(120) == 0
    wait_for(lambda: sql(streams) == "1", 60, "the subscriber does not return")


def test_without_synchronous_mode_a_database_serves_but_is_not_handed_over(hosts: LocalCluster):
    muster = functools.partial(run_muster, hosts)

    def row() -> dict:
        return json.loads(muster("--json postgres status"))["databases"][0]

    def sql(statement: str) -> str:
        return muster("postgres psql db -- shop -Atq -c", statement).strip()

    muster("postgres create db")
    muster("postgres ctl db -- edit-config --force --set synchronous_mode=false")
    wait_for(lambda: "may lose commits" in muster("postgres status"), 60, "it is not applied")
    muster("postgres add db shop --for web")
    muster("postgres add db shop --for web --new-password")
    sql("CREATE TABLE orders AS SELECT 1 AS id")
    first = row()["primary"]
    refusal = muster("postgres switchover db", code=1)
    cure = re.search("first run muster (.*)", refusal)[1]
    assert cure in muster(f"drain {first} --wait 2", code=8)
    muster(cure)
    muster(f"drain {first}")
    assert row()["primary"] != first
    assert sql("SELECT id FROM orders") == "1"


def test_the_status_agrees_with_postgresql_when_an_operator_allows_commits(hosts: LocalCluster):
    """Both standbys are away. Some versions of Patroni ignore the end of strict mode then."""
    muster = functools.partial(run_muster, hosts)

    def row():
        with hosts.nodes[1].client() as client:
            return client.call("postgres.list", name="db").databases[0]

    def awaited() -> str:
        return muster("postgres psql db -- -Atqc", "SHOW synchronous_standby_names").strip()

    muster("postgres create db")
    primary = row().primary
    for node in (each for each in hosts.nodes if each.name != primary):
        node.worker.terminate()
    wait_for(lambda: awaited() == "*", 120, "a standby stays")
    edit = "postgres ctl db -- edit-config --force --set synchronous_mode_strict=false"
    muster(edit, "--set", "postgresql.pg_hba=[x]")  # the status shows when it has seen this
    wait_for(lambda: any("pg_hba" in x.note for x in row().servers), 60, "it is not seen")
    wait_for(lambda: row().is_writable != bool(awaited()), 60, "the status is wrong")
    muster("postgres ctl db -- edit-config --force --set synchronous_mode=false")
    wait_for(lambda: row().is_writable, 60, "commits still wait")
    muster("postgres psql db -- -c", "CREATE TABLE alone ()")


def test_a_database_repairs_or_reports_what_patroni_overlooks(hosts: LocalCluster) -> None:
    muster = functools.partial(run_muster, hosts)

    def sql(statement: str) -> str:
        return muster("postgres psql db -- -Atq -c", statement).strip()

    def status() -> dict:
        argv = [*MUSTER, "--socket", hosts.nodes[1].socket, "--json", "postgres", "status"]
        return json.loads(subprocess.run(argv, capture_output=True, check=False).stdout)[
            "databases"
        ][0]

    def await_problem(text: str) -> None:
        wait_for(lambda: any(text in each for each in status()["problems"]), 90, f"no {text!r}")

    def is_locked_out(host: str) -> bool:
        (server,) = (each for each in status()["servers"] if each["node"] == host)
        return server["role"] == "starting" and "oops" in server["note"]

    def await_standbys() -> None:
        count = "SELECT count(*) FROM pg_stat_replication WHERE state = 'streaming'"
        wait_for(lambda: not status()["problems"] and sql(count) == "2", 120, "they do not stream")

    muster("postgres create db")
    limits = "SELECT array_agg(rolconnlimit ORDER BY oid) FROM pg_roles WHERE rolname ~ 'shop|blog'"
    muster("postgres add db shop")
    assert sql(limits) == "{-1}"
    muster("postgres add db blog")
    assert sql(limits) == "{77,77}"
    sql("ALTER ROLE blog CONNECTION LIMIT 50")

    # The roles of another cluster arrive, and the slots are lost.
    sql(f"ALTER ROLE replicator NOLOGIN PASSWORD 'of-the-old-cluster'; {DROP_SLOTS}")
    await_standbys()
    assert sql(limits) == "{77,50}"

    sockets = sql("SHOW unix_socket_directories")
    with contextlib.ExitStack() as sessions:
        for user, count, text in (("shop", 77, "for role"), ("blog", 20, "slots are reserved")):
            for _ in range(count):
                session = sessions.enter_context(socket.socket(socket.AF_UNIX))
                session.connect(f"{sockets}/.s.PGSQL.5432")
                login = f"\0\3\0\0user\0{user}\0\0".encode()
                session.sendall((len(login) + 4).to_bytes(4) + login)
            await_problem(text)
        assert "accepts no new connections" in muster("postgres status", code=1)
        assert sql("SELECT 'the operator gets in'")
    await_standbys()

    hung = status()["primary"]
    data = Path(sql("SHOW data_directory"))
    os.kill(int((data / "postmaster.pid").read_text().split()[0]), signal.SIGSTOP)
    wait_for(lambda: status()["primary"] not in ("", hung), 120, "the hung primary keeps its role")
    await_standbys()

    muster("postgres ctl db -- edit-config --force --pg shared_preload_libraries=typo")
    wait_for(lambda: "typo" in (data / "postgresql.conf").read_text(), 60, "it is not written")
    os.kill(int((data / "postmaster.pid").read_text().split()[0]), signal.SIGINT)
    await_problem('could not access file "typo"')
    # With the next mistake, it starts but admits nobody, so Patroni would apply no correction.
    # The primary refuses new sessions then, too, but patronictl needs none.
    edit = "postgres ctl db -- edit-config --force --pg session_preload_libraries="
    muster(f"{edit}oops --pg shared_preload_libraries=null")
    wait_for(lambda: is_locked_out(hung), 90, "it has not started with the second mistake")
    muster(f"{edit}null")
    await_standbys()
    assert "needs a new clone" not in muster("logs db -n 100000")


GROUP = """
[group]
on = ["n4"]
[[group.members]]
name = "app"
command = ["sh", "-c", "cat $MUSTER_SECRETS/database-url >{0}/app; exec sleep 1d"]
secret = ["database-url"]
[[group.members]]
name = "cache"
command = ["sh", "-c", "echo started >>{0}/cache; exec sleep 1d"]
"""


@pytest.mark.parametrize("hosts", [4], indirect=True)
def test_programs_follow_a_password_whose_command_was_killed_and_a_new_host(
    hosts: LocalCluster, tmp_path: Path
) -> None:
    muster = functools.partial(run_muster, hosts)

    def urls() -> list[str]:
        return [(tmp_path / name).read_text() for name in ("web", "app")]

    def admits(url: str) -> bool:
        psql = *hosts.nodes[1].prefix, "psql", "-w", url, "-c", "SELECT"
        return subprocess.run(psql, capture_output=True).returncode == 0

    def database() -> dict:
        return json.loads(muster("postgres status --json"))["databases"][0]

    muster("postgres create db --on n1,n2,n3")
    muster("postgres add db shop --for web --for group")
    for version in (1, 2):
        script = f"cat $MUSTER_SECRETS/database-url >{tmp_path}/web; exec sleep {version}d"
        muster("run --name web --replace -- sh -c", script)
    (tmp_path / "group.toml").write_text(GROUP.format(tmp_path))
    muster(f"apply {tmp_path}/group.toml --yes --keep-secrets")
    old, shared = urls()
    assert shared == old
    assert admits(old)

    # The primary's server is frozen, so only its successor can set the password.
    data = muster("postgres psql db -- -Atc", "SHOW data_directory").strip()
    first = database()["primary"]
    (server,) = (
        each
        for each in psutil.process_iter(["cmdline", "environ"])
        if (each.info["environ"] or {}).get("PGDATA") == data
        if each.info["cmdline"][2:] == ["muster.postgres", "serve"]
    )
    server.suspend()
    change = "postgres add db shop --for web --new-password"
    argv = [*MUSTER, "--socket", hosts.nodes[1].socket, *change.split()]
    with subprocess.Popen(argv, stderr=subprocess.PIPE) as command:
        assert b"the cluster sets the password" in command.stderr.readline()
        command.kill()
    assert database()["new_passwords"] == ["shop"]
    assert admits(old)
    next(node for node in hosts.nodes if node.name == first).worker.kill()
    wait_for(lambda: old not in urls() and all(map(admits, urls())), 120, "the change is lost")
    assert database()["primary"] != first
    assert not admits(old)
    assert (tmp_path / "cache").read_text() == "started\n"

    muster(f"postgres replace db {first} n4")
    new_host = hosts.nodes[3].host
    wait_for(lambda: all(new_host in url for url in urls()), 60, "the programs lack the new host")
    (tmp_path / "web").unlink()
    muster("rollback web --yes")
    assert database()["url"].split("@")[1].split("/")[0] in urls()[0]
    assert admits(urls()[0])


@pytest.fixture
def place(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Place:
    """The environment of a server, without a cluster."""
    binaries = max(Path("/usr/lib/postgresql").glob("*/bin/postgres")).parent
    variables = {
        "PATH": f"{binaries}:{os.environ['PATH']}",
        "MUSTER_POSTGRES": json.dumps({"directory": "/srv/db", "version": 15}),
        "MUSTER_PROGRAM": "db",
        "MUSTER_NODE": "n1",
        "PGHOST": str(tmp_path),
        "PGDATA": str(tmp_path / "data"),
        "PGUSER": "postgres",
    }
    (tmp_path / config.SERVICE_FILE).write_text(config.KEEPALIVES)
    for name, value in (variables | config.libpq_variables(Place(variables))).items():
        monkeypatch.setenv(name, value)
    return Place(variables)


def test_the_end_of_the_wal_is_found_among_preallocated_segments(place: Place) -> None:
    run_tool(*AS_POSTGRES, "initdb", "--no-sync", "--wal-segsize=1")
    control = run_tool("env", "LC_ALL=C", "pg_controldata")
    (checkpoint,) = re.findall(r"Latest checkpoint location: +0/(\w+)", control)
    for number in range(200):  # so that the directory probably lists one of them first
        with (place.data / f"pg_wal/{1:08X}{1:08X}{number:08X}").open("wb") as segment:
            segment.truncate(2**20)
    assert copies.wal_end(place) == (1, int(checkpoint, 16))


def test_a_trial_tells_a_mistyped_setting_from_damaged_data(place: Place) -> None:
    def why_no_start() -> str:
        script = (
            "import os; from muster.postgres.server import place, trial;"
            "print(trial.why_no_start(place.Place(os.environ), '127.0.0.1'), end='')"
        )
        network = "unshare", "--net", "sh", "-c", 'ip link set lo up && exec "$@"', "-"
        return run_tool(*network, *AS_POSTGRES, sys.executable, "-c", script)

    run_tool(*AS_POSTGRES, "initdb", "--no-sync")
    (place.data / "global/pg_control").write_text("damage")
    assert why_no_start() == ""
    for name in ("postgresql.auto.conf", "postgresql.conf"):
        (place.data / "postgresql.auto.conf").write_text("")
        (place.data / name).write_text("shared_preload_libraries = 'typo'\n")
        assert '"typo"' in why_no_start()
    for command, is_fatal in (("typo %f %p", True), ("cp /archive/%f %p", False)):
        (place.data / "postgresql.conf").write_text(f"restore_command = '{command}'\n")
        assert ("restore_command" in why_no_start()) == is_fatal
    assert not list(place.directory.glob("trial")), "it leaves its directory behind"


@pytest.mark.usefixtures("place")
def test_a_clone_confirms_no_commit_and_a_standby_gives_no_backup(tmp_path: Path) -> None:
    tool = sys.executable, "-m", "muster.postgres"
    primary = tmp_path / "primary"
    pg_ctl = *AS_POSTGRES, "pg_ctl", "-D", primary, "-l", tmp_path / "log"

    def waiting() -> str:
        return run_tool(*PSQL, text="SELECT pid FROM pg_stat_activity WHERE wait_event = 'SyncRep'")

    run_tool(*AS_POSTGRES, "initdb", "--no-sync", primary)
    settings = f"listen_addresses=''\nunix_socket_directories='{tmp_path}'\nfsync=off\n"
    (primary / "postgresql.auto.conf").write_text(f"{settings}synchronous_standby_names='*'\n")
    run_tool(*pg_ctl, "start")
    with subprocess.Popen([*PSQL, "-c", "CREATE TABLE orders ()"]):
        try:
            wait_for(waiting, 60, "the commit does not wait")
            run_tool(*tool, "clone", "--connstring=user=postgres")
            assert waiting()
            (primary / "standby.signal").touch()
            run_tool(*pg_ctl, "restart")
            assert b"no longer" in subprocess.run([*tool, "backup"], capture_output=True).stderr
        finally:
            run_tool(*pg_ctl, "stop", "--mode=immediate")


@pytest.mark.usefixtures("place")
def test_no_log_and_no_statistics_get_the_hash_of_a_password(tmp_path: Path) -> None:
    pg_ctl = *AS_POSTGRES, "pg_ctl", "-l", tmp_path / "log"
    run_tool(*AS_POSTGRES, "initdb", "--no-sync")
    (tmp_path / "data/postgresql.auto.conf").write_text(
        f"listen_addresses=''\nunix_socket_directories='{tmp_path}'\nfsync=off\n"
        "log_min_duration_statement=0\nshared_preload_libraries=pg_stat_statements\n"
    )
    run_tool(*pg_ctl, "start")
    try:
        run_tool(*PSQL, text="CREATE ROLE shop; CREATE EXTENSION pg_stat_statements")
        repairs.set_passwords({"postgres": "1", "replicator": "2"})
        passwords.set_new_passwords(Mock(), "db", {"shop": scram.verifier("3", bytes(16))})
        assert run_tool(*PSQL, text="SELECT count(rolpassword) FROM pg_authid") == "3\n"
        assert "SCRAM" not in run_tool(*PSQL, text="SELECT query FROM pg_stat_statements")
    finally:
        run_tool(*pg_ctl, "stop", "--mode=immediate")
    assert "SCRAM" not in (tmp_path / "log").read_text()


@pytest.mark.usefixtures("place")
def test_a_closing_gate_ends_only_the_idle_sessions_of_its_pools(tmp_path: Path, monkeypatch):
    with socket.create_server(("127.0.0.1", 0)) as free:
        monkeypatch.setenv("PGPORT", str(free.getsockname()[1]))
    pg_ctl = *AS_POSTGRES, "pg_ctl", "-l", tmp_path / "log"
    run_tool(*AS_POSTGRES, "initdb", "--no-sync")
    (tmp_path / "data/postgresql.auto.conf").write_text(
        f"listen_addresses='127.0.0.1'\nunix_socket_directories='{tmp_path}'\nfsync=off\n"
    )
    sessions = {
        "pooled": ("127.0.0.1", "SELECT;"),
        "transaction": ("127.0.0.1", "BEGIN;"),
        "direct": (tmp_path, "SELECT;"),
    }

    def waiting() -> set[str]:
        has_waited = "state ~ 'idle' AND state_change < now() - interval '1 s'"
        query = f"SELECT application_name FROM pg_stat_activity WHERE {has_waited}"
        return set(run_tool(*PSQL, text=query).split())

    run_tool(*pg_ctl, "start")
    with contextlib.ExitStack() as stack:
        stack.callback(run_tool, *pg_ctl, "stop", "--mode=immediate")
        for name, (host, statement) in sessions.items():
            argv = *PSQL, f"--dbname=host={host} application_name={name}"
            session = stack.enter_context(subprocess.Popen(argv, stdin=subprocess.PIPE, bufsize=0))
            session.stdin.write(f"{statement}\n".encode())
        wait_for(lambda: waiting() == set(sessions), 60, "the sessions do not begin")
        pooled_sessions.end_when_idle("127.0.0.1", 1.0, age_s=3600)
        assert waiting() == set(sessions), "a young session may belong to a single request"
        pooled_sessions.end_when_idle("127.0.0.1", 1.0, age_s=0)
        wait_for(lambda: "pooled" not in waiting(), 60, "the pool keeps its session")
        assert waiting() == {"transaction", "direct"}


@pytest.mark.parametrize("is_new", [True, False])
def test_defaults_for_applications_do_not_reach_the_sessions_of_patroni(place, is_new) -> None:
    """With another DateStyle, Patroni gave no status. With serializable, it lost its standbys."""
    pg_ctl = *AS_POSTGRES, "pg_ctl", "-l", place.runtime / "log"
    defaults = {
        "DateStyle": "German, DMY",
        "default_transaction_isolation": "serializable",
        "default_transaction_read_only": "on",
        "statement_timeout": "1h",
    }
    if is_new:
        script = (
            "import os; from muster.postgres.server import copies, place;"
            "database = copies.Database(generation='g', founder='n1', source='empty');"
            "copies.enter_generation(place.Place(os.environ), database)"
        )
        run_tool(*AS_POSTGRES, sys.executable, "-c", script)
    else:
        run_tool(*AS_POSTGRES, "initdb", "--no-sync")
    (place.data / "pg_hba.conf").write_text("local all all trust\n")
    (place.data / "postgresql.auto.conf").write_text(
        f"listen_addresses=''\nunix_socket_directories='{place.runtime}'\nfsync=off\n"
        + "".join(f"{name}='{value}'\n" for name, value in defaults.items())
    )
    query = "".join(f"SHOW {name};" for name in defaults)
    run_tool(*pg_ctl, "start")
    try:
        if not is_new:
            repairs.set_passwords({"postgres": "1", "replicator": "2"})
        own = run_tool(*PSQL, text=query).splitlines()
        assert own == ["ISO, DMY", "read committed", "off", "0"]
        others = run_tool(*PSQL, "--dbname=template1", text=query).splitlines()
        assert others == list(defaults.values())
    finally:
        run_tool(*pg_ctl, "stop", "--mode=immediate")


def test_a_consumer_that_confirms_nothing_does_not_hold_up_a_shutdown(place: Place) -> None:
    """It is stopped here. One whose target is down would also answer the server's keepalives."""
    pg_ctl = *AS_POSTGRES, "pg_ctl", "-l", place.runtime / "log"
    run_tool(*AS_POSTGRES, "initdb", "--no-sync", "--wal-segsize=1")
    (place.data / "postgresql.auto.conf").write_text(
        f"listen_addresses=''\nunix_socket_directories='{place.runtime}'\nfsync=off\n"
        "wal_level=logical\nwal_sender_timeout=0\ncluster_name=db\n"
    )

    def senders() -> dict[str, str]:
        query = "SELECT usename, pid FROM pg_stat_replication WHERE state = 'streaming'"
        return dict(each.split("|") for each in run_tool(*PSQL, text=query).split())

    def has_ended(pid: str) -> bool:
        watcher.poll(next(moments))
        return not psutil.pid_exists(int(pid))

    # The clients end last. Without them, the server would finish its shutdown by itself.
    with contextlib.ExitStack() as clients, contextlib.ExitStack() as server:
        run_tool(*pg_ctl, "start")
        server.callback(run_tool, *pg_ctl, "stop", "--mode=immediate")
        for user in ("cdc", "replicator"):
            run_tool(*PSQL, text=f"CREATE ROLE {user} LOGIN REPLICATION")
            options = f"--username={user}", f"--slot={user}", "--dbname=postgres", "--file=-"
            argv = "pg_recvlogical", *options, "--create-slot", "--start", "--no-loop"
            client = clients.enter_context(subprocess.Popen(argv, stdout=subprocess.DEVNULL))
            clients.callback(client.kill)
            pids = wait_for(lambda user=user: user in (x := senders()) and x, 60, "no stream")
            client.send_signal(signal.SIGSTOP)
        watcher = consumers.Consumers(place)
        moments = itertools.count(step=consumers.GRACE_S)
        assert not any(has_ended(pids["cdc"]) for _ in range(3))
        run_tool(*PSQL, text="CREATE TABLE unconfirmed ()")
        assert senders() == pids
        run_tool(*pg_ctl, "stop", "--no-wait")
        wait_for(lambda: has_ended(pids["cdc"]), 60, "the shutdown waits for the consumer")
        assert not has_ended(pids["replicator"]), "a standby must get the last WAL"


def test_a_new_network_of_containers_ends_the_wait_for_one() -> None:
    script = (
        "import subprocess; from muster.postgres.server import config;"
        "news = config.AddressNews();"
        "subprocess.run('ip link add podman1 type bridge && ip addr add 10.89.0.1/24 dev podman1',"
        "  shell=True, check=True);"
        "news.wait(3600); print(*config.container_networks())"
    )
    argv = "unshare", "--net", sys.executable, "-c", script
    assert run_tool(*argv, timeout_s=120) == "10.89.0.0/24\n"


def test_a_standby_gives_up_a_connection_whose_packets_are_lost(tmp_path: Path) -> None:
    """The kernel alone would try for two minutes, with ever longer pauses."""
    (file := tmp_path / config.SERVICE_FILE).write_text(config.KEEPALIVES)
    environ = os.environ | {"PGSERVICEFILE": str(file), "PGSERVICE": "muster", "LC_ALL": "C"}
    with (
        socket.create_server(("127.0.0.1", 0), backlog=0) as primary,
        socket.create_connection(primary.getsockname()),  # a full backlog drops each SYN
    ):
        psql = "psql", "-h", "127.0.0.1", "-p", str(primary.getsockname()[1]), "-c", "SELECT"
        done = subprocess.run(psql, env=environ, capture_output=True, timeout=90, check=False)
    assert b"timed out" in done.stderr
