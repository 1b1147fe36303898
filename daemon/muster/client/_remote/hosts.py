"""Chooses one of several hosts, and fails over to another.

**A new connection** goes to the host in use. If that fails, is slow or has no quorum, the others
are tried too, and the first good one wins. Without a good one, any answer will do, so that
`muster status` can say what is wrong.

**A host may die silently.** So while it has connections, a probe asks it for its status every
second. If it is silent or has no quorum, and another host is good, its connections are cut. If no
other host is good, they stay: the fault is probably in the client's own network.

**The times follow from a lock's lease.** It is renewed after 2 s, and lost after 6.5 s. A silent
host is left within 2.5 s. A host notices within 2 s that it has lost its quorum, and is left a
second later. If connecting takes more than a second, a host has that much longer for the probe's
first answer. Otherwise, a client would go round busy hosts, and load them further.
"""

from __future__ import annotations

import contextlib
import math
import os
import queue
import socket
import threading
import time
from typing import Final

import msgspec

from muster.client._forks import not_inherited
from muster.client._remote.addresses import CONNECT_TIMEOUT_S, Address, parse_addresses
from muster.client._remote.links import Link, Transport
from muster.client._remote.tunnel import relay
from muster.client._threads import start_thread
from muster.client.calls import no_socket
from muster.client.errors import TurnedAway, Unreachable
from muster.client.target import Target
from muster_protocol.control.connection import Code, Failure, to_bytes

PROBE_INTERVAL_S: Final = 1.0
SILENCE_S: Final = 2.5
"""A host counts as good for so long after its last good answer."""

WATCH_INTERVAL_S: Final = 0.1

HEAD_START_S: Final = 0.5
"""How long a host may take before the next one is tried, too."""

FALLBACK_S: Final = 2.0
"""How long a host without a quorum waits for a better one."""

FRESH_S: Final = 10.0
"""How long a connection takes new requests. `pool` says why that is limited."""

SSH_LOGINS_MAX: Final = 8
"""Logins that are under way at one host, besides the probe's. By default, sshd drops some of those
beyond ten (MaxStartups)."""

HINT: Final = "each host needs a running musterd; https:// needs muster-api, and ssh:// a key"


class NoHost(TurnedAway):
    """None of the addresses leads to a daemon."""


class _Host:
    """One address. Threads share it."""

    def __init__(self, address: Address, transport: Transport) -> None:
        self.address = address
        self.transport = transport
        self.good_until = -math.inf
        self.clients: set[socket.socket] = set()
        """Our ends of the clients' connections to it."""
        self.is_watched = False
        self._logins = threading.Semaphore(SSH_LOGINS_MAX)

    @property
    def is_good(self) -> bool:
        return time.monotonic() < self.good_until

    def connect(self, hello: bytes) -> Link:
        """A new connection. Its wait for other logins is limited, so that attempts do not pile up
        at a silent host. Errors: OSError."""
        has_slot = not self.address.is_tls and self._logins.acquire(timeout=CONNECT_TIMEOUT_S)
        try:
            return Link(self.transport, hello)
        finally:
            if has_slot:
                self._logins.release()

    def check(self, link: Link) -> None:
        """Find out whether it is good. Errors: OSError."""
        self.good_until = time.monotonic() + SILENCE_S if link.has_quorum() else -math.inf


class _Attempt(msgspec.Struct, frozen=True):
    """The outcome of connecting to a host. `is_final`: no other host would do better."""

    host: _Host
    link: Link | None = None
    is_final: bool = False
    error: str = ""


class Remote(Target):
    """The daemons at a list of addresses."""

    is_remote = True
    fresh_s = FRESH_S

    def __init__(self, addresses: str, token: str = "", peer: str = "", ca_file: str = "") -> None:
        """Errors: UsageError."""
        super().__init__(addresses, token, peer)
        self._addresses = parse_addresses(addresses)
        self._ca_file = ca_file
        self.has_failover = len(self._addresses) > 1
        self._error = ""
        self._begin()

    def _begin(self) -> None:
        self._hosts = [_Host(each, self._transport(each)) for each in self._addresses]
        """The host in use comes first."""
        self._lock = threading.Lock()
        self._dialling: set[socket.socket] = set()
        """The clients that have no host yet. The probes go on meanwhile: a new connection often
        replaces an old one, and each new probe costs a process on the host."""
        self._pid = os.getpid()

    def _transport(self, address: Address) -> Transport:
        if address.is_tls:
            from muster.client._remote.tls import Tls

            return Tls(address, self.token, self._ca_file)
        from muster.client._remote.ssh import Ssh

        return Ssh(address)

    def hello(self, name: str) -> bytes:  # noqa: ARG002 (`dial` gets it)
        """Nothing: the tunnel sends the hello itself, perhaps to several hosts."""
        return b""

    def dial(self, name: str = "") -> socket.socket:
        """A socket on which a daemon's hello will come. If no host answers, it ends instead."""
        if self._pid != os.getpid():
            self._begin()  # a forked child has none of the threads
        try:
            theirs, ours = map(not_inherited, socket.socketpair())
        except OSError as error:
            raise no_socket(self.path, error) from error
        theirs.setblocking(False)
        try:
            start_thread(self._serve, ours, super().hello(name))
        except RuntimeError as error:  # as at the end of the interpreter
            theirs.close()
            ours.close()
            raise Unreachable(f"cannot connect to {self.path}: {error}") from None
        return theirs

    def turned_away(self) -> Unreachable:
        return NoHost(self._error or f"the connection to {self.path} was lost", HINT)

    # --- connecting ---------------------------------------------------------------------------

    def _serve(self, client: socket.socket, hello: bytes) -> None:
        """The thread of one connection."""
        self._dialling.add(client)
        try:
            attempts = self._race(self._hosts, hello)
            host = attempts[0].host
            if (link := attempts[0].link) is None:
                lines = (
                    f"no daemon at {each.host.address.text}: {each.error}" for each in attempts
                )
                self._error = "\n".join(sorted(lines))
                return
            try:
                self._use(host, client, hello)
                relay(client, link.socket, to_bytes(link.greeting), lambda: client in host.clients)
            finally:
                with self._lock:
                    host.clients.discard(client)
                link.close()
        finally:
            self._dialling.discard(client)
            _cut(client)
            client.close()

    def _race(self, hosts: list[_Host], hello: bytes) -> list[_Attempt]:
        """Try these hosts in their order, each with a head start. Returns the attempts that have
        ended, the best first. Only its link is open."""
        outcomes = queue.SimpleQueue[_Attempt]()
        ended: list[_Attempt] = []
        started = 0
        until = -math.inf
        while len(ended) < len(hosts) and not (ended and ended[-1].is_final):
            if started < len(hosts):
                host = hosts[started]
                start_thread(self._attempt, host, hello, outcomes)
                started += 1
                until = max(time.monotonic() + HEAD_START_S, host.good_until)
            elif any(each.link for each in ended):
                until = time.monotonic() + FALLBACK_S
            else:
                until = math.inf  # each attempt has timeouts
            try:
                left_s = min(until - time.monotonic(), threading.TIMEOUT_MAX)
                ended.append(outcomes.get(timeout=max(0.0, left_s)))
            except queue.Empty:
                if started == len(hosts) and any(each.link for each in ended):
                    break
        ended.sort(key=_rank)
        for loser in ended[1:]:
            outcomes.put(loser)
        if started > 1:
            start_thread(_close_links, outcomes, started - 1)
        return ended

    def _attempt(self, host: _Host, hello: bytes, outcomes: queue.SimpleQueue[_Attempt]) -> None:
        link = None
        try:
            began = time.monotonic()
            link = host.connect(hello)
            delay_s = max(0.0, time.monotonic() - began - PROBE_INTERVAL_S)
            if isinstance(link.greeting, Failure):
                outcomes.put(_Attempt(host, link, link.greeting.code is Code.PERMISSION))
                return
            if self.has_failover and not host.is_good:
                host.check(link)
                host.good_until += delay_s  # the probe will need as long to connect
            outcomes.put(_Attempt(host, link, host.is_good))
        except OSError as error:
            host.good_until = -math.inf
            if link is not None:
                link.close()
            outcomes.put(_Attempt(host, error=error.strerror or str(error)))

    def _use(self, host: _Host, client: socket.socket, hello: bytes) -> None:
        with self._lock:
            self._prefer(host)
            host.clients.add(client)
            self._dialling.discard(client)
            if self.has_failover and not host.is_watched:
                start_thread(self._watch, host, hello)
                host.is_watched = True

    def _prefer(self, host: _Host) -> None:
        """Put this host first, and those that were before it last."""
        index = self._hosts.index(host)
        self._hosts = self._hosts[index:] + self._hosts[:index]

    # --- failover -----------------------------------------------------------------------------

    def _watch(self, host: _Host, hello: bytes) -> None:
        """The thread that cuts a host's connections if another host is better."""
        has_ended = threading.Event()
        start_thread(_probe, host, hello, has_ended)
        while True:
            time.sleep(WATCH_INTERVAL_S)
            with self._lock:
                if not host.clients:
                    if self._dialling and host.is_good:
                        continue
                    host.is_watched = False
                    has_ended.set()
                    return
            if not host.is_good and not self._leave(host, hello):
                time.sleep(PROBE_INTERVAL_S)

    def _leave(self, host: _Host, hello: bytes) -> bool:
        """Fail over if another host is good. Returns whether it was."""
        best = self._race([each for each in self._hosts if each is not host], hello)[0]
        if best.link is not None:
            best.link.close()
        # If the client's own line is congested, the late answer has come meanwhile.
        if host.is_good or not best.host.is_good:
            return False
        with self._lock:
            self._prefer(best.host)
            while host.clients:
                _cut(host.clients.pop())
        return True


def _probe(host: _Host, hello: bytes, has_ended: threading.Event) -> None:
    """The thread that finds out whether a host is good. A short command ends before it connects."""
    wait_s = PROBE_INTERVAL_S / 2
    while not has_ended.wait(wait_s):
        wait_s = PROBE_INTERVAL_S
        with contextlib.suppress(OSError), contextlib.closing(Link(host.transport, hello)) as link:
            while not (isinstance(link.greeting, Failure) or has_ended.is_set()):
                host.check(link)
                has_ended.wait(PROBE_INTERVAL_S)
        if not has_ended.is_set():
            host.good_until = -math.inf


def _rank(attempt: _Attempt) -> tuple[bool, bool, bool]:
    """The lower, the better."""
    link = attempt.link
    return not attempt.is_final, link is None, link is None or isinstance(link.greeting, Failure)


def _close_links(outcomes: queue.SimpleQueue[_Attempt], count: int) -> None:
    for _ in range(count):
        if (link := outcomes.get().link) is not None:
            link.close()


def _cut(client: socket.socket) -> None:
    """Let the client see the end of its connection, even if a forked child has this socket, too."""
    with contextlib.suppress(OSError):
        client.shutdown(socket.SHUT_RDWR)
