"""What a server does about a Patroni that hangs, and about a standby that cannot catch up."""

from __future__ import annotations

import base64
import http.client
import json
import os
import shutil
import signal
import socket
import subprocess
import threading
import time
from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from muster.access.authority import Authority, new_authority
from muster.node.commands.local_cluster import wait_for
from muster.postgres.server import observer, patroni, supervisor
from muster.postgres.server.adapter import Adapter
from muster.postgres.server.keys import Keys
from muster.postgres.server.place import Place, try_lock
from muster_protocol.control.postgres import PatroniKeysResult, PatroniValue, ServerOrdersResult
from muster_protocol.errors import LocalError, Refused
from muster_protocol.programs.postgres.declaration import MARKER, PRIMARY_LOCK
from muster_protocol.programs.postgres.generations import Database, Report

HOSTS = dict.fromkeys(("n1", "n2", "n3"), "127.0.0.1")


def orders(**standbys: str) -> ServerOrdersResult:
    """The server under test is n1, and n2 is the primary."""
    reports = dict.fromkeys(standbys, Report(role="standby"))
    reports["n2"] = Report(role="primary", standbys=standbys)
    return ServerOrdersResult(database=Database(generation="g", reports=reports), hosts=HOSTS)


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
        made.owner_file.write_text("db")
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


def observer_of(place: Place, sync_standby: str = "") -> observer.Observer:
    issued = Authority(new_authority("db", wall=1e9)).issue(["127.0.0.1"], wall=1e9, peer="db")
    (place.runtime / "ca.pem").write_text(issued.authority)
    (place.runtime / "server.pem").write_text(issued.certificate + issued.key)
    sync = PatroniValue(json.dumps({"leader": "n2", "sync_standby": sync_standby}))
    keys = SimpleNamespace(newest=PatroniKeysResult(revision=1, keys={"sync": (1, sync)}))
    made = observer.Observer(place, Mock(keys=keys, is_copying=False), "127.0.0.1", "")
    assert not made.is_stuck(orders(n1="streaming"), now=0)
    return made


@pytest.mark.usefixtures("postmaster")
def test_a_long_recovery_is_stuck_only_once_it_stays_at_one_segment(place: Place) -> None:
    watching = observer_of(place)
    assert not watching.is_stuck(orders(), now=100)
    (place.data / ("1" * 24)).rename(place.data / ("2" * 24))
    assert not watching.is_stuck(orders(), now=200)
    assert watching.is_stuck(orders(), now=300)


def test_an_old_report_of_the_primary_costs_no_standby_its_data(place: Place, monkeypatch) -> None:
    old = orders(n3="synchronous")
    assert not observer_of(place, "n1").is_stuck(old, now=100)
    watching = observer_of(place, "n3")
    watching._status = {"xlog": {"replayed_location": 7}}
    monkeypatch.setattr(observer, "run_tool", Mock(side_effect=["4711\n", ""]))
    assert [watching.is_stuck(old, now=now) for now in (0, 100, 200)] == [False, False, True]


@pytest.mark.parametrize(
    ("leader", "state", "waits"),
    [("n1", "running", True), ("n1", "stopped", False), ("n2", "running", False)],
)
def test_only_a_leader_with_a_standby_needs_a_successor(place, leader, state, waits):
    watching = observer_of(place)
    keys = watching._patroni.keys.newest.keys
    keys["leader"] = 1, PatroniValue(leader)
    keys["members/n1"] = 1, PatroniValue('{"state": "running"}')
    keys["members/n2"] = 1, PatroniValue(json.dumps({"state": state}))
    assert watching.needs_successor() == waits
    del keys["sync"]
    assert not watching.needs_successor(), "without synchronous mode"


def test_a_blocked_port_is_found(place: Place) -> None:
    assert observer_of(place).closed_ports(orders()) == {"n2": place.settings.patroni_port}


@pytest.fixture
def server(place: Place, monkeypatch) -> Iterator[supervisor.Supervisor]:
    for name in ("Client", "LeaseTimer", "run_tool"):
        monkeypatch.setattr(supervisor, name, Mock())
    made = supervisor.Supervisor(place)
    made._client.call.return_value = orders()
    made._started_with = "g", "127.0.0.1"
    made._passwords = {"postgres": "a", "replicator": "b"}
    with made._owner, made._primary_lock:
        yield made


def step(server: supervisor.Supervisor, role: str, *, is_stuck: bool = False) -> Mock:
    watching = Mock(report=lambda: Report(role=role), is_stuck=Mock(return_value=is_stuck))
    server._running = Mock(), watching
    server._step()
    return watching


def test_the_last_standby_is_cloned_again_but_keeps_its_data_once(server, place: Place) -> None:
    assert not step(server, "standby", is_stuck=True).reinitialize.called
    (aside,) = place.directory.glob("aside-*")
    shutil.copytree(aside, place.data)
    step(server, "standby", is_stuck=True)
    assert place.generation() == "g"
    server._client.call.return_value = orders(n3="synchronous")
    assert step(server, "standby", is_stuck=True).reinitialize.called


@pytest.mark.usefixtures("postmaster")
def test_the_address_stays_while_only_patroni_is_silent(server, place: Place) -> None:
    step(server, "primary")
    step(server, "starting")
    with (place.directory / PRIMARY_LOCK).open() as lock:
        assert not try_lock(lock)
        (place.data / "standby.signal").touch()
        step(server, "starting")
        assert try_lock(lock)


def test_each_promotion_sets_the_passwords_once(server) -> None:
    for role in ("primary", "primary", "standby", "primary"):
        step(server, role)
    assert supervisor.run_tool.call_count == 2


@pytest.mark.usefixtures("postmaster")
@pytest.mark.parametrize("error", [None, LocalError("psql did not end")])
def test_a_primary_stops_after_a_checkpoint_and_with_a_successor(server, error, monkeypatch):
    monkeypatch.setattr(supervisor, "time", Mock(monotonic=lambda: 0))
    calls = Mock()
    calls.attach_mock(supervisor.run_tool, "psql")
    calls.psql.side_effect = error
    calls.awaits.side_effect = [error or False, True]
    running = Mock(stop=calls.patroni.stop, keys=Mock(keep_successor=calls.awaits))
    report = Report(role="primary", standbys={"n2": "synchronous"})
    server._running = running, Mock(report=lambda: report)
    server._shut_down()
    assert [name for name, _, _ in calls.mock_calls] == ["psql", "awaits", "awaits", "patroni.stop"]
    assert calls.psql.call_args.kwargs["text"] == "CHECKPOINT"


@pytest.mark.parametrize("recovery_s", [1, 6, 9, 10, 11, 24, 600])
def test_a_crashed_primary_never_stops_without_a_successor(server, recovery_s, monkeypatch):
    """At the end of its recovery, Patroni forgets the synchronous standby for some seconds."""
    slept = []
    monkeypatch.setattr(supervisor, "time", Mock(monotonic=lambda: sum(slept), sleep=slept.append))

    def has_successor():
        return not recovery_s <= sum(slept) < recovery_s + 6

    def report():
        """It still names the former synchronous standby."""
        if sum(slept) < recovery_s:
            return Report(role="starting")
        return Report(role="primary", standbys={"n2": "synchronous"})

    running = Mock(keys=Mock(keep_successor=has_successor))
    server._running = running, Mock(report=report)
    server._shut_down()
    running.stop.assert_called_once_with(patroni.STOP_TIMEOUT_S - sum(slept))
    assert has_successor()
    assert sum(slept) < supervisor.SUCCESSOR_TIMEOUT_S


def test_a_stop_waits_only_briefly_for_a_dead_daemon(server, monkeypatch):
    slept = []
    monkeypatch.setattr(supervisor, "time", Mock(monotonic=lambda: sum(slept), sleep=slept.append))
    running = Mock()
    running.keys.keep_successor.side_effect = LocalError("no daemon")
    report = Report(role="primary", standbys={"n2": "synchronous"})
    server._running = running, Mock(report=lambda: report)
    server._shut_down()
    assert sum(slept) == supervisor.STORE_TIMEOUT_S


@pytest.mark.slow
def test_the_timer_counts_from_patronis_last_request_until_it_has_stopped(place, monkeypatch):
    script = place.runtime / "patroni"
    script.write_text("#!/bin/sh\necho port=$PGPORT >$0.new\nmv $0.new $0.runs\nexec sleep 600\n")
    script.chmod(0o700)
    monkeypatch.setenv("PATH", str(place.runtime), prepend=os.pathsep)
    monkeypatch.setenv("PGPORT", "5442")
    monkeypatch.setattr(patroni, "time", Mock(monotonic=lambda: 120, clock_gettime=lambda _: 120))
    adapter = Mock(heard_at=100)
    adapter.keys.newest.keys = {}
    settings = []
    timer = Mock(set=lambda at: settings.append(at or ("off", running._process.poll())))
    running = patroni.Patroni(place, adapter, timer)
    try:
        wait_for(lambda: settings and script.with_suffix(".runs").exists(), 30, "no timer is set")
    finally:
        running.stop()
    armed = settings[: settings.index(("off", -signal.SIGTERM))]
    assert ("off", None) not in armed
    assert max(armed) < adapter.heard_at + patroni.DEFAULT_TTL_S
    assert script.with_suffix(".runs").read_text() == "port=\n"


@pytest.mark.slow
@pytest.mark.parametrize("fault", ["hangs", "hangs at its stop", "restarts without its keys"])
def test_no_primary_outlives_its_patroni(fault: str, place: Place, postmaster, monkeypatch) -> None:
    script = place.runtime / "patroni"
    waits = f"while kill -0 {postmaster.pid} 2>/dev/null; do sleep 0.1; done"
    script.write_text(f"#!/bin/sh\ntrap '' TERM\ntouch $0.runs\n{waits}\n")
    script.chmod(0o700)
    monkeypatch.setenv("PATH", str(place.runtime), prepend=os.pathsep)
    monkeypatch.setattr(patroni, "MARGIN_S", patroni.DEFAULT_TTL_S - 1.5)
    client = Mock(call=Mock(side_effect=Refused("not-quorate", "no quorum")))
    adapter = Adapter(Keys(client, "db", "g", node="n1"), "db", threading.Event())
    login = {"Authorization": b"Basic " + base64.b64encode(f"patroni:{adapter.password}".encode())}
    running = patroni.Patroni(place, adapter, Mock())
    stopping = threading.Thread(target=running.stop)

    def has_ended() -> bool:
        if fault == "restarts without its keys":
            connection = http.client.HTTPConnection(adapter.address)
            connection.request("GET", "/v2/keys/muster/db/", headers=login)
            connection.getresponse().read()
            connection.close()
        return postmaster.poll() is not None

    try:
        wait_for(script.with_suffix(".runs").exists, 30, "Patroni has not started")
        adapter.heard_at = time.monotonic()
        if fault == "hangs at its stop":
            stopping.start()
        elif fault == "restarts without its keys":
            running._process.kill()
        wait_for(has_ended, 30, "PostgreSQL runs on")
    finally:
        postmaster.kill()
        postmaster.wait()
        if stopping.ident is None:
            stopping.start()
        stopping.join()
