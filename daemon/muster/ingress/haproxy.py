"""HAProxy holds each request until its route has a backend. It is never reloaded.

It starts with a *slot* for each possible route. A map leads from a host name to its slot, and the
runtime API changes the map and the slot's servers. The configuration file has no text of users.

**Waiting.** A slot without a server sends to a closed port. HAProxy retries a failed connection
each second, and chooses the server anew. It retries nothing else, so it never repeats a request
that a backend may have seen. All servers are declared as backups, because with two active ones,
HAProxy would use up its retries without any delay.

**Reads and writes** have a backend each. Reads share idle connections, and Caddy repeats one if its
connection closes without a response. It would do so once for each idle connection, so HAProxy
counts the attempts, and allows two. The second one and all other requests get a new connection,
which shows that the backend is still there before the first byte is sent.
"""

from __future__ import annotations

import collections
import math
import socket
from collections.abc import Iterator, Sequence
from typing import Final

import msgspec
import trio

from muster_protocol.control.routes import BackendRow, BackendsResult
from muster_protocol.errors import LocalError
from muster_protocol.programs.ingress import HEALTH_PATH
from muster_protocol.programs.routes import HOST_PORTS, ROUTES_MAX
from muster_protocol.types import Address

# These are relative to the working directory, because the path of a socket has to be short.
TRAFFIC_SOCKET: Final = "traffic.sock"
API_SOCKET: Final = "haproxy.sock"
MAP_FILE: Final = "routes.map"

REQUEST_ID: Final = "X-Muster-Request"
"""Caddy sets this header, and backends do not get it."""

SLOTS: Final = ROUTES_MAX + 24
KINDS: Final = {"reads": "pool-max-conn 256 pool-purge-delay 5s", "writes": "pool-max-conn 0"}
"""The two backends of a slot, with the options of their servers."""

CONNECT_TIMEOUT_S: Final = 2
"""This allows for one lost SYN."""

COMMANDS_PER_LINE: Final = 100
"""A line has to fit into one buffer."""

HEADER_BYTES_MAX: Final = 64 * 1024
HEADERS_MAX: Final = 256
"""Each open request takes two buffers of this size. Browsers send far less."""

LOG_FORMAT: Final = "slot=%[var(txn.slot)] status=%ST state=%ts"

CONFIG: Final = """\
global
    maxconn {connections}
    stats socket unix@{api} mode 600 level admin
    stats timeout 1m
    tune.bufsize {header_bytes}
    tune.http.maxhdr {headers}

defaults common
    mode http
    timeout client 24h
    timeout server 24h
    timeout connect {connect_s}s
    option http-no-delay
    option abortonclose
    option srvtcpka
    srvtcpka-idle 30s
    srvtcpka-intvl 10s
    srvtcpka-cnt 3
    option allbackups
    balance leastconn
    retries {retries}
    retry-on conn-failure
    option redispatch 1

# Caddy asks here before it orders a certificate.
frontend names from common
    bind fd@{ask}
    monitor-uri {health_path}
    http-request return status 200 if {{ url_param(domain),lower,map({map}) -m found }}
    http-request return status 404

frontend traffic from common
    bind unix@{traffic} mode 600
    log fd@{log} format raw daemon
    log-format "{log_format}"
    option dontlog-normal
    option dontlognull
    # Caddy has checked the request, but leaves UTF-8 in its query.
    option accept-invalid-http-request
    stick-table type string len 36 size 100k expire 10m store http_req_cnt
    http-request set-var(txn.slot) req.fhdr(host),field(1,:),rtrim(.),lower,map({map})
    acl is_routed var(txn.slot) -m found
    acl is_stopped var(txn.slot) -m str stopped
    acl is_read method GET HEAD OPTIONS
    acl has_body req.hdr(content-length) -m found
    acl has_body req.hdr(transfer-encoding) -m found
    http-request return status 404 {plain} "There is no such site.\\n" unless is_routed
    http-request return status 503 {plain} "This site is stopped.\\n" if is_stopped
    http-request track-sc0 req.fhdr({request_id})
    http-request return status 502 if {{ sc_http_req_cnt(0) gt 2 }}
    http-request del-header {request_id}
    # Applications believe these headers. In a tunnel for h2c, the client could write any.
    http-request set-header x-real-ip %[req.hdr(x-forwarded-for)]
    http-request del-header forwarded
    http-request del-header ^x(_forwarded.|-forwarded_|_real.ip|-real_ip) -m reg
    http-request del-header upgrade if {{ req.hdr(upgrade) -i h2c }}
    use_backend reads%[var(txn.slot)] if is_read !has_body {{ sc_http_req_cnt(0) eq 1 }}
    use_backend writes%[var(txn.slot)]
"""

SLOT: Final = """
backend reads{slot} from common
    http-request deny deny_status 503 if {{ be_conn gt {share} }}
    server none 127.0.0.1:{closed} backup

backend writes{slot} from common
    http-request deny deny_status 503 if {{ be_conn gt {share} }}
    http-reuse never
    option http-server-close
    server none 127.0.0.1:{closed} backup
"""


def configuration(
    *, wait_s: float, ask_descriptor: int, log_descriptor: int, closed_port: int, connections: int
) -> str:
    """The requests that wait for one site cannot take all of the `connections`."""
    head = CONFIG.format(
        connections=connections,
        api=API_SOCKET,
        traffic=TRAFFIC_SOCKET,
        map=MAP_FILE,
        request_id=REQUEST_ID,
        ask=ask_descriptor,
        log=log_descriptor,
        log_format=LOG_FORMAT,
        header_bytes=HEADER_BYTES_MAX,
        headers=HEADERS_MAX,
        health_path=HEALTH_PATH,
        connect_s=CONNECT_TIMEOUT_S,
        retries=math.ceil(wait_s),
        plain="content-type text/plain string",
    )
    share = connections // 3
    slots = (SLOT.format(slot=slot, share=share, closed=closed_port) for slot in range(SLOTS))
    return head + "".join(slots)


def source_for(backend: BackendRow, source: str) -> str:
    """The address from which to connect; "" for any. A routed container admits only the address
    that this host has in the cluster, `source`, and the kernel might choose another one."""
    is_ipv6 = ":" in source
    if not source or backend.port not in HOST_PORTS or is_ipv6 != (":" in backend.host):
        return ""
    try:
        with socket.socket(socket.AF_INET6 if is_ipv6 else socket.AF_INET) as trial:
            trial.bind((source, 0))
    except OSError:  # behind NAT, the host does not have it
        return ""
    return source


class _Server(msgspec.Struct):
    node: str
    disabled_at: float | None = -math.inf
    """None while it gets requests."""
    may_have_sessions: bool = False


class Slots:
    """The state of HAProxy. Its methods yield the commands that change it."""

    def __init__(self, wait_s: float) -> None:
        self._quarantine_s = (wait_s + 1) * (CONNECT_TIMEOUT_S + 1)
        """After this time, no request for a removed name waits in its slot any more."""
        self._free = collections.deque((slot, -math.inf) for slot in range(SLOTS))
        """Each with the time at which it was freed, the oldest first."""
        self._slots: dict[str, int] = {}
        self._map: dict[str, str] = {}
        self._served: set[int] = set()
        """The slots that have a server."""
        self._servers: dict[tuple[int, Address], _Server] = {}
        self._source = ""

    def name_of(self, slot: str) -> str:
        """The host name that leads to this slot; "" if none does."""
        return next((name for name, value in self._map.items() if value == slot), "")

    def follow(self, table: BackendsResult, now: float) -> Iterator[str]:
        """Send requests to these backends, and to no others. Errors: LocalError."""
        if table.source and self._source not in ("", table.source):  # servers cannot change theirs
            raise LocalError(f"the address of this host has changed to {table.source}")
        self._source = table.source or self._source
        rows = {row.name: row for row in table.routes}
        for name in [name for name in self._slots if name not in rows]:
            self._free.append((self._slots.pop(name), now))
            del self._map[name]
            yield f"del map {MAP_FILE} {name}"
        for name in rows:
            has_free = self._free and now - self._free[0][1] >= self._quarantine_s
            if name not in self._slots and has_free:
                self._slots[name], _ = self._free.popleft()
        wanted = {
            (slot, Address(backend.host, backend.port)): backend
            for name, slot in self._slots.items()
            for backend in rows[name].backends
        }
        yield from self._use_only(wanted, now)
        for name, slot in self._slots.items():
            value = "stopped" if rows[name].is_stopped else str(slot)
            if self._map.get(name) != value:
                yield f"{'set' if name in self._map else 'add'} map {MAP_FILE} {name} {value}"
                self._map[name] = value
        yield from self._close_dead(table.nodes, now)

    def hold(self, now: float) -> Iterator[str]:
        """Let all new requests wait."""
        return self._use_only({}, now)

    def _use_only(self, wanted: dict[tuple[int, Address], BackendRow], now: float) -> Iterator[str]:
        for key, backend in wanted.items():
            if key not in self._servers:
                source = source_for(backend, self._source)
                bound = f" source {source}:" if source else ""  # any port
                for name, options in zip(_names(*key), KINDS.values(), strict=True):
                    yield f"add server {name} {key[1]} backup {options}{bound}"
            if key not in self._servers or self._servers[key].disabled_at is not None:
                yield from (f"enable server {name}" for name in _names(*key))
            self._servers[key] = _Server(backend.node, disabled_at=None, may_have_sessions=True)
        served = {slot for slot, _ in wanted}
        for slot in sorted(served ^ self._served):  # at no moment may a slot be without any server
            verb = "disable" if slot in served else "enable"
            yield from (f"{verb} server {kind}{slot}/none" for kind in KINDS)
        self._served = served
        for key, server in self._servers.items():
            if key not in wanted and server.disabled_at is None:
                server.disabled_at = now
                yield from (f"disable server {name}" for name in _names(*key))

    def _close_dead(self, leased: Sequence[str], now: float) -> Iterator[str]:
        """A host without power closes no connections. Requests that were still connecting to it
        get the time to turn to another server first."""
        for key, server in self._servers.items():
            if server.disabled_at is None or server.node in leased or not server.may_have_sessions:
                continue
            if now - server.disabled_at > CONNECT_TIMEOUT_S + 1:
                server.may_have_sessions = False
                yield from (f"shutdown sessions server {name}" for name in _names(*key))


def _names(slot: int, address: Address) -> list[str]:
    return [f"{kind}{slot}/{address.host}-{address.port}" for kind in KINDS]


async def send(commands: Sequence[str]) -> None:
    """Carry out commands of the runtime API. Errors: LocalError if one fails; OSError."""
    for start in range(0, len(commands), COMMANDS_PER_LINE):
        batch = ("set severity-output number", *commands[start : start + COMMANDS_PER_LINE])
        async with await trio.open_unix_socket(API_SOCKET) as stream:
            await stream.send_all(f"{';'.join(batch)}\n".encode())
            reply = b"".join([chunk async for chunk in stream]).decode(errors="replace")
        for line in reply.split("\n"):
            if line and not line.startswith("[6]"):  # the syslog level `info`
                raise LocalError(f"HAProxy has refused a command: {line}")
