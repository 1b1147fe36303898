"""The entry of a database on one host (`proxies`).

HAProxy finds the gate by itself. This process tells it where the servers are, and ends the sessions
with a dead one. It needs its daemon only to start, and to learn of a new server.
"""

from __future__ import annotations

import contextlib
import csv
import os
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Final

from muster.client.blocking import Client
from muster.postgres import haproxy
from muster.postgres.server.place import log
from muster_protocol.control.postgres import EntryOrdersResult
from muster_protocol.errors import MusterError
from muster_protocol.programs.postgres.proxies import SUFFIX

POLL_INTERVAL_S: Final = 0.5
REPORT_INTERVAL_S: Final = 5.0
REQUEST_TIMEOUT_S: Final = 1.5

DEAD_AFTER_S: Final = 4
"""The sessions with a gate end once it has failed its checks for so long. They outlast the grace of
a switchover and a short outage of the network, but not a failover."""

CUT_OFF_AFTER_S: Final = 10.0
"""An entry reports the lack of a gate only after this time, because each change is stored."""


class Entry(contextlib.ExitStack):
    """Its files are in the working directory."""

    def __init__(self, name: str, listener: socket.socket, client: Client) -> None:
        """Clients queue at the `listener` while HAProxy starts. Errors: OSError."""
        super().__init__()
        self._listener = self.enter_context(listener)
        self._closed = self.enter_context(socket.socket())
        self._closed.bind(("127.0.0.1", 0))
        self._name = name
        self._port = listener.getsockname()[1]
        self._client = client
        self._orders: EntryOrdersResult | None = None
        self._process: subprocess.Popen[bytes] | None = None
        self._slots: dict[str, str] = {}
        """HAProxy's names of the gates, by their addresses."""
        self._connected_until = 0.0
        self._reported = False
        self._report_at = 0.0
        self._error = ""
        self._is_asked_to_stop = False

    def run(self) -> None:
        """Serve until `ask_to_stop`."""
        while not self._is_asked_to_stop:
            self._report()
            if self._orders is not None:
                self._keep_running()
                with contextlib.suppress(OSError):  # HAProxy starts, or has ended
                    self._set_gates(self._orders.gates)
                    self._watch_gates()
            is_starting = self._orders is not None and not self._slots
            time.sleep(POLL_INTERVAL_S / 10 if is_starting else POLL_INTERVAL_S)  # it has no watch
        if self._process is not None:
            haproxy.stop(self._process)

    def ask_to_stop(self) -> None:
        self._is_asked_to_stop = True

    def _report(self) -> None:
        now = time.monotonic()
        is_connected = now < self._connected_until
        if now < self._report_at and (is_connected == self._reported or self._error):
            return
        try:
            orders = self._client.call("patroni.entry", name=self._name, is_connected=is_connected)
            if self._orders is None or self._orders.generation != orders.generation:
                self._renew_certificate()
            self._orders, self._reported, self._error = orders, is_connected, ""
        except MusterError as error:
            if str(error) != self._error:
                log(f"it cannot ask its daemon for the servers: {error}")
            self._error = str(error)
        self._report_at = time.monotonic() + (REPORT_INTERVAL_S if self._orders else 0.0)

    def _renew_certificate(self) -> None:
        """A restore may bring another authority."""
        for name, content in self._client.call("patroni.tunnel", name=self._name).files.items():
            Path(name).write_text(content)
        if self._process is not None:
            haproxy.stop(self._process)
            self._process = None

    def _keep_running(self) -> None:
        if self._process is not None:
            if self._process.poll() is None:
                return
            log(f"HAProxy has ended with {self._process.returncode}, and starts again")
            time.sleep(haproxy.RESTART_DELAY_S)  # one that fails at once must not take a core
        Path("wait.lua").write_text(haproxy.WAIT_LUA)
        config = haproxy.entry_config(self._listener.fileno(), self._closed.getsockname()[1])
        self._process = haproxy.start(Path.cwd(), config, [self._listener.fileno()])
        self._slots = {}

    def _set_gates(self, addresses: Sequence[str]) -> None:
        """A daemon that has just started may not know all members, so a gate stays until its slot
        is needed."""
        for address in addresses[: haproxy.GATES_MAX]:
            if address in self._slots:
                continue
            if len(self._slots) < haproxy.GATES_MAX:
                slot = f"entry/gate{len(self._slots)}"
            else:
                slot = self._slots.pop(next(each for each in self._slots if each not in addresses))
            # It would count as up until its first check. Between two such gates, a connection
            # uses up its retries at once.
            changes = (
                f"addr {address} port {self._port}",
                "state drain",
                "health down",
                "state ready",
            )
            _command("; ".join(f"set server {slot} {each}" for each in changes))
            self._slots[address] = slot

    def _watch_gates(self) -> None:
        """HAProxy could end the sessions itself, but only when it stops choosing that gate. That is
        too early for them, and would also end the new connections that are just trying it."""
        for row in csv.DictReader(_command("show stat -1 4 -1").split("\n")):
            if row["status"] == "UP":
                self._connected_until = time.monotonic() + CUT_OFF_AFTER_S
            is_dead = row["status"] == "DOWN" and int(row["lastchg"]) >= DEAD_AFTER_S
            if is_dead and int(row["scur"]):
                log(f"{row['addr']} does not answer, so its {row['scur']} sessions end")
                _command(f"shutdown sessions server entry/{row['svname']}")


def _command(line: str) -> str:
    """HAProxy's reply. Errors: OSError."""
    with socket.socket(socket.AF_UNIX) as connection:
        connection.settimeout(REQUEST_TIMEOUT_S)
        connection.connect(haproxy.STATS_SOCKET)
        connection.sendall(f"{line}\n".encode())
        with connection.makefile() as reply:
            return reply.read()


def main() -> None:
    os.umask(0o077)
    os.chdir(Path(os.environ["MUSTER_TOKEN_FILE"]).parent)  # it is in memory, and private
    name = os.environ["MUSTER_PROGRAM"].removesuffix(SUFFIX)
    listener = socket.socket(fileno=int(sys.argv[1]))
    with Entry(name, listener, Client(timeout_s=REQUEST_TIMEOUT_S)) as entry:
        signal.signal(signal.SIGTERM, lambda *_: entry.ask_to_stop())
        entry.run()


if __name__ == "__main__":
    try:
        main()
    except (MusterError, OSError) as error:
        sys.exit(str(error))
