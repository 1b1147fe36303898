"""The supervisor's machine on real processes. `tests/simulation/test_postgres_swarm.py` has its
decisions."""

from __future__ import annotations

import json
import os
import signal
import socket
import subprocess
import threading
from collections.abc import Iterator
from pathlib import Path
from unittest.mock import Mock

import pytest

from muster.access.authority import Authority, new_authority
from muster.node.commands.local_cluster import wait_for
from muster.postgres import scram
from muster.postgres.server import checks, observer, patroni
from muster.postgres.server.place import Place, last_error
from muster_protocol.errors import LocalError
from muster_protocol.programs.postgres.declaration import MARKER
from muster_protocol.programs.postgres.listing import Listing
from muster_protocol.programs.postgres.supervision import messages as m


@pytest.fixture
def place(tmp_path: Path) -> Iterator[Place]:
    """PostgreSQL's port is open, and Patroni's is closed."""
    with socket.create_server(("127.0.0.1", 0)) as server, socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        ports = {"port": server.getsockname()[1], "patroni_port": closed.getsockname()[1]}
        settings = json.dumps({"directory": "/srv/db", "version": 15, **ports})
        names = {"MUSTER_PROGRAM": "db", "MUSTER_NODE": "n1", "PGHOST": str(tmp_path)}
        made = Place({**names, "MUSTER_POSTGRES": settings, "PGDATA": str(tmp_path / "data")})
        (made.data / "global").mkdir(parents=True)
        (made.data / "global/pg_control").touch()
        (made.data / MARKER).write_text("g")
        (made.data / "postgresql.conf").touch()
        yield made


@pytest.fixture
def postmaster(place: Place) -> Iterator[subprocess.Popen[bytes]]:
    """It has a WAL segment open."""
    (place.runtime / "postgres").symlink_to("/bin/sh")
    (place.data / "postmaster.pid").write_text("1\nready   \n")
    argv = "env", "--default-signal=INT", place.runtime / "postgres", "-c", "read line"
    with (
        (place.data / ("1" * 24)).open("w") as segment,
        subprocess.Popen(argv, cwd=place.data, stdin=subprocess.PIPE, stdout=segment) as process,
    ):
        wait_for(lambda: patroni.postgres_processes(place), 30, "it has not started")
        yield process


def observer_of(place: Place) -> observer.Observer:
    issued = Authority(new_authority("db", wall=1e9)).issue(["127.0.0.1"], wall=1e9, peer="db")
    (place.runtime / "ca.pem").write_text(issued.authority)
    (place.runtime / "server.pem").write_text(issued.certificate + issued.key)
    return observer.Observer(place, "127.0.0.1", "")


def started_patroni(place: Place, monkeypatch, script: str) -> tuple[patroni.Patroni, list]:
    """Also returns the list that gets its events."""
    file = place.runtime / "patroni"
    file.write_text(f"#!/bin/sh\n{script}\n")
    file.chmod(0o700)
    monkeypatch.setenv("PATH", str(place.runtime), prepend=os.pathsep)
    events = []
    made = patroni.Patroni(place, events.append)
    made.start()
    return made, events


def test_the_files_show_the_role_and_the_progress_of_a_server(place: Place, postmaster) -> None:
    assert patroni.runs_as_primary(place)
    assert patroni.open_segment(place) == "1" * 24
    (place.data / "standby.signal").touch()
    assert patroni.is_ready(place)
    assert not patroni.runs_as_primary(place)
    postmaster.kill()
    postmaster.wait()
    assert not patroni.is_ready(place), "the file is left over"


def test_a_blocked_port_and_the_error_of_a_stopped_server_are_found(place: Place) -> None:
    running = Mock(is_copying=False, last_error="no memory")
    checking = checks.Checks(place, running, observer_of(place), "127.0.0.1", "")
    found = checking.run(m.Check(peers={"n2": "127.0.0.1"}))
    assert found.closed_ports == {"n2": place.settings.patroni_port}
    assert found.admission == m.Admission(outcome="down", error="no memory")


@pytest.mark.parametrize("name", ["postmaster.pid", MARKER])
def test_a_file_that_cannot_be_read_is_the_result_of_a_check(place: Place, name: str) -> None:
    """An exception would end the supervisor, and the server with it."""
    (place.data / name).unlink(missing_ok=True)
    (place.data / name).mkdir()
    checking = checks.Checks(place, Mock(is_copying=False), Mock(), "127.0.0.1", "")
    found = checking.run(m.Check(peers={})).admission
    assert (found.outcome, name in found.error) == ("down", True)


def test_a_damaged_pid_file_shows_no_ready_server(place: Place) -> None:
    (place.data / "postmaster.pid").write_bytes(b"\xff")
    assert not patroni.is_ready(place)


@pytest.mark.slow
@pytest.mark.usefixtures("postmaster")
def test_a_postmaster_that_accepts_nobody_hangs(place: Place, monkeypatch) -> None:
    """The second check finds its backlog full."""
    monkeypatch.setattr(checks, "REPLY_TIMEOUT_S", 1)
    monkeypatch.chdir(place.runtime)  # the path of a socket must be short
    place.runtime = Path()
    checking = checks.Checks(place, Mock(), Mock(), "127.0.0.1", "")
    with socket.socket(socket.AF_UNIX) as listener:
        listener.bind(f".s.PGSQL.{place.settings.port}")
        listener.listen(0)
        assert [checking.admission().outcome for _ in range(2)] == ["hangs", "hangs"]


def test_a_clone_that_patroni_has_not_taken_is_an_error(place: Place) -> None:
    with pytest.raises(LocalError, match="Patroni does not answer"):
        observer_of(place).reinitialize()


@pytest.mark.parametrize(
    ("role", "limit", "note"),
    [
        ("master", 60, "needs: muster postgres ctl db -- restart db n1 --force"),
        ("master", 300, "a changed setting needs a restart"),
        ("replica", 60, "a changed setting needs a restart"),
    ],
)
def test_a_lowered_limit_names_the_restart_that_applies_it(place, role, limit, note) -> None:
    """A restart with a switchover would keep the old limit, however often it is repeated."""
    (place.data / "postmaster.opts").write_text('postgres "--port=5432" "--max_connections=107"')
    config = json.dumps({"postgresql": {"parameters": {"max_connections": limit}}})
    status = {"state": "running", "role": role, "xlog": {}, "pending_restart": True}
    assert observer.report_of(status, Listing({"config": config}), place).note.endswith(note)


@pytest.mark.parametrize("rules", [None, ["host shop shop all reject"]])
def test_the_status_says_that_patronis_rules_for_clients_are_ignored(place: Place, rules) -> None:
    listing = Listing({"config": json.dumps({"postgresql": {"pg_hba": rules}})})
    report = observer.report_of({"state": "running", "role": "master", "xlog": {}}, listing, place)
    assert report.note == (observer.OWN_HBA if rules else "")


@pytest.mark.parametrize(("sync_state", "user"), [("sync", "cdc"), ("async", "")])
def test_a_subscriber_that_confirms_commits_is_reported(place: Place, sync_state, user) -> None:
    """Both standbys are away, so Patroni accepts the confirmation of any replication client."""
    row = {"usename": "cdc", "application_name": "search", "sync_state": sync_state}
    status = {"state": "running", "role": "master", "xlog": {}, "replication": [row]}
    report = observer.report_of(status, Listing({}), place)
    assert (report.confirmed_by, report.standbys) == (user, {})


@pytest.mark.parametrize(
    ("config", "names", "standbys", "is_alone"),
    [
        ("", "", 0, False),
        ('{"synchronous_mode": true, "synchronous_mode_strict": true}', "", 0, False),
        ('{"synchronous_mode": "off", "synchronous_mode_strict": true}', "", 1, True),
        ('{"synchronous_mode": true}', "", 0, True),
        ('{"synchronous_mode": true}', "*", 0, False),
        ('{"synchronous_mode": true}', "", 1, False),
    ],
)
def test_a_primary_commits_alone_only_if_it_awaits_no_standby(
    place, config, names, standbys, is_alone
) -> None:
    (place.data / "postgresql.conf").write_text(f"a = '1'\nsynchronous_standby_names = '{names}'\n")
    row = {"usename": "replicator", "application_name": "n2", "sync_state": "async"}
    rows = [row | {"state": "streaming"}] * standbys
    status = {"state": "running", "role": "master", "xlog": {"location": 0}, "replication": rows}
    assert observer.report_of(status, Listing({"config": config}), place).commits_alone is is_alone


def test_patroni_gets_no_port_and_its_log_keeps_the_last_error(place, monkeypatch) -> None:
    monkeypatch.setenv("PGPORT", "5442")
    script = 'echo "12:00 [7] FATAL:  port=$PGPORT" >&2; echo "LOG:  shut down" >&2; exit 3'
    running, events = started_patroni(place, monkeypatch, script)
    wait_for(lambda: events and running.last_error, 30, "it has not ended")
    assert (events, running.last_error) == ([m.PatroniExited(3)], "port=")


@pytest.mark.parametrize("how", ["kill", "end"])
def test_no_server_outlives_a_patroni_that_hangs(how, place, postmaster, monkeypatch) -> None:
    script = "trap '' TERM; touch $0.runs; exec sleep 600"
    running, events = started_patroni(place, monkeypatch, script)
    wait_for((place.runtime / "patroni.runs").exists, 30, "Patroni has not started")
    running.ask_to_stop()
    ending = threading.Thread(target=running.kill if how == "kill" else lambda: running.end(600))
    ending.start()
    try:
        assert postmaster.wait(30) == -(signal.SIGKILL if how == "kill" else signal.SIGINT)
    finally:
        running.end(0)
        ending.join()
    wait_for(lambda: m.PatroniExited(-signal.SIGKILL) in events, 30, "Patroni runs on")


@pytest.mark.parametrize(
    ("output", "error"),
    [
        ("[1] FATAL:  first\n[2] PANIC:  second\n[3] LOG:  third\n", "second"),
        ('psql failed: connection to "db" failed: FATAL: too many clients', "too many clients"),
        ("[1] FATAL:  no WAL\n[2] FATAL:  the database system is starting up", "no WAL"),
        ("INFO: no action", ""),
    ],
)
def test_the_last_fatal_error_is_shown(output: str, error: str) -> None:
    assert last_error(output) == error


def test_only_the_hash_of_the_right_password_passes() -> None:
    stored = scram.verifier("right", os.urandom(scram.SALT_BYTES))
    assert scram.is_verifier_of("right", stored)
    assert not any(scram.is_verifier_of("wrong", each) for each in (stored, "", "md5abc"))
