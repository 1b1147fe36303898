"""The open connections of `muster-api`, and their limits.

A connection is *anonymous* until it has shown a valid token. The limits count anonymous and
authenticated connections apart, so strangers cannot take the slots of token holders. But each
connection begins as anonymous. So a new one is never refused: it displaces the oldest anonymous
one of the peer that has the most. Authenticated connections stay, and a further one is refused.
"""

from __future__ import annotations

import collections
import ipaddress
import math
from collections.abc import Callable
from typing import Final

import trio

from muster.base.config.schema import ApiSection
from muster.base.world import Clock

ANONYMOUS_TIMEOUT_S: Final = 10.0
"""For the TLS handshake and the first request's headers or the hello, and for each further request
without a valid token. It allows for several lost packets."""

IDLE_TIMEOUT_S: Final = 120.0
"""An authenticated connection without a request. Proxies close their own after 60 to 90 s."""

IPV6_PREFIX: Final = 64
"""One host may use all addresses of such a network."""


class TooMany(Exception):
    """A limit refuses a client for now. The text is for that client."""

    def __init__(self, message: str, *, retry_after_s: float = 1.0) -> None:
        super().__init__(message)
        self.retry_after_s = math.ceil(retry_after_s)
        self.hint = f"try again in {self.retry_after_s} s"


def peer_of(host: str) -> str:
    """The name under which the limits count a client's address."""
    if ":" not in host:
        return host
    return str(ipaddress.ip_network((host.partition("%")[0], IPV6_PREFIX), strict=False))


class ClientConnection:
    """One connection. It is served inside `scope`, whose deadline is its timeout."""

    def __init__(self, host: str, clock: Clock, close: Callable[[], None]) -> None:
        """`close()` closes its socket."""
        self.host = host
        self.peer = peer_of(host)
        self.is_authenticated = False
        self.scope = trio.CancelScope()
        self._clock = clock
        self._close = close
        self.set_idle()

    def set_idle(self) -> None:
        """Give the client a limited time for its next request."""
        timeout_s = IDLE_TIMEOUT_S if self.is_authenticated else ANONYMOUS_TIMEOUT_S
        self.scope.deadline = self._clock.now() + timeout_s

    def set_busy(self) -> None:
        """A request is open. With a valid token, it may take any time."""
        self.scope.deadline = math.inf

    def end(self) -> None:
        """Cancelling alone would not do, because hypercorn shields its writes."""
        self.scope.cancel()
        self._close()


class ClientConnections:
    """All connections. `settings` may be replaced."""

    def __init__(self, settings: ApiSection) -> None:
        self.settings = settings
        self._all: dict[ClientConnection, None] = {}
        self._anonymous: dict[str, dict[ClientConnection, None]] = {}
        """By peer, oldest first."""
        self._authenticated: collections.Counter[str] = collections.Counter()
        self._authenticated_count = 0

    def add(self, connection: ClientConnection) -> ClientConnection | None:
        """Count a new connection. Returns the one that was ended for it, if any."""
        own = self._anonymous.setdefault(connection.peer, {})
        own[connection] = None
        self._all[connection] = None
        if len(own) > self.settings.peer_connections_max:
            crowd = own
        elif len(self._all) - self._authenticated_count > self.settings.connections_max:
            crowd = max(self._anonymous.values(), key=len)
        else:
            return None
        oldest = next(iter(crowd))
        self.end(oldest)
        return oldest

    def authenticate(self, connection: ClientConnection) -> None:
        """The client has shown a valid token. Errors: TooMany."""
        if connection.is_authenticated or connection not in self._all:
            return
        if self._authenticated[connection.peer] >= self.settings.peer_connections_max:
            limit = f"[api] peer_connections_max is {self.settings.peer_connections_max}"
            raise TooMany(f"too many connections from {connection.peer}: {limit}")
        if self._authenticated_count >= self.settings.connections_max:
            limit = f"[api] connections_max is {self.settings.connections_max}"
            raise TooMany(f"too many connections to this host: {limit}")
        self._forget_anonymous(connection)
        connection.is_authenticated = True
        self._authenticated[connection.peer] += 1
        self._authenticated_count += 1

    def end(self, connection: ClientConnection) -> None:
        """Close a connection, unless that was done, and free its slot."""
        if connection not in self._all:
            return
        del self._all[connection]
        connection.end()
        if not connection.is_authenticated:
            self._forget_anonymous(connection)
            return
        self._authenticated_count -= 1
        self._authenticated[connection.peer] -= 1
        if not self._authenticated[connection.peer]:
            del self._authenticated[connection.peer]

    def end_all(self) -> None:
        for connection in list(self._all):
            self.end(connection)

    def _forget_anonymous(self, connection: ClientConnection) -> None:
        del self._anonymous[connection.peer][connection]
        if not self._anonymous[connection.peer]:
            del self._anonymous[connection.peer]
