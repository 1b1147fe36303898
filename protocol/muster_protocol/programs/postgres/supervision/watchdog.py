"""Keeps Patroni running, and makes sure that no primary outlives it.

A frozen Patroni would leave its primary running beside the next one. So if its requests cease, it
is killed together with PostgreSQL, before its leader key can expire. If the supervisor freezes,
too, a timer of the kernel kills it a moment later.
"""

from __future__ import annotations

import enum
from typing import Final, assert_never

from muster_protocol.effects import Effect, earliest
from muster_protocol.programs.postgres.listing import Timing
from muster_protocol.programs.postgres.supervision import messages as m

RESTART_DELAY_S: Final = 1.0
"""A Patroni that fails at once must not take a whole core."""

START_TIMEOUT_S: Final = 120.0
"""Until Patroni's first request. No PostgreSQL runs meanwhile."""

MARGIN_S: Final = 4.0
"""The watchdog strikes so long before the TTL ends. The last request may follow the last renewal by
one loop of Patroni."""

TIMER_DELAY_S: Final = 1.5
"""The kernel's timer strikes so long after the watchdog should have. This is within the margin."""


class State(enum.Enum):
    OFF = enum.auto()
    RUNNING = enum.auto()
    """Patroni runs, or starts again."""
    STOPPING = enum.auto()
    """Patroni has been asked to stop."""
    ENDING = enum.auto()
    """`EndServer` is under way."""


class Watchdog:
    """It appends its effects to the list that it is given."""

    def __init__(self, effects: list[Effect]) -> None:
        self._effects = effects
        self.state = State.OFF
        self.may_serve = False
        """Patroni has made a request since PostgreSQL was last silenced."""
        self.restarts = 0
        """How often Patroni has started again while PostgreSQL may have kept running."""
        self._strike_at: float | None = None
        """When to silence PostgreSQL. It is never None while `may_serve`."""
        self._is_silencing = False
        """The signals are under way. Until they are sent, only the kernel's timer can strike."""
        self._is_alive = False
        self._has_control = True
        """A new Patroni controls a running server only once it has read its keys."""
        self._start_at = 0.0
        """Patroni does not start again before this."""
        self._stop_by = 0.0
        self._limit_s = Timing().ttl - MARGIN_S
        self._asked_at = 0.0

    @property
    def timer_at(self) -> float | None:
        return None if self._strike_at is None else self._strike_at + TIMER_DELAY_S

    @property
    def deadline(self) -> float | None:
        if self._is_silencing or self.state in (State.OFF, State.ENDING):
            return None
        if self.state is State.STOPPING:
            return earliest(self._strike_at, self._stop_by) if self._is_alive else 0.0
        return earliest(self._strike_at, None if self._is_alive else self._start_at)

    def start(self) -> None:
        self.state = State.RUNNING
        self._start_at = 0.0

    def stop(self, *, by: float, now: float) -> None:
        """The deadline stays where Patroni's last request has left it, because a Patroni that hangs
        in its stop renews its key no more than one that runs."""
        self.state = State.STOPPING
        self._stop_by = by
        self._strike_at = earliest(self._strike_at, now + self._limit_s)
        if self._is_alive:
            self._effects.append(m.AskToStop())

    def kill(self, reason: str, *, yields_until: float | None = None) -> None:
        self._is_silencing = True
        self._start_at = yields_until or 0.0
        self._effects += m.KillServer(yields=yields_until is not None), m.Log(reason)

    def handle(self, event: m.ProcessEvent, now: float) -> None:
        match event:
            case m.PatroniAsked(timing):
                if self._is_heeded:
                    self._on_request(timing, now)
            case m.PatroniAnswered():
                if self._is_heeded and self.may_serve:
                    self._strike_at = self._asked_at + self._limit_s
                self._has_control = True
            case m.PatroniExited(code):
                self._is_alive = False
                self._start_at = max(self._start_at, now + RESTART_DELAY_S)
                if self.state is State.RUNNING:
                    self._effects.append(m.Log(f"Patroni has ended with {code}, and starts again"))
            case m.Silenced():
                # A stalled disk may delay the end of the processes, which must not cost the
                # supervisor its life.
                self._is_silencing = self.may_serve = self._has_control = False
                self._strike_at = None
            case m.ServerEnded():
                self.state = State.OFF
            case _:
                assert_never(event)

    @property
    def _is_heeded(self) -> bool:
        """Whether Patroni's requests put the strike off."""
        is_wanted = self.state is State.RUNNING and not self._is_silencing
        return is_wanted and self._is_alive and self._has_control

    def _on_request(self, timing: Timing, now: float) -> None:
        """Until the store answers, this may be a retry, long after the last renewal. It must count
        all the same, because the failsafe mode goes on without the store."""
        self._asked_at = now
        self._limit_s = timing.ttl - MARGIN_S
        until = now + max(self._limit_s - timing.retry_timeout, timing.loop_wait + MARGIN_S)
        earlier = self._strike_at if self.may_serve else None
        self._strike_at = max(until, earlier or 0.0)
        self.may_serve = True

    def on_deadline(self, now: float) -> None:
        if (deadline := self.deadline) is None or now < deadline:
            return
        if self.state is State.STOPPING:
            self.state = State.ENDING
            self._effects.append(m.EndServer(max(self._stop_by - now, 0.0)))
        elif self._strike_at is not None and now >= self._strike_at:
            self.kill("Patroni does not respond, so it is killed together with PostgreSQL")
        else:
            self._is_alive = True
            self._has_control = not self.may_serve
            if self.may_serve:
                self.restarts += 1
            else:
                self._strike_at = now + START_TIMEOUT_S
            self._effects.append(m.StartPatroni())
