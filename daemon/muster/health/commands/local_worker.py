"""Asks this host's worker what still runs, when its daemon does not answer."""

from __future__ import annotations

import contextlib
import os
import socket
from collections.abc import Mapping
from pathlib import Path
from typing import Final

from muster.base.config import paths
from muster.base.config.load import ConfigHost, load_config
from muster_protocol.base.wire.framing import FrameDecoder, encode, frame
from muster_protocol.errors import ConfigError, RemoteError
from muster_protocol.limits import FRAME_BYTES_MAX
from muster_protocol.units import short_duration
from muster_protocol.worker.messages import WORKER_STATUS, WorkerHello, WorkerStatus

TIMEOUT_S: Final = 2.0
"""A worker answers from memory, and the command has already waited for the daemon."""


def still_running(control_socket: str, environ: Mapping[str, str]) -> str:
    """A sentence about the programs of this daemon's worker; "" if none is known to run."""
    status = _ask(_worker_socket(control_socket, environ))
    if status is None or not status.programs:
        return ""
    text = f"this host's programs still run: {', '.join(status.programs)}. "
    if status.stop_in_s is not None:
        return f"{text}Without musterd, their lease ends in {short_duration(status.stop_in_s)}"
    return f"{text}Without musterd, none is restarted here, and a leader may move them away"


def _worker_socket(control_socket: str, environ: Mapping[str, str]) -> str:
    # Invalid settings may be the very reason why the daemon is down.
    with contextlib.suppress(ConfigError):
        config = load_config(host=ConfigHost(environ, os.geteuid(), os.uname().nodename)).config
        if config.control.socket == control_socket:
            return config.worker.socket
    if control_socket == paths.SYSTEM_SOCKET:
        return paths.SYSTEM_WORKER_SOCKET
    return str(Path(control_socket).parent / "worker.sock")


def _ask(path: str) -> WorkerStatus | None:
    """None if there is no worker, if this user may not ask it, or if it is an older release."""
    decoder = FrameDecoder(bytes_max=FRAME_BYTES_MAX)
    with contextlib.suppress(OSError, RemoteError), socket.socket(socket.AF_UNIX) as worker:
        worker.settimeout(TIMEOUT_S)
        worker.connect(path)
        worker.sendall(frame(encode(WorkerHello("status")), bytes_max=FRAME_BYTES_MAX))
        while data := worker.recv(FRAME_BYTES_MAX):
            decoder.receive(data)
            if (payload := decoder.next_frame()) is not None:
                return WORKER_STATUS.decode(payload)
    return None
