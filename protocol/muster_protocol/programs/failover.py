"""How long the leader waits for a silent host: 10 s, or less or more than that.

The ordinary lease (`store.leases`) always applies. Two variations need cluster version 6:

**The short lease** (`cluster.failover = "fast"`) lies inside the ordinary one. The worker sends
heartbeats to all voters, and binds itself to some of them, its *observers*:

    0 s       the heartbeat leaves
    1.6 s     no observer has acknowledged a newer one: instances are asked to stop
    1.85 s    they are killed
    2 s       the session is over, and the kernel's timer fires
    2.5 s     if all observers now report that they have no newer one, the leader closes the session

`worker.short_lease` is the worker's side, and `scheduler.observer` that of the voters.

**The extended lease** outlasts a planned restart of the daemon. The worker asks for it, the leader
commits that to the session's record, and only then the worker extends its timer. Afterwards the
worker shortens its timer first, and then has the record changed. `worker.lease` is the worker's
side, and `scheduler.worker_sessions` that of the leader.
"""

from __future__ import annotations

import enum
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

OBSERVERS_MIN: Final = 2
"""With one observer, one broken link or one restart would stop the host's programs."""

EXTENDED_TIMEOUT_S: Final = 30.0
EXTENDED_LEASE_S: Final = EXTENDED_TIMEOUT_S / CLOCK_FACTOR
"""On an overloaded host, a daemon takes more than 10 s to stop and start."""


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
