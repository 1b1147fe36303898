"""Asks Patroni about its server. Its keys would not do: without a quorum, they grow stale."""

from __future__ import annotations

import base64
import contextlib
import http.client
import json
import socket
import ssl
import time
from typing import Any, Final

from muster.postgres.server.keys import candidates, content, promotable
from muster.postgres.server.patroni import Patroni, open_segment
from muster.postgres.server.place import PSQL, Place, log, run_tool
from muster_protocol.control.postgres import PatroniKeysResult, ServerOrdersResult
from muster_protocol.programs.postgres.generations import CONFIG_KEY, Report, Standby
from muster_protocol.programs.postgres.servers import primary_of

REPLY_TIMEOUT_S: Final = 5.0

BEHIND_BYTES: Final = 256 * 2**20
"""A standby publishes its position once in each loop, and a bulk load may write this much WAL
meanwhile."""

STUCK_S: Final = 60.0
"""A standby that neither streams nor replays for so long lacks WAL that the primary has dropped."""

STREAMS: Final = "SELECT pid FROM pg_stat_wal_receiver WHERE status = 'streaming'"


class Observer:
    """A client of the REST API of this host's Patroni."""

    def __init__(self, place: Place, patroni: Patroni, host: str, password: str) -> None:
        self._place = place
        self._patroni = patroni
        self._host = host
        self._login = f"Basic {base64.b64encode(f'patroni-api:{password}'.encode()).decode()}"
        self._tls = ssl.create_default_context(cafile=place.runtime / "ca.pem")
        self._tls.load_cert_chain(place.runtime / "server.pem")
        self._status: dict[str, Any] = {}
        self._repaired_restarts = 0
        self._position: object = None
        self._segment = ""
        self._moved_at = time.monotonic()

    def _request(self, method: str, path: str, body: str | None = None, *, host: str = "") -> bytes:
        connection = http.client.HTTPSConnection(
            host or self._host,
            self._place.settings.patroni_port,
            timeout=REPLY_TIMEOUT_S,
            context=self._tls,
        )
        with contextlib.closing(connection):
            connection.request(method, path, body, {"Authorization": self._login})
            return connection.getresponse().read()

    def report(self) -> Report:
        try:
            self._status = json.loads(self._request("GET", "/patroni"))
        except (OSError, ValueError, http.client.HTTPException):
            self._status = {"state": "Patroni does not answer"}
        return report_of(self._status, self._patroni.keys.newest, self._place.generation())

    def needs_successor(self) -> bool:
        """Whether this server leads running standbys, which cannot be promoted unless it has chosen
        one of them."""
        listing = self._patroni.keys.newest
        node = self._place.node
        if "leader" not in listing.keys or listing.keys["leader"][1].value != node:
            return False
        return bool(candidates(listing, node) and promotable(listing))

    def repair_after_restart(self) -> None:
        """An old Patroni that starts beside a running primary lets any standby confirm commits, but
        would still promote the one that it had chosen before. Errors: MusterError."""
        restarts = self._patroni.restarts
        if restarts != self._repaired_restarts and "patroni" in self._status:
            if self._status["patroni"]["version"].startswith(("3.0.", "3.1.")):
                self._patroni.keys.forget_successor()
            self._repaired_restarts = restarts

    def closed_ports(self, orders: ServerOrdersResult) -> dict[str, int]:
        """For each other running server that this one cannot reach, the port. If only Patroni's is
        blocked, all seems well until a switchover or the failsafe mode needs it."""
        closed = {}
        for host, report in orders.database.reports.items():
            if host != self._place.node and host in orders.hosts and report.is_serving:
                port = self._place.settings.port
                try:
                    socket.create_connection((orders.hosts[host], port), REPLY_TIMEOUT_S).close()
                    port = self._place.settings.patroni_port
                    self._request("GET", "/liveness", host=orders.hosts[host])
                except (OSError, http.client.HTTPException):
                    closed[host] = port
        return closed

    def is_stuck(self, orders: ServerOrdersResult, *, now: float) -> bool:
        """Whether this standby cannot catch up, and no failover depends on it. Errors: LocalError,
        OSError."""
        place = self._place
        reports = orders.database.reports
        primary = primary_of(reports)
        position = self._status.get("xlog", {}).get("replayed_location")
        if (
            primary not in orders.hosts
            or place.node in (primary, *reports[primary].standbys)
            or place.node.lower() in promotable(self._patroni.keys.newest)
            or reports[primary].is_paused
            or position != self._position
            or self._patroni.is_copying
        ):
            self._position = position
            self._segment = ""
            self._moved_at = now
        elif (segment := open_segment(place)) > self._segment:
            self._segment = segment
            self._moved_at = now
        elif now - self._moved_at > STUCK_S:
            self._moved_at = now
            source = orders.hosts[primary], place.settings.port
            socket.create_connection(source, REPLY_TIMEOUT_S).close()  # else a clone would fail
            # The report of a primary whose daemon is down may be old.
            return not (position and run_tool(*PSQL, text=STREAMS, timeout_s=REPLY_TIMEOUT_S))
        return False

    def reinitialize(self) -> None:
        """Let Patroni delete the data, and clone them again. Errors: OSError, HTTPException."""
        log(self._request("POST", "/reinitialize", '{"force": true}').decode())


def report_of(status: dict[str, Any], listing: PatroniKeysResult, generation: str) -> Report:
    """`status`: Patroni's reply. A standby counts as synchronous once Patroni would promote it."""

    def state_of(row: dict[str, Any]) -> Standby:
        host = row["application_name"]
        if row["sync_state"] in ("sync", "quorum") and host.lower() in promotable(listing):
            return "synchronous"
        position = content(listing, f"members/{host}").get("xlog_location", 0)
        lag_bytes = status["xlog"]["location"] - position
        return "streaming" if row["state"] == "streaming" and lag_bytes < BEHIND_BYTES else "behind"

    is_paused = bool(content(listing, CONFIG_KEY).get("pause"))
    if status["state"] != "running" or "xlog" not in status:
        return Report(
            role="starting", generation=generation, is_paused=is_paused, note=status["state"]
        )
    is_primary = status["role"] in ("master", "primary")
    rows = status.get("replication", ()) if is_primary else ()
    return Report(
        role="primary" if is_primary else "standby",
        generation=generation,
        timeline=status.get("timeline") or 0,
        standbys={x["application_name"]: state_of(x) for x in rows if x["usename"] == "replicator"},
        is_paused=is_paused,
        note="a changed setting needs a restart" if status.get("pending_restart") else "",
    )
