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

from muster.postgres.server.patroni import Patroni
from muster.postgres.server.place import Place, log
from muster_protocol.control.postgres import PatroniKeysResult, ServerOrdersResult
from muster_protocol.programs.postgres.generations import Report, Standby
from muster_protocol.programs.postgres.servers import primary_of, standbys_of

REPLY_TIMEOUT_S: Final = 5.0

BEHIND_BYTES: Final = 256 * 2**20
"""A standby publishes its position once in each loop, and a bulk load may write this much WAL
meanwhile."""

STUCK_S: Final = 60.0
"""A standby that neither streams nor replays for so long lacks WAL that the primary has dropped."""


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
        self._position: object = None
        self._moved_at = time.monotonic()

    def _request(self, method: str, path: str, body: str | None = None) -> bytes:
        connection = http.client.HTTPSConnection(
            self._host,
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

    def repair(self, orders: ServerOrdersResult) -> None:
        """Let Patroni clone a standby again that cannot catch up. Two other servers have each
        commit then. Errors: OSError, HTTPException."""
        place = self._place
        reports = orders.database.reports
        primary = primary_of(reports)
        position = self._status.get("xlog", {}).get("replayed_location")
        now = time.monotonic()
        if (
            "synchronous" not in standbys_of(reports).values()
            or place.node in (primary, *reports[primary].standbys)
            or reports[primary].is_paused
            or position != self._position
            or self._patroni.is_copying
        ):
            self._position = position
            self._moved_at = now
        elif now - self._moved_at > STUCK_S and primary in orders.hosts:
            self._moved_at = now
            source = orders.hosts[primary], place.settings.port
            socket.create_connection(source, REPLY_TIMEOUT_S).close()  # else a clone would fail
            reply = self._request("POST", "/reinitialize", '{"force": true}').decode()
            log(f"this standby cannot catch up, so it needs a new clone: {reply}")


def report_of(status: dict[str, Any], listing: PatroniKeysResult, generation: str) -> Report:
    """`status`: Patroni's reply. A standby counts as synchronous once Patroni would promote it."""

    def content(key: str) -> Any:
        return json.loads(listing.keys[key][1].value or "{}") if key in listing.keys else {}

    def state_of(row: dict[str, Any]) -> Standby:
        host = row["application_name"]
        named = (content("sync").get("sync_standby") or "").lower().split(",")
        if row["sync_state"] in ("sync", "quorum") and host.lower() in named:
            return "synchronous"
        lag_bytes = status["xlog"]["location"] - content(f"members/{host}").get("xlog_location", 0)
        return "streaming" if row["state"] == "streaming" and lag_bytes < BEHIND_BYTES else "behind"

    if status["state"] != "running" or "xlog" not in status:
        return Report(role="starting", generation=generation, note=status["state"])
    is_primary = status["role"] in ("master", "primary")
    rows = status.get("replication", ()) if is_primary else ()
    return Report(
        role="primary" if is_primary else "standby",
        generation=generation,
        timeline=status.get("timeline") or 0,
        standbys={x["application_name"]: state_of(x) for x in rows if x["usename"] == "replicator"},
        is_paused=bool(status.get("pause")),
        note="a changed setting needs a restart" if status.get("pending_restart") else "",
    )
