"""Programs that keep numbers, and visitors that add numbers. They work with every release.

The *gateway* is an application on each host. It passes a number on to the store, an agent or a
queue. It has its own copy of the library, which an upgrade of the package leaves alone.

The *service* has a floating address, and writes each number to a file. Nobody has that address
while the service moves, so requests fail then.
"""

from __future__ import annotations

import contextlib
import itertools
import time
from collections.abc import Iterator, Sequence
from functools import partial
from typing import Final

from hostkit.booted import BootedHost
from hostkit.ledger import Ledger
from hostkit.visitor import Visitor, Website
from hostkit.waiting import until
from systemd.admin import ADDRESS, await_output

GATEWAY_PORT: Final = 8001
VOLUME: Final = "/srv/numbers"
PASSWORD: Final = "correct-horse"

SERVICE: Final = Website(ADDRESS, 8000, timeout_s=5.0)
"""Its timeout is longer than a freeze."""

KINDS: Final = {"service": "service", "tally": "agent", "backlog": "queue"}
"""For each program, the kind of its requests. Those of the kind `store` need no program."""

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
    if kind == "ready":
        return []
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


def write_programs(host: BootedHost) -> None:
    files = {"gateway": GATEWAY, "service": NUMBERS, "tally": AGENT, "backlog": QUEUE}
    for name, text in files.items():
        host.write(f"/opt/{name}.py", text)


def start_gateway(host: BootedHost) -> None:
    """Also give the host the files of the programs."""
    write_programs(host)
    host.run("cp -a /usr/lib/muster /opt/venv")
    host.run("systemd-run --unit=gateway /opt/venv/bin/python3 /opt/gateway.py")
    await_output(host, "ss -ltn", f":{GATEWAY_PORT}")


def run_service(host: BootedHost, *, has_volume: bool = True, has_secret: bool = False) -> None:
    """Start it on this host."""
    options = f"--address {ADDRESS}/24 --prefer {host.name}"
    if has_volume:
        options += f" --data {VOLUME} --data-every 2 --data-copies 2"
    if has_secret:
        host.write("/root/password", PASSWORD, 0o600)
        options += " --secret password=/root/password"
    host.run(f"muster run --name service {options} -- /usr/bin/python3 /opt/service.py")
    await_service()


def await_service() -> None:
    """Without a health check, the service counts as running before it listens."""
    with Visitor(lambda _: SERVICE.get("/ready/")) as ledger:
        ledger.next_answer()


def _site(kind: str, host: BootedHost) -> Website:
    return SERVICE if kind == "service" else Website(host.address, GATEWAY_PORT, timeout_s=60.0)


@contextlib.contextmanager
def visited(kinds: Sequence[str], hosts: Sequence[BootedHost]) -> Iterator[Ledger]:
    """One visitor of each kind adds 0, 1, 2 and so on, through these hosts' gateways in turn."""

    def add(kind: str, number: int) -> str:
        return _site(kind, hosts[number % len(hosts)]).get(f"/{kind}/{number}").text

    ledger = Ledger()
    with contextlib.ExitStack() as stack:
        for kind in kinds:
            stack.enter_context(Visitor(partial(add, kind), kind, ledger, tokens=itertools.count()))
        yield ledger


def await_writes(ledger: Ledger, kinds: Sequence[str], count: int) -> None:
    """Wait for so many more acknowledgements of each kind."""
    now = time.time()
    until(
        lambda: all(len(ledger.since(now).of(kind).acknowledged()) >= count for kind in kinds),
        "there are too few writes",
    )


def kept(kind: str, host: BootedHost) -> list[int]:
    """The numbers that are stored, in their order. Reading empties the queue."""
    return sorted(map(int, _site(kind, host).get(f"/{kind}/").text.split()))
