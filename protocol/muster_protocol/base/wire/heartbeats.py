"""The packets of fast failover, from cluster version 6 on. `programs.failover` has the rules.

    a worker's heartbeat      worker ── Heartbeat ──▶ every voter
                              worker ◀── HeartbeatAck ── each voter on another host

    a worker is silent        voter ── HeartbeatQuery ──▶ each observer
                              voter ◀── HeartbeatReport ── each observer

They share the port and the sealing with the failure detector (`membership`), and use the kinds 40
to 49. A stream would not do: after a short outage, TCP's backoff outlasts the short lease.
"""

from __future__ import annotations

from typing import Annotated

import msgspec

from muster_protocol.limits import VOTERS_MAX
from muster_protocol.types import HexId, NodeId, UInt

TimeoutSeconds = Annotated[float, msgspec.Meta(ge=0, le=60)]


class ObserverId(msgspec.Struct, frozen=True, array_like=True, order=True):
    """A voter that remembers heartbeats. It has another `token` after each restart."""

    node: NodeId
    token: UInt


class Binding(msgspec.Struct, frozen=True, array_like=True):
    """A worker's promise: if none of these observers acknowledges a newer heartbeat, nothing of its
    session runs `timeout_s` after this one."""

    observers: Annotated[
        tuple[ObserverId, ...], msgspec.Meta(min_length=1, max_length=2 * VOTERS_MAX)
    ]
    timeout_s: TimeoutSeconds


class Heartbeat(msgspec.Struct, frozen=True, array_like=True, tag=40):
    """A worker is alive. Without a `binding`, it asks for the ordinary lease."""

    session: HexId
    number: UInt
    binding: Binding | None = None


class HeartbeatAck(msgspec.Struct, frozen=True, array_like=True, tag=41):
    """A voter has recorded heartbeat `number`. `is_stopping`: its daemon is about to end.
    `wants_renewal`: it leads, and has had no renewal of this session yet."""

    session: HexId
    number: UInt
    observer: ObserverId
    is_stopping: bool = False
    wants_renewal: bool = False


class HeartbeatQuery(msgspec.Struct, frozen=True, array_like=True, tag=42):
    """Asks for the newest heartbeat of a session. It is sent only after the timeout of heartbeat
    `expired` has passed."""

    session: HexId
    expired: UInt


class HeartbeatReport(msgspec.Struct, frozen=True, array_like=True, tag=43):
    """The reply to a query about heartbeat `expired`. `left_s`: until the timeout of `newest` has
    passed."""

    expired: UInt
    observer: ObserverId
    newest: Heartbeat
    left_s: TimeoutSeconds


HeartbeatMessage = Heartbeat | HeartbeatAck | HeartbeatQuery | HeartbeatReport
