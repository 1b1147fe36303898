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
from muster.agents.pool.held_blobs import HeldBlobs
from muster_protocol.agents.batches import Chunk, ChunkResult, Returned, refs_of

_FRAMES: Final = msgspec.msgpack.Decoder(Returned | dict[str, object] | float | str)


class Runner:
    """Starts its process for the first chunk, and again after it has died."""

    def __init__(
        self, nursery: trio.Nursery, directory: Path, environ: dict[str, str], blobs: HeldBlobs
    ) -> None:
        self._held = blobs
        self._nursery = nursery
        self._directory = directory
        self._environ = environ
        self._running: tuple[trio.Process, trio.SocketStream] | None = None

    async def run(self, chunk: Chunk, job: str) -> ChunkResult:
        """Run a chunk. A cancellation kills the process. Errors: OSError if none can start."""
        if self._running is None or self._running[0].returncode is not None:
            self.close()
            self._running = await self._nursery.start(self._supervise)
        assert self._running is not None
        process, stream = self._running
        returned = list[Returned]()
        end = None
        try:
            with contextlib.suppress(trio.BrokenResourceError):  # it has died, as reported below
                await stream.send_all(child.framed(chunk))
                end = await self._receive(stream, returned, job)
        finally:
            if end is None:
                self.close()
        if isinstance(end, str):
            index, arguments = chunk.calls[len(returned)]
            inputs = refs_of(chunk.functions[index]) + refs_of(arguments)
            return ChunkResult(returned, lost=end, missing=[ref.id for ref in inputs])
        if end is not None:
            return ChunkResult(returned, end)
        code = await process.wait()
        how = f"signal {-code} ({signal.strsignal(-code)})" if code < 0 else f"exit code {code}"
        return ChunkResult(returned, crash=f"on {self._environ['MUSTER_NODE']} with {how}")

    async def finish(self) -> None:
        """Let an idle process export its last spans. `close` must follow."""
        if self._running is not None:
            _, stream = self._running
            with contextlib.suppress(trio.BrokenResourceError):
                await stream.send_eof()
                await stream.receive_some()  # if it has died, there is nothing to export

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

    async def _receive(
        self, stream: trio.SocketStream, returned: list[Returned], job: str
    ) -> float | str | None:
        """Add the ends of a chunk's calls. Returns its last frame; None if the process has died."""
        buffer = bytearray()
        start = child.LENGTH_BYTES
        async for data in stream:
            buffer += data
            while len(buffer) >= (end := start + int.from_bytes(buffer[:start])):
                frame = _FRAMES.decode(buffer[start:end])
                del buffer[:end]
                if isinstance(frame, float | str):
                    return frame
                if isinstance(frame, Returned):
                    returned.append(frame)
                    continue
                request = msgspec.convert(frame, child.BlobRequest)
                if request.ref is not None:
                    await self._held.keep(request.ref, job, is_input=request.is_input)
                target = self._held.blobs.target
                await stream.send_all(child.framed(target and (target.path, target.token)))
        return None
