"""Serves the routes: it starts HAProxy and Caddy, and passes the backends to HAProxy.

    clients ── TLS ─▶ Caddy ── Unix socket ─▶ HAProxy ── HTTP ─▶ backends
                        ▲ certificates           ▲ runtime API
                        └────── controller ──────┘ ◀── backends ── musterd ◀── the leader

No request of a client passes through this process. The single ingress (`single`) and a front
(`front`) differ in where their certificates come from, and in how they stop.
"""

from __future__ import annotations

import abc
import contextlib
import math
import os
import resource
import signal
import socket
from collections.abc import Sequence
from functools import partial
from typing import Final

import trio

from muster.ingress import haproxy, haproxy_config, haproxy_log, rule_map
from muster.ingress.backend_list import BackendList
from muster.ingress.backend_probe import BackendProbes
from muster.ingress.children import Children, lines_of, note
from muster.ingress.counters import Counters
from muster.ingress.instance import Instance
from muster_protocol.control.routes import BackendsResult
from muster_protocol.errors import LocalError

POLL_INTERVAL_S: Final = 0.25

LAST_REPORT_TIMEOUT_S: Final = 0.5
"""Until the single ingress has ended, no other one starts."""

CONNECTIONS_MAX: Final = 60_000
SPARE_FILES: Final = 400
"""HAProxy needs two descriptors for each connection, and some for each of its threads."""


class Controller(abc.ABC):
    """Its working directory is private, and gets the sockets and the configuration files."""

    def __init__(self, instance: Instance, backends: BackendList) -> None:
        self._instance = instance
        self._settings = instance.settings
        self._clock = instance.clock
        self._backends = backends
        self._backend_probes = BackendProbes(self._clock)
        self._applying = trio.Lock()
        self._slots = haproxy.Slots(self._settings.wait_s, https_port=self._settings.https_port)
        self._errors = haproxy_log.ErrorLog(self._slots.name_of, note)
        self._counters = Counters(instance, self._slots)
        self._has_routes = trio.Event()
        self._logged: dict[str, str] = {}

    async def run(self) -> None:
        """Run until SIGTERM. Errors, in groups: LocalError, OSError."""
        async with trio.open_nursery() as self._nursery:
            self._children = Children(self._nursery, self._clock)
            ask_port = await self._start_haproxy()
            self._nursery.start_soon(self._follow_backends)
            self._nursery.start_soon(self._serve_alone)
            self._nursery.start_soon(self._backend_probes.run)
            self._nursery.start_soon(self._counters.run)
            await self._until_ready()
            with trio.open_signal_receiver(signal.SIGTERM) as signals:
                await self._start_caddy(ask_port)
                await anext(signals)
                self._instance.is_stopping = self._children.may_all_end = True
                await self._stop_caddy()
                await self._report_last_requests()
            self._nursery.cancel_scope.cancel()

    async def _report_last_requests(self) -> None:
        """A signal to all processes may have ended HAProxy already."""
        with (
            self._clock.move_on_after(LAST_REPORT_TIMEOUT_S),
            contextlib.suppress(OSError, LocalError, trio.BrokenResourceError),
        ):
            await self._counters.report()

    async def _until_ready(self) -> None:
        await self._has_routes.wait()

    @abc.abstractmethod
    async def _start_caddy(self, ask_port: int) -> None:
        """Also start the tasks that need it."""

    @abc.abstractmethod
    async def _stop_caddy(self) -> None:
        """Return when its last request has ended."""

    @abc.abstractmethod
    def _entries_for(self, names: Sequence[str]) -> dict[str, str]:
        """Further entries of the `rule_map`, while these host names have routes."""

    def _on_applied(self, names: Sequence[str]) -> None:  # noqa: B027 (a front needs nothing)
        """HAProxy has the routes of these host names now."""

    # --- HAProxy ------------------------------------------------------------------------------

    async def _start_haproxy(self) -> int:
        """Returns the port on which it says whether a name has a route."""
        _, files_max = resource.getrlimit(resource.RLIMIT_NOFILE)
        resource.setrlimit(resource.RLIMIT_NOFILE, (files_max, files_max))
        errors, log = os.pipe()
        self._nursery.start_soon(self._explain_errors, trio.lowlevel.FdStream(errors))
        self._nursery.start_soon(self._count_errors)
        with socket.create_server(("127.0.0.1", 0)) as ask, socket.socket() as closed:
            closed.bind(("127.0.0.1", 0))  # HAProxy inherits it, so nobody else gets this port
            text = haproxy_config.configuration(
                wait_s=self._settings.wait_s,
                ask_descriptor=ask.fileno(),
                log_descriptor=log,
                closed_port=closed.getsockname()[1],
                connections=min(CONNECTIONS_MAX, (files_max - SPARE_FILES) // 2),
                has_access_log=self._settings.access_log is not None,
            )
            await trio.Path(haproxy_config.TIMES_FILE).write_text(haproxy_config.TIMES_MAP)
            await trio.Path("haproxy.cfg").write_text(text)
            await trio.Path(rule_map.MAP_FILE).write_text(rule_map.INITIAL_MAP)
            argv = "haproxy", "-q", "-db", "-f", "haproxy.cfg"
            await self._children.start(*argv, pass_fds=(ask.fileno(), closed.fileno(), log))
            os.close(log)
            dial = partial(trio.open_unix_socket, haproxy_config.API_SOCKET)
            await self._children.until_listening(dial)
            await trio.Path("haproxy.cfg").unlink()  # after a kill, the directory stays
            return int(ask.getsockname()[1])

    async def _explain_errors(self, stream: trio.abc.ReceiveStream) -> None:
        async with stream:
            async for lines in lines_of(stream):
                for line in lines:
                    self._errors.read(line.decode(errors="replace"))

    async def _count_errors(self) -> None:
        while True:
            await self._clock.sleep(haproxy_log.FLUSH_INTERVAL_S)
            self._errors.flush()

    # --- the cluster --------------------------------------------------------------------------

    async def _follow_backends(self) -> None:
        """This goes on during a stop, because the last requests may wait for a site that moves."""
        while True:
            asked_at = self._clock.now()
            receipt = self._backends.receipt(asked_at)
            table = None
            with self._instance.trying("list the backends"):
                table = await self._instance.client.call("ingress.backends", list_receipt=receipt)
            if table is not None:
                self._backends.take(table, asked_at=asked_at)
                await self._apply()
            await self._clock.sleep_until(asked_at + POLL_INTERVAL_S)

    async def _serve_alone(self) -> None:
        """While no newer list comes, let the last one expire, or follow the probes."""
        noted = -math.inf
        while True:
            fresh_until = self._backends.fresh_until
            if (now := self._clock.now()) < fresh_until:
                await self._clock.sleep_until(fresh_until)
                continue
            await self._apply()
            if noted != fresh_until:
                noted = fresh_until
                what = "the last ones stay" if self._backends.is_alone(now) else "new requests wait"
                note(f"no leader lists the backends, so {what}")
            await self._clock.sleep(POLL_INTERVAL_S)

    async def _apply(self) -> None:
        async with self._applying:
            now = self._clock.now()
            listed = self._backends.table
            table = self._backends.usable(self._backend_probes.unanswered, now)
            if listed is None or table is None:
                await haproxy.send(list(self._slots.hold(now)))
                self._logged = {}
                return
            names = [row.name for row in table.routes]
            await haproxy.send(list(self._slots.follow(table, now, self._entries_for(names))))
            self._on_applied(names)
            self._backends.applied(table, self._clock.now())
            self._backend_probes.follow(listed.routes, listed.source)
            self._log_changes(table)
            self._has_routes.set()

    def _log_changes(self, table: BackendsResult) -> None:
        before = self._logged
        self._logged = {
            row.prefix: row.redirect or ", ".join(each.node for each in row.backends)
            for row in table.routes
        }
        for name, nodes in self._logged.items():
            if nodes != before.get(name):
                note(f"{name} leads to {nodes}" if nodes else f"{name} has no backend")
