"""A voter's side of fast failover without keepers (`worker.earlier_lease`): the proof of its end.

1. A voter records each heartbeat before it acknowledges it.
2. It waits until the timeout of the newest heartbeat that it knows has passed, and only **then**
   asks the observers that this heartbeat names.
3. If **all** of them report that they have no newer one, the worker has had no acknowledgement in
   time, so its session was over before the query left.
4. An observer that is silent, or has restarted since, proves nothing. The ordinary timeout then
   applies. That is why nothing has to go to the disk.

Every voter does this, whether it leads or not. So a new leader has the proof at its election.
"""

from __future__ import annotations

import math
from typing import Final

import msgspec

from muster_protocol.base.wire.heartbeats import (
    Heartbeat,
    HeartbeatAck,
    HeartbeatQuery,
    HeartbeatReport,
    ObserverId,
)
from muster_protocol.programs.failover import FAST_TIMEOUT_S
from muster_protocol.store.leases import EXPIRY_TIMEOUT_S
from muster_protocol.types import NodeId

SUSPECT_AFTER_S: Final = FAST_TIMEOUT_S / 2
"""After this silence, other hosts check the programs of a session, so that they can start at once.
"""

QUERY_INTERVAL_S: Final = 0.1
"""How often a query is repeated, because packets get lost."""

FORGET_AFTER_S: Final = 3_600.0
"""A session without heartbeats is forgotten. No packet is on its way for so long, so an older
heartbeat cannot take the place of the forgotten one."""


class _Newest(msgspec.Struct):
    """The newest heartbeat of a session."""

    beat: Heartbeat
    heard_at: float
    unconfirmed: list[ObserverId]
    """The observers that have not yet reported that they have no newer one."""
    due_at: float
    """When there is something to do about it."""

    @property
    def timeout_s(self) -> float:
        return self.beat.binding.timeout_s if self.beat.binding is not None else 0.0

    @property
    def expires_at(self) -> float:
        return self.heard_at + self.timeout_s


class Observer:
    """The heartbeats that one daemon has heard. It outlasts terms."""

    def __init__(self, node: NodeId, token: int) -> None:
        """`token`: a random number, by which workers tell this observer from earlier ones."""
        self.id = ObserverId(node, token)
        self._newest: dict[str, _Newest] = {}
        self._watched: dict[str, _Newest] = {}
        """Those with a binding whose end may still be proved."""

    # --- for the daemon -----------------------------------------------------------------------

    def proven_timeout_s(self, session: str) -> float | None:
        """The timeout after which this session has provably ended; None if there is no proof."""
        newest = self._newest.get(session)
        if newest is None or newest.beat.binding is None or newest.unconfirmed:
            return None
        return newest.timeout_s

    def is_suspect(self, session: str, *, now: float) -> bool:
        """Whether the short lease of this session is about to end."""
        newest = self._watched.get(session)
        return newest is not None and now >= newest.heard_at + SUSPECT_AFTER_S

    def is_relied_on(self, *, now: float) -> bool:
        """Whether a living worker counts on the acknowledgements of this voter."""
        return any(
            self.id in each.unconfirmed and now < each.heard_at + SUSPECT_AFTER_S
            for each in self._watched.values()
        )

    # --- as an observer -----------------------------------------------------------------------

    def heard(self, beat: Heartbeat, *, now: float) -> HeartbeatAck:
        """Record a heartbeat."""
        self._record(beat, heard_at=now)
        return HeartbeatAck(beat.session, beat.number, self.id)

    def report(self, query: HeartbeatQuery, *, now: float) -> HeartbeatReport | None:
        """The reply to a query; None if this voter knows nothing of that session."""
        newest = self._newest.get(query.session)
        if newest is None:
            return None
        left_s = min(max(0.0, newest.expires_at - now), newest.timeout_s)
        return HeartbeatReport(query.expired, self.id, newest.beat, left_s)

    def _record(self, beat: Heartbeat, *, heard_at: float) -> None:
        known = self._newest.get(beat.session)
        if known is not None and known.beat.number >= beat.number:
            return
        if known is None:
            since = heard_at - FORGET_AFTER_S
            self._newest = {s: each for s, each in self._newest.items() if each.heard_at > since}
        observers = list(beat.binding.observers) if beat.binding is not None else []
        newest = _Newest(beat, heard_at, observers, heard_at + SUSPECT_AFTER_S)
        self._newest[beat.session] = newest
        if observers:
            self._watched[beat.session] = newest
        else:
            self._watched.pop(beat.session, None)

    # --- the proof ----------------------------------------------------------------------------

    @property
    def deadline(self) -> float:
        """When to call `queries`."""
        return min((each.due_at for each in self._watched.values()), default=math.inf)

    def queries(self, *, now: float) -> list[tuple[NodeId, HeartbeatQuery]]:
        """The queries that are due, each with its receiver, which may be this node."""
        queries = []
        for session, newest in list(self._watched.items()):
            if now < newest.due_at:
                continue
            if now < newest.expires_at:
                newest.due_at = newest.expires_at
            elif now >= newest.heard_at + EXPIRY_TIMEOUT_S:
                del self._watched[session]  # the ordinary lease has ended, too
            else:
                newest.due_at = now + QUERY_INTERVAL_S
                query = HeartbeatQuery(session, newest.beat.number)
                queries += [(observer.node, query) for observer in newest.unconfirmed]
        return queries

    def reported(self, report: HeartbeatReport, *, now: float) -> bool:
        """Take an observer's report. Returns whether it completes a proof."""
        beat = report.newest
        newest = self._watched.get(beat.session)
        if newest is None:
            return False
        if beat.number > newest.beat.number:
            timeout_s = beat.binding.timeout_s if beat.binding is not None else 0.0
            self._record(beat, heard_at=now + report.left_s - timeout_s)
            return False
        if report.expired != newest.beat.number or report.observer not in newest.unconfirmed:
            return False
        newest.unconfirmed.remove(report.observer)
        if not newest.unconfirmed:
            del self._watched[beat.session]
        return not newest.unconfirmed
