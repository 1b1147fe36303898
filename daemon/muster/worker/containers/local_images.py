"""Notes the images that programs run by their tags, and finds them again after a rollback.
`programs.local_images` has the rules."""

from __future__ import annotations

import collections
from collections.abc import Awaitable, Callable, Iterable
from pathlib import Path

import trio
from msgspec.structs import replace

from muster.base.logs import Logger
from muster.worker.containers.entry_file import EntryFile
from muster.worker.instances import CannotStart
from muster_protocol.programs.images import HostImage, ImageLookup, TagUse
from muster_protocol.programs.local_images import TagHistory, followed
from muster_protocol.programs.records import Task

_Key = tuple[str, str]
"""A program and its tag."""


class LocalImages:
    """The history of each tag on this host."""

    def __init__(
        self, path: Path, inspect: Callable[[str], Awaitable[HostImage]], logger: Logger
    ) -> None:
        """`inspect` finds an image by its tag or id, and may raise CannotStart."""
        self._inspect = inspect
        self._logger = logger
        self._file = EntryFile(path, list[tuple[_Key, TagHistory]], logger)
        self._histories = dict(self._file.read())
        self._uses: dict[_Key, TagUse] = {}
        self._updating: dict[_Key, trio.Lock] = collections.defaultdict(trio.Lock)

    def follow(self, lookups: Iterable[ImageLookup]) -> None:
        """Learn the current declarations from the leader's lookups."""
        self._uses = {(each.program, each.image): each.use for each in lookups if each.use}

    async def of_tag(self, name: str, image: str, tagged: HostImage) -> HostImage:
        """The image that a program would run here, if its tag names `tagged`. Errors:
        CannotStart."""
        history = await self._current((name, image))
        if history is None or (name, image) not in self._uses:
            return tagged
        if history.rejected is not None:
            return await self._held(history)
        if tagged.id and not history.image:  # it was loaded after the deployment
            await self._store((name, image), history.noted(tagged.id))
        return tagged

    async def resolved(self, name: str, version: int, task: Task) -> Task:
        """The task, with the id of the image in place of a digest if this host holds one. Errors:
        CannotStart, also if that image is gone."""
        container = task.container
        if container is None or container.digest or container.resolve:
            return task
        history = await self._current((name, container.image))
        # The leader of an earlier release does not describe its new versions.
        if history is None or history.rejected is None or version > history.use.version:
            return task
        if not (await self._held(history)).id:
            which = f" ({history.image[:12]})" if history.image else ""
            raise CannotStart(
                f"the image that this version had as {container.image}{which} is gone: "
                f"build or load it again, then: muster restart {name}"
            )
        return replace(task, container=replace(container, digest=history.image))

    async def note_start(self, name: str, version: int, image: str) -> None:
        """A container starts by its tag, which may have moved since the deployment."""
        key = name, image
        if key not in self._histories:
            return
        try:
            tagged = await self._inspect(image)
        except CannotStart as error:
            self._logger.warning("tags.unwritten", why=str(error))
            return
        history = self._histories[key]
        if tagged.id and history.rejected is None and history.use.version == version:
            await self._store(key, history.noted(tagged.id))

    async def _held(self, history: TagHistory) -> HostImage:
        return await self._inspect(history.image) if history.image else HostImage()

    async def _current(self, key: _Key) -> TagHistory | None:
        async with self._updating[key]:
            use = self._uses.get(key)
            if use is not None and (key not in self._histories or self._histories[key].use != use):
                tagged = await self._inspect(key[1])
                await self._store(key, followed(self._histories.get(key), use, tagged))
            return self._histories.get(key)

    async def _store(self, key: _Key, history: TagHistory) -> None:
        before = self._histories.pop(key, None)
        self._histories[key] = history
        if history != before:
            await self._file.write(list(self._histories.items()))
