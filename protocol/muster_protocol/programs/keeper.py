"""A keeper: notes the heartbeats of workers, and reports their silence. See `failover`.

1. It notes the time before it acknowledges a heartbeat.
2. It counts a silence from the last noted heartbeat or from its own start, whichever is later. So
   it needs no disk: a restart can only delay a failover.
3. A heartbeat counts once. It needs a higher number than the last one, and the random token of this
   start, so recorded packets cannot keep a dead host alive.
4. After the deadline of an eviction, it neither notes nor acknowledges that session, unless the
   evicted instances have ended.
5. It grants leases only in its own cluster. It still hears the workers of a former one, and a
   recovered cluster asks for those before it resumes.
6. It refuses a session whose end a leader has announced. The worker of a paused virtual machine
   cannot see that its lease has ended, and may not reach that leader.
7. While it grants leases, it stamps its disk with the time, and reports the last stamp after its
   next start. That says when a power cut began. No lease waits for a stamp, or depends on one.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from typing import Final

import msgspec

from muster_protocol.base.wire.keepers import (
    CensusQuery,
    CensusReport,
    Eviction,
    EvictionProgress,
    KeeperMessage,
    LeaseAck,
    LeaseBeat,
    SilenceQuery,
    SilenceReport,
)
from muster_protocol.types import NodeId

SESSIONS_MAX: Final = 4_096
"""With more sessions than this, which take 2 MB, the keeper starts afresh. If it forgot single
ones, their heartbeats could be replayed."""

ALIVE_S: Final = 6.0
"""A worker counts as alive for so long after a heartbeat. An idle one sends them 5 s apart."""

STAMP_INTERVAL_S: Final = 10.0
STAMP_AHEAD_S: Final = 15.0
"""A stamp lies so far ahead that it covers the leases until the next one is on the disk."""

CENSUS_NODES_MAX: Final = 16
"""So many ids fit into a packet."""


class _Session(msgspec.Struct):
    beat: LeaseBeat | None = None
    """The newest genuine heartbeat, which may have been refused."""
    beat_at: float = -math.inf
    noted_at: float = -math.inf
    eviction: Eviction = Eviction()
    evict_by: float = math.inf
    wants_renewal: bool = False
    is_closed: bool = False

    @property
    def progress(self) -> EvictionProgress:
        return self.beat.progress if self.beat is not None else EvictionProgress()

    @property
    def is_evicting(self) -> bool:
        progress = self.progress
        if progress.number == self.eviction.number:
            return bool(progress.remaining)
        return progress.number < self.eviction.number


class Keeper:
    """The keeper of one node in one cluster."""

    def __init__(
        self,
        node: NodeId,
        cluster: str,
        *,
        fresh_token: Callable[[], int],
        now: float,
        stamp: float = 0.0,
    ) -> None:
        """`fresh_token` returns a random number below 2**62. `stamp`: as in `SilenceReport`."""
        self.node = node
        self.cluster = cluster
        self._fresh_token = fresh_token
        self._start(now, stamp)

    def _start(self, now: float, stamp: float = 0.0) -> None:
        self._stamp = stamp
        self._token = self._fresh_token()
        self._started_at = now
        self._sessions: dict[str, _Session] = {}

    def answer(self, message: KeeperMessage, *, now: float) -> KeeperMessage | None:
        """Take an authentic message. Read `now` after it has arrived."""
        if len(self._sessions) > SESSIONS_MAX:
            self._start(now)
        if isinstance(message, LeaseBeat):
            return self._acknowledge(message, now)
        if isinstance(message, SilenceQuery):
            return self._report(message, now)
        return self._census(message, now) if isinstance(message, CensusQuery) else None

    def _acknowledge(self, beat: LeaseBeat, now: float) -> LeaseAck | None:
        if beat.token != self._token:
            return LeaseAck(beat.session, beat.number, beat.keeper, self._token)
        session = self._sessions.setdefault(beat.session, _Session())
        if session.beat is not None and self._rank(beat) <= self._rank(session.beat):
            return None
        session.beat = beat
        session.beat_at = now
        if (beat.keeper, beat.cluster) != (self.node, self.cluster):
            return None
        if session.is_closed:
            return LeaseAck(beat.session, beat.number, self.node, self._token, is_closed=True)
        is_noted = not (session.is_evicting and now >= session.evict_by)
        if is_noted:
            session.noted_at = now
        eviction = session.eviction if session.is_evicting else Eviction()
        wants_renewal, session.wants_renewal = session.wants_renewal, False
        return LeaseAck(
            beat.session, beat.number, self.node, self._token, is_noted, eviction, wants_renewal
        )

    def _rank(self, beat: LeaseBeat) -> tuple[int, bool]:
        """This host may have the former address of another keeper, and get its heartbeats too."""
        return beat.number, beat.keeper == self.node

    def _report(self, query: SilenceQuery, now: float) -> SilenceReport:
        session = self._sessions.setdefault(query.session, _Session())
        session.wants_renewal = query.wants_renewal
        session.is_closed |= query.is_closed
        if query.eviction.number > session.eviction.number:
            session.eviction = query.eviction
            session.evict_by = now + query.eviction.within_s
        return SilenceReport(
            query.asker,
            query.round,
            self.node,
            query.session,
            silent_s=now - max(session.noted_at, self._started_at),
            has_heard=session.noted_at >= self._started_at,
            progress=session.progress,
            stamp=self._stamp,
        )

    def _census(self, query: CensusQuery, now: float) -> CensusReport:
        beats = (each.beat for each in self._sessions.values() if now < each.beat_at + ALIVE_S)
        nodes = [beat.node for beat in beats if beat is not None and beat.cluster != query.cluster]
        return CensusReport(query.asker, query.round, self.node, tuple(nodes[:CENSUS_NODES_MAX]))
