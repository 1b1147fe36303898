"""The process of the ingress. It starts HAProxy and Caddy, and passes the backends to HAProxy.

    clients ── TLS ─▶ Caddy ── Unix socket ─▶ HAProxy ── HTTP ─▶ backends
                        ▲ probes                 ▲ runtime API
                        └────── controller ──────┘ ◀── backends ── musterd ◀── the leader

No request of a client passes through this process. If Caddy or HAProxy ends, it fails, and the
cluster starts the ingress again. Without a leader nobody would, so this process then starts both
again by itself, with its last list of backends.
"""

from __future__ import annotations

import math
import os
import resource
import signal
import socket
import subprocess
import sys
import tempfile
from collections.abc import Awaitable, Callable
from functools import partial
from pathlib import Path
from typing import Any, Final

import msgspec
import trio

from muster.base.world import BootClock
from muster.client.aio import AsyncClient, connect
from muster.ingress import accounts, caddy, haproxy, haproxy_log, storage
from muster.ingress.backend_list import BackendList
from muster.ingress.probes import Probes, latest_first
from muster_protocol.control.routes import BackendsResult
from muster_protocol.errors import LocalError, MusterError, first_of
from muster_protocol.programs.ingress import ACME_ROOT_FILE, SETTINGS_FILE, Settings

POLL_INTERVAL_S: Final = 0.25
START_POLL_INTERVAL_S: Final = 0.02
REPORT_INTERVAL_S: Final = 1.0
RESTART_INTERVAL_S: Final = 5.0
"""Proxies that keep failing start no more often than this."""

IN_MEMORY: Final = "/dev/shm"  # noqa: S108 (for `tempfile`)
"""In /tmp, a periodic clean-up could delete its sockets."""

CONNECTIONS_MAX: Final = 60_000
SPARE_FILES: Final = 400
"""HAProxy needs two descriptors for each connection, and some for each of its threads."""


class ProxyEnded(LocalError):
    """Caddy or HAProxy has ended by itself."""


class Controller:
    """Its working directory is private, and gets the sockets and the configuration files."""

    def __init__(self, client: AsyncClient, backends: BackendList, clock: BootClock) -> None:
        self._client = client
        self._clock = clock
        self._backends = backends
        self._applying = trio.Lock()
        self._failures: dict[str, str] = {}
        self._files = Path(os.environ["MUSTER_FILES"])
        self._storage = Path(os.environ["MUSTER_DATA"]) / "caddy"
        content = (self._files / SETTINGS_FILE).read_bytes()
        self._settings = msgspec.json.decode(content, type=Settings)
        self._slots = haproxy.Slots(self._settings.wait_s)
        self._errors = haproxy_log.ErrorLog(self._slots.name_of, _note)
        secrets = os.environ.get("MUSTER_SECRETS")
        self._certificates = latest_first(Path(secrets).iterdir()) if secrets else []
        self._probes = Probes(self._settings, self._storage, self._clock, self._certificates)
        self._has_routes = trio.Event()
        self._is_stopping = False
        self._logged: dict[str, str] = {}

    async def run(self) -> None:
        """Run until SIGTERM. Errors, in groups: LocalError, OSError."""
        async with trio.open_nursery() as self._nursery:
            ask_port = await self._start_haproxy()
            self._nursery.start_soon(self._follow_backends)
            self._nursery.start_soon(self._serve_alone)
            await self._has_routes.wait()
            with trio.open_signal_receiver(signal.SIGTERM) as signals:
                process = await self._start_caddy(ask_port)
                self._nursery.start_soon(self._report)
                await anext(signals)
                self._is_stopping = True
                process.terminate()
                await process.wait()
            self._nursery.cancel_scope.cancel()

    # --- Caddy and HAProxy --------------------------------------------------------------------

    async def _start_haproxy(self) -> int:
        """Returns the port on which it says whether a name has a route."""
        _, files_max = resource.getrlimit(resource.RLIMIT_NOFILE)
        resource.setrlimit(resource.RLIMIT_NOFILE, (files_max, files_max))
        errors, log = os.pipe()
        self._nursery.start_soon(self._explain_errors, trio.lowlevel.FdStream(errors))
        self._nursery.start_soon(self._count_errors)
        with socket.create_server(("127.0.0.1", 0)) as ask, socket.socket() as closed:
            closed.bind(("127.0.0.1", 0))  # HAProxy inherits it, so nobody else gets this port
            text = haproxy.configuration(
                wait_s=self._settings.wait_s,
                ask_descriptor=ask.fileno(),
                log_descriptor=log,
                closed_port=closed.getsockname()[1],
                connections=min(CONNECTIONS_MAX, (files_max - SPARE_FILES) // 2),
            )
            await trio.Path("haproxy.cfg").write_text(text)
            await trio.Path(haproxy.MAP_FILE).touch()
            inherited = ask.fileno(), closed.fileno(), log
            await self._start("haproxy", "-q", "-db", "-f", "haproxy.cfg", pass_fds=inherited)
            os.close(log)
            await self._until_listening(partial(trio.open_unix_socket, haproxy.API_SOCKET))
            await trio.Path("haproxy.cfg").unlink()  # after a kill, the directory stays
            return int(ask.getsockname()[1])

    async def _start_caddy(self, ask_port: int) -> trio.Process:
        listed = await trio.run_process(["caddy", "list-modules"], capture_stdout=True, check=False)
        await trio.to_thread.run_sync(self._prepare_caddy, ask_port, listed.stdout.decode().split())
        homes = dict.fromkeys(("HOME", "XDG_CONFIG_HOME", "XDG_DATA_HOME"), str(Path.cwd()))
        environment = {**caddy.ENVIRONMENT, **os.environ, **homes}
        process = await self._start(
            "caddy", "run", "--config", "caddy.json", env=environment, stderr=subprocess.PIPE
        )
        assert process.stderr is not None
        self._nursery.start_soon(self._copy_log, process.stderr)
        return process

    def _prepare_caddy(self, ask_port: int, modules: list[str]) -> None:
        storage.repair_all(self._storage)
        accounts.prepare_accounts(self._storage, self._settings)
        acme_root = self._files / ACME_ROOT_FILE
        config = caddy.configuration(
            self._settings,
            storage=self._storage,
            ask_port=ask_port,
            modules=modules,
            certificates=self._certificates,
            acme_root=acme_root if acme_root.exists() else None,
        )
        Path("caddy.json").write_bytes(msgspec.json.encode(config))

    async def _start(self, *argv: str, **options: Any) -> trio.Process:
        async def run(task_status: trio.TaskStatus[trio.Process]) -> None:
            ended = await trio.run_process(argv, check=False, task_status=task_status, **options)
            await self._clock.sleep(POLL_INTERVAL_S)  # for its last words, or for our own SIGTERM
            if not self._is_stopping:
                raise ProxyEnded(f"{argv[0]} has ended with exit code {ended.returncode}")

        process: trio.Process = await self._nursery.start(run)
        return process

    async def _until_listening(self, dial: Callable[[], Awaitable[trio.SocketStream]]) -> None:
        while True:
            try:
                async with await dial():
                    return
            except OSError:
                await self._clock.sleep(START_POLL_INTERVAL_S)

    async def _copy_log(self, stream: trio.abc.ReceiveStream) -> None:
        rest = b""
        async for chunk in stream:
            await trio.to_thread.run_sync(_write, chunk)
            *lines, rest = (rest + chunk).split(b"\n")
            for line in lines:
                self._probes.read_log(line)

    async def _explain_errors(self, stream: trio.abc.ReceiveStream) -> None:
        rest = b""
        async with stream:
            async for chunk in stream:
                *lines, rest = (rest + chunk).split(b"\n")
                for line in lines:
                    self._errors.read(line.decode(errors="replace"))

    async def _count_errors(self) -> None:
        while True:
            await self._clock.sleep(haproxy_log.FLUSH_INTERVAL_S)
            self._errors.flush()

    # --- the cluster --------------------------------------------------------------------------

    async def _follow_backends(self) -> None:
        while not self._is_stopping:
            asked_at = self._clock.now()
            receipt = self._backends.receipt(asked_at)
            try:
                table = await self._client.call("ingress.backends", list_receipt=receipt)
            except MusterError as error:
                self._note_failure("list the backends", str(error))
            else:
                self._note_failure("list the backends", "")
                self._backends.take(table, asked_at=asked_at)
                await self._apply()
            await self._clock.sleep_until(asked_at + POLL_INTERVAL_S)

    async def _serve_alone(self) -> None:
        """While no newer list comes, let the last one expire, or follow the probes."""
        noted = -math.inf
        while not self._is_stopping:
            fresh_until = self._backends.fresh_until
            if (now := self._clock.now()) < fresh_until:
                await self._clock.sleep_until(fresh_until)
                continue
            await self._apply()
            if noted != fresh_until:
                noted = fresh_until
                what = "the last ones stay" if self._backends.is_alone(now) else "new requests wait"
                _note(f"no leader lists the backends, so {what}")
            await self._clock.sleep(POLL_INTERVAL_S)

    async def _apply(self) -> None:
        async with self._applying:
            now = self._clock.now()
            listed = self._backends.table
            table = self._backends.usable(self._probes.unanswered, now)
            if listed is None or table is None:
                await haproxy.send(list(self._slots.hold(now)))
                self._logged = {}
                return
            await haproxy.send(list(self._slots.follow(table, now)))
            self._backends.applied(table, self._clock.now())
            self._probes.follow(listed.routes, listed.source)
            self._log_changes(table)
            self._has_routes.set()

    def _log_changes(self, table: BackendsResult) -> None:
        before = self._logged
        self._logged = {row.name: ", ".join(b.node for b in row.backends) for row in table.routes}
        for name, nodes in self._logged.items():
            if nodes != before.get(name):
                _note(f"{name} leads to {nodes}" if nodes else f"{name} has no backend")

    def _note_failure(self, action: str, reason: str) -> None:
        """Log a failure once, although it may last for hours. `reason`: "" after a success."""
        if reason and not self._failures.get(action):
            _note(f"cannot {action}: {reason}")
        self._failures[action] = reason

    async def _report(self) -> None:
        address = self._settings.local_address, self._settings.https_port
        await self._until_listening(partial(trio.open_tcp_stream, *address))
        self._nursery.start_soon(self._probes.run)
        stored = None
        while True:
            await self._clock.sleep(REPORT_INTERVAL_S)
            if self._probes.is_complete and (report := self._probes.report()) != stored:
                try:
                    await self._client.call("ingress.report", report=report)
                    stored = report
                    self._note_failure("report the certificates", "")
                except MusterError as error:
                    self._note_failure("report the certificates", str(error))


def _write(data: bytes | bytearray) -> None:
    sys.stderr.buffer.write(data)
    sys.stderr.buffer.flush()


def _note(text: str) -> None:
    _write(f"muster-ingress: {text}\n".encode())


async def _run() -> None:
    clock = BootClock()
    backends = BackendList(int(os.environ["MUSTER_EPOCH"]))
    async with connect(name="ingress") as client:
        while True:
            began = clock.now()
            try:
                return await Controller(client, backends, clock).run()
            except* (ProxyEnded, ConnectionError, trio.BrokenResourceError) as errors:
                if not backends.is_alone(clock.now()):
                    raise
                _note(f"{first_of(errors)}; no leader answers, so the proxies restart here")
            await clock.sleep_until(began + RESTART_INTERVAL_S)


def main() -> int:
    """Returns the exit code."""
    code = 0
    try:
        with tempfile.TemporaryDirectory(prefix="muster-ingress-", dir=IN_MEMORY) as directory:
            os.chdir(directory)
            trio.run(_run)
    except* (MusterError, OSError, trio.BrokenResourceError) as errors:
        _note(str(first_of(errors)))
        code = 1
    return code
