"""Asks Patroni about its server. Its keys would not do: without a quorum, they grow stale."""

from __future__ import annotations

import base64
import contextlib
import http.client
import json
import re
import ssl
from typing import Any, Final

from muster.postgres.server import copies
from muster.postgres.server.place import REPLY_TIMEOUT_S, Place
from muster_protocol.errors import LocalError
from muster_protocol.programs.postgres.generations import Report, Standby
from muster_protocol.programs.postgres.listing import Listing

BEHIND_BYTES: Final = 256 * 2**20
"""A standby publishes its position once in each loop, and a bulk load may write this much WAL
meanwhile."""

NEEDS_RESTART: Final = "a changed setting needs a restart"
OWN_HBA: Final = "the setting pg_hba has no effect: use muster postgres create --allow"

LIMIT_OPTION: Final = (
    r"--(max_(?:connections|locks_per_transaction|prepared_transactions|wal_senders"
    r"|worker_processes))=(\d+)"
)
"""Patroni passes these settings on PostgreSQL's command line."""

STANDBY_NAMES: Final = rb"(?m)^synchronous_standby_names = '[^']"
"""Patroni writes this line while commits wait for a standby."""


class Observer:
    """A client of Patroni's REST API."""

    def __init__(self, place: Place, host: str, password: str) -> None:
        self._place = place
        self._host = host
        self._login = f"Basic {base64.b64encode(f'patroni-api:{password}'.encode()).decode()}"
        self._tls = ssl.create_default_context(cafile=place.runtime / "ca.pem")
        self._tls.load_cert_chain(place.runtime / "server.pem")

    def _request(self, method: str, path: str, body: str | None, host: str) -> tuple[int, bytes]:
        port = self._place.settings.patroni_port
        connection = http.client.HTTPSConnection(
            host, port, timeout=REPLY_TIMEOUT_S, context=self._tls
        )
        with contextlib.closing(connection):
            try:
                connection.request(method, path, body, {"Authorization": self._login})
                response = connection.getresponse()
                return response.status, response.read()
            except (OSError, http.client.HTTPException) as error:
                raise LocalError(f"Patroni does not answer: {error}") from error

    def status(self) -> dict[str, Any]:
        try:
            status: dict[str, Any] = json.loads(
                self._request("GET", "/patroni", None, self._host)[1]
            )
        except (LocalError, ValueError):
            return {"state": "Patroni does not answer"}
        return status

    def ping(self, host: str) -> None:
        """Reach the Patroni of another host. Errors: LocalError."""
        self._request("GET", "/liveness", None, host)

    def reinitialize(self) -> None:
        """Let Patroni delete the data, and clone them again. Errors: LocalError."""
        status, text = self._request("POST", "/reinitialize", '{"force": true}', self._host)
        if status != http.HTTPStatus.OK:
            raise LocalError(f"Patroni refuses the clone: {text.decode(errors='replace')}")


def report_at_rest(place: Place) -> Report:
    """The report of a server whose Patroni does not run. Errors: OSError."""
    if not (generation := place.generation()):
        return Report(role="waiting", note="it has no data")
    timeline, end = copies.wal_end(place)
    note = f"its WAL ends at {end >> 32:X}/{end % 2**32:X}"
    return Report(role="waiting", generation=generation, timeline=timeline, wal_end=end, note=note)


def _restart_note(place: Place, listing: Listing) -> str:
    """For a primary with a changed setting. A standby cannot start with a lower limit than its
    primary, and keeps the old one when it is promoted, so `muster restart` never lowers one."""
    wanted = listing.of_postgresql("parameters") or {}
    for name, present in re.findall(LIMIT_OPTION, (place.data / "postmaster.opts").read_text()):
        if str(wanted.get(name)).isdecimal() and int(wanted[name]) < int(present):
            restart = f"muster postgres ctl {place.name} -- restart {place.name} {place.node}"
            return f"a lower {name} needs: {restart} --force"
    return NEEDS_RESTART


def _commits_alone(place: Place, listing: Listing, standbys: dict[str, Standby]) -> bool:
    """Whether a primary neither waits for a standby, nor is about to choose one. The settings do
    not show that: after strict mode has ended, Patroni may leave commits waiting for any one."""
    if not listing.settings or listing.requires_standby:
        return False
    if listing.is_synchronous and "streaming" in standbys.values():
        return False
    return not re.search(STANDBY_NAMES, (place.data / "postgresql.conf").read_bytes())


def report_of(status: dict[str, Any], listing: Listing, place: Place) -> Report:
    """`status`: Patroni's reply. A standby counts as synchronous once Patroni would promote it.
    Errors: OSError."""

    def state_of(row: dict[str, Any]) -> Standby:
        host = row["application_name"]
        if row["sync_state"] in ("sync", "quorum") and host.lower() in listing.promotable:
            return "synchronous"
        position = listing.content(f"members/{host}").get("xlog_location", 0)
        lag_bytes = status["xlog"]["location"] - position
        return "streaming" if row["state"] == "streaming" and lag_bytes < BEHIND_BYTES else "behind"

    generation = place.generation()
    is_paused = listing.is_paused
    if status["state"] != "running" or "xlog" not in status:
        return Report(
            role="starting", generation=generation, is_paused=is_paused, note=status["state"]
        )
    is_primary = status["role"] in ("master", "primary")
    rows = status.get("replication", ()) if is_primary else ()
    note = OWN_HBA if is_primary and listing.of_postgresql("pg_hba") else ""
    if status.get("pending_restart"):
        note = _restart_note(place, listing) if is_primary else NEEDS_RESTART
    standbys = {x["application_name"]: state_of(x) for x in rows if x["usename"] == "replicator"}
    confirming = (x["usename"] for x in rows if x["sync_state"] in ("sync", "quorum"))
    return Report(
        role="primary" if is_primary else "standby",
        generation=generation,
        timeline=status.get("timeline") or 0,
        standbys=standbys,
        confirmed_by=next((user for user in confirming if user != "replicator"), ""),
        commits_alone=is_primary and _commits_alone(place, listing, standbys),
        is_switching=is_primary and listing.is_switching,
        is_paused=is_paused,
        note=note,
    )
