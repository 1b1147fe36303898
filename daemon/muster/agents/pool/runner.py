"""The parent's end of a process that runs functions (`child`).

The process runs below a subreaper. So whatever its calls have started ends with it, also a command
that has its own session or has lost its parent.
"""

from __future__ import annotations

import contextlib
import functools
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
from muster.base.subreaper_start import become_subreaper, under_subreaper
from muster.base.world import Clock
from muster_protocol.agents.batches import CALLER_VARIABLE, Chunk, ChunkResult, Returned, refs_of

KILL_TIMEOUT_S: Final = 5.0
"""Killed processes end at once, unless they belong to root or wait for a dead disk."""

_FRAMES: Final = msgspec.msgpack.Decoder(Returned | dict[str, object] | float | str)


class _Child:
    """One process, with all that its calls have started."""

    def __init__(self, stream: trio.SocketStream) -> None:
        self.stream = stream
        self.alive = trio.CancelScope()
        """Cancelling this kills all of them. It is also cancelled once the process has died."""
        self.has_ended = trio.Event()
        self.code = -int(signal.SIGKILL)


class Runner:
    """Starts its process for the first chunk, and again after it has died."""

    def __init__(
        self,
        nursery: trio.Nursery,
        clock: Clock,
        directory: Path,
        environ: dict[str, str],
        blobs: HeldBlobs,
    ) -> None:
        self._held = blobs
        self._nursery = nursery
        self._clock = clock
        self._directory = directory
        self._environ = environ
        self._child: _Child | None = None
        self.caller = _new_caller()
        """Names the present or the next process in the jobs that its calls submit."""

    async def run(self, chunk: Chunk, job: str) -> ChunkResult:
        """Run a chunk. A cancellation kills the process. Errors: OSError if none can start."""
        if self._child is not None and self._child.alive.cancel_called:
            await self._kill()
        if self._child is None:
            self._child = await self._nursery.start(self._supervise)
        running = self._child
        assert running is not None
        returned = list[Returned]()
        end = None
        try:
            with contextlib.suppress(trio.BrokenResourceError):  # it has died, as reported below
                await running.stream.send_all(child.framed(chunk))
                end = await self._receive(running.stream, returned, job)
        finally:
            if end is None:
                await self.close()
        if isinstance(end, str):
            index, arguments = chunk.calls[len(returned)]
            inputs = refs_of(chunk.functions[index]) + refs_of(arguments)
            return ChunkResult(returned, lost=end, missing=[ref.id for ref in inputs])
        if end is not None:
            return ChunkResult(returned, end)
        code = running.code
        how = f"signal {-code} ({signal.strsignal(-code)})" if code < 0 else f"exit code {code}"
        return ChunkResult(returned, crash=f"on {self._environ['MUSTER_NODE']} with {how}")

    async def finish(self) -> None:
        """Let an idle process export its last spans. `close` must follow."""
        if self._child is not None:
            with contextlib.suppress(trio.BrokenResourceError):
                await self._child.stream.send_eof()
                await self._child.stream.receive_some()  # if it has died, it exports nothing

    async def retire(self) -> None:
        """Let an idle process exit as a script does, which waits for its open futures. After
        them, it has `child.EXIT_TIMEOUT_S`."""
        await self.finish()
        if self._child is not None:
            await self._child.has_ended.wait()

    async def close(self) -> None:
        """Kill the process, and wait until all that it has started has ended."""
        await self._kill()
        self.caller = _new_caller()

    async def _kill(self) -> None:
        if self._child is not None:
            self._child.alive.cancel()
            with trio.CancelScope(shield=True):
                await self._child.has_ended.wait()
            self._child.stream.socket.close()
            self._child = None

    async def _supervise(self, task_status: trio.TaskStatus[_Child]) -> None:
        ours, theirs = socket.socketpair()
        running = _Child(trio.SocketStream(trio.socket.from_stdlib_socket(ours)))
        reading, writing = os.pipe()
        with contextlib.closing(trio.lowlevel.FdStream(reading)) as report:
            with theirs, os.fdopen(writing, "wb"):
                subreaper = await self._start(theirs.fileno(), writing)
            try:
                task_status.started(running)
                with running.alive:
                    running.code = int(await report.receive_some() or running.code)
            finally:
                running.alive.cancel()
                subreaper.send_signal(signal.SIGUSR1)
                with trio.CancelScope(shield=True), self._clock.move_on_after(KILL_TIMEOUT_S):
                    await subreaper.wait()
                subreaper.kill()  # it would keep the socket open
                running.has_ended.set()

    async def _start(self, connection: int, report: int) -> trio.Process:
        command = [sys.executable, "-P", "-m", "muster.agents.pool", str(connection)]
        return await trio.lowlevel.open_process(
            under_subreaper(command, report=report, lock=report),
            stdin=subprocess.DEVNULL,
            cwd=self._directory,
            env={**self._environ, CALLER_VARIABLE: self.caller},
            pass_fds=[connection, report],
            process_group=0,
            preexec_fn=functools.partial(become_subreaper, os.getpid()),
        )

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


def _new_caller() -> str:
    return os.urandom(8).hex()
