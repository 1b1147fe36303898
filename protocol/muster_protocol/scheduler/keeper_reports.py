"""Collects the keepers' reports for one leader, and proves that a lease has ended.

The leader reads a session's record, and then asks that record's keepers in one round with a random
id. A report counts if its silence is at least the timeout of the terms, plus 1.25 times the
duration of the round so far. A majority of such reports in one round is the proof.

Suppose that the lease held when the round began. Then a majority had noted a heartbeat that was
sent within the lease's length. One of them is in the leader's majority, and its silence is too
short to count, also after a restart. So the lease had ended, and it never returns. The proof is
about the terms that the round has read, so it is void once the record has others.

After a power cut, the keepers count the silence from their start, so the proof dates the end late.
Their stamps give a better estimate by the same argument: one of them has noted the last heartbeat
that counted.
"""

from __future__ import annotations

import math
from collections.abc import Container
from typing import Final

import msgspec

from muster_protocol.base.wire.keepers import EvictionProgress, SilenceReport
from muster_protocol.programs.failover import CLOCK_FACTOR
from muster_protocol.programs.keeper import ALIVE_S
from muster_protocol.programs.terms import Terms, majority_of
from muster_protocol.types import NodeId

ROUND_TIMEOUT_S: Final = 3.0
"""A later report is ignored, and an older one no longer says whether a worker lives."""

RETRY_INTERVAL_S: Final = 0.25
QUERY_INTERVAL_S: Final = 0.5
"""The time until the next round, if no majority has replied, and at most."""

ROUND_SLACK_S: Final = 0.02
"""The round for a proof begins so much after the timeout, to allow for its own duration."""

ESTIMATES_MAX: Final = 64
"""An estimate is needed just after its session was closed, and a cluster has at most 30 hosts."""


class _Round(msgspec.Struct):
    terms: Terms
    began: float
    silences: dict[NodeId, float] = {}
    """By keeper: how long the session had been silent when the round began, at least."""
    stamps: list[float] = []
    """Of the keepers that have not heard the session since their start."""


class _Estimate(msgspec.Struct, frozen=True):
    """A lease has ended `timeout_s` after the newest stamp, or after a keeper last heard it."""

    stamp: float
    heard_at: float
    timeout_s: float


class SessionReports(msgspec.Struct):
    """The reports about one session."""

    due_at: float = -math.inf
    """When the next round should begin."""
    reported_at: float = -math.inf
    heard_at: float = -math.inf
    """When any keeper has last noted a heartbeat."""
    progress: EvictionProgress = EvictionProgress()
    proven: Terms | None = None
    """The terms under which the lease has provably ended."""
    ended_at: float = math.inf
    """By that proof, nothing of the session has run after this time."""
    rounds: dict[int, _Round] = {}

    def silent_s(self, now: float) -> float | None:
        """How long no keeper has heard the worker; None without a recent report."""
        is_recent = now < self.reported_at + ROUND_TIMEOUT_S
        return self.reported_at - self.heard_at if is_recent else None

    def is_alive(self, now: float) -> bool | None:
        """Whether the worker sends heartbeats; None without a recent report."""
        silent_s = self.silent_s(now)
        return None if silent_s is None else silent_s < ALIVE_S


class KeeperReports:
    """The rounds of one leader, in one term."""

    def __init__(self) -> None:
        self._sessions: dict[str, SessionReports] = {}
        self._estimates: dict[str, _Estimate] = {}

    def of(self, session: str) -> SessionReports:
        return self._sessions.get(session) or SessionReports()

    def begin_round(self, session: str, terms: Terms, round_id: int, *, now: float) -> None:
        """Call this before the queries leave."""
        known = self._sessions.setdefault(session, SessionReports())
        rounds = known.rounds.items()
        known.rounds = {n: each for n, each in rounds if now < each.began + ROUND_TIMEOUT_S}
        known.rounds[round_id] = _Round(terms, now)
        known.due_at = now + RETRY_INTERVAL_S

    def reported(self, report: SilenceReport, *, now: float) -> bool:
        """Take a report. Returns whether the leader should decide now."""
        known = self.of(report.session)
        asked = known.rounds.get(report.round)
        if asked is None or report.keeper in asked.silences:
            return False
        terms = asked.terms
        if all(each.node != report.keeper for each in terms.keepers):
            return False
        known.reported_at = now
        if report.has_heard:
            known.heard_at = max(known.heard_at, now - report.silent_s)
        else:
            asked.stamps.append(report.stamp)
        has_progressed = _rank(report.progress) > _rank(known.progress)
        if has_progressed:
            known.progress = report.progress
        asked.silences[report.keeper] = report.silent_s - CLOCK_FACTOR * (now - asked.began)
        needed = majority_of(terms.keepers)
        if len(asked.silences) < needed:
            return has_progressed
        silent_s = sorted(asked.silences.values())[-needed]
        if silent_s < terms.timeout_s:
            left_s = terms.timeout_s - silent_s + ROUND_SLACK_S
            known.due_at = asked.began + min(left_s, QUERY_INTERVAL_S)
            return has_progressed or left_s < RETRY_INTERVAL_S
        known.proven = terms
        known.ended_at = now - max(0.0, silent_s / CLOCK_FACTOR - terms.timeout_s)
        if asked.stamps and all(asked.stamps):
            estimate = _Estimate(max(asked.stamps), known.heard_at, terms.timeout_s)
            recent = list(self._estimates.items())[-ESTIMATES_MAX:]
            self._estimates = {**dict(recent), report.session: estimate}
        return True

    def likely_end(self, session: str, *, now: float, wall: float) -> float:
        """The wall time at which a lease has ended by the keepers' stamps; 0 if they do not say."""
        estimate = self._estimates.get(session)
        if estimate is None:
            return 0.0
        return max(estimate.stamp, wall - (now - estimate.heard_at)) + estimate.timeout_s

    def forget(self, retained: Container[str]) -> None:
        self._sessions = {key: each for key, each in self._sessions.items() if key in retained}


def _rank(progress: EvictionProgress) -> tuple[int, int]:
    return progress.number, -len(progress.remaining)
