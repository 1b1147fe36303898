"""The daemon that a client talks to, and the token that it sends.

A client shares its `Target` with the library's threads, so all of them have the same rights.
"""

from __future__ import annotations

import contextlib
import socket
from collections.abc import Mapping
from typing import Final

from muster.base.config.paths import client_socket, users_socket
from muster.client import calls
from muster.client.errors import Forbidden, SocketForbidden, Unreachable
from muster_protocol.access.tokens import TOKEN_CHARACTERS_MAX
from muster_protocol.control.connection import UNAUTHENTICATED, FromServer, ServerHello
from muster_protocol.errors import UsageError

INHERITED_TOKEN: Final = "MUSTER_ACCESS_TOKEN"  # noqa: S105 (a variable's name)
"""`muster lock` gives its command a fencing token in MUSTER_TOKEN, and moves the access token
here."""


class Target:
    """A daemon on this host."""

    def __init__(self, path: str, token: str = "", peer: str = "") -> None:
        self.path = path
        self.token = token
        self._peer = peer
        self._was_admitted = False

    def hello(self, name: str) -> bytes:
        """The first message of a connection. `name`: the client's."""
        return calls.hello(name, token=self.token, peer=self._peer)

    def dial(self) -> socket.socket | None:
        """As `calls.dial`. A user who may not open the control socket gets the one for all
        users."""
        try:
            return calls.dial(self.path)
        except SocketForbidden:
            with contextlib.suppress(Unreachable):  # an earlier release has no such socket
                return calls.dial(users_socket(self.path))
            raise

    def greeted(self, message: FromServer) -> ServerHello:
        """As `calls.greeted`. A user without any grant gets SocketForbidden. One who has lost the
        grants gets Forbidden, which no watch retries."""
        try:
            server = calls.greeted(message)
        except Forbidden as error:
            if self.token or self._was_admitted or not error.details.get(UNAUTHENTICATED):
                raise
            raise SocketForbidden(str(error), error.hint) from None
        self._was_admitted = True
        return server

    def turned_away(self) -> Unreachable:
        """The error if a connection has ended before the daemon's hello."""
        return calls.turned_away(self.path)


def target_of(
    path: str | Target | None,
    environ: Mapping[str, str],
    *,
    token: str | None = None,
    peer: str = "",
) -> Target:
    """The target from the arguments of `muster.Client`, or else from the environment.

    Errors: UsageError.
    """
    if isinstance(path, Target):
        return path
    token = token_of(environ) if token is None else token
    if len(token) > TOKEN_CHARACTERS_MAX or not token.isascii():
        raise UsageError("this is not a token: `muster token create` prints one")
    return Target(path or client_socket(environ), token, peer)


def token_of(environ: Mapping[str, str]) -> str:
    """The access token of the environment, or "". Errors: UsageError if its file is unreadable."""
    token = environ.get("MUSTER_TOKEN", "").strip()
    if token.isdecimal():
        token = environ.get(INHERITED_TOKEN, "").strip()
    if token or not (path := environ.get("MUSTER_TOKEN_FILE")):
        return token
    try:
        with open(path, "rb") as file:  # noqa: PTH123 (the CLI starts without pathlib)
            token = file.read(2 * TOKEN_CHARACTERS_MAX).decode(errors="replace").strip()
    except OSError as error:
        raise UsageError(f"cannot read the file in MUSTER_TOKEN_FILE: {error.strerror}") from None
    if not token:
        raise UsageError(f"MUSTER_TOKEN_FILE: {path} is empty")
    return token
