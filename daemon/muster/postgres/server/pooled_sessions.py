"""Ends the sessions of connection pools between two requests, while the gate closes.

A pool never closes a session. It lends it again and again, so the end of the grace period would
hit some request. If the session ends while it lies in the pool, the pool notices that before it
lends it, and opens a new one, which waits for the next primary.

PostgreSQL cannot see where a request ends, but the longest pauses of a session are most likely
those between requests. So a long pause is required at first, and ever shorter ones are enough as
the time runs out.
"""

from __future__ import annotations

from typing import Final

from muster.postgres.server.place import PSQL, REPLY_TIMEOUT_S, run_tool
from muster.postgres.server.repairs import SESSION

POOLED_AGE_S: Final = 10
"""A younger session may belong to a single request, and gets the whole grace period."""

PAUSE_SHARE: Final = 0.2
"""A session ends once it has been idle for this share of the time that is left."""

END_IDLE: Final = """
DO $$
DECLARE
    deadline timestamptz := now() + interval '{within_s} s';
    pooled integer[] := ARRAY(
        SELECT pid FROM pg_stat_activity
        WHERE client_addr = '{source}' AND backend_start < now() - interval '{age_s} s'
    );
BEGIN
    WHILE clock_timestamp() < deadline LOOP
        EXIT WHEN NOT EXISTS (SELECT FROM pg_stat_activity WHERE pid = ANY (pooled));
        PERFORM pg_terminate_backend(pid) FROM pg_stat_activity
            WHERE pid = ANY (pooled) AND state = 'idle'
            AND clock_timestamp() - state_change > (deadline - clock_timestamp()) * {share};
        PERFORM pg_sleep(0.01), pg_stat_clear_snapshot();
    END LOOP;
END $$;
"""
"""A session inside a transaction is not `idle`."""


def end_when_idle(source: str, within_s: float, age_s: float = POOLED_AGE_S) -> None:
    """`source`: the address of the gate. Errors: LocalError, OSError."""
    script = END_IDLE.format(source=source, within_s=within_s, age_s=age_s, share=PAUSE_SHARE)
    run_tool(*PSQL, text=script, timeout_s=within_s + REPLY_TIMEOUT_S, variables=SESSION)
