"""The entry and the gate with the real HAProxy, before a server that echoes. The tests play the
part of the daemon and of the supervisor."""

from __future__ import annotations

import contextlib
import csv
import json
import os
import shutil
import socket
import socketserver
import subprocess
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace

import pytest

from muster.access.authority import Authority, new_authority
from muster.node.commands.local_cluster import wait_for
from muster.postgres import entry as entry_module
from muster.postgres.server.gate import WITHDRAWN, Gate
from muster.postgres.server.place import Place
from muster.worker.host.proxy_command import listen
from muster_protocol.control.postgres import EntryOrdersResult
from muster_protocol.types import Address

pytestmark = [
    pytest.mark.integration,
    pytest.mark.skipif(not shutil.which("haproxy"), reason="needs: apt-get install haproxy"),
]

HOSTS = ("127.0.113.1", "127.0.113.2")
ENTRY = "127.0.113.254"
TIMEOUT_S = 60


class Echo(socketserver.StreamRequestHandler):
    def handle(self):
        with contextlib.suppress(ConnectionError):
            for line in self.rfile:
                self.server.lines.append(line)
                self.wfile.write(f"{self.server.server_address[0]}\n".encode())


def tunnel_files(authority, role):
    issued = authority.issue([role], wall=time.time(), peer=role)
    return {"tunnel-ca.pem": issued.authority, "tunnel.pem": issued.certificate + issued.key}


class Server(contextlib.ExitStack):
    """A standby with its gate. `role`: that of the gate's certificate."""

    def __init__(self, folder, host, port, authority, role="gate"):
        super().__init__()
        self.host = host
        echo = self.enter_context(socketserver.ThreadingTCPServer((host, 0), Echo))
        echo.daemon_threads = True
        echo.lines = self.lines = []
        threading.Thread(target=echo.serve_forever, daemon=True).start()
        self.callback(echo.shutdown)
        settings = json.dumps({"directory": "/a", "version": 15, "port": echo.server_address[1]})
        names = {"MUSTER_PROGRAM": "db", "MUSTER_NODE": host, "MUSTER_POSTGRES": settings}
        self.place = Place({**names, "PGHOST": str(folder), "PGDATA": str(folder / "data")})
        self.place.data.mkdir(parents=True)
        (self.place.data / "postmaster.pid").write_text(f"{os.getpid()}\nready   \n")
        self.demote()
        self.gate = Gate(self.place)
        self.gate.configure(host, port, tunnel_files(authority, role))
        thread = threading.Thread(target=self.gate.run)
        thread.start()
        self.callback(thread.join)
        self.callback(self.gate.withdraw)

    def promote(self):
        (self.place.data / "standby.signal").unlink()
        self.gate.is_primary = True

    def demote(self):
        """The supervisor has not noticed it yet."""
        (self.place.data / "standby.signal").touch()


@pytest.fixture
def site(tmp_path, monkeypatch):
    authority = Authority(new_authority("db", wall=time.time()))
    with socket.create_server(("", 0)) as free:
        port = free.getsockname()[1]
    orders = EntryOrdersResult(gates=list(HOSTS), generation="g")
    replies = {
        "patroni.entry": orders,
        "patroni.tunnel": SimpleNamespace(files=tunnel_files(authority, "entry")),
    }
    client = SimpleNamespace(call=lambda method, **_: replies[method])
    monkeypatch.chdir(tmp_path)
    with contextlib.ExitStack() as stack:

        def add(host, **options):
            return stack.enter_context(Server(tmp_path / host, host, port, authority, **options))

        def connect():
            connection = stack.enter_context(socket.create_connection((ENTRY, port), TIMEOUT_S))
            return stack.enter_context(connection.makefile("rwb", buffering=0))

        first, second = map(add, HOSTS)
        entry = stack.enter_context(entry_module.Entry("db", listen(Address(ENTRY, port)), client))
        thread = threading.Thread(target=entry.run)
        thread.start()
        stack.callback(thread.join)
        stack.callback(entry.ask_to_stop)
        yield SimpleNamespace(
            first=first, second=second, add=add, connect=connect, orders=orders, port=port
        )


def ask(session):
    """The host that answers; "" if the session has ended."""
    with contextlib.suppress(ConnectionError):
        session.write(b"\n")
        return session.readline().decode().strip()
    return ""


def is_open(site, server):
    with socket.socket() as trial:
        return not trial.connect_ex((server.host, site.port))


def test_a_connection_waits_for_a_primary_and_never_reaches_a_standby(site):
    waiting = site.connect()
    site.first.promote()
    assert ask(waiting) == site.first.host
    site.first.demote()
    wait_for(lambda: not is_open(site, site.first), TIMEOUT_S, "the gate of a standby is open")
    waiting_again = site.connect()
    site.second.promote()
    assert ask(waiting_again) == site.second.host
    wait_for(lambda: not ask(waiting), TIMEOUT_S, "a session stays with the old primary")


def test_no_connection_fails_while_the_gate_moves(site):
    site.first.promote()
    assert ask(site.connect())

    def until_moved():
        answers = []
        while site.second.host not in answers:
            with site.connect() as session:
                answers.append(ask(session))
            time.sleep(0.02)  # this bounds the number of sockets
        return answers

    with ThreadPoolExecutor() as pool:
        clients = [pool.submit(until_moved) for _ in range(4)]
        site.first.gate.withdraw()
        site.second.promote()
    assert all(all(each.result()) for each in clients)


def test_a_client_that_has_given_up_gets_no_tunnel_but_a_last_message_does(site):
    def send_and_close(line):
        with socket.create_connection((ENTRY, site.port), TIMEOUT_S) as connection:
            connection.sendall(line)

    for _ in range(20):
        send_and_close(b"abandoned\n")
    waiting = site.connect()
    wait_for(lambda: sessions() == (1, 21), TIMEOUT_S, "the abandoned ones still wait")
    site.first.promote()
    assert ask(waiting)
    send_and_close(b"cancel\n")
    wait_for(lambda: site.first.lines[1:], TIMEOUT_S, "a request to cancel is lost")
    assert site.first.lines == [b"\n", b"cancel\n"]


def test_the_gate_of_a_killed_server_closes(site):
    site.first.promote()
    assert ask(site.connect())
    (site.first.place.data / "postmaster.pid").write_text(f"{2**22 + 1}\nready   \n")
    wait_for(lambda: not is_open(site, site.first), TIMEOUT_S, "it leads to a closed port")


def test_the_gate_ends_a_connection_that_begins_no_handshake(site):
    site.first.promote()
    session = site.connect()
    assert ask(session)
    gate = site.first.host, site.port
    with socket.create_connection(gate, TIMEOUT_S) as silent, contextlib.suppress(ConnectionError):
        assert silent.recv(1) == b""
    assert ask(session), "an idle session has ended, too"


def test_the_gate_stays_closed_for_as_long_as_a_command_runs(site):
    site.first.promote()
    assert ask(site.connect())
    environ = {"PGHOST": str(site.first.place.runtime), "PATH": "/usr/bin:/bin"}
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    with subprocess.Popen(["sh", "-c", f"{WITHDRAWN} cat"], env=environ, **pipes) as command:
        command.stdin.write(b"\n")
        command.stdin.flush()
        assert command.stdout.readline()
        assert not is_open(site, site.first)
        waiting = site.connect()
    assert ask(waiting) == site.first.host


def test_a_new_server_is_found_without_an_end_of_the_sessions(site):
    site.first.promote()
    session = site.connect()
    assert ask(session)
    new = site.add("127.0.113.3")
    site.orders.gates.append(new.host)
    new.promote()
    wait_for(lambda: ask(site.connect()) == new.host, TIMEOUT_S, "the new gate is not used")
    assert ask(session) == site.first.host


def test_the_certificate_of_an_entry_makes_no_gate(site):
    impostor = site.add("127.0.113.3", role="entry")
    site.orders.gates.append(impostor.host)
    impostor.promote()
    wait_for(lambda: "L6RSP" in checks(), TIMEOUT_S, "it is not refused")
    site.first.promote()
    assert {ask(site.connect()) for _ in range(4)} == {site.first.host}


def sessions():
    """The numbers of the entry's open sessions, and of all."""
    rows = (x for x in csv.DictReader(checks().splitlines()) if x["svname"] == "FRONTEND")
    return next(((int(each["scur"]), int(each["stot"])) for each in rows), None)


def checks():
    with contextlib.suppress(OSError):  # HAProxy is starting
        return entry_module._command("show stat")
    return ""
