"""Lets a standby succeed a dead primary before Patroni's TTL has ended.

A server outlives its host's lease, so the old primary may still run. Safety rests on replication
alone: it cannot confirm a commit without the synchronous standby that replaces it. That needs:

1. Strict synchronous mode, and a Patroni that is not paused. In quorum mode, another standby could
   still confirm the commits of the old primary.
2. That the primary cannot choose another standby between its successor's check and promotion.
   Patroni relies on the TTL for that, so here the store checks each write with `why_not_write`.
3. That all daemons do this. Until they do, none of them reports the leases.
4. That the old primary takes no connection. With only muster's ports blocked, its lease ends, but
   it rightly goes on in Patroni's failsafe mode.
"""

from __future__ import annotations

from typing import Final

from muster_protocol.programs.postgres.generations import CONFIG_KEY
from muster_protocol.programs.postgres.listing import Listing

GUARDED_KEYS: Final = ("leader", "sync")
GUARD_INPUTS: Final = (CONFIG_KEY, "failover", *GUARDED_KEYS)
"""`why_not_write` reads only these keys."""

STEP_DOWN_MARGIN_S: Final = 5.5
"""After its retries, a cut-off Patroni waits up to 1.5 s for its last request, and then asks its
members twice for 2 s."""

PROMOTION_S: Final = 0.5
"""The probe and the promotion take at least so long."""


def why_not_write(listing: Listing, key: str, host: str) -> str:
    """Why the server on this host may not give a key a value; "" if it may."""
    is_guarded = listing.is_on("synchronous_mode") and not listing.is_paused
    if key not in GUARDED_KEYS or not is_guarded or listing.leader == host:
        return ""
    if key == "sync":
        # A primary whose key has expired still has to say that a standby lacks its commits.
        is_last_leader = not listing.leader and listing.content("sync").get("leader") == host
        return "" if is_last_leader else f"{host} is not the leader"
    request = listing.content("failover")
    is_forced = request.get("member") == host and not request.get("leader")
    if is_forced or not listing.promotable or host.lower() in listing.promotable:
        return ""
    return f"{host} may lack confirmed commits"


def wait_after_lease_s(listing: Listing, timeout_s: float) -> float:
    """The wait after the end of a lease with this timeout. The age of the key alone would not do,
    because Patroni may be cut off between a slow read and its renewal."""
    return listing.timing.retry_timeout + STEP_DOWN_MARGIN_S - PROMOTION_S - timeout_s


def early_expiry_s(listing: Listing, host: str) -> float | None:
    """The age from which this host may end the key of a leader that has no lease and takes no
    connection. By then, a cut-off primary has stepped down. None: it has to wait for the TTL."""
    is_strict = listing.is_on("synchronous_mode") and listing.is_on("synchronous_mode_strict")
    is_successor = listing.leader not in ("", host) and host.lower() in listing.promotable
    if not (is_strict and is_successor) or listing.is_paused:
        return None
    return listing.timing.loop_wait + listing.timing.retry_timeout + STEP_DOWN_MARGIN_S
