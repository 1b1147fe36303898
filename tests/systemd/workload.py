"""Programs that keep numbers, and clients outside the hosts that add numbers and keep a ledger.

The *gateway* is an application on each host. It passes a number on to the store, an agent or a
queue. It has its own copy of the library, which an upgrade of the package leaves alone. A client
sends each request to it only once.

The *service* has a floating address, and writes each number to a file. Nobody has that address
while the service moves. So its client retries, as a proxy would, and counts how often.
"""

from __future__ import annotations

import http.client
import itertools
import time
from collections.abc import Sequence
from typing import Final

from systemd.background import Background
from systemd.containers import Container, Failed
from systemd.journey import READY_S, expect
from systemd.worker import ADDRESS

GATEWAY_PORT: Final = 8001
SERVICE: Final = f"{ADDRESS}:8000"
VOLUME: Final = "/srv/numbers"
PASSWORD: Final = "correct-horse"
REQUEST_INTERVAL_S: Final = 0.1
CONNECT_TIMEOUT_S: Final = 2.0

SERVER: Final = """
import http.server, socketserver

class Handler(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        _, kind, number = self.path.split("/")
        try:
            body = add(kind, int(number)) if number else " ".join(map(str, read(kind)))
            self.send_response_only(200)
        except Exception as error:
            body = repr(error)
            self.send_response_only(500)
        content = str(body).encode()
        self.send_header("Content-Length", len(content))
        self.end_headers()
        self.wfile.write(content)

socketserver.ThreadingTCPServer.allow_reuse_address = True
socketserver.ThreadingTCPServer(("", PORT), Handler).serve_forever()
"""

GATEWAY: Final = f"""\
import importlib.util, threading
from concurrent.futures import ThreadPoolExecutor
import msgspec, muster

cluster = muster.Client()
clients = dict.fromkeys(("store", "agent", "queue"), cluster)

# Up to 0.4.0, the library has two faults if it is used by several threads.
if not importlib.util.find_spec("muster.client._decoding"):
    # Only one thread of a client waits for a daemon that restarts.
    clients = {{kind: muster.Client() for kind in clients}}

    # It can crash if two threads get their first replies at once.
    def convert(*args, lock=threading.RLock(), unlocked=msgspec.convert, **options):
        with lock:
            return unlocked(*args, **options)
    msgspec.convert = convert

CONSUMERS = 16
PORT = {GATEWAY_PORT}

def add(kind, number):
    cluster = clients[kind]
    if kind == "store":
        cluster.kv.put(f"numbers/{{number}}", b"%d" % number, expected=0)
    elif kind == "agent":
        cluster.agent("tally").call("Add", number=number)
    else:
        cluster.queue("backlog").put(number)

def read(kind):
    if kind == "store":
        for digit in range(10):  # a reply has at most 1,000 keys
            yield from (int(each.value) for each in cluster.kv.list(f"numbers/{{digit}}").entries)
    elif kind == "agent":
        yield from cluster.agent("tally").call("Read")
    else:
        cluster.queue("backlog").put_all(["end"] * CONSUMERS)
        with ThreadPoolExecutor(CONSUMERS) as pool:
            for numbers in pool.map(list, [consume() for _ in range(CONSUMERS)]):
                yield from numbers

def consume():
    for job in cluster.queue("backlog").work():
        job.done()
        if job.data == "end":
            return
        yield job.data
{SERVER}"""

NUMBERS: Final = f"""\
import os

PORT = 8000
FILE = os.environ.get("MUSTER_DATA", "/tmp") + "/numbers"

def add(kind, number):
    with open(FILE, "a") as file:
        print(number, file=file)

def read(kind):
    path = os.environ["MUSTER_SECRETS"] + "/password" if kind == "password" else FILE
    with open(path) as file:
        return set(file.read().split())
{SERVER}"""

AGENT: Final = """\
import msgspec, muster

class State(msgspec.Struct, frozen=True):
    numbers: tuple[int, ...] = ()

class Params(msgspec.Struct, frozen=True):
    number: int = 0

@muster.action(name="Add", params=Params)
def add(state, params, context):
    return State((*state.numbers, params.number)), ()

@muster.action(name="Read", params=Params)
def read(state, params, context):
    return state, (context.reply(state.numbers),)

class Tally(muster.Agent):
    state_schema = State
    actions = (add, read)
"""
"""In the form that every release with agents takes."""

QUEUE: Final = "import muster\n\nclass Backlog(muster.Queue):\n    pass\n"


def write_programs(host: Container) -> None:
    files = {"gateway": GATEWAY, "service": NUMBERS, "tally": AGENT, "backlog": QUEUE}
    for name, text in files.items():
        host.write(f"/opt/{name}.py", text)


def start_gateway(host: Container) -> None:
    """Also give the host the files of the programs."""
    write_programs(host)
    host.run("cp -a /usr/lib/muster /opt/venv")
    host.run("systemd-run --unit=gateway /opt/venv/bin/python3 /opt/gateway.py")
    host.until(lambda: f":{GATEWAY_PORT}" in host.run("ss -ltn"), READY_S, "no gateway")


def check_gateway(host: Container) -> None:
    """Errors: Failed, with the gateway's log, if it has ended."""
    if host.run("systemctl is-active gateway", code=None) != "active\n":
        log = host.run("journalctl --no-pager --lines=30 --unit=gateway")
        raise Failed(f"the gateway of {host.name} has ended: {log}")


def run_service(host: Container, *, has_volume: bool, has_secret: bool = False) -> None:
    """Start it on this host."""
    options = f"--address {ADDRESS}/24 --prefer {host.name}"
    if has_volume:
        options += f" --data {VOLUME} --data-every 2 --data-copies 2"
    if has_secret:
        host.write("/root/password", PASSWORD, 0o600)
        options += " --secret password=/root/password"
    host.run(f"muster run --name service {options} -- /usr/bin/python3 /opt/service.py")


def gateways(hosts: Sequence[Container]) -> list[str]:
    return [f"{host.address}:{GATEWAY_PORT}" for host in hosts]


def get(server: str, path: str, *, timeout_s: float = 2 * READY_S) -> str:
    """Errors: OSError, HTTPException."""
    connection = http.client.HTTPConnection(server, timeout=CONNECT_TIMEOUT_S)
    try:
        connection.connect()
        connection.sock.settimeout(timeout_s)
        connection.request("GET", path)
        response = connection.getresponse()
        body = response.read().decode()
    finally:
        connection.close()
    if response.status != http.client.OK:
        raise http.client.HTTPException(body)
    return body


class Client(Background):
    """Adds numbers through its servers in turn, until it is closed."""

    def __init__(self, kind: str, servers: Sequence[str]) -> None:
        """`kind`: store, agent, queue or service."""
        self.kind = kind
        self.ledger: list[int] = []
        self.retried: set[int] = set()
        self._servers = servers
        self._failures: list[str] = []
        self._longest_s = 0.0
        super().__init__()

    def check_requests(self) -> str:
        """Errors: Failed if a request has failed."""
        expect(not self._failures, f"{self.kind}: requests failed: {self._failures[:5]}")
        expect(self.ledger, f"{self.kind}: no request was answered")
        counts = f"{len(self.ledger)} requests, {len(self.retried)} retried"
        return f"{counts}, the longest took {self._longest_s:.1f} s"

    def check_data(self) -> None:
        """Call this when it is closed. Errors: Failed unless each number is there once."""
        kept = sorted(map(int, get(self._servers[0], f"/{self.kind}/").split()))
        lost = sorted(set(self.ledger) - set(kept))
        expect(kept == self.ledger, f"{len(kept)} numbers for {len(self.ledger)}; lost: {lost}")

    def _run(self) -> None:
        for number, server in enumerate(itertools.cycle(self._servers)):
            began = time.monotonic()
            try:
                self._add(server, number, deadline=began + READY_S)
                self.ledger.append(number)
            except (OSError, http.client.HTTPException) as error:
                self._failures.append(f"{time.strftime('%X')} {server}: {error!r}")
            self._longest_s = max(self._longest_s, time.monotonic() - began)
            if self._is_closed.wait(REQUEST_INTERVAL_S):
                return

    def _add(self, server: str, number: int, *, deadline: float) -> None:
        path = f"/{self.kind}/{number}"
        while server == SERVICE and time.monotonic() < deadline:
            try:
                get(server, path, timeout_s=5.0)  # longer than a freeze
                return
            except (OSError, http.client.IncompleteRead):
                self.retried.add(number)
                time.sleep(REQUEST_INTERVAL_S)
        get(server, path)
