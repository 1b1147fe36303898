"""Changes the slots and the map of a running HAProxy (`haproxy_config`), by its runtime API."""

from __future__ import annotations

import collections
import math
import socket
from collections.abc import Iterator, Mapping, Sequence
from typing import Final

import msgspec
import trio

from muster.ingress.haproxy_config import API_SOCKET, CONNECT_TIMEOUT_S, SLOTS
from muster.ingress.rule_map import RuleMap, network_entries
from muster_protocol.control.routes import BackendRow, BackendsResult, RouteRow
from muster_protocol.errors import LocalError
from muster_protocol.programs.routes import HOST_PORTS, is_wildcard, routed_name, wildcard_for
from muster_protocol.types import Address

KINDS: Final = {"reads": "pool-max-conn 256 pool-purge-delay 5s", "writes": "pool-max-conn 0"}
"""The two backends of a slot, with the options of their servers."""

COMMANDS_PER_LINE: Final = 50
"""A line has to fit into one buffer."""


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

    def __init__(self, wait_s: float, *, https_port: int = 443) -> None:
        self._port = "" if https_port == 443 else f":{https_port}"
        self._quarantine_s = (wait_s + 1) * (CONNECT_TIMEOUT_S + 1)
        """After this time, no request for a removed name waits in its slot any more."""
        self._free = collections.deque((slot, -math.inf) for slot in range(SLOTS))
        """Each with the time at which it was freed, the oldest first."""
        self._slots: dict[str, int] = {}
        self.owners: dict[int, tuple[str, str]] = {}
        """The route and the program of each slot."""
        self._map = RuleMap()
        self._served: set[int] = set()
        """The slots that have a server."""
        self._servers: dict[tuple[int, Address], _Server] = {}
        self._source = ""
        self._followed: object = None
        """The input of the last `follow`, unless the same input could change something again."""

    def name_of(self, slot: str) -> str:
        """The name or path that leads to this slot; "" if none does."""
        return next((name for name, value in self._slots.items() if str(value) == slot), "")

    def follow(self, table: BackendsResult, now: float, more: Mapping[str, str]) -> Iterator[str]:
        """Send requests to these backends, and to no others. `more`: further entries of the map.
        Errors: LocalError."""
        if table.source and self._source not in ("", table.source):  # servers cannot change theirs
            raise LocalError(f"the address of this host has changed to {table.source}")
        self._source = table.source or self._source
        if (table.routes, table.proxies, more) != self._followed:
            yield from self._change(table, now, more)
        yield from self._close_dead(table.nodes, now)

    def _change(self, table: BackendsResult, now: float, more: Mapping[str, str]) -> Iterator[str]:
        rows = {row.prefix: row for row in table.routes if not row.redirect}
        for name in [name for name in self._slots if name not in rows]:
            self._free.append((self._slots.pop(name), now))
        for name in rows:
            has_free = self._free and now - self._free[0][1] >= self._quarantine_s
            if name not in self._slots and has_free:
                self._slots[name], _ = self._free.popleft()
        self.owners = {slot: (name, rows[name].program) for name, slot in self._slots.items()}
        wanted = {
            (slot, Address(backend.host, backend.port)): backend
            for name, slot in self._slots.items()
            for backend in rows[name].backends
        }
        yield from self._use_only(wanted, now)
        lists = tuple(dict.fromkeys(each for row in table.routes for each in row.allowed))
        entries = dict(self._routes(table.routes))
        entries |= {f"owner:{slot}/": program for slot, (_, program) in self.owners.items()}
        yield from self._map.switch_to({**entries, **network_entries(lists, table.proxies), **more})
        have_all_slots = len(self._slots) == len(rows)
        self._followed = (table.routes, table.proxies, more) if have_all_slots else None

    def _routes(self, rows: Sequence[RouteRow]) -> Iterator[tuple[str, str]]:
        names = {row.name for row in rows}
        for row in rows:
            # A path that still waits for a slot must not lead to the program above it.
            value = "stopped" if row.is_stopped else str(self._slots.get(row.prefix, "stopped"))
            if row.redirect:
                host, slash, path = row.redirect.partition("/")
                value = (
                    f"https://{host}{self._port if routed_name(host, names) else ''}{slash}{path}"
                )
            yield f"route:{row.prefix}/", value
            if row.path:
                yield f"part:{row.prefix}/", "yes"
            if is_wildcard(row.name):
                yield f"wildcard:{row.name.removeprefix('*.')}/", row.name
            elif wildcard_for(row.name) in names:
                yield f"exact:{row.name}/", "yes"

    def hold(self, now: float) -> Iterator[str]:
        """Let all new requests wait."""
        self._followed = None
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


async def ask(line: str) -> str:
    """The reply of the runtime API. Errors: OSError."""
    async with await trio.open_unix_socket(API_SOCKET) as stream:
        await stream.send_all(f"{line}\n".encode())
        return b"".join([chunk async for chunk in stream]).decode(errors="replace")


async def send(commands: Sequence[str]) -> None:
    """Carry out commands of the runtime API. Errors: LocalError if one fails; OSError."""
    for start in range(0, len(commands), COMMANDS_PER_LINE):
        batch = ("set severity-output number", *commands[start : start + COMMANDS_PER_LINE])
        for line in (await ask(";".join(batch))).split("\n"):
            if line and not line.startswith("[6]"):  # the syslog level `info`
                raise LocalError(f"HAProxy has refused a command: {line}")
