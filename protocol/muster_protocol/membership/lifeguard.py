"""Lifeguard: how far a node trusts itself, and how long a member may stay suspected.

**Awareness** (the paper's local health multiplier). Track this node's own health, so that a slow
node distrusts itself first (Lifeguard).

The score goes from 0 (healthy) to `maximum - 1`. It rises when this node's own probes fail in a
way that points at this node, when others suspect it, and when its event loop runs late. Each
answered probe lowers it by one. Probe interval and timeout are multiplied by score + 1.

Sources differ on what a failed probe costs. As in memberlist's code, it costs one point for each
relay that did not even send a nack ("no reply yet"), or one point if no relay could be asked. If
every relay reports, our packets go out and our loop reads in time, so the target is at fault.
Other descriptions add a point for the failure itself: then every node that probes a crashed
member would be slower to detect the next one.

**Suspicion.** Decide how long a member may stay suspected: Lifeguard's second part, with one
addition.

A suspicion begins with one accuser and the longest timeout. Every further independent accuser (a
node that itself failed to reach the member) shortens it:

    timeout = max(min, max - (max - min) * log(C + 1) / log(K + 1))       C confirmations of K

So a lone accuser, which may itself be the slow node, must wait; several need not (Lifeguard,
arXiv 1707.00788, section IV-B). Two decisions:

* **K is the paper's 3, but at most the number of members that are left to confirm.** memberlist
  gives up the idea in small clusters: for n - 2 < K it sets K = 0, the shortest timeout at once.
  But in a cluster of three, the third member's opinion is worth having, and `probing` asks for
  it: a node that hears of a suspicion probes the member itself. If the others are suspected too,
  nobody is left to confirm, and waiting is pointless: K falls to 0 while the suspicion runs. So
  the deadline is always computed, never stored.
* **Refused connections shorten it further.** If a host's kernel answers "nothing listens here",
  the host is reachable and the process is gone; a slow process would still accept. If all
  possible accusers saw this themselves, `refused_min_s` is enough. A suspicion is still needed: a
  firewall may refuse too, and then the member refutes within a round trip.

A suspicion belongs to one incarnation. A higher one means that the member has refuted since, so a
new suspicion starts afresh. A timer that runs on would kill a live member; kinship and DAOS both
had that bug.
"""

from __future__ import annotations

import math
from dataclasses import dataclass, field
from typing import Final

import msgspec

from muster_protocol.types import NodeId

LAG_STEP_S: Final = 0.5
"""A late event loop costs one point, and one more for each full half second of lag. This is the LAN
probe timeout: a lag of that length makes this node miss a reply."""


class Awareness:
    """This node's health score. It stays 0 if Lifeguard's probe part is switched off."""

    def __init__(self, *, maximum: int, enabled: bool) -> None:
        self._score_max = maximum - 1 if enabled else 0
        self.score = 0

    @property
    def multiplier(self) -> int:
        """The factor for probe interval and timeout."""
        return self.score + 1

    def probe_answered(self) -> None:
        self._add(-1)

    def probe_failed(self, *, nacks_expected: int, nacks_received: int) -> None:
        self._add(nacks_expected - nacks_received if nacks_expected else 1)

    def was_suspected(self) -> None:
        """Others could not reach this node, and it had to refute them."""
        self._add(1)

    def lagged(self, seconds: float) -> None:
        """The event loop was late by `seconds`."""
        self._add(1 + int(seconds / LAG_STEP_S))

    def _add(self, delta: int) -> None:
        self.score = min(max(0, self.score + delta), self._score_max)


SILENT: Final = "silent"
"""Reason: the member did not answer directly, through relays, or by stream."""

REFUSED: Final = "refused"
"""Reason: the member did not answer packets, and its host refused the stream."""

ACCUSERS_MAX: Final = 16
"""Accusers retained for operators to read. K, which the timeout uses, is smaller."""


@dataclass(frozen=True, slots=True)
class Bounds:
    """The shortest and longest suspicion, and how many confirmations count."""

    min_s: float
    max_s: float
    refused_min_s: float
    confirmations: int
    unconfirmed_s: tuple[float, ...] = field(init=False)
    """The timeout with 0, 1, ... confirmations, while these are fewer than needed."""

    def __post_init__(self) -> None:
        spread_s = self.max_s - self.min_s
        needed = math.log(self.confirmations + 1)
        timeouts_s = (
            max(self.min_s, self.max_s - spread_s * math.log(count + 1) / needed)
            for count in range(self.confirmations)
        )
        object.__setattr__(self, "unconfirmed_s", tuple(timeouts_s))


class Suspicion(msgspec.Struct):
    """The suspicion of one member at one incarnation: its start, accusers and reasons."""

    incarnation: int
    started: float
    accusers: dict[NodeId, str] = msgspec.field(default_factory=dict)
    postponed_s: float = 0.0

    def accuse(self, by: NodeId, reason: str) -> bool:
        """Add an accusation. Returns False if it changes nothing: the accuser is known with this
        reason or with REFUSED, or there are too many accusers."""
        known = self.accusers.get(by)
        if known in (REFUSED, reason):
            return False
        if known is None and len(self.accusers) >= ACCUSERS_MAX:
            return False
        self.accusers[by] = reason
        return True

    def postpone(self, seconds: float, *, at_most: float) -> None:
        """Extend the suspicion by a time in which this node could not read a refutation.

        `at_most` bounds the total for one suspicion: otherwise a loop that is always late would
        never detect a failure.
        """
        granted = max(0.0, min(seconds, at_most - self.postponed_s))
        self.postponed_s += granted
        self.started += granted

    @property
    def confirmations(self) -> int:
        """The number of accusers after the first."""
        return len(self.accusers) - 1

    @property
    def reason(self) -> str:
        """REFUSED if the host refused every accuser, else SILENT."""
        return REFUSED if self._is_refused_by_all() else SILENT

    def deadline(self, bounds: Bounds) -> float:
        """When the suspicion becomes a failure, if nobody refutes or confirms it before."""
        return self.started + self.timeout_s(bounds)

    def timeout_s(self, bounds: Bounds) -> float:
        """The timeout with the present accusers."""
        confirmations = len(self.accusers) - 1
        if confirmations < bounds.confirmations:
            return bounds.unconfirmed_s[confirmations]
        is_refused = bounds.refused_min_s < bounds.min_s and self._is_refused_by_all()
        return bounds.refused_min_s if is_refused else bounds.min_s

    def _is_refused_by_all(self) -> bool:
        return all(reason == REFUSED for reason in self.accusers.values())
