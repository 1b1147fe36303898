"""The program `muster-keeper`: one UDP socket in front of `muster_protocol.programs.keeper`.

It has to work when everything else has failed. So it reads no settings, waits for no write, and has
no event loop. The daemon leaves its identity, port and keys in a file, which lies in memory under
systemd. If that file is missing or damaged later, the keeper goes on with what it has.
"""

from __future__ import annotations

import argparse
import contextlib
import encodings.idna  # noqa: F401 (an upgrade may replace the files before a socket loads it)
import os
import signal
import socket
import sys
import time
from collections.abc import Sequence
from typing import Final, NoReturn

from muster.base.config import paths
from muster.base.datagrams import receive_request, send_reply, serving_socket
from muster.base.linux import exit_without_linux
from muster.keeper.stamps import StampFile
from muster.version import __version__
from muster_protocol.base.wire.keepers import (
    KEEPER_SETTINGS,
    KeeperSettings,
    LeaseAck,
    signed,
    verified,
)
from muster_protocol.errors import RemoteError
from muster_protocol.programs.keeper import Keeper

RELOAD_INTERVAL_S: Final = 2.0
START_POLL_INTERVAL_S: Final = 0.25
"""How often the keeper reads its file while it serves, and before that."""


def main(argv: Sequence[str] | None = None) -> int:
    """Serve until a signal comes. There is nothing to save."""
    exit_without_linux("muster-keeper")
    arguments = argument_parser().parse_args(argv)
    for number in (signal.SIGTERM, signal.SIGINT):
        signal.signal(number, lambda *_: sys.exit(0))
    control_socket = arguments.socket or paths.daemon_socket(os.environ, uid=os.geteuid())
    stamps = StampFile(arguments.stamp, _log) if arguments.stamp else None
    _Server(paths.keeper_file({}, control_socket), stamps).run()


def argument_parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(
        prog="muster-keeper",
        description="Grants the leases under which programs run, also while musterd does not work.",
    )
    parser.add_argument(
        "--socket", metavar="PATH", help="musterd's control socket, beside which it leaves the keys"
    )
    parser.add_argument(
        "--stamp",
        metavar="FILE",
        help="write the time to this file, so that a power cut does not count against --max-loss",
    )
    parser.add_argument("--version", action="version", version=f"muster-keeper {__version__}")
    return parser


class _Server:
    def __init__(self, path: str, stamps: StampFile | None) -> None:
        self._path = path
        self._stamps = stamps
        self._serving: tuple[KeeperSettings, Keeper, socket.socket] | None = None
        self._logged = ""

    def run(self) -> NoReturn:
        while True:
            try:
                self._reload()
            except FileNotFoundError:
                self._log(f"waits for musterd to write {self._path}")
            except (OSError, RemoteError) as error:
                self._log(f"cannot use {self._path}: {error}")
            if self._serving is None:
                time.sleep(START_POLL_INTERVAL_S)
            else:
                self._answer(*self._serving, until=time.monotonic() + RELOAD_INTERVAL_S)

    def _reload(self) -> None:
        """Errors: OSError, RemoteError."""
        with open(self._path, "rb", buffering=0) as file:  # noqa: PTH123 (pathlib takes 1 MB)
            new = KEEPER_SETTINGS.decode(file.read())
        old, keeper, udp = self._serving or (None, None, None)
        if old is not None and udp is not None and old.bind != new.bind:
            udp.close()
            self._serving = keeper = udp = None
        if udp is None:
            try:
                udp = serving_socket(new.bind)
            except OSError as error:
                self._log(f"cannot bind UDP {new.bind}: {error.strerror}; see node.keeper_port")
                return
            udp.settimeout(RELOAD_INTERVAL_S)
        # Its start counts only from here: until the bind, another keeper may have had the port.
        if keeper is None or (keeper.node, keeper.cluster) != (new.node, new.cluster):
            stamp = self._stamps.read() if self._stamps else 0.0
            now = time.monotonic()
            keeper = Keeper(new.node, new.cluster, fresh_token=_token, now=now, stamp=stamp)
        self._serving = new, keeper, udp
        self._log(f"serves cluster {new.cluster[:8]} on UDP {new.bind}")

    def _log(self, text: str) -> None:
        """Only changes are logged, because a write to a stalled journal would block."""
        if text != self._logged:
            self._logged = text
            _log(text)

    def _answer(
        self, settings: KeeperSettings, keeper: Keeper, udp: socket.socket, *, until: float
    ) -> None:
        while time.monotonic() < until:
            try:
                request = receive_request(udp)
                reply = keeper.answer(verified(request.packet, settings.keys), now=time.monotonic())
                if self._stamps and isinstance(reply, LeaseAck) and reply.is_noted:
                    self._stamps.granted()
                if reply is not None:
                    send_reply(udp, request, signed(reply, settings.keys))
            except (OSError, RemoteError):
                continue  # nothing came, the packet was not authentic, or the reply is lost


def _log(text: str) -> None:
    with contextlib.suppress(OSError):  # a full disk must not end the keeper
        os.write(sys.stderr.fileno(), os.fsencode(f"muster-keeper: {text}\n"))


def _token() -> int:
    return int.from_bytes(os.urandom(7))
