"""Tries new connections to this server and to the others. The machine judges the results."""

from __future__ import annotations

import contextlib
import socket
import struct
from typing import Final

import msgspec
from msgspec.structs import replace

from muster.postgres import scram
from muster.postgres.server import patroni as processes
from muster.postgres.server.observer import Observer
from muster.postgres.server.place import PSQL, REPLY_TIMEOUT_S, Place, last_error, run_tool
from muster.postgres.server.repairs import LIMITS, USABLE_CONNECTIONS, run_sql
from muster.postgres.server.trial import why_no_start
from muster_protocol.errors import LocalError
from muster_protocol.programs.postgres.supervision import messages as m

SSL_REQUEST: Final = struct.pack("!II", 8, 80877103)
"""A server answers this before it reads any table, so no lock can delay the reply."""

FACTS: Final = f"""
WITH clients AS (
    SELECT usename FROM pg_stat_activity
    WHERE backend_type = 'client backend' AND pid <> pg_backend_pid()
)
SELECT json_build_object(
    'is_primary', NOT pg_is_in_recovery(),
    'is_full', (SELECT count(*) FROM clients) >= {USABLE_CONNECTIONS},
    'crowded_role', (
        SELECT min(rolname) FROM {LIMITS}
        WHERE present BETWEEN 1 AND (SELECT count(*) FROM clients WHERE usename = rolname)
    ),
    'has_wrong_limits', EXISTS (SELECT FROM {LIMITS} WHERE present <> wanted),
    'verifier', (
        SELECT rolpassword FROM pg_authid
        WHERE rolname = 'replicator' AND rolcanlogin AND rolreplication
            AND coalesce(rolvaliduntil, 'infinity') = 'infinity'
    ),
    'slots', ARRAY(
        SELECT slot_name FROM pg_replication_slots WHERE wal_status IS DISTINCT FROM 'lost'
    )
)
"""  # noqa: S608 (constants)

STREAMS: Final = "SELECT pid FROM pg_stat_wal_receiver WHERE status = 'streaming'"


class _Facts(msgspec.Struct, frozen=True):
    is_primary: bool
    is_full: bool
    crowded_role: str | None
    has_wrong_limits: bool
    verifier: str | None
    slots: tuple[str, ...]


class Checks:
    """Those of one server with one address. A failed connection is a result, and no error."""

    def __init__(
        self, place: Place, patroni: processes.Patroni, observer: Observer, host: str, password: str
    ) -> None:
        """`password`: that of `replicator`."""
        self._place = place
        self._patroni = patroni
        self._observer = observer
        self._host = host
        self._password = password

    def run(self, check: m.Check, gate_port: int = 0) -> m.Checked:
        ports = {
            host: self._closed_port(address) or _blocked_gate(address, gate_port)
            for host, address in check.peers.items()
        }
        try:
            admission = self.admission()
            replication = self._replication(check) if check.source else None
        except OSError as error:  # a clone deletes the files meanwhile, or the disk fails
            admission, replication = m.Admission(outcome="down", error=str(error)), None
        closed = {host: port for host, port in ports.items() if port}
        return m.Checked(closed_ports=closed, admission=admission, replication=replication)

    def _closed_port(self, address: str) -> int:
        """If only Patroni's is blocked, all seems well until a switchover or the failsafe mode
        needs it. Returns 0 if both are open."""
        settings = self._place.settings
        try:
            socket.create_connection((address, settings.port), REPLY_TIMEOUT_S).close()
            self._observer.ping(address)
        except OSError:
            return settings.port
        except LocalError:
            return settings.patroni_port
        return 0

    def admission(self) -> m.Admission:
        if not processes.is_ready(self._place):
            if self._patroni.is_copying or not self._place.generation():
                return m.Admission(outcome="copying")
            if processes.postgres_processes(self._place):
                return m.Admission(outcome="starting")
            return m.Admission(outcome="down", error=self._patroni.last_error)
        if self._is_postmaster_silent():
            return m.Admission(outcome="hangs", error="its postmaster answers no new connection")
        try:
            facts = msgspec.json.decode(run_sql(FACTS), type=_Facts)
        except (LocalError, OSError, msgspec.DecodeError) as error:
            return m.Admission(outcome="refuses-all", error=_message(error))
        found = m.Admission(
            outcome="admits",
            is_login_broken=not scram.is_verifier_of(self._password, facts.verifier or ""),
            has_wrong_limits=facts.has_wrong_limits,
            slots=facts.slots if facts.is_primary else None,
        )
        # The superuser has reserved connections, so only another user gets PostgreSQL's refusal.
        user = "replicator" if facts.is_full else facts.crowded_role
        if user and (refusal := _why_no_login(f"--username={user}", "--command=")):
            outcome: m.Outcome = "refuses-all" if facts.is_full else "refuses-one"
            return replace(found, outcome=outcome, error=refusal)
        return found

    def _is_postmaster_silent(self) -> bool:
        with socket.socket(socket.AF_UNIX) as connection:
            # With Python's own timeout, a full backlog would fail the connection at once.
            timeout = struct.pack("ll", int(REPLY_TIMEOUT_S), 0)
            for option in (socket.SO_SNDTIMEO, socket.SO_RCVTIMEO):
                connection.setsockopt(socket.SOL_SOCKET, option, timeout)
            try:
                connection.connect(f"{self._place.runtime}/.s.PGSQL.{self._place.settings.port}")
                connection.sendall(SSL_REQUEST)
                connection.recv(1)
            except OSError as error:  # psql has better words for the others
                return isinstance(error, BlockingIOError)
        return False

    def _replication(self, check: m.Check) -> m.Replication:
        """The slow parts come first, so that the standby's own state is fresh."""
        place = self._place
        if self._patroni.is_copying:
            return m.Replication(is_active=True)
        trial_error = why_no_start(place, self._host) if check.has_trial else None
        login_error = _why_no_login(
            f"--dbname=host={check.source} user=replicator replication=true sslmode=verify-ca",
            "--command=IDENTIFY_SYSTEM",
            PGPASSWORD=self._password,
            PGSSLROOTCERT=str(place.runtime / "ca.pem"),
        )
        position = self._observer.status().get("xlog", {}).get("replayed_location") or 0
        try:
            is_streaming = bool(position and run_sql(STREAMS))
        except (LocalError, OSError):  # in doubt, keep the data. `admission` reports the refusal
            is_streaming = True
        return m.Replication(
            is_active=is_streaming or self._patroni.is_copying,
            position=position,
            segment=processes.open_segment(place),
            login_error=login_error,
            trial_error=trial_error,
            last_error=self._patroni.last_error,
        )


def _why_no_login(*options: str, **variables: str) -> str:
    try:
        run_tool(*PSQL, "--no-password", *options, timeout_s=REPLY_TIMEOUT_S, variables=variables)
    except (LocalError, OSError) as error:
        return _message(error)
    return ""


def _message(error: Exception) -> str:
    return last_error(str(error)) or str(error)


def _blocked_gate(address: str, port: int) -> int:
    """A standby has no gate yet, so it refuses the connection, unless a firewall is in the way.
    Returns the port in that case, and otherwise 0."""
    try:
        with contextlib.suppress(ConnectionRefusedError):
            if port:
                socket.create_connection((address, port), REPLY_TIMEOUT_S).close()
    except OSError:
        return port
    return 0
