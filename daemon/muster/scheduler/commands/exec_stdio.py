"""Connects the standard streams and the terminal of `muster exec` with its command."""

from __future__ import annotations

import contextlib
import errno
import os
import select
import termios
import time
import tty
from collections.abc import Iterator
from functools import partial
from typing import TYPE_CHECKING, Final

from muster_protocol.worker import exec as e

if TYPE_CHECKING:
    from muster.client._exec import ExecSession

STDIN, STDOUT, STDERR = STREAMS = (0, 1, 2)

TERMINAL_POLL_INTERVAL_S: Final = 0.2


def attach(session: ExecSession, terminal: e.Resize | None, *, has_input: bool) -> e.Ended:
    """Carry the streams until the command has ended. Errors: MusterError, OSError."""
    with contextlib.ExitStack() as modes:
        if not has_input:
            session.send(e.Data(b""))
        else:
            if terminal is not None and os.isatty(STDIN):
                modes.enter_context(_raw_mode())
            session.start_thread(partial(_send_input, session))
        if terminal is not None:
            session.start_thread(partial(_send_sizes, session, terminal))
        session.start_thread(partial(_send_heartbeats, session))
        return session.wait(_write)


@contextlib.contextmanager
def _raw_mode() -> Iterator[None]:
    """Each key goes to the command's terminal, also Ctrl-C."""
    modes = termios.tcgetattr(STDIN)
    try:
        tty.setraw(STDIN, termios.TCSADRAIN)
        yield
    finally:
        with contextlib.suppress(termios.error):  # the terminal has hung up
            termios.tcsetattr(STDIN, termios.TCSADRAIN, modes)


def window_size() -> e.Resize:
    """The size of the terminal, or the usual one if there is none."""
    for stream in filter(os.isatty, STREAMS):
        columns, rows = os.get_terminal_size(stream)
        return e.Resize(rows, columns)
    return e.Resize(24, 80)


def _send_sizes(session: ExecSession, size: e.Resize) -> None:
    while session.send(size):
        while window_size() == size:
            time.sleep(TERMINAL_POLL_INTERVAL_S)
        size = window_size()


def _send_heartbeats(session: ExecSession) -> None:
    while session.send(e.Ack()):
        time.sleep(e.HEARTBEAT_INTERVAL_S)


def _send_input(session: ExecSession) -> None:
    while data := _read():
        if not session.send(e.Data(data)):
            return
    session.send(e.Data(b""))


def _read() -> bytes:
    while True:
        try:
            return os.read(STDIN, e.CHUNK_BYTES)
        except BlockingIOError:
            select.select([STDIN], [], [])
        except OSError as error:
            if error.errno == errno.EBADF:  # nohup opens it for writing only
                return b""
            if error.errno != errno.EIO or not os.isatty(STDIN):
                raise
            time.sleep(TERMINAL_POLL_INTERVAL_S)  # this is a background job of the shell


def _write(chunk: e.Data) -> None:
    stream = STDERR if chunk.is_stderr else STDOUT
    left = memoryview(chunk.data)
    while left:
        try:
            left = left[os.write(stream, left) :]
        except BlockingIOError:
            select.select([], [stream], [])
