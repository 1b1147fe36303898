"""The client's end of `muster exec` (`muster_protocol.worker.exec`).

All messages use one connection, which is never opened again: a retry could run the command twice.
A thread always reads it, also while the caller is blocked by the reader of its output.
"""

from __future__ import annotations

import contextlib
import itertools
import math
import queue
import threading
import time
from collections.abc import Callable
from typing import Final

from muster.client import calls
from muster.client._threads import start_thread
from muster.client.blocking_base import _Connection, _DeadlinePassed
from muster.client.errors import Unknown, error_of
from muster.client.target import Target
from muster_protocol.control.connection import Code, End, Failure, Item, to_bytes
from muster_protocol.control.exec import ExecItem, ExecParams, ExecSendParams
from muster_protocol.errors import MusterError
from muster_protocol.worker import exec as e

STREAM_ID: Final = 1

HINT: Final = "the command may have done a part of its work, and its output is incomplete"


class ExecSession:
    """One command. Threads may share it."""

    def __init__(self, target: Target, params: ExecParams, *, timeout_s: float) -> None:
        """Start the command. Errors: those of any request."""
        request = calls.build_request("exec.start", params, request_id=STREAM_ID)
        self._numbers = itertools.count()
        self._sending = threading.Lock()
        self._credit = threading.Semaphore(e.WINDOW)
        self._inbox = queue.SimpleQueue[e.Data | e.Ended | Exception]()
        try:
            self._connection = _Connection(target, "muster", time.monotonic() + timeout_s)
        except _DeadlinePassed:
            raise calls.no_answer(timeout_s) from None
        with contextlib.ExitStack() as on_error:
            on_error.callback(self.close)
            self._connection.send(to_bytes(request), math.inf)
            self.first = self._next_item(timeout_s)
            on_error.pop_all()
        self.start_thread(self._receive)

    def close(self) -> None:
        """Close the connection, which kills the command if it still runs."""
        self._connection.close()

    def start_thread(self, work: Callable[[], None]) -> None:
        """Run `work` in the background. `wait` raises its error."""

        def run() -> None:
            try:
                work()
            except (MusterError, OSError) as error:
                self._inbox.put(error)

        start_thread(run)

    def send(self, message: e.ToCommand) -> bool:
        """Input waits while the window is full. False if the connection has ended, which `wait`
        reports."""
        if isinstance(message, e.Data):
            self._credit.acquire()
        with self._sending:
            number = next(self._numbers)
            params = ExecSendParams(session=self.first.session, number=number, message=message)
            request = calls.build_request("exec.send", params, request_id=STREAM_ID + 1 + number)
            return self._connection.send(to_bytes(request), math.inf)

    def wait(self, write: Callable[[e.Data], None]) -> e.Ended:
        """Pass all output to `write`. Errors: MusterError, OSError."""
        written = 0
        while isinstance(message := self._inbox.get(), e.Data):
            write(message)
            written += 1
            if written % e.CHUNKS_PER_ACK == 0:
                self.send(e.Ack(e.CHUNKS_PER_ACK))
        if isinstance(message, Exception):
            raise message
        return message

    def _receive(self) -> None:
        while not isinstance(message := self._next_item(e.SILENCE_TIMEOUT_S).message, e.Ended):
            if isinstance(message, e.Data):
                self._inbox.put(message)
            elif isinstance(message, e.Ack) and message.chunks:
                self._credit.release(message.chunks)
        self._inbox.put(message)

    def _next_item(self, timeout_s: float) -> ExecItem:
        deadline = time.monotonic() + timeout_s
        reason = "the connection to the daemon was lost before the command's end"
        try:
            while not isinstance(reply := self._connection.receive(deadline), End):
                if isinstance(reply, Item):
                    item: ExecItem = calls.typed(reply.value, ExecItem)
                    return item
                if isinstance(reply, Failure):
                    # If input has come too late, the stream says how the command has ended.
                    is_late = reply.id > STREAM_ID and reply.code is Code.NOT_FOUND
                    if not is_late:
                        raise error_of(reply)
        except calls.Lost:
            raise Unknown(reason, HINT) from None
        except _DeadlinePassed:
            reason = f"the command's host has been silent for {timeout_s:g} s"
        raise Unknown(reason, HINT)
