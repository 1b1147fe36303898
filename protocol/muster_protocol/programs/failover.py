"""The lease of a worker, and how long the cluster waits for a silent host.

**Only a cluster that can start a program elsewhere takes it away.** So the lease does not depend on
a leader, a daemon or a disk. Each voter runs a *keeper*, a small process to which the workers send
heartbeats. A session's record holds its `Terms`: the keepers, and the length of the lease.

    setting     length    instances are asked to stop, and killed    failover
    "fast"      2 s       1.6 s, 1.85 s                              2.5 s
    "default"   8 s       6.5 s, 7.75 s                              10 s
    "90s"       72 s      70.5 s, 71.75 s                            90 s

1. **The worker** counts its lease from the latest sending time that the acknowledgements of a
   majority have reached. The kernel's timer enforces the end, and a late acknowledgement revives
   nothing (`worker.lease`).
2. **A keeper** notes a heartbeat before it acknowledges it (`keeper`).
3. **The leader** closes a session once a majority of its keepers has proved the silence
   (`scheduler.keeper_reports`), or an operator has confirmed that the host is off.
4. **Other terms** have a higher number. From before the worker asks for them until a reply shows
   them in the record, it obeys both. So it always obeys those by which the leader judges it.
5. **A host with a dead daemon or disk** loses its instances by eviction (`scheduler.evictions`).
6. **A pause** is a lease that lasts until the pause's end, plus the ordinary length.
7. **A recovered cluster** waits for each living session that it finds (`scheduler.former_cluster`).

A session begins with terms without keepers, under which the leader's replies grant the lease
(`store.leases`). It stays with them before cluster version 7, and returns to them if it does not
reach the keepers (`worker.wanted_terms`). `worker.earlier_lease` has their two variations.
"""

from __future__ import annotations

import enum
import re
from collections.abc import Mapping
from typing import Final

import msgspec

from muster_protocol.base.features import FAST_FAILOVER
from muster_protocol.store.leases import EXPIRY_TIMEOUT_S, LEASE_S

CLOCK_FACTOR: Final = EXPIRY_TIMEOUT_S / LEASE_S
"""Others wait so many times as long as a lease lasts, because clocks run at different rates."""

HEARTBEAT_INTERVAL_S: Final = 0.2
SHORT_LEASE_S: Final = 2.0
FAST_TIMEOUT_S: Final = SHORT_LEASE_S * CLOCK_FACTOR

UNIT_TIMEOUT_S: Final = SHORT_LEASE_S + (EXPIRY_TIMEOUT_S - LEASE_S)
"""The timeout of a host that runs a systemd unit, or a process that may leave its control group.
These do not die with the worker: systemd has to start a program that ends them. That gets as much
time as after the ordinary lease."""

SLOW_AFTER_S: Final = 0.75
"""A voter is too slow for a short lease if it has acknowledged no heartbeat of this time: three in
a row."""

PROMPT_S: Final = 0.3
"""A slower acknowledgement extends a short lease, but its voter still counts as slow. Too little of
the lease would be left to renew an address."""

STEADY_S: Final = 10.0
"""A short lease counts on a voter that has not been slow for so long."""

TIMEOUT_MAX_S: Final = 3_600.0
"""The longest failover time. Longer work is planned, and gets a pause."""

OBSERVERS_MIN: Final = 2
"""With one observer, one broken link or one restart would stop the host's programs."""

EXTENDED_TIMEOUT_S: Final = 30.0
EXTENDED_LEASE_S: Final = EXTENDED_TIMEOUT_S / CLOCK_FACTOR
"""On an overloaded host, a daemon takes more than 10 s to stop and start."""


def timeout_of(setting: str) -> float | None:
    """The failover time that `cluster.failover` asks for; None if that is no valid setting."""
    if match := re.fullmatch(r"([0-9]{1,4}) ?(s|m|min|h)", setting):
        timeout_s = int(match[1]) * {"s": 1.0, "h": 3_600.0}.get(match[2], 60.0)
        return timeout_s if EXPIRY_TIMEOUT_S <= timeout_s <= TIMEOUT_MAX_S else None
    return {"default": EXPIRY_TIMEOUT_S, "fast": FAST_TIMEOUT_S}.get(setting)


class DaemonNotice(msgspec.Struct, frozen=True, array_like=True, tag=8):
    """The lease that a daemon wants for its worker. It sends this whenever a renewal shows that the
    worker has another notice."""

    is_fast: bool = False
    is_restarting: bool = False


class Fallback(enum.StrEnum):
    """Why a host has a longer timeout than its setting asks for."""

    NONE = ""
    RESTART = "restart"
    UNITS = "units"
    FEW_OBSERVERS = "few-observers"
    UNSTEADY = "unsteady"
    OLD_CLUSTER = "old-cluster"
    OLD_WORKER = "old-worker"


FALLBACK_TEXTS: Final[Mapping[Fallback, str]] = {
    Fallback.NONE: "",
    Fallback.RESTART: "the lease is extended for a restart of the daemon",
    Fallback.UNITS: "a systemd unit or a command as root needs more time to end",
    Fallback.FEW_OBSERVERS: "fewer than two other voters acknowledge the heartbeats",
    Fallback.UNSTEADY: "the heartbeats have not been steady for 10 s yet",
    Fallback.OLD_CLUSTER: f"fast failover needs cluster version {FAST_FAILOVER.cluster_version}",
    Fallback.OLD_WORKER: "muster-worker is an older release",
}


class FailoverTime(msgspec.Struct, frozen=True, array_like=True):
    """How long a host may be silent now before its programs start elsewhere. `is_fast`: its
    setting."""

    timeout_s: float = EXPIRY_TIMEOUT_S
    is_fast: bool = False
    fallback: Fallback = Fallback.NONE
