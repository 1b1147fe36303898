"""How the control server learns who a client is. `access/authenticator.py` implements it."""

from __future__ import annotations

import array
import socket
from collections.abc import Callable
from typing import Final, Literal, Protocol

import msgspec

from muster.control.requests import Caller
from muster_protocol.control.connection import UNAUTHENTICATED
from muster_protocol.errors import Refused

Door = Literal["control", "users", "tokens"]
"""The socket to which a client has connected: see `base.config.paths`."""

SO_PEERGROUPS: Final = 59
"""Python has no name for it."""

OPTION_BYTES_MAX: Final = 1_024
"""Python's limit for a socket option: 256 groups."""


class Credentials(msgspec.Struct, frozen=True, kw_only=True):
    """All that is known of a client after its hello. `gids`: the groups of its process; None if the
    kernel does not report them. `token`, `peer`: as in `ClientHello`."""

    caller: Caller
    door: Door
    gids: tuple[int, ...] | None = None
    token: str = ""
    peer: str = ""

    def __repr__(self) -> str:
        return f"Credentials({self.caller}, {self.door!r})"


Login = Callable[[], Caller]
"""Returns a client with its present rights. Errors: Refused if it has none, or none any more."""


class Logins(Protocol):
    """Authenticates clients."""

    def is_admin(self, credentials: Credentials) -> bool:
        """Whether the client is an administrator without any lookup."""

    async def login(self, credentials: Credentials) -> Login:
        """Authenticate any other client. Errors: Refused."""


def unauthenticated(reason: str) -> Refused:
    """The error for a client that is not who it claims, or has no rights at all."""
    return Refused("permission", reason, {UNAUTHENTICATED: True})


def groups_of(sock: socket.socket, caller: Caller) -> tuple[int, ...] | None:
    try:
        data = sock.getsockopt(socket.SOL_SOCKET, SO_PEERGROUPS, OPTION_BYTES_MAX)
    except OSError:
        return None
    return (caller.gid, *array.array("I", data))
