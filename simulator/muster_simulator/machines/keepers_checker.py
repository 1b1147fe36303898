"""The rules of the keepers' lease, checked from a record of the packets.

Two instances overlap only if several delays meet a mistake. So this checks each step of the proof,
and uses none of the product's arithmetic:

- A worker's timer ends before a majority of the stored keepers could report the timeout.
- A keeper reports no longer silence than since its last acknowledgement, also after a restart.
- When the round of a proof began, a majority had been silent for the timeout.
- A keeper acknowledges no heartbeat twice, and none after the deadline of an unfinished eviction.
- A pause prolongs a lease only until its end, plus the ordinary length.
"""

from __future__ import annotations

import collections
import math
from collections.abc import Mapping
from typing import Final

from muster_protocol.base.wire.keepers import LeaseBeat, SilenceQuery, SilenceReport
from muster_protocol.programs.terms import LeaseOffer, Terms
from muster_protocol.types import NodeId
from muster_simulator.checkers.violated import Violated
from muster_simulator.machines.failover import CLOCKS_APART
from muster_simulator.machines.worker_hosts import Timeline, WorkerHost

ROUNDING_S: Final = 1e-6


def _of_majority(values: list[float]) -> float:
    """The highest value that more than half of these reach."""
    return sorted(values)[(len(values) - 1) // 2]


class KeepersChecker:
    """The checker of one run. Its methods raise Violated."""

    def __init__(self, heap: Timeline, hosts: Mapping[NodeId, WorkerHost]) -> None:
        self._heap = heap
        self._hosts = hosts
        self._sent_at = collections.defaultdict[tuple[str, NodeId], float](lambda: -math.inf)
        self._noted_at = self._sent_at.copy()
        """By session and keeper: when the newest acknowledged heartbeat left, by the worker's
        clock, and when it arrived, by the keeper's."""
        self._acknowledged: dict[tuple[str, NodeId, int], None] = {}
        self._rounds: dict[int, float] = {}
        """How long a majority had been silent when each round began."""
        self._evict_by = collections.defaultdict[NodeId, dict[int, float]](dict)
        """The deadline of each evicted epoch of which a keeper has heard since its start."""
        self._paused_until = collections.defaultdict[NodeId, float](float)

    def _now(self, node: NodeId) -> float:
        return self._hosts[node].boot(self._heap.now)

    def _silent_s(self, session: str, keeper: NodeId) -> float:
        return self._now(keeper) - self._noted_at[session, keeper]

    def _violated(self, checker: str, session: str, what: str) -> Violated:
        return Violated(checker, f"{session[:8]} {what} at {self._heap.now:.2f}")

    def keeper_started(self, keeper: NodeId) -> None:
        self._evict_by[keeper].clear()

    def acknowledged(self, beat: LeaseBeat, sent_at: float) -> None:
        key = beat.session, beat.keeper
        if (*key, beat.number) in self._acknowledged:
            raise self._violated("replay", beat.session, "has a heartbeat that counts twice")
        self._acknowledged[*key, beat.number] = None
        self._sent_at[key] = max(self._sent_at[key], sent_at)
        now = self._noted_at[key] = self._now(beat.keeper)
        host = self._hosts[beat.node]
        is_current = host.machine is not None and host.machine.session == beat.session
        for epoch, deadline in self._evict_by[beat.keeper].items() if is_current else ():
            process = host.processes.get(epoch)
            if now > deadline and process is not None and not process.may_overlap:
                raise self._violated("eviction", beat.session, f"still runs {epoch}, and is kept")

    def asked(self, query: SilenceQuery, terms: Terms) -> None:
        silences = [self._silent_s(query.session, each.node) for each in terms.keepers]
        self._rounds[query.round] = _of_majority(silences)

    def reported(self, query: SilenceQuery, report: SilenceReport) -> None:
        if report.silent_s > self._silent_s(report.session, report.keeper) + ROUNDING_S:
            raise self._violated("reports", report.session, "has a forgotten heartbeat")
        deadline = self._now(report.keeper) + query.eviction.within_s
        for epoch in query.eviction.epochs:
            self._evict_by[report.keeper].setdefault(epoch, deadline)

    def proved(self, report: SilenceReport, terms: Terms) -> None:
        if self._rounds[report.round] < terms.timeout_s - ROUNDING_S:
            raise self._violated("proof", report.session, "counts as silent too early")

    def offered(self, node: NodeId, offer: LeaseOffer) -> None:
        until = self._now(node) + offer.pause_left_s
        self._paused_until[node] = max(self._paused_until[node], until)

    def check_timer(
        self, node: NodeId, session: str, terms: Terms, *, ends_at: float, setting_s: float
    ) -> None:
        """`terms`: the stored ones. `ends_at`: when the last process would end, by its host's
        clock. `setting_s`: the longest failover time that this host has had."""
        now = self._now(node)
        since = _of_majority([self._sent_at[session, each.node] for each in terms.keepers] or [now])
        if ends_at > since + terms.timeout_s / CLOCKS_APART:
            raise self._violated("terms", session, f"outlasts its terms {terms.number}")
        if ends_at > max(now, self._paused_until[node]) + setting_s / CLOCKS_APART:
            raise self._violated("pause", session, "outlasts the pause")
