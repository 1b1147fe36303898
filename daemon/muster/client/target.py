"""The daemon that a client talks to, and the token that it sends.

A client shares its `Target` with the library's threads, so all of them have the same rights.
"""

from __future__ import annotations

import contextlib
import socket
from collections.abc import Callable
from typing import Final

from muster.base.config.paths import users_socket
from muster.client import calls
from muster.client._forks import not_inherited
from muster.client.errors import Forbidden, Incompatible, SocketForbidden, Unreachable
from muster_protocol.base import features
from muster_protocol.control.connection import UNAUTHENTICATED, FromServer, ServerHello
from muster_protocol.errors import UsageError

FRESH_S: Final = 1.0
"""How long a shared connection takes new requests. The next one costs as much as a few requests."""


class Target:
    """A daemon on this host. `_remote.hosts.Remote` is the subclass for other hosts."""

    is_remote = False
    has_failover = False
    """Whether another host takes over if the one in use fails."""
    fresh_s = FRESH_S

    def __init__(self, path: str, token: str = "", peer: str = "") -> None:
        self.path = path
        self.token = token
        self.renew_token: Callable[[], str] | None = None
        """Reads the token again for each connection, because its file may be rotated."""
        self._peer = peer
        self.was_admitted = False
        """Whether a daemon has accepted a hello."""

    def hello(self, name: str) -> bytes:
        """The first message of a connection. `name`: the client's."""
        if self.renew_token is not None:
            with contextlib.suppress(UsageError):  # its file is being replaced: the old one may do
                self.token = self.renew_token()
        return calls.hello(name, token=self.token, peer=self._peer)

    def dial(self, name: str = "") -> socket.socket | None:  # noqa: ARG002 (`Remote` needs it)
        """Connect. None if too many clients are connecting. Errors: Unreachable."""
        sock = self._dial()
        return None if sock is None else not_inherited(sock)

    def _dial(self) -> socket.socket | None:
        """A user who may not open the control socket gets the one for all users."""
        try:
            return calls.dial(self.path)
        except SocketForbidden:
            with contextlib.suppress(Unreachable):  # an earlier release has no such socket
                return calls.dial(users_socket(self.path))
            raise

    def greeted(self, message: FromServer) -> ServerHello:
        """Check the greeting. A user without any grant gets SocketForbidden. One who has lost the
        grants gets Forbidden, which no watch retries."""
        try:
            server = calls.greeted(message)
        except Forbidden as error:
            if self.token or self.was_admitted or not error.details.get(UNAUTHENTICATED):
                raise
            raise SocketForbidden(str(error), error.hint) from None
        if self.token and not features.ACCESS.in_control(server.minor):  # it has ignored the token
            raise Incompatible(f"the daemon ({server.build}) knows no tokens", "upgrade this host")
        self.was_admitted = True
        return server

    def turned_away(self) -> Unreachable:
        """The error if a connection has ended before the daemon's hello."""
        return calls.turned_away(self.path)
