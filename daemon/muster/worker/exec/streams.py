"""Carries the standard streams of one command (`muster_protocol.worker.exec`)."""

from __future__ import annotations

import contextlib
import os
import termios
import tty
from typing import Final

import trio
from trio.lowlevel import FdStream

from muster.base.world import Clock
from muster.runtime.lines import Frames
from muster_protocol.base.wire.framing import encode
from muster_protocol.errors import RemoteError
from muster_protocol.worker import exec as e

END_OF_INPUT: Final = b"\x04\x04"
"""Ctrl-D, for a terminal. The first one may only end an unfinished line."""


class Streams:
    """Three pipes or a pseudo-terminal, and the connection to the client."""

    def __init__(self, frames: Frames, clock: Clock) -> None:
        self._frames = frames
        self._clock = clock
        self._credit = trio.Semaphore(e.WINDOW)
        self._add_input, self._input = trio.open_memory_channel[bytes](e.WINDOW)
        self._ours: list[FdStream] = []
        self._has_terminal = False
        self.theirs: list[int] = []
        """The command's input, output and errors."""

    def open(self, terminal: e.Resize | None, *, is_nested: bool) -> None:
        """`is_nested`: the command passes all keys on to a terminal of its own, so this one must
        not interpret those that come early. Errors: OSError."""
        if terminal is None:
            for is_input in (True, False, False):
                reading, writing = os.pipe()
                self._ours.append(FdStream(writing if is_input else reading))
                self.theirs.append(reading if is_input else writing)
            return
        master, slave = os.openpty()
        self._has_terminal = True
        self.theirs = [slave] * 3
        self._ours = [FdStream(master)] * 2
        self._resize(terminal)
        if is_nested:
            tty.setcbreak(slave)

    def close_theirs(self) -> None:
        """The command has its own descriptors now. The output ends when it closes these."""
        for descriptor in dict.fromkeys(self.theirs):
            os.close(descriptor)
        self.theirs = []

    def close(self) -> None:
        """Call this only when the command is dead, or it would take a cut for its input's end."""
        self.close_theirs()
        for stream in self._ours:
            stream.close()

    async def send(self, message: e.FromCommand) -> None:
        """Errors: trio.BrokenResourceError."""
        await self._frames.send(encode(message))

    async def send_heartbeats(self) -> None:
        while True:
            await self._clock.sleep(e.HEARTBEAT_INTERVAL_S)
            await self.send(e.Ack())

    async def receive(self) -> None:
        """Take the client's messages until it is gone. Errors: RemoteError."""
        while True:
            payload = None
            with self._clock.move_on_after(e.SILENCE_TIMEOUT_S):
                payload = await self._frames.receive()
            if payload is None:
                return
            message = e.TO_COMMAND.decode(payload)
            if isinstance(message, e.Resize):
                self._resize(message)
            elif isinstance(message, e.Ack):
                for _ in range(message.chunks):
                    self._credit.release()
            else:
                try:
                    self._add_input.send_nowait(message.data)
                except trio.WouldBlock:
                    raise RemoteError("protocol", "more input than the window allows") from None

    def _resize(self, size: e.Resize) -> None:
        if self._has_terminal:
            with contextlib.suppress(termios.error):  # the command has hung its terminal up
                termios.tcsetwinsize(self._ours[0].fileno(), (size.rows, size.columns))

    async def copy_input(self) -> None:
        """Write the input, until it ends or the command closes it."""
        stdin = self._ours[0]
        written = 0
        with contextlib.suppress(trio.BrokenResourceError):
            while data := await self._input.receive():
                await stdin.send_all(data)
                written += 1
                if written % e.CHUNKS_PER_ACK == 0:
                    await self.send(e.Ack(e.CHUNKS_PER_ACK))
            if self._has_terminal:
                await stdin.send_all(END_OF_INPUT)
            else:
                stdin.close()

    def copy_output(self, nursery: trio.Nursery) -> None:
        """Start the tasks that send the output and the errors to their ends."""
        for stream, is_stderr in zip(self._ours[1:], (False, True), strict=False):
            nursery.start_soon(self._copy, stream, is_stderr)

    async def _copy(self, stream: FdStream, is_stderr: bool) -> None:
        # A terminal ends with EIO. `receive` notices a broken connection.
        with contextlib.suppress(trio.BrokenResourceError):
            while data := await stream.receive_some(e.CHUNK_BYTES):
                await self._credit.acquire()
                await self.send(e.Data(data, is_stderr))
