"""The control methods that list the leases of hosts, and pause failover."""

from __future__ import annotations

import enum
from collections.abc import Mapping
from typing import Annotated, Final

import msgspec

from muster_protocol.control.bases import ADMIN, VIEW, DoneResult, Method, NoParams, Params, Result
from muster_protocol.limits import PAUSE_MAX_S


class LeaseState(enum.StrEnum):
    """Says who grants the lease of a host now, and whether it holds."""

    KEEPERS = "keepers"
    LEADER = "leader"
    PAUSED = "paused"
    LAPSING = "lapsing"
    NONE = "none"


LEASE_TEXTS: Final[Mapping[str, str]] = {
    LeaseState.KEEPERS: "from the keepers, so programs run on without a leader or musterd",
    LeaseState.LEADER: "from the leader, not from keepers, so programs stop without a leader",
    LeaseState.PAUSED: "holds until the pause ends, also without a network",
    LeaseState.LAPSING: "too few keepers answer, so programs stop before the failover time is over",
    LeaseState.NONE: "none, until a leader answers",
}


class PauseParams(Params, frozen=True, kw_only=True):
    """`for_s` counts from now. It replaces the end of an earlier pause."""

    for_s: Annotated[float, msgspec.Meta(gt=0, le=PAUSE_MAX_S)]


class PauseRow(Result, frozen=True, kw_only=True):
    """A pause of failover. `until`: the wall time of its end. `by`: who has asked for it."""

    until: float
    left_s: float
    by: str


class HostLeaseRow(Result, frozen=True, kw_only=True):
    """The lease of one host. A majority of its `keepers` grants it, or the leader if it has none.
    `unreached`: the keepers that do not answer it. `timeout_s`: after this silence, its programs
    start elsewhere. `is_paused`: that time includes a pause.

    `contact`: renewing; worker-only (keepers hear its worker, but its daemon is silent); or silent.
    `unconfirmed`: why it has not confirmed the pause, or the end of the last one; "" if it has.
    `is_old_worker`: it never will, because its worker is an earlier release."""

    name: str
    contact: str
    keepers: list[str]
    unreached: list[str]
    timeout_s: float
    is_paused: bool
    unconfirmed: str = ""
    is_old_worker: bool = False


class FailoverResult(Result, frozen=True, kw_only=True):
    """`pause`: None unless failover is paused. `hosts`: those whose worker has a lease."""

    schema: str = "muster.failover/1"
    pause: PauseRow | None
    hosts: list[HostLeaseRow]


FAILOVER_METHODS: Final[Mapping[str, Method]] = {
    "failover": Method(
        "read", VIEW, NoParams, FailoverResult, "List the hosts' leases, and a pause of failover."
    ),
    "failover.pause": Method(
        "command",
        ADMIN,
        PauseParams,
        DoneResult,
        "Pause failover, so that no program stops for a lost network or quorum. The pause protects "
        "a host only once `failover()` shows that it has confirmed it.",
        "pause_failover",
    ),
    "failover.resume": Method(
        "command",
        ADMIN,
        NoParams,
        DoneResult,
        "End a pause of failover. `failover()` shows which hosts have confirmed that.",
        "resume_failover",
    ),
}
