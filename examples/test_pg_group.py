"""Real PostgreSQL servers on three hosts: no confirmed commit is lost when the leader's host fails.

`ROUNDS=40 python -m pytest examples/test_pg_group.py -s` tries it more often, and prints the times.
"""

from __future__ import annotations

import contextlib
import os
import random
import shutil
import signal
import subprocess
import threading
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from hostkit.network import Lan, can_make_namespaces, lan, nodes_on
from muster.node.commands.local_cluster import LocalCluster, wait_for
from testkit.file_systems import public_directory

PROGRAMS = Path("/usr/lib/postgresql/15/bin")
HOSTS = ("10.77.0.1", "10.77.0.2", "10.77.0.3")
CLIENTS = 4
"""The number of the host on which the clients are."""

LEADER = "user=postgres dbname=postgres connect_timeout=2 target_session_attrs=read-write host="
CONFIG = """
unix_socket_directories = ''
listen_addresses = '*'
synchronous_standby_names = '*'
wal_keep_size = 1GB
wal_sender_timeout = 5s
wal_receiver_timeout = 5s
wal_retrieve_retry_interval = 1s
"""
FAULTS = ("killed", "isolated", "paused", "stopped")
ROUNDS = int(os.environ.get("ROUNDS", "4"))
REPLY_TIMEOUT_S = 4.0
"""A client that gets no reply for so long connects again."""

RECOVERY_TIMEOUT_S = 120.0

pytestmark = [
    pytest.mark.thorough,
    pytest.mark.root,
    pytest.mark.timeout(120 * (ROUNDS + 1)),
    pytest.mark.xdist_group("namespaces"),
    pytest.mark.skipif(
        not can_make_namespaces() or not PROGRAMS.exists(), reason="needs root and PostgreSQL 15"
    ),
]


class Ledger:
    """Writes to the server of one host whenever that leads, and remembers what it confirmed."""

    def __init__(self, prefix: tuple[str, ...], host: str) -> None:
        self.confirmed: list[str] = []
        self.newest = 0.0
        self._command = [*prefix, "psql", "-XAtq", LEADER + host]
        self._host = host
        self._number = 0
        self._is_over = threading.Event()
        self._thread = threading.Thread(target=self._run)
        self._thread.start()

    def _run(self) -> None:
        pipe = subprocess.PIPE
        while not self._is_over.wait(0.1):
            with subprocess.Popen(
                self._command, stdin=pipe, stdout=pipe, stderr=subprocess.DEVNULL, text=True
            ) as psql:
                while not self._is_over.is_set() and self._writes(psql):
                    pass
                psql.kill()

    def _writes(self, psql: subprocess.Popen[str]) -> bool:
        """Commit one more entry. False if that was not confirmed in time."""
        assert psql.stdin is not None
        assert psql.stdout is not None
        self._number += 1
        entry = f"{self._host}/{self._number}"
        limit = threading.Timer(REPLY_TIMEOUT_S, psql.kill)
        limit.start()
        try:
            psql.stdin.write(f"INSERT INTO ledger VALUES ('{entry}') RETURNING entry;\n")
            psql.stdin.flush()
            if psql.stdout.readline().strip() != entry:
                return False
        except BrokenPipeError:
            return False
        finally:
            limit.cancel()
        self.confirmed.append(entry)
        self.newest = time.monotonic()
        return True

    def close(self) -> None:
        self._is_over.set()
        self._thread.join()


class Group:
    """The hosts with their servers."""

    def __init__(self, network: Lan, cluster: LocalCluster, directory: Path) -> None:
        self._network = network
        self._cluster = cluster
        self._directory = directory
        self.client = (*network.prefix(CLIENTS), "env", "PGPASSWORD=secret")

    def on(self, number: int, *command: str | Path) -> None:
        """Run this on a host, as the user postgres."""
        prefix = as_postgres(self._network, number)
        subprocess.run([*prefix, *command], check=True, capture_output=True)

    def muster(self, *argv: str, check: bool = True) -> str:
        command = [shutil.which("muster"), "--socket", self._cluster.nodes[CLIENTS - 1].socket]
        done = subprocess.run([*command, *argv], check=check, capture_output=True, text=True)
        return done.stdout

    def sql(self, text: str) -> list[str]:
        command = [*self.client, "psql", "-XAtqc", text, LEADER + ",".join(HOSTS)]
        return subprocess.run(command, check=True, capture_output=True, text=True).stdout.split()

    def start(self) -> None:
        data, password, pgpass = (
            self._directory / name for name in ("n1.pg", "password", "pgpass")
        )
        password.write_text("secret")
        pgpass.write_text("*:*:*:postgres:secret")
        pgpass.chmod(0o600)
        shutil.chown(pgpass, "postgres")
        self.on(1, PROGRAMS / "initdb", "-D", data, "-k", "-A", "scram-sha-256",
                "--pwfile", password)  # fmt: skip
        with (data / "postgresql.conf").open("a") as config:
            config.write(CONFIG)
        with (data / "pg_hba.conf").open("a") as config:
            config.write("host all,replication all 10.77.0.0/24 scram-sha-256\n")
        (data / "standby.signal").touch()
        script = shutil.copy(Path(__file__).with_name("pg-group"), self._directory)
        variables = f"PGPASSFILE={pgpass} PGDATA={self._directory}/$MUSTER_NODE.pg"
        delay = f"while [ -e {self._directory}/$MUSTER_NODE.late ]; do sleep 1; done"
        self.muster("kv", "put", "postgres/complete", "n1")
        self.muster("run", "-d", "--everywhere", "--name", "postgres", "--may", "use:postgres",
                    "--env", f"HOSTS={','.join(HOSTS)}", "--", "sh", "-c",
                    f"export {variables}; {delay}; exec {script}")  # fmt: skip
        self.wait_until_complete()
        self.muster("run", "-d", "--cron", "@yearly", "--name", "postgres-check",
                    "--env", f"HOSTS={','.join(HOSTS)}", "--env", f"PGPASSFILE={pgpass}",
                    "--", script, "check", "0")  # fmt: skip

    def restart_all(self, first: str) -> None:
        """Stop all servers, and start them again so that this host gets the lock."""
        self.muster("stop", "postgres")
        self.check("no primary answers")
        late = [self._directory / f"{name}.late" for name in {"n1", "n2", "n3"} - {first}]
        for path in late:
            path.touch()
        self.muster("start", "postgres")
        wait_for(self._has_primary, RECOVERY_TIMEOUT_S, "nobody leads")
        self.check("the primary has no standby")
        for path in late:
            path.unlink()
        self.wait_until_complete()
        assert self.muster("kv", "get", "postgres/complete").split()[0] == first

    def _has_primary(self) -> bool:
        with contextlib.suppress(subprocess.CalledProcessError):
            return bool(self.sql("SELECT 1"))
        return False

    def check(self, reason: str) -> None:
        """Run the job that checks the database: it fails with this reason, or with "" succeeds."""
        self.muster("start", "postgres-check", check=False)

        def is_reported() -> bool:
            is_problem = "postgres-check has failed" in self.muster("status", check=False)
            output = self.muster("logs", "postgres-check", "-n", "2")
            return is_problem == bool(reason) and reason in output

        wait_for(is_reported, RECOVERY_TIMEOUT_S, f"the check does not report {reason!r}")

    def wait_until_complete(self) -> None:
        def are_all_complete() -> bool:
            return len(self.muster("kv", "get", "postgres/complete").split()) == len(HOSTS)

        wait_for(are_all_complete, RECOVERY_TIMEOUT_S, "not every host has all commits")

    def inject(self, number: int, fault: str) -> None:
        node = self._cluster.nodes[number - 1]
        if fault == "killed":
            node.kill_host()
        elif fault == "isolated":
            self._network.cut(number)
        elif fault == "paused":
            self._signal_all(number, signal.SIGSTOP)
        else:
            self.on(number, PROGRAMS / "pg_ctl", "stop", "-D", self._directory / f"{node.name}.pg")

    def repair(self, number: int, fault: str) -> None:
        if fault == "isolated":
            self._network.heal(number)
        elif fault == "paused":
            self._signal_all(number, signal.SIGCONT)
            time.sleep(1)  # in which its worker may find that its lease has expired, and end
        self._cluster.nodes[number - 1].start_host()

    def _signal_all(self, number: int, what: signal.Signals) -> None:
        """Send a signal to everything that runs on this host."""
        command = ["ip", "netns", "pids", self._network.prefix(number)[-1]]
        sent: set[int] = set()
        while pids := {*map(int, subprocess.check_output(command).split())} - sent:
            for pid in pids:
                with contextlib.suppress(ProcessLookupError):  # it has just ended
                    os.kill(pid, what)
            sent |= pids


def as_postgres(network: Lan, number: int) -> tuple[str, ...]:
    user = ("setpriv", "--reuid=postgres", "--regid=postgres", "--init-groups", "--pdeathsig=KILL")
    return (*network.prefix(number), *user)


@pytest.fixture
def group() -> Iterator[Group]:
    settings = {"worker": {"users": ["postgres"]}}
    with (
        lan(f"muster-{os.getpid()}", CLIENTS) as network,
        public_directory() as directory,
        nodes_on(network, Path(directory), settings) as cluster,
    ):
        subprocess.run(["chown", "-R", "postgres:", directory], check=True)
        for number, node in enumerate(cluster.nodes, start=1):
            node.prefix = as_postgres(network, number)
            node.start()
            if number != CLIENTS:
                node.start_worker()
        cluster.wait_for_leader()
        made = Group(network, cluster, Path(directory))
        made.start()
        yield made


def test_no_confirmed_commit_is_lost(group: Group) -> None:
    group.sql("CREATE TABLE ledger (entry text)")
    ledgers = [Ledger(group.client, host) for host in HOSTS]
    try:
        for turn in range(ROUNDS):
            time.sleep(random.uniform(1, 5))
            _try(group, ledgers, FAULTS[turn % len(FAULTS)])
    finally:
        for ledger in ledgers:
            ledger.close()


def test_commits_work_after_a_restart_of_all_servers(group: Group) -> None:
    """First the former primary gets the lock, and then a former standby."""
    group.sql("CREATE TABLE ledger (entry text)")
    for first in ("n1", "n2"):
        group.restart_all(first)
        group.sql(f"INSERT INTO ledger VALUES ('{first}')")
        group.check("")
    assert group.sql("SELECT entry FROM ledger ORDER BY entry") == ["n1", "n2"]


def _try(group: Group, ledgers: list[Ledger], fault: str) -> None:
    """Fail the leader, wait until another one confirms commits, repair it, and check them."""
    leader = HOSTS.index(group.sql("SELECT host(inet_server_addr())")[0])
    others = [ledger for ledger in ledgers if ledger is not ledgers[leader]]
    began = time.monotonic()
    group.inject(leader + 1, fault)
    try:
        wait_for(
            lambda: any(each.newest > began for each in others), RECOVERY_TIMEOUT_S, "nobody leads"
        )
        after = max(each.newest for each in others) - began
    finally:
        group.repair(leader + 1, fault)
    group.wait_until_complete()
    back = time.monotonic() - began - after
    confirmed = {entry for ledger in ledgers for entry in tuple(ledger.confirmed)}
    missing = confirmed - set(group.sql("SELECT entry FROM ledger"))
    print(f"n{leader + 1} {fault}: commits after {after:.1f} s, it follows {back:.1f} s later; "
          f"{len(confirmed)} confirmed, {len(missing)} missing")  # fmt: skip
    assert not missing
