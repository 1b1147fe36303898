"""The child processes of the ingress, and its log."""

from __future__ import annotations

import os
import subprocess
import sys
from collections.abc import AsyncIterator, Awaitable, Callable
from pathlib import Path
from typing import Any, Final

import msgspec
import trio

from muster.base.world import Clock
from muster.ingress import caddy
from muster_protocol.errors import LocalError

START_POLL_INTERVAL_S: Final = 0.02
END_DELAY_S: Final = 0.25
"""After a child has ended, its last lines or our own SIGTERM may still be on their way."""


class ProxyEnded(LocalError):
    """Caddy or HAProxy has ended by itself."""


class Children:
    """If a child ends without `stop`, the `nursery` gets `ProxyEnded`."""

    def __init__(self, nursery: trio.Nursery, clock: Clock) -> None:
        self.may_all_end = False
        self._nursery = nursery
        self._clock = clock
        self._stopped: list[trio.Process] = []

    async def start(self, *argv: str, **options: Any) -> trio.Process:
        async def run(task_status: trio.TaskStatus[trio.Process]) -> None:
            ended = await trio.run_process(argv, check=False, task_status=task_status, **options)
            await self._clock.sleep(END_DELAY_S)
            if process in self._stopped:
                self._stopped.remove(process)
            elif not self.may_all_end:
                raise ProxyEnded(f"{argv[0]} has ended with exit code {ended.returncode}")

        process: trio.Process = await self._nursery.start(run)
        return process

    async def stop(self, process: trio.Process) -> None:
        self._stopped.append(process)
        process.terminate()
        await process.wait()

    async def start_caddy(
        self, config: caddy.Json, read_line: Callable[[bytes], object] = lambda _line: None
    ) -> trio.Process:
        """`read_line` gets its log, which is also copied to ours."""

        async def copy_log(stream: trio.abc.ReceiveStream) -> None:
            async for lines in lines_of(stream):
                await trio.to_thread.run_sync(_write, b"".join(each + b"\n" for each in lines))
                for line in lines:
                    read_line(line)

        await trio.Path("caddy.json").write_bytes(msgspec.json.encode(config))
        homes = dict.fromkeys(("HOME", "XDG_CONFIG_HOME", "XDG_DATA_HOME"), str(Path.cwd()))
        environment = {**caddy.ENVIRONMENT, **os.environ, **homes}
        argv = "caddy", "run", "--config", "caddy.json"
        process = await self.start(*argv, env=environment, stderr=subprocess.PIPE)
        assert process.stderr is not None
        self._nursery.start_soon(copy_log, process.stderr)
        return process

    async def until_listening(self, dial: Callable[[], Awaitable[trio.SocketStream]]) -> None:
        while True:
            try:
                async with await dial():
                    return
            except OSError:
                await self._clock.sleep(START_POLL_INTERVAL_S)


async def caddy_modules() -> list[str]:
    listed = await trio.run_process(["caddy", "list-modules"], capture_stdout=True, check=False)
    return listed.stdout.decode().split()


async def lines_of(stream: trio.abc.ReceiveStream) -> AsyncIterator[list[bytes]]:
    """The complete lines of each chunk."""
    rest = b""
    async for chunk in stream:
        *lines, rest = (rest + chunk).split(b"\n")
        yield lines


def _write(data: bytes) -> None:
    sys.stderr.buffer.write(data)
    sys.stderr.buffer.flush()


def note(text: str) -> None:
    _write(f"muster-ingress: {text}\n".encode())
