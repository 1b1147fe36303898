"""The blob server: the process that stores and moves the bytes of blobs, beside musterd.

It listens nowhere, and needs no secret. The daemon authenticates each client and each
peer, and hands their sockets over (`service`). The server ends when the daemon does.
"""

from __future__ import annotations

import contextlib
import os
import signal
import socket
import sys
import threading
from pathlib import Path
from typing import Final

from muster.blobs.durable.transfers import DurableTransfers
from muster.blobs.peers import REUSE_S, Peers, SealedChannel
from muster.blobs.session import Requests, Session
from muster.blobs.space import Space
from muster.blobs.transient import TransientBlobs
from muster.client._blob_channel import Channel
from muster_protocol.base.wire.framing import Decoder, encode
from muster_protocol.blobs import messages as m
from muster_protocol.errors import RemoteError

Order = m.ServeClient | m.ServePeer | m.ServeDaemon

_STARTS: Final[Decoder[m.Start]] = Decoder(m.Start)
_PACKETS: Final[Decoder[Order | m.Dialed]] = Decoder(Order | m.Dialed)


class Server:
    """Gives each connection a thread."""

    def __init__(self, daemon: socket.socket, start: m.Start) -> None:
        """Errors: OSError."""
        self._daemon = daemon
        self._host = start.name
        space = Space(Path(start.directory), start.name)
        space.directory.mkdir(mode=0o700, exist_ok=True)
        self._peers = Peers(lambda dial: daemon.send(encode(dial)))
        transient = TransientBlobs(start, space, self._peers)
        threading.Thread(target=transient.keep_flushing, daemon=True).start()
        durable = DurableTransfers(start, space, self._peers)
        self._of_clients: Requests = {**transient.of_clients, **durable.of_clients}
        self._of_peers: Requests = {**transient.of_peers, **durable.of_peers}
        self._of_daemon: Requests = durable.of_daemon

    def run(self) -> None:
        """Serve until the daemon closes its socket. Errors: ConnectionError."""
        while True:
            data, descriptors, _, _ = socket.recv_fds(self._daemon, m.PACKET_BYTES_MAX, 1)
            if not data:
                return
            sock = None
            try:
                sock = _socket_of(descriptors)
                self._take(_PACKETS.decode(data), sock)
            except (RemoteError, OSError, RuntimeError) as error:  # the last: no thread starts
                with contextlib.suppress(OSError):  # a full disk must not end the other transfers
                    sys.stderr.write(f"the blob server drops a connection: {error}\n")
                if sock is not None:
                    Channel(sock).close()

    def _take(self, packet: Order | m.Dialed, sock: socket.socket | None) -> None:
        if isinstance(packet, m.Dialed):
            self._peers.dialed(packet, sock)
        elif sock is None:
            raise OSError("too many open files")
        else:
            threading.Thread(target=self._serve, args=(packet, sock), daemon=True).start()

    def _serve(self, order: Order, sock: socket.socket) -> None:
        if isinstance(order, m.ServeClient):
            Session(Channel(sock), order.rights, order.who).serve(self._of_clients, self._host)
        elif isinstance(order, m.ServePeer):
            channel = SealedChannel(sock, order.key, has_dialed=False)
            Session(channel).serve(self._of_peers, self._host, lifetime_s=2 * REUSE_S)
        else:
            Session(Channel(sock)).serve(self._of_daemon, self._host)


def _socket_of(descriptors: list[int]) -> socket.socket | None:
    """Errors: OSError if the descriptor is no socket."""
    try:
        return socket.socket(fileno=descriptors[0]) if descriptors else None
    except OSError:
        os.close(descriptors[0])
        raise


def main() -> None:
    """The standard input is the socket to the daemon."""
    for number in (signal.SIGINT, signal.SIGHUP):  # a terminal means these for the daemon
        signal.signal(number, signal.SIG_IGN)
    daemon = socket.socket(fileno=sys.stdin.fileno())
    daemon.setblocking(True)
    with contextlib.suppress(ConnectionError):  # the daemon was killed
        start = _STARTS.decode(daemon.recv(m.PACKET_BYTES_MAX))
        try:
            server = Server(daemon, start)
        except OSError as error:
            daemon.send(encode(m.Failed("failed", str(error))))
        else:
            daemon.send(encode(m.Ready()))
            server.run()
    os._exit(0)  # at once: no thread may write on while the next server starts
