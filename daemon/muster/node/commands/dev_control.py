"""How `muster dev kill`, `revive` and `stop` reach the `muster dev` that runs the cluster.

That process locks the cluster's directory, and listens on the socket `dev.sock` there. It is the
parent of all daemons and workers, so it signals only its own children, and a revived host ends with
the cluster. A connection carries one request and one reply, each a line of JSON.
"""

from __future__ import annotations

import contextlib
import fcntl
import os
import select
import socket
from collections.abc import Callable, Iterator
from typing import Final

import msgspec

from muster_protocol.errors import LocalError, MusterError, UsageError

NETWORK: Final = "127.0.0"
"""The first three parts of the nodes' addresses, unless `--network` names others."""

LINE_BYTES_MAX: Final = 65_536

REPLY_TIMEOUT_S: Final = 120.0
"""How long a verb waits. A request to a cluster that is starting waits for its first leader."""

REQUEST_TIMEOUT_S: Final = 2.0
"""How long a connection may take to send its request. The cluster is not watched meanwhile."""


class Request(msgspec.Struct, frozen=True):
    """A verb of `muster dev`, with the names of the hosts to which it applies."""

    verb: str
    hosts: tuple[str, ...] = ()


class Reply(msgspec.Struct, frozen=True):
    """`message`: what was done. `error`: why it was not; `is_usage` if the request was wrong."""

    message: str = ""
    error: str = ""
    is_usage: bool = False


def send(directory: str, request: Request, *, timeout_s: float) -> str:
    """Have the cluster in `directory` carry out a request. Returns what it did, as text.

    Errors: UsageError for an unknown host; LocalError if no cluster runs, or the request failed.
    """
    with _connect(directory) as connection:
        connection.settimeout(timeout_s)
        try:
            connection.sendall(msgspec.json.encode(request) + b"\n")
            line = _read_line(connection)
        except TimeoutError:
            raise LocalError(f"the cluster in {directory} did not answer in time") from None
        except ConnectionError:
            line = b""
    if not line:
        raise LocalError(f"the cluster in {directory} ended before it answered")
    reply = msgspec.json.decode(line, type=Reply)
    if reply.error:
        raise UsageError(reply.error) if reply.is_usage else LocalError(reply.error)
    return reply.message


def is_claimed(directory: str) -> bool:
    """Whether a `muster dev` has this directory."""
    try:
        with claim(directory) as is_ours:
            return not is_ours
    except FileNotFoundError:  # a temporary one goes with its cluster
        return False


def _socket_in(directory: str) -> str:
    from muster.base.dev_clusters import SOCKET_NAME

    return os.path.join(directory, SOCKET_NAME)


def _connect(directory: str) -> socket.socket:
    connection = socket.socket(socket.AF_UNIX)
    try:
        connection.connect(_socket_in(directory))
    except OSError as error:
        connection.close()
        if isinstance(error, FileNotFoundError | NotADirectoryError | ConnectionRefusedError):
            raise LocalError(f"no test cluster runs in {directory}") from None
        raise LocalError(f"{_socket_in(directory)}: {error.strerror or error}") from error
    return connection


def _read_line(connection: socket.socket) -> bytes:
    with connection.makefile("rb") as lines:
        return lines.readline(LINE_BYTES_MAX)


@contextlib.contextmanager
def claim(directory: str) -> Iterator[bool]:
    """Lock the directory for this process and its forks. Gives False if another one has it."""
    descriptor = os.open(directory, os.O_RDONLY | os.O_DIRECTORY)
    try:
        try:
            fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
            is_ours = True
        except BlockingIOError:
            is_ours = False
        yield is_ours
    finally:
        os.close(descriptor)


class Server:
    """Listens in a directory that this process has claimed, for this user alone."""

    def __init__(self, directory: str, handle: Callable[[Request], str]) -> None:
        self._path = _socket_in(directory)
        self._handle = handle
        with contextlib.suppress(FileNotFoundError):
            os.unlink(self._path)  # of a cluster that was killed
        self._listener = socket.socket(socket.AF_UNIX)
        try:
            self._listener.bind(self._path)
        except OSError as error:
            self._listener.close()
            raise LocalError(f"{self._path}: {error.strerror or error}") from error
        os.chmod(self._path, 0o600)
        self._file = os.stat(self._path)
        self._listener.listen()

    @property
    def is_reachable(self) -> bool:
        """False once the user has removed the directory, even if a new cluster runs there."""
        try:
            return os.path.samestat(os.stat(self._path), self._file)
        except (FileNotFoundError, NotADirectoryError):
            return False

    def serve_one(self, wait_s: float) -> None:
        """Answer the next request, if one comes within `wait_s`."""
        is_ready, _, _ = select.select([self._listener], [], [], wait_s)
        if not is_ready:
            return
        connection, _ = self._listener.accept()
        with connection:
            connection.settimeout(REQUEST_TIMEOUT_S)
            try:
                request = msgspec.json.decode(_read_line(connection), type=Request)
            except (OSError, msgspec.DecodeError):
                return  # the sender has gone, or is no `muster dev`
            try:
                reply = Reply(message=self._handle(request))
            except MusterError as error:
                reply = Reply(error=str(error), is_usage=isinstance(error, UsageError))
            with contextlib.suppress(OSError):  # the sender has stopped waiting
                connection.sendall(msgspec.json.encode(reply) + b"\n")

    def close(self) -> None:
        if self.is_reachable:
            os.unlink(self._path)
        self._listener.close()
