"""The capacity beyond the store's limit that only the cluster's own records may use.

Users may fill the store to its limit. Failover, `stop`, `drain` and locks must work even then, and
each of them writes a record. So these records have a higher limit, from cluster version
`features.RESERVE` on: the limit decides the result of a log entry, which must be the same on all
replicas.

There are three levels, so that what may grow without bounds never starves the scheduler:

    1/64 of the limit   states and entries that exist. An agent that fails over writes its state,
                        and a queue must hand out jobs before it can delete them.
    1/32                leases and locks of clients, alerts, votes, grants and tokens
    1/16                the scheduler's records, and small changes of a program, such as `stop`
"""

from __future__ import annotations

from typing import Final

from muster_protocol.limits import VALUE_BYTES_MAX

FULL: Final = "the store is full: it refuses new keys, programs, jobs and data of agents"

_OF_SCHEDULER: Final = (
    "\0places/", "\0sessions/", "\0drains/", "\0moves/", "\0data/", "\0removed/", "\0fences/",
    "\0cluster", "\0resume", "\0restored", "\0rollouts/", "\0listed/", "\0runs/",
)  # fmt: skip
_OF_CLIENTS: Final = (
    "\0leases/", "\0leased/", "\0locks/", "\0alarms/", "\0silences/", "\0votes/", "\0access",
)  # fmt: skip
_OF_AGENTS: Final = ("\0states/", "\0entries/")
_PROGRAMS: Final = "\0programs/"

SMALL_CHANGE_BYTES: Final = 256
"""A program that is stopped, paused or restarted gets a few more fields."""


def limit_for(key: str, *, exists: bool, growth: int, limit: int) -> int:
    """Up to which size the store takes a put that makes it grow. `limit`: that for users' data."""
    is_small_change = exists and growth <= SMALL_CHANGE_BYTES
    if key.startswith(_OF_SCHEDULER) or (is_small_change and key.startswith(_PROGRAMS)):
        return limit + limit // 16
    if key.startswith(_OF_CLIENTS):
        return limit + limit // 32
    if exists and key.startswith(_OF_AGENTS):
        return limit + limit // 64
    return limit


def is_full(size: int, limit: int) -> bool:
    """Whether a store of this size refuses some value that users may write."""
    return size + VALUE_BYTES_MAX > limit
