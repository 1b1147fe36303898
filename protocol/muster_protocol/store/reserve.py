"""The capacity beyond the store's limit that only the cluster's own records may use.

Users may fill the store to its limit. Failover, `stop`, `drain` and locks must work even then, and
each of them writes a record. So these records have a higher limit, from cluster version
`features.RESERVE` on: the limit decides the result of a log entry, which must be the same on all
replicas.

There are several levels, so that what may grow without bounds never starves the scheduler:

    2/128 of the limit  states and entries that exist. An agent that fails over writes its state,
                        and a queue must hand out jobs before it can delete them.
    3/128               saves that add no data (`usage.is_upkeep`), such as that of a deletion
    6/128               deployments and rollbacks, which may bring the version that cleans up
    8/128               leases and locks of clients, alerts, votes, grants and tokens
    12/128              the scheduler's records, and small changes of a program, such as `stop`

Before `features.QUOTAS`, the second and third level are missing, and the last two are 4/128 lower.
"""

from __future__ import annotations

from typing import Final

from muster_protocol.base import features
from muster_protocol.limits import VALUE_BYTES_MAX

FULL: Final = "the store is full: it refuses new keys, jobs and data of agents"

_OF_SCHEDULER: Final = (
    "\0places/", "\0sessions/", "\0drains/", "\0moves/", "\0data/", "\0removed/", "\0fences/",
    "\0cluster", "\0resume", "\0restored", "\0rollouts/", "\0listed/", "\0runs/",
)  # fmt: skip
_MORE_OF_SCHEDULER: Final = (
    "\0tasks/", "\0idle/", "\0updates/", "\0pauses/", "\0former-sessions/", "\0probe",
    "\0databases/", "\0patroni/", "\0store/", "\0undone-drains/", "\0conversions/",
)  # fmt: skip
_OF_DEPLOYMENTS: Final = (
    "\0programs/", "\0history/", "\0code/", "\0secrets/", "\0undo/", "\0withdrawn/", "\0before/",
    "\0routes", "\0blobs/", "\0blob-pins/", "\0blob-pinned",
)  # fmt: skip
_OF_CLIENTS: Final = (
    "\0leases/", "\0leased/", "\0locks/", "\0alarms/", "\0silences/", "\0votes/", "\0access",
)  # fmt: skip
_OF_AGENTS: Final = ("\0states/", "\0entries/")
_PROGRAMS: Final = "\0programs/"

SMALL_CHANGE_BYTES: Final = 256
"""A program that is stopped, paused or restarted gets a few more fields."""


def limit_for(
    key: str, *, exists: bool, growth: int, is_upkeep: bool, limit: int, version: int
) -> int:
    """Up to which size the store takes a put that makes it grow. `limit`: that for users' data."""
    has_quotas = features.QUOTAS.in_cluster(version)
    base = limit + limit // 32 if has_quotas else limit
    is_small_change = exists and growth <= SMALL_CHANGE_BYTES
    if key.startswith(_OF_SCHEDULER) or (is_small_change and key.startswith(_PROGRAMS)):
        return base + limit // 16
    if has_quotas and key.startswith(_MORE_OF_SCHEDULER):
        return base + limit // 16
    if key.startswith(_OF_CLIENTS):
        return base + limit // 32
    if has_quotas and key.startswith(_OF_DEPLOYMENTS):
        return base + limit // 64
    if has_quotas and is_upkeep:
        return limit + 3 * limit // 128
    if exists and key.startswith(_OF_AGENTS):
        return limit + limit // 64
    return limit


def quota_for_existing(quota: int) -> int:
    """Up to which size the existing states and entries of a program with this quota may grow."""
    return quota + quota // 16


def is_full(size: int, limit: int) -> bool:
    """Whether a store of this size refuses some value that users may write."""
    return size + VALUE_BYTES_MAX > limit
