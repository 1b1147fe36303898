"""Decides whether a standby that does not stream needs a new clone.

A clone cures missing WAL and damaged data. It cures no refused login, no mistyped setting and no
port that is in use, and it destroys what may be the second of only two copies. So all of these must
hold for a whole minute:

1. The standby neither streams nor replays.
2. No failover depends on it. Its daemon and its Patroni answer, and Patroni is not paused.
3. The primary accepts its replication login, in each check.
4. PostgreSQL starts on this host with the same settings and empty data, in two trials. One would
   not do, because the operator may have corrected a setting just before it.

If a clone has not helped all the same, the next one waits for ten minutes, and each further one
twice as long.
"""

from __future__ import annotations

import math
from typing import Final

from muster_protocol.programs.postgres.supervision import messages as m

FIRST_TRIAL_S: Final = 15.0
"""A standby that follows a new primary streams sooner."""

SECOND_TRIAL_S: Final = 45.0
"""After the first."""

CLONE_BACKOFF_S: Final = 600.0


class Standstill:
    """The state of one standby."""

    def __init__(self) -> None:
        self.error = ""
        """Why it does not stream, in PostgreSQL's words; "" while it makes progress."""
        self._position = 0
        self._segment = ""
        self._moved_at = math.inf
        self._trial_at = math.inf
        self._trials_passed = 0
        """In a row, while rules 1 to 3 have held."""
        self._trial_error = ""
        self.clones = 0
        """Since it has last streamed."""
        self._backoff_until = -math.inf

    @property
    def needs_clone(self) -> bool:
        return self._trials_passed >= 2

    def wants_trial(self, now: float) -> bool:
        return now >= max(self._trial_at, self._backoff_until)

    def reset(self) -> None:
        """Begin the minute again with the next check."""
        self._trial_at = math.inf
        self._trials_passed = 0

    def on_streaming(self) -> None:
        self.clones = 0
        self._backoff_until = -math.inf
        self.reset()

    def on_clone(self, now: float) -> None:
        self._backoff_until = now + CLONE_BACKOFF_S * 2**self.clones
        self.clones += 1

    def on_check(self, found: m.Replication | None, now: float) -> None:
        if found is None or self._has_progress(found):
            self.error = self._trial_error = ""
            self._moved_at = now
            self.reset()
            return
        if found.login_error:
            self.reset()
        elif found.trial_error is not None:
            self._trial_error = found.trial_error
            self._trials_passed = 0 if found.trial_error else self._trials_passed + 1
            self._trial_at = now + SECOND_TRIAL_S
        elif self._trial_at == math.inf:
            self._trial_at = now + FIRST_TRIAL_S
        self._moved_at = min(self._moved_at, now)
        is_late = now >= self._moved_at + FIRST_TRIAL_S  # each start logs some harmless errors
        self.error = found.login_error or self._trial_error or (found.last_error if is_late else "")

    def _has_progress(self, found: m.Replication) -> bool:
        """A recovery that accepts no clients yet shows its progress only by the files that it has
        open. One that waits for WAL alternates between two, so only a newer one counts."""
        if found.is_active or found.position != self._position:
            self._position = found.position
            self._segment = ""
            return True
        is_newer = found.segment > self._segment
        self._segment = max(found.segment, self._segment)
        return is_newer
