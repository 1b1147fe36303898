"""The primary's part in a change of an application's password: it sets it in PostgreSQL."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

from muster.client.blocking import Client
from muster.postgres.server.repairs import run_sql

BEGIN: Final = """
SET synchronous_commit = on;
BEGIN;
LOCK pg_authid IN SHARE ROW EXCLUSIVE MODE;
"""
"""A commit that waits for a standby outlives its psql, so later attempts must not pile up behind
it. Without the lock, another change of the same role could fail. Logins do not wait for it."""

SET_VERIFIER: Final = """
SELECT 'ALTER ROLE "{user}" PASSWORD ''{verifier}'''
    WHERE to_regrole('"{user}"') IS NOT NULL \\gexec
"""
"""A restored database may lack the role. `muster postgres add` creates it, and asks again."""


def set_new_passwords(client: Client, name: str, verifiers: Mapping[str, str]) -> None:
    """`name`: that of the database. In synchronous mode, this confirms only what a standby has,
    too, so a failover cannot undo it. Errors: MusterError, OSError."""
    changes = (SET_VERIFIER.format(user=x, verifier=each) for x, each in verifiers.items())
    run_sql(f"{BEGIN}{''.join(changes)}COMMIT;")
    client.call("patroni.confirm", name=name, verifiers=verifiers)
