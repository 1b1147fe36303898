"""The command of a database's entry, and what it needs of its host."""

from __future__ import annotations

import errno
import os
import shutil
import signal
import socket
import sys

from msgspec.structs import replace

from muster.entry_points import POSTGRES_ENTRY
from muster.worker.host.host_command import ProcessSpec
from muster.worker.host.ingress_command import UNUSED_ADDRESS, why_not_haproxy
from muster.worker.instances import CannotStart
from muster_protocol.programs.postgres.proxies import ENTRY_IP
from muster_protocol.types import Address


def listen(entry: Address) -> socket.socket:
    """The worker listens at once, so that a program that starts together with the entry only has to
    wait for it. Errors: CannotStart."""
    try:
        return socket.create_server(
            (entry.host, entry.port),
            backlog=socket.SOMAXCONN,
            reuse_port=entry.host != ENTRY_IP,  # these hosts share one machine
        )
    except OSError as error:
        raise CannotStart(f"it cannot listen on {entry}: {error.strerror}") from error


def proxy_command(command: ProcessSpec, listener: socket.socket) -> ProcessSpec:
    return replace(
        command,
        argv=(sys.executable, "-Im", POSTGRES_ENTRY, str(listener.fileno())),
        pass_fds=(listener.fileno(),),
        stop_signal=signal.SIGTERM,  # HAProxy would end its sessions at once
        is_watchdog=True,  # an orphan would keep the port
    )


def why_no_proxy(command: ProcessSpec, entry: Address, gate: str) -> str:
    """Why this host cannot run an entry; "" if it can. `gate`: an address on which the port has to
    be free, too; or "". Blocks."""
    path = f"{command.environment.get('PATH', os.defpath)}:/usr/sbin"
    missing = [] if shutil.which("haproxy", path=path) else ["haproxy"]
    if entry.host == ENTRY_IP:
        if os.geteuid():
            return f"its worker is not root, and cannot add the address {ENTRY_IP}"
        missing += [] if shutil.which("nft") or shutil.which("iptables") else ["nftables"]
    if missing:
        return f"it lacks packages: apt-get install {' '.join(missing)}"
    if any(_is_taken(each, entry.port) for each in (UNUSED_ADDRESS, gate) if each):
        return f"port {entry.port} is in use: name another --proxy-port"
    return why_not_haproxy(path, command.account)


def _is_taken(address: str, port: int) -> bool:
    with socket.socket(socket.AF_INET6 if ":" in address else socket.AF_INET) as trial:
        trial.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        try:
            trial.bind((address, port))
        except OSError as error:
            return error.errno == errno.EADDRINUSE
    return False
