"""Delays the stop of a primary until a standby can take over.

Patroni promotes only the standby that the primary has chosen, and for some seconds after a crash or
a restart, it has chosen none. If the primary stopped then, no server could follow it.
"""

from __future__ import annotations

import math
from typing import Final

from muster_protocol.effects import Effect
from muster_protocol.programs.postgres.supervision import messages as m

SUCCESSOR_TIMEOUT_S: Final = 25.0

STORE_TIMEOUT_S: Final = 5.0
"""How long a stop waits for a store that does not answer. An election fits into this."""

RECOVERY_TIMEOUT_S: Final = 10.0
"""How long a stop waits for a crashed primary. If its recovery ends just before, Patroni has the
rest of `SUCCESSOR_TIMEOUT_S` to choose a synchronous standby again."""


class Handover:
    """It is asked again after each observation, until it `is_over`."""

    def __init__(self, node: str, effects: list[Effect]) -> None:
        self._node = node
        self._effects = effects
        self.is_over = False
        self._has_checkpoint = False
        self._began_at = math.inf
        """When the wait for a successor has begun, which is after the checkpoint."""
        self._failing_since = math.inf

    def steps(self, seen: m.Observed, now: float) -> list[m.Step]:
        if seen.runs_as_primary and not self._has_checkpoint and now < self._began_at:
            # Clients are still served meanwhile, whereas they wait for the shutdown's checkpoint.
            self._has_checkpoint = True
            return [m.Checkpoint(), m.Observe()]
        self._began_at = min(self._began_at, now)
        waited_s = now - self._began_at
        if not seen.listing.needs_successor(self._node):
            self.is_over = True
        elif waited_s >= SUCCESSOR_TIMEOUT_S:
            self._give_up("no standby is ready for a promotion, but this server has to stop")
        elif waited_s > RECOVERY_TIMEOUT_S or "synchronous" in seen.report.standbys.values():
            # The report may rest on the keys of Patroni's previous loop, so ask the store.
            return [m.KeepSuccessor()]
        return []

    def on_reply(self, reply: m.SuccessorKnown) -> None:
        self.is_over = reply.is_kept
        self._failing_since = math.inf

    def on_failure(self, reason: str, now: float) -> None:
        """Without the store, Patroni cannot choose a successor either."""
        self._failing_since = min(self._failing_since, now)
        if now >= self._failing_since + STORE_TIMEOUT_S:
            self._give_up(f"it is unknown whether a standby can be promoted: {reason}")

    def _give_up(self, reason: str) -> None:
        self.is_over = True
        self._effects.append(m.Log(reason))
