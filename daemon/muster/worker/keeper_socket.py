"""Carries the worker's heartbeats to the keepers, and their replies back, without the daemon."""

from __future__ import annotations

import contextlib
import socket
from collections.abc import Callable, Iterable
from typing import Final

import trio

from muster.base.datagrams import RECEIVE_BYTES_MAX, bound_socket
from muster.base.logs import Logger
from muster_protocol.base.wire.keepers import KeeperSettings, LeaseAck, LeaseBeat, signed, verified
from muster_protocol.errors import RemoteError
from muster_protocol.programs.exchange import LeaseAcks
from muster_protocol.types import Address

PACKETS_MAX: Final = 64
"""So many packets are read in one turn of the loop, so that a flood cannot block it."""


class KeeperSocket:
    """One UDP socket on the daemon's address. No packet is parsed unless it is authentic."""

    def __init__(self, deliver: Callable[[LeaseAcks], object], logger: Logger) -> None:
        self._deliver = deliver
        self._logger = logger
        self._keys: tuple[bytes, ...] = ()
        self._host = ""
        self._socket: socket.socket | None = None
        self._opened = trio.Event()

    def configure(self, settings: KeeperSettings) -> None:
        """Take the daemon's settings. It repeats them, so a failed bind is retried."""
        self._keys = settings.keys
        if settings.bind.host == self._host:
            return
        try:
            opened = bound_socket(Address(settings.bind.host, 0))
        except OSError as error:
            self._logger.warning("keepers.no-socket", why=str(error))
            return
        opened.setblocking(False)
        self._close()
        self._socket = opened
        self._host = settings.bind.host
        self._opened.set()

    def send(self, beats: Iterable[tuple[Address, LeaseBeat]]) -> None:
        if self._socket is not None:
            for to, beat in beats:
                with contextlib.suppress(OSError):  # like a lost packet: its keeper becomes silent
                    self._socket.sendto(signed(beat, self._keys), (to.host, to.port))

    async def run(self) -> None:
        """Deliver the keepers' replies, until cancelled."""
        await self._opened.wait()
        try:
            while self._socket is not None:
                with contextlib.suppress(trio.ClosedResourceError):  # there is a newer socket
                    await trio.lowlevel.wait_readable(self._socket)
                if acks := self._received(self._socket):
                    self._deliver(LeaseAcks(acks))
        finally:
            self._close()

    def _received(self, udp: socket.socket) -> tuple[LeaseAck, ...]:
        acks = []
        for _ in range(PACKETS_MAX):
            try:
                message = verified(udp.recv(RECEIVE_BYTES_MAX), self._keys)
            except OSError:
                break  # no packet is left
            except RemoteError:
                continue  # anybody can send to this port
            if isinstance(message, LeaseAck):
                acks.append(message)
        return tuple(acks)

    def _close(self) -> None:
        if self._socket is not None:
            trio.lowlevel.notify_closing(self._socket)
            self._socket.close()
            self._socket = None
