"""A connection to a remote daemon, up to its hello."""

from __future__ import annotations

import socket
from typing import Final, Protocol

from muster.client import calls
from muster.client._forks import not_inherited
from muster.client._remote.addresses import CONNECT_TIMEOUT_S
from muster.client.errors import Incompatible
from muster_protocol.control.bases import NoParams
from muster_protocol.control.connection import ClientSession, FromServer, Reply, to_bytes

NO_QUORUM: Final = ("NOT QUORATE", "FOUNDING")
"""The verdicts of `status` for a host that cannot serve requests."""


class Transport(Protocol):
    """The way to one host: `Ssh` or `Tls`."""

    def connect(self) -> socket.socket:
        """A new connection. Errors: OSError."""

    def close(self, sock: socket.socket) -> str:
        """Close a connection. Returns the reason for its end, if there is a known one."""


class _NotADaemon(OSError):
    """Something else has answered, such as a login script."""


class Link:
    """A blocking connection. `greeting` is the daemon's hello, or its refusal."""

    def __init__(self, transport: Transport, hello: bytes) -> None:
        """Errors: OSError, with a reason for the user."""
        self._transport = transport
        self._session = ClientSession()
        self.socket = not_inherited(transport.connect())
        self.socket.settimeout(CONNECT_TIMEOUT_S)
        try:
            self.greeting = self._exchange(hello)
        except _NotADaemon:
            self.close()  # the transport works, so it has only warnings to report
            raise
        except OSError as error:
            raise OSError(self.close() or error.strerror or str(error)) from None

    def has_quorum(self) -> bool:
        """Ask the daemon. An election does not count, since it is the same on all hosts. Errors:
        OSError."""
        reply = self._exchange(to_bytes(calls.build_request("status", NoParams())))
        if not isinstance(reply, Reply):
            return False
        return reply.result["verdict"] not in NO_QUORUM or reply.result["standing"] == "electing"

    def close(self) -> str:
        return self._transport.close(self.socket)

    def _exchange(self, request: bytes) -> FromServer:
        self.socket.sendall(request)
        while data := self.socket.recv(calls.RECEIVE_BYTES):
            try:
                if messages := calls.messages(self._session, data):
                    return messages[0]
            except Incompatible:
                raise _NotADaemon(f"this is not the answer of a daemon: {data[:40]!r}") from None
        raise OSError("it closed the connection: its daemon is down, or has too many clients")
