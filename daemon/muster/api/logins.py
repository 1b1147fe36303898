"""Limits on the work that the clients of `muster-api` cause in the daemon.

The daemon decides on each request. This process only remembers which tokens were valid, by their
hashes, so that it knows whom to limit.

**Failed logins.** The check of an unknown token costs the daemon a connection. So few run at once,
and each that fails pauses its slot. Failures are counted for the peer, and more strictly for the
peer's token. So a client that repeats a wrong token does not use up the attempts of others behind
the same address. A token that was valid before is never refused for the failures of others.

**Requests** with valid tokens share one rate. Above it they wait, and the tokens take turns.
"""

from __future__ import annotations

import hashlib
from collections.abc import Awaitable, Callable, Hashable
from typing import Final

import msgspec
import trio

from muster.api.connections import ClientConnection, TooMany
from muster.base.world import Clock
from muster_protocol.control.connection import UNAUTHENTICATED, Failure, ServerHello
from muster_protocol.limits import TOKEN_CHARACTERS_MAX

CHECKS_AT_ONCE: Final = 4
FAILURE_PAUSE_S: Final = 0.1
"""Together: the daemon gets at most 40 failed checks a second, from all peers."""

RECHECK_INTERVAL_S: Final = 60.0
"""How long a token counts as valid for the limits, unless the daemon refuses it before."""

REMEMBERED_MAX: Final = 4_096
"""Entries of each table. The one that was changed longest ago makes way."""

BURST_S: Final = 0.2
"""After a quiet time, the requests of so many seconds pass at once."""

REQUEST_BYTES: Final = 16 * 1024
"""So many bytes, in either direction, count as one more request."""

CONNECTION_COST: Final = 5
"""A new connection takes the daemon about as long as so many small requests."""

Greeting = ServerHello | Failure | None
"""The daemon's reply to a hello. None: it does not answer."""


class Attempts:
    """Token buckets: each key may fail `burst` times at once, and then once in `interval_s`."""

    def __init__(self, *, burst: int, interval_s: float) -> None:
        self._burst = burst
        self._interval_s = interval_s
        self._full_at: dict[Hashable, float] = {}

    def wait_s(self, key: Hashable, *, now: float) -> float:
        """The time until the next attempt is allowed."""
        return max(0.0, self._full_at.get(key, now) - now - (self._burst - 1) * self._interval_s)

    def fail(self, key: Hashable, *, now: float) -> None:
        self._full_at[key] = max(now, self._full_at.pop(key, now)) + self._interval_s
        if len(self._full_at) > REMEMBERED_MAX:
            del self._full_at[next(iter(self._full_at))]


class Login(msgspec.Struct, eq=False):
    """A token that was valid at `checked_at`. `open_requests`: on all its connections."""

    checked_at: float
    open_requests: int = 0
    turn: trio.Lock = msgspec.field(default_factory=trio.Lock)


class Logins:
    """The tokens that clients have shown. `requests_per_s` may be changed."""

    def __init__(
        self, clock: Clock, greet: Callable[[str, str], Awaitable[Greeting]], requests_per_s: float
    ) -> None:
        """`greet(token, host)` asks the daemon."""
        self.requests_per_s = requests_per_s
        self._clock = clock
        self._greet = greet
        self._valid: dict[bytes, Login] = {}
        self._slots = trio.Semaphore(CHECKS_AT_ONCE)
        self._by_peer = Attempts(burst=20, interval_s=1.0)
        self._by_token = Attempts(burst=5, interval_s=5.0)
        self._paid_until = clock.now()

    @property
    def has_open_requests(self) -> bool:
        return any(login.open_requests for login in self._valid.values())

    async def check(self, token: str, connection: ClientConnection) -> Login | Failure | None:
        """The login of a valid token, else the daemon's refusal, or None if the daemon does not
        answer. Errors: TooMany after too many failures."""
        token = token[:TOKEN_CHARACTERS_MAX]  # a hello takes no more, and no token has so many
        digest = _digest(token)
        if login := self._valid.get(digest):
            if self._clock.now() - login.checked_at > RECHECK_INTERVAL_S:
                login.checked_at = self._clock.now()
                greeting = await self._greet(token, connection.host)
                if isinstance(greeting, Failure) and greeting.details.get(UNAUTHENTICATED):
                    self.forget(token)
                    return greeting
            return login
        self._check_attempts(connection.peer, digest)
        async with self._slots:
            return self._valid.get(digest) or await self._check_unknown(token, connection)

    def forget(self, token: str) -> None:
        """The daemon has refused this token."""
        self._valid.pop(_digest(token), None)

    async def pace(self, login: Login, *, requests: int = 0, size_bytes: int = 0) -> None:
        """Wait until the daemon may be given this much work."""
        cost_s = (requests + size_bytes / REQUEST_BYTES) / self.requests_per_s
        if self._paid_until <= self._clock.now() and not login.turn.locked():
            self._pay(cost_s)
            return
        async with login.turn:
            await self._clock.sleep_until(self._pay(cost_s))

    def _pay(self, cost_s: float) -> float:
        """Reserve the next free time. Returns its start."""
        start = max(self._paid_until, self._clock.now() - BURST_S)
        self._paid_until = start + cost_s
        return start

    async def _check_unknown(
        self, token: str, connection: ClientConnection
    ) -> Login | Failure | None:
        digest = _digest(token)
        self._check_attempts(connection.peer, digest)  # others may have failed meanwhile
        with trio.CancelScope(shield=True):  # a client that hangs up must not free the slot sooner
            greeting = await self._greet(token, connection.host)
            if isinstance(greeting, Failure) and greeting.details.get(UNAUTHENTICATED):
                self._by_peer.fail(connection.peer, now=self._clock.now())
                self._by_token.fail((connection.peer, digest), now=self._clock.now())
            if not isinstance(greeting, ServerHello):
                await self._clock.sleep(FAILURE_PAUSE_S)
                return greeting
        if len(self._valid) >= REMEMBERED_MAX:
            del self._valid[next(iter(self._valid))]
        return self._valid.setdefault(digest, Login(self._clock.now()))

    def _check_attempts(self, peer: str, digest: bytes) -> None:
        now = self._clock.now()
        wait_s = max(
            self._by_peer.wait_s(peer, now=now), self._by_token.wait_s((peer, digest), now=now)
        )
        if wait_s > 0:
            raise TooMany(f"too many failed logins from {peer}", retry_after_s=wait_s)


def _digest(token: str) -> bytes:
    return hashlib.sha256(token.encode()).digest()
