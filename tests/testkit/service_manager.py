"""systemd's end of sd_notify(3)."""

from __future__ import annotations

import socket
import time

from muster.node.commands.local_cluster import OutOfTime


class Manager:
    """A socket that receives a service's messages to its manager."""

    def __init__(self, address: str) -> None:
        """`address`: a path, or "@name" of an abstract socket."""
        self.address = address
        self._socket = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
        self._socket.bind("\0" + address[1:] if address.startswith("@") else address)
        self._socket.settimeout(30)

    def heard(self) -> dict[str, str]:
        """The next message."""
        lines = self._socket.recv(4096).decode().split("\n")
        return dict(line.split("=", 1) for line in lines)

    def until(self, name: str, within_s: float = 40.0) -> dict[str, str]:
        """The next message with that name in it. Errors: AssertionError."""
        deadline = time.monotonic() + within_s
        while time.monotonic() < deadline:
            self._socket.settimeout(max(0.01, deadline - time.monotonic()))
            try:
                message = self.heard()
            except TimeoutError:
                break
            if name in message:
                return message
        raise OutOfTime(f"no {name}= within {within_s} s")

    def is_silent(self, name: str, for_s: float) -> bool:
        """Whether no message with this name arrives for `for_s` seconds."""
        try:
            self.until(name, for_s)
        except OutOfTime:
            return True
        return False

    def forget(self) -> None:
        """Drop all messages that have arrived and were not read."""
        self._socket.setblocking(False)
        try:
            while True:
                self._socket.recv(4096)
        except BlockingIOError:
            self._socket.settimeout(30)

    def close(self) -> None:
        self._socket.close()
