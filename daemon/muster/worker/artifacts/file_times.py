"""Gives the files of a blob new modification times when a program returns to them.

A browser that has seen the failed version of a website asks whether a page has changed since. With
the times from before that version, a web server would reply that it has not.
"""

from __future__ import annotations

import math
from collections.abc import Iterable

import trio

from muster.base.logs import Logger
from muster.base.world import Clock
from muster.worker.host.blob_files import BlobDirectory
from muster_protocol.programs.records import Task


class FileTimes:
    """Follows the blobs of each program's newest version."""

    def __init__(self, clock: Clock, logger: Logger) -> None:
        self._clock = clock
        self._logger = logger
        self._versions: dict[str, int] = {}
        self._is_current: dict[BlobDirectory, bool] = {}
        self._touching = trio.Lock()

    async def follow(
        self, name: str, version: int, task: Task, needed: Iterable[BlobDirectory]
    ) -> None:
        """Call this before a version uses its directories. `task`: also that of a member."""
        async with self._touching:
            if version < self._versions.get(name, 0):
                return
            self._versions[name] = version
            for directory in self._is_current:
                if directory.owner == name and directory.digest not in task.blobs:
                    self._is_current[directory] = False
            for directory in needed:
                if not self._is_current.get(directory):
                    await self._renew(directory)
                    self._is_current[directory] = True

    async def _renew(self, directory: BlobDirectory) -> None:
        is_return = directory in self._is_current  # a new worker has only the times to go by
        try:
            if is_return or not await trio.to_thread.run_sync(directory.is_newest):
                # HTTP compares whole seconds.
                await trio.to_thread.run_sync(directory.touch, math.ceil(self._clock.wall()))
        except FileNotFoundError:
            pass  # it will be unpacked, with new times
        except OSError as error:
            self._logger.warning("files.not-touched", name=directory.owner, why=str(error))
