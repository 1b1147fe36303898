"""The statements with which a primary repairs its roles and slots. Errors: LocalError, OSError."""

from __future__ import annotations

import os
from collections.abc import Mapping
from typing import Final

from muster.postgres import scram
from muster.postgres.server.place import PSQL, REPLY_TIMEOUT_S, Place, run_tool

SESSION: Final = {
    "PGAPPNAME": "muster",
    "PGOPTIONS": "-c search_path=pg_catalog -c lock_timeout=2s "
    "-c default_transaction_read_only=off -c synchronous_commit=local "
    "-c log_statement=none -c log_min_error_statement=panic -c log_min_duration_statement=-1 "
    "-c log_min_duration_sample=-1 -c log_transaction_sample_rate=0 "
    "-c pg_stat_statements.track_utility=off -c pgaudit.log=none",
}
"""A repair must not wait for a standby, which may be unable to connect without it. No log and no
statistics may get the hash of a password."""

OWN_SETTINGS: Final = """
ALTER ROLE postgres IN DATABASE postgres SET DateStyle = 'ISO';
ALTER ROLE postgres IN DATABASE postgres SET default_transaction_isolation = 'read committed';
ALTER ROLE postgres IN DATABASE postgres SET default_transaction_read_only = off;
ALTER ROLE postgres IN DATABASE postgres SET statement_timeout = 0;
"""
"""Patroni, pg_rewind and muster work in that database, and must not depend on the defaults that an
operator sets for the applications. Patroni cannot read other dates, and no standby runs a
serializable transaction. It takes no options for its sessions."""

SET_PASSWORDS: Final = """
SELECT 'CREATE ROLE replicator' WHERE to_regrole('replicator') IS NULL \\gexec
ALTER ROLE postgres PASSWORD '{postgres}';
ALTER ROLE replicator LOGIN REPLICATION PASSWORD '{replicator}' VALID UNTIL 'infinity';
REVOKE CONNECT ON DATABASE template1 FROM PUBLIC;
"""

USABLE_CONNECTIONS: Final = """(
    current_setting('max_connections')::int
    - current_setting('superuser_reserved_connections')::int
    - coalesce(current_setting('reserved_connections', true)::int, 0)
)"""

LIMITS: Final = f"""(
    SELECT rolname, rolconnlimit AS present, (
        SELECT CASE WHEN count(*) > 1 THEN {USABLE_CONNECTIONS} * 4 / 5 ELSE -1 END
        FROM pg_database WHERE NOT datistemplate AND datname <> 'postgres'
    ) AS wanted
    FROM pg_roles WHERE 'muster.connection_limit=' || rolconnlimit = ANY (rolconfig)
) AS limits"""  # noqa: S608 (constants)
"""If several applications share a server, none gets more than four fifths of its connections. A
role's setting `muster.connection_limit` repeats the limit that muster has given it. A role without
that setting, or with another limit, is the operator's."""

SET_LIMITS: Final = f"""
BEGIN;
SET LOCAL search_path = pg_catalog;
LOCK pg_authid IN SHARE ROW EXCLUSIVE MODE;
SELECT format(
    'ALTER ROLE %1$I CONNECTION LIMIT %2$s; ALTER ROLE %1$I SET muster.connection_limit = %2$s',
    rolname, wanted
) FROM {LIMITS} WHERE present <> wanted \\gexec
COMMIT;
"""  # noqa: S608 (constants)
"""`muster postgres add` runs this, too. Without the lock, one of two runs at once would fail."""

RENEW_SLOT: Final = """
SELECT pg_drop_replication_slot(slot_name) FROM pg_replication_slots
    WHERE slot_name = '{name}' AND wal_status = 'lost';
SELECT pg_create_physical_replication_slot('{name}', true)
    WHERE NOT EXISTS (SELECT FROM pg_replication_slots WHERE slot_name = '{name}');
"""
"""Patroni may not notice that a slot is gone, because it keeps its own list of them."""


def run_sql(script: str) -> str:
    """Run a script on this server as the superuser, and return its output."""
    return run_tool(*PSQL, text=script, timeout_s=REPLY_TIMEOUT_S, variables=SESSION)


def patient_session(place: Place) -> dict[str, str]:
    """For long work that may wait for locks and standbys, whatever a database's settings say."""
    timeouts = {"statement": 0, "lock": 0, "idle_in_transaction_session": 0}
    timeouts |= {"idle_session": 14, "transaction": 17}  # the version that has brought it
    known = (name for name, since in timeouts.items() if since <= place.settings.version)
    options = "search_path=pg_catalog", "default_transaction_read_only=off", "role=none"
    return {
        "PGOPTIONS": " ".join(f"-c {x}" for x in (*options, *(f"{y}_timeout=0" for y in known)))
    }


def set_passwords(passwords: Mapping[str, str]) -> None:
    salt = os.urandom(scram.SALT_BYTES)
    verifiers = {user: scram.verifier(each, salt) for user, each in passwords.items()}
    run_sql(SET_PASSWORDS.format(**verifiers) + OWN_SETTINGS)


def set_limits() -> None:
    run_sql(SET_LIMITS)


def write_wal() -> None:
    """A transaction with an id has a commit record."""
    run_sql("SELECT txid_current()")


def renew_slot(name: str) -> None:
    """`name` has only letters, digits and underscores."""
    run_sql(RENEW_SLOT.format(name=name))
