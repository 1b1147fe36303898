"""What DNS, HAProxy and nginx clients see in a failover (root).

Run as root by `make bench NAME=names`. Three hosts, which are network namespaces, run a web
service, first with one instance, then with two. Five clients on the first host ask for it all the
time, at the same rate, whether earlier requests have ended or not:

- a DNS client that asks the node, as `dig` does
- one that asks systemd-resolved
- one of HAProxy, and one of nginx, which lead to the service
- one of HAProxy as many people set it up, with health checks and its own defaults

These run as Debian has them, with the settings of docs/programs/resolvers-and-proxies.md. The
service moves, and its hosts lose their power, but never the first one: the clients would die with
it. A request has failed if its client gets an error, or nothing within 30 s.
"""

from __future__ import annotations

import argparse
import bisect
import contextlib
import itertools
import math
import random
import statistics
import subprocess
import sys
import threading
import time
from collections.abc import Awaitable, Callable, Iterator, Sequence
from pathlib import Path
from typing import Final

import dns.exception
import dns.message
import dns.rdatatype
import msgspec
import trio

from databases.site import await_whole
from hostkit import sandbox
from hostkit.host import Host
from muster.node.commands.local_cluster import wait_for
from muster_protocol.control.programs import Declared, DeclaredTask
from muster_protocol.errors import MusterError
from programs import RECOVERY_TIMEOUT_S, Hosts, hosts, running
from support.real_hosts import enter_sandbox
from testkit import resolvers

NAME: Final = "web"
PORT: Final = 8000
PROGRAM: Final = Path(__file__).parent / "support" / "serving.py"

HTTP_TIMEOUT_S: Final = 30.0
"""A client waits so long for an answer."""

DNS_TIMEOUT_S: Final = 5.0
"""As the C library does."""

REST_S: Final = 3.0
"""Between two faults. By then, each client has the new address."""

CHECKED: Final = "HAProxy with health checks"
PROXIES: Final = ("HAProxy", CHECKED, "nginx")
CHECKED_SETTINGS: Final = """\
frontend checked
    bind :8082
    default_backend checked

backend checked
    server-template web 5 web.muster.internal:8000 resolvers muster init-addr none check
"""


class Seen(msgspec.Struct, frozen=True):
    """A request, with CLOCK_MONOTONIC. `answer`: the epochs or addresses; empty if it failed."""

    began: float
    done: float
    answer: tuple[str, ...]


class Clients:
    """Ask from the first host until the end of the block."""

    def __init__(self, cluster: Hosts, rate: float) -> None:
        self._cluster = cluster
        self._pause_s = 1 / rate
        self._ends = trio.Event()
        self._thread = threading.Thread(target=self._run, daemon=True)
        self._token: trio.lowlevel.TrioToken | None = None
        self.seen: dict[str, list[Seen]] = {name: [] for name in ASK}
        """The requests of each client, in the order in which they ended."""

    def __enter__(self) -> Clients:
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        assert self._token is not None
        self._token.run_sync_soon(self._ends.set)
        self._thread.join()

    def _run(self) -> None:
        with self._cluster[0].network():
            trio.run(self._all)

    async def _all(self) -> None:
        self._token = trio.lowlevel.current_trio_token()
        async with trio.open_nursery() as nursery:
            while not self._ends.is_set():
                due = trio.current_time() + self._pause_s
                for name in ASK:
                    nursery.start_soon(self._once, name)
                await trio.sleep_until(due)

    async def _once(self, name: str) -> None:
        ask, timeout_s = ASK[name]
        began = time.monotonic()
        answer = tuple[str, ...]()
        with (
            trio.move_on_after(timeout_s),
            contextlib.suppress(OSError, trio.BrokenResourceError, dns.exception.DNSException),
        ):
            answer = await ask()
        self.seen[name].append(Seen(began, time.monotonic(), answer))


async def resolve(host: str, port: int) -> tuple[str, ...]:
    """Ask a DNS server for the addresses of the service."""
    question = dns.message.make_query(f"{NAME}.muster.internal", "A")
    with trio.socket.socket(trio.socket.AF_INET, trio.socket.SOCK_DGRAM) as asking:
        await asking.connect((host, port))
        await asking.send(question.to_wire())
        response = dns.message.from_wire(await asking.recv(4096))
    kind = dns.rdatatype.A
    return tuple(str(each) for held in response.answer if held.rdtype == kind for each in held)


async def get(port: int) -> tuple[str, ...]:
    """The epoch of the instance to which a proxy leads."""
    async with await trio.open_tcp_stream("127.0.0.1", port) as stream:
        await stream.send_all(b"GET / HTTP/1.1\r\nHost: web\r\nConnection: close\r\n\r\n")
        received = b"".join([part async for part in stream])
    head, _, body = received.partition(b"\r\n\r\n")
    return (body.decode(),) if b" 200 " in head.partition(b"\r\n")[0] else ()


ASK: Final[dict[str, tuple[Callable[[], Awaitable[tuple[str, ...]]], float]]] = {
    "the node, as `dig` asks it": (lambda: resolve("127.0.0.1", 7414), DNS_TIMEOUT_S),
    "systemd-resolved": (lambda: resolve("127.0.0.53", 53), DNS_TIMEOUT_S),
    "HAProxy": (lambda: get(8090), HTTP_TIMEOUT_S),
    CHECKED: (lambda: get(8082), HTTP_TIMEOUT_S),
    "nginx": (lambda: get(8081), HTTP_TIMEOUT_S),
}


class Fault(msgspec.Struct, frozen=True):
    """A fault of the service. `healthy`: when the first new instance served. `good`: the answers
    that lead to a new instance: their epochs, and the address of the first one."""

    copies: int
    kind: str
    began: float
    healthy: float
    ended: float
    good: frozenset[str]

    def found_after(self, seen: Sequence[Seen]) -> float:
        """The time between the new instance and the first good answer. 0 if the client knew its
        address before that; infinite if it has no such answer yet."""
        since = bisect.bisect(seen, self.began, key=lambda each: each.done)
        good = (
            each.done
            for each in itertools.islice(seen, since, None)
            if each.began > self.began and not self.good.isdisjoint(each.answer)
        )
        return max(0.0, next(good, math.inf) - self.healthy)


class Service:
    """The web service and its instances."""

    def __init__(self, cluster: Hosts, clients: Clients, rng: random.Random) -> None:
        self._cluster = cluster
        self._clients = clients
        self._rng = rng
        self._diary = Path(cluster[0].shared, "serving")
        self._diary.touch()

    def run(self, instances: int) -> None:
        """Declare it, and wait until all instances serve."""
        command = (sys.executable, "-IS", str(PROGRAM), str(PORT), str(self._diary))
        program = Declared(
            task=DeclaredTask(command=command), ports={"http": PORT}, replicas=instances
        )
        with self._first.client(RECOVERY_TIMEOUT_S) as client:
            client.call("programs.put", name=NAME, program=program, replace=True)
        self._wait(instances)

    @property
    def _first(self) -> Host:
        return self._cluster[0]

    def _wait(self, instances: int) -> None:
        def all_serve() -> bool:
            return {
                str(instance.epoch) for instance in running(self._first)
            } <= self._served().keys()

        wait_for(
            lambda: len(running(self._first)) == instances,
            RECOVERY_TIMEOUT_S,
            "not all instances run",
        )
        wait_for(all_serve, RECOVERY_TIMEOUT_S, "not all instances serve")

    def _served(self) -> dict[str, tuple[str, float]]:
        """The node of each instance, and when it began to serve, by its epoch."""
        rows = (line.split() for line in self._diary.read_text().splitlines())
        return {epoch: (node, float(at)) for epoch, node, at in rows}

    def hurt(self, kind: str, instances: int) -> Fault:
        """Move an instance, or cut the power of its host, and wait until all is well again. The
        first host keeps its power, so an only instance leaves it before."""
        if kind == "killed" and {*self._held()} == {self._first.name}:
            self.hurt("moved", instances)
        before = self._served()
        held = self._held()
        began = time.monotonic()
        if kind == "moved":
            self._move(held)
        else:
            nodes = [node for node in self._cluster[1:] if node.name in held]
            node = self._rng.choice(nodes)
            node.cut_power()
        wait_for(
            lambda: self._served().keys() - before.keys(), RECOVERY_TIMEOUT_S, "no new instance"
        )
        self._wait(instances)
        if kind == "killed":
            node.boot()
            await_whole(self._cluster)
            self._wait(instances)
        new = {epoch: row for epoch, row in self._served().items() if epoch not in before}
        name, healthy = next(iter(new.values()))
        (host,) = (each.address for each in self._cluster if each.name == name)
        fault = Fault(instances, kind, began, healthy, math.inf, frozenset({host, *new}))
        seen = self._clients.seen.values()

        def all_know() -> bool:
            return all(fault.found_after(each) < math.inf for each in seen)

        wait_for(all_know, RECOVERY_TIMEOUT_S, "a client does not find the new instance")
        time.sleep(REST_S)
        return msgspec.structs.replace(fault, ended=time.monotonic())

    def _held(self) -> dict[str, str]:
        """The hosts that have an instance, and which one."""
        return {instance.node: instance.copy for instance in running(self._first)}

    def _move(self, held: dict[str, str]) -> None:
        free = [node.name for node in self._cluster if node.name not in held]
        instance = self._rng.choice(sorted(held.values()))
        to = self._rng.choice(free)
        with self._first.client(RECOVERY_TIMEOUT_S) as client:
            client.call("programs.move", name=NAME, to=to, copy=instance)


@contextlib.contextmanager
def proxies(cluster: Hosts) -> Iterator[None]:
    """Run systemd-resolved, HAProxy and nginx on the first host."""
    directory = Path(cluster[0].shared)
    with sandbox.online():  # it downloads its package
        resolved = resolvers.resolved(directory)
    commands = {
        "resolved": resolved,
        "haproxy": resolvers.haproxy(directory, "-db", more=CHECKED_SETTINGS),
        "nginx": resolvers.nginx(directory, "-g", "daemon off;"),
    }
    with contextlib.ExitStack() as stack:
        for name, command in commands.items():
            log = directory / f"{name}.log"
            stack.enter_context(resolvers.running(cluster[0].lan.prefix(1), command, log))
        yield


def report(faults: Sequence[Fault], clients: Clients) -> None:
    """Print when each client found the service, and which errors those of the proxies saw."""
    print("\n| client | new copies | finds one after, median | worst |\n|---|---:|---:|---:|")
    for name, seen in clients.seen.items():
        times = [fault.found_after(seen) for fault in faults]
        print(f"| {name} | {len(times)} | {statistics.median(times):.2f} s | {max(times):.2f} s |")
    print("\n| copies | fault | times | client of | requests | errors | seconds with errors, median"
          " | worst | longest wait |\n|---:|---|---:|---|---:|---:|---:|---:|---:|")  # fmt: skip
    for instances, kind in dict.fromkeys((fault.copies, fault.kind) for fault in faults):
        same = [fault for fault in faults if (fault.copies, fault.kind) == (instances, kind)]
        for name in PROXIES:
            cells = errors(same, clients.seen[name])
            print(f"| {instances} | {kind} | {len(same)} | {name} | {' | '.join(cells)} |")


def errors(faults: Sequence[Fault], seen: Sequence[Seen]) -> list[str]:
    """The errors and waits of a proxy's clients during these faults."""
    asked = [[each for each in seen if f.began <= each.began < f.ended] for f in faults]
    failed = [[each.began for each in during if not each.answer] for during in asked]
    spans = [max(times) - min(times) if times else 0.0 for times in failed]
    waits = [each.done - each.began for during in asked for each in during]
    return [
        str(len(waits)),
        str(sum(map(len, failed))),
        f"{statistics.median(spans):.1f} s",
        f"{max(spans):.1f} s",
        f"{max(waits):.1f} s",
    ]


def measure(moves: int, kills: int, rate: float, rng: random.Random) -> None:
    faults = list[Fault]()
    with hosts() as cluster, proxies(cluster):
        clients = Clients(cluster, rate)
        service = Service(cluster, clients, rng)
        try:
            with clients:
                for instances in (1, 2):
                    service.run(instances)
                    time.sleep(REST_S)
                    for kind in ["moved"] * moves + ["killed"] * kills:
                        faults.append(service.hurt(kind, instances))
                        tell(faults, clients)
        finally:
            if faults:
                report(faults, clients)


def tell(faults: Sequence[Fault], clients: Clients) -> None:
    """Show how soon each client has found the newest instance."""
    fault = faults[-1]
    times = ", ".join(f"{fault.found_after(seen):.2f} s" for seen in clients.seen.values())
    print(f"{len(faults)}: {fault.copies}, {fault.kind}: {times}", file=sys.stderr, flush=True)


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--moves", type=int, default=20, help="with one copy, and with two")
    parser.add_argument("--kills", type=int, default=10, help="of hosts, likewise")
    parser.add_argument("--rate", type=float, default=50.0, help="requests per second and client")
    parser.add_argument("--seed", type=int, default=1, help="chooses the hosts")
    arguments = parser.parse_args()
    if why := resolvers.missing("haproxy", "nginx"):
        print(f"bench names: {why}", file=sys.stderr)
        return 2
    enter_sandbox("names")
    rng = random.Random(arguments.seed)
    try:
        measure(arguments.moves, arguments.kills, arguments.rate, rng)
    except (MusterError, subprocess.CalledProcessError) as error:
        print(f"bench names: {error}", file=sys.stderr)
        return 1
    return 0


if __name__ == "__main__":
    sys.exit(main())
