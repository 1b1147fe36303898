"""Remembers what Podman has said about its images, until one of them changes.

Each host checks each container's image every 10 s, and each question takes 50 to 200 ms of CPU
time. Podman replaces the index of its images whenever it adds, tags or removes one. So the answers
hold as long as that file is the same. Without such a file, nothing is remembered.
"""

from __future__ import annotations

import math
import os
from collections.abc import Awaitable, Callable
from typing import Final

import trio

from muster.base.world import Clock

AGE_S_MAX: Final = 60.0
"""The index shows neither that Podman has begun to fail, nor a change in an additional store."""

INDEX: Final = "index={{.Store.GraphRoot}}/{{.Store.GraphDriverName}}-images/images.json"
"""A template for `podman info`."""

_Stamp = tuple[int, int, int]


class ImageCache:
    """Only answers with the exit code 0 are remembered."""

    def __init__(self, ask: Callable[..., Awaitable[tuple[int, str]]], clock: Clock) -> None:
        """`ask` runs a command of Podman."""
        self._ask = ask
        self._clock = clock
        self._index = ""
        self._is_needed = trio.Event()
        self._stamp: _Stamp | None = None
        self._expires_at = -math.inf
        self._answers: dict[tuple[str, ...], str] = {}
        """None of their commands has begun before the index had `_stamp`."""

    async def find_index(self) -> None:
        """Run this in the background, because it may take a second."""
        await self._is_needed.wait()
        while (found := await self._ask("info", "--format", INDEX))[0]:
            await self._clock.sleep(AGE_S_MAX)  # the checks report a Podman that fails
        lines = (each for each in found[1].split("\n") if each.startswith("index="))
        self._index = next(lines, "").removeprefix("index=")

    async def ask(self, *argv: str) -> tuple[int, str]:
        """The exit code and the output of a command that only reads images."""
        stamp = await self._read_stamp()
        if stamp is None or stamp != self._stamp or self._clock.now() >= self._expires_at:
            self._stamp, self._answers = stamp, {}
            self._expires_at = self._clock.now() + AGE_S_MAX
        answers = self._answers
        if argv in answers:
            return 0, answers[argv]
        code, output = await self._ask(*argv)
        if not code:
            answers[argv] = output
            self._is_needed.set()
        return code, output

    async def _read_stamp(self) -> _Stamp | None:
        if not self._index:
            return None
        try:
            status = await trio.to_thread.run_sync(os.stat, self._index, abandon_on_cancel=True)
        except OSError:  # Podman is asked instead, and reports a disk that fails
            return None
        return status.st_ino, status.st_mtime_ns, status.st_size
