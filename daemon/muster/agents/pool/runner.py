"""The parent's end of a process that runs functions (`child`)."""

from __future__ import annotations

import contextlib
import os
import signal
import socket
import subprocess
import sys
from pathlib import Path
from typing import Final

import msgspec
import trio

from muster.agents.pool import child
from muster_protocol.agents.batches import Chunk, ChunkResult, Returned

_FRAMES: Final = msgspec.msgpack.Decoder(Returned | float)


class Runner:
    """Starts its process for the first chunk, and again after it has died."""

    def __init__(self, nursery: trio.Nursery, directory: Path, environ: dict[str, str]) -> None:
        self._nursery = nursery
        self._directory = directory
        self._environ = environ
        self._running: tuple[trio.Process, trio.SocketStream] | None = None

    async def run(self, chunk: Chunk) -> ChunkResult:
        """Run a chunk. A cancellation kills the process. Errors: OSError if none can start."""
        if self._running is None or self._running[0].returncode is not None:
            self.close()
            self._running = await self._nursery.start(self._supervise)
        assert self._running is not None
        process, stream = self._running
        returned = list[Returned]()
        seconds = None
        try:
            with contextlib.suppress(trio.BrokenResourceError):  # it has died, as reported below
                await stream.send_all(child.framed(chunk))
                seconds = await _receive(stream, returned)
        finally:
            if seconds is None:
                self.close()
        if seconds is not None:
            return ChunkResult(returned, seconds)
        code = await process.wait()
        how = f"signal {-code} ({signal.strsignal(-code)})" if code < 0 else f"exit code {code}"
        return ChunkResult(returned, crash=f"on {self._environ['MUSTER_NODE']} with {how}")

    def close(self) -> None:
        """Kill the process."""
        if self._running is not None:
            process, stream = self._running
            process.kill()
            stream.socket.close()
            self._running = None

    async def _supervise(
        self, task_status: trio.TaskStatus[tuple[trio.Process, trio.SocketStream]]
    ) -> None:
        ours, theirs = socket.socketpair()
        stream = trio.SocketStream(trio.socket.from_stdlib_socket(ours))
        with theirs:
            process = await trio.lowlevel.open_process(
                [sys.executable, "-P", "-m", "muster.agents.pool", str(theirs.fileno())],
                stdin=subprocess.DEVNULL,
                cwd=self._directory,
                env=self._environ,
                pass_fds=[theirs.fileno()],
                process_group=0,
            )
        try:
            task_status.started((process, stream))
            await process.wait()
        finally:
            with contextlib.suppress(ProcessLookupError):  # it has left no children
                os.killpg(process.pid, signal.SIGKILL)  # they would keep the socket open


async def _receive(stream: trio.SocketStream, returned: list[Returned]) -> float | None:
    """Add the ends of a chunk's calls. Returns its seconds; None if the process has died."""
    buffer = bytearray()
    start = child.LENGTH_BYTES
    async for data in stream:
        buffer += data
        while len(buffer) >= (end := start + int.from_bytes(buffer[:start])):
            frame = _FRAMES.decode(buffer[start:end])
            del buffer[:end]
            if isinstance(frame, float):
                return frame
            returned.append(frame)
    return None
