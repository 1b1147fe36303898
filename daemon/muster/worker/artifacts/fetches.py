"""Fetches the blobs that checks ask for, and deletes those that no version names any more.

A child process does each transfer, and each check gets its present state, as for the build of an
environment. So a host gets no instance before it has the files, and a missing blob never counts as
a failure of the program. A directory is only a cache: the durable copies are the blob server's.
A pushed image is fetched as a whole, into Podman. Its directory only records that.
"""

from __future__ import annotations

import contextlib
import os
import sys
from collections.abc import AsyncIterator, Awaitable, Callable
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Final

import msgspec
import trio
from msgspec.structs import replace

from muster.base.large_files import remove_tree
from muster.entry_points import BLOB_FETCH
from muster.worker.artifacts.file_times import FileTimes
from muster.worker.artifacts.orders import Exit, Order
from muster.worker.artifacts.scrubs import Scrubs
from muster.worker.host import blob_files
from muster.worker.host.blob_files import BlobDirectory
from muster.worker.host.host_command import Account, Commands, ProcessSpec
from muster.worker.instances import STOPPED_EARLY, CannotStart, OrderedInstance
from muster.worker.python.environments import ABANDONED_AFTER_S, REPLY_TIMEOUT_S
from muster_protocol.backoff import ExponentialBackoff
from muster_protocol.programs.artifacts import file_digests
from muster_protocol.programs.images import pushed_containers, pushed_images
from muster_protocol.programs.loading import fetching
from muster_protocol.programs.reasons import Code, Plain, Reason
from muster_protocol.programs.records import Task
from muster_protocol.programs.wording import say

if TYPE_CHECKING:
    from muster.base.logs import Logger
    from muster.base.world import Clock
    from muster.worker.containers.pushed_images import PushedImages
    from muster.worker.host.processes import Processes

FETCHES_MAX: Final = 4
"""At a time. They share one disk, but small code should not wait for a large model."""

BACKOFF: Final = ExponentialBackoff(first_s=1.0, max_s=30.0)

GRACE_S: Final = 30.0
"""For so long, an unreachable blob is no refusal. An election must not fail a rollout."""

SWEEP_INTERVAL_S: Final = 15.0
"""The space of a removed program should be free when its user deploys the next one."""


class _Fetch(msgspec.Struct, kw_only=True):
    """The attempts to get one blob. `error`: why this host refuses the program meanwhile.
    `version`: the program's at the first attempt."""

    began: float
    version: int
    checked: float = 0.0
    step: str = ""
    error: str = ""
    is_done: trio.Event = msgspec.field(default_factory=trio.Event)
    scope: trio.CancelScope = msgspec.field(default_factory=trio.CancelScope)


class Fetches:
    """The unpacked blobs of this host."""

    def __init__(
        self,
        commands: Commands,
        processes: Processes,
        images: PushedImages,
        *,
        has_blob: Callable[[str, str], Awaitable[bool]],
        socket: str,
        clock: Clock,
        logger: Logger,
    ) -> None:
        """`has_blob`: as in `CodeRequests`. `socket`: the daemon's control socket."""
        self._commands = commands
        self._processes = processes
        self._images = images
        self._has_blob = has_blob
        self._socket = str(Path(socket).absolute())
        self._clock = clock
        self._logger = logger
        self._fetches: dict[BlobDirectory, _Fetch] = {}
        self._in_use: list[BlobDirectory] = []
        self._times = FileTimes(clock, logger)
        self.scrubs = Scrubs(commands.environments, self._verify, clock=clock, logger=logger)
        self._found_at: dict[BlobDirectory, float] = {}
        """When a check has last needed each complete directory."""
        self._limiter = trio.CapacityLimiter(FETCHES_MAX)
        self._directories = trio.Lock()
        """Held to look for a directory, and to take one away."""
        self._nursery: trio.Nursery

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Run the transfers and the clean-up, until cancelled."""
        stages = await trio.to_thread.run_sync(blob_files.stages, self._commands.environments)
        async with trio.open_nursery() as self._nursery:
            task_status.started()
            self._nursery.start_soon(self.scrubs.run)
            for stage in stages:  # of a worker that was killed
                await self._remove(stage)
            while True:
                await self._clock.sleep(SWEEP_INTERVAL_S)
                with self._clock.move_on_after(ABANDONED_AFTER_S):  # there may be no leader
                    await self._sweep()

    async def check(self, name: str, version: int, task: Task) -> Reason:
        """Why this host does not have a program's blobs, or not yet; "" if it has."""
        try:
            needed = self._needed(name, task)
            images = self._needed_images(name, task)
        except CannotStart as error:
            return Plain(str(error))
        await self._times.follow(name, version, task, needed)
        missing = []
        for directory, what in images.items():  # without the lock, because Podman may hang
            if directory in self._fetches or not await self._images.has(directory.tag):
                fetch = self._fetches.get(directory)
                missing.append((self._continued(fetch, directory, version, task), what))
        for directory, what in needed.items():
            async with self._directories:
                fetch = self._fetches.get(directory)
                if not await trio.to_thread.run_sync(os.path.isdir, directory.files):
                    missing.append((self._continued(fetch, directory, version, task), what))
                elif damage := self.scrubs.damaged.get(directory):
                    return say(Code.FETCH_FAILED, what=what, error=damage)
                else:
                    self._found_at[directory] = self._clock.now()
        with self._clock.move_on_after(REPLY_TIMEOUT_S):
            for fetch, _ in missing:
                await fetch.is_done.wait()
        for fetch, what in sorted(missing, key=lambda each: not each[0].error):
            if fetch.error:
                return say(Code.FETCH_FAILED, what=what, error=fetch.error)
            if not fetch.is_done.is_set():
                return fetching(self._clock.now() - fetch.began, what, fetch.step)
        return ""

    @contextlib.asynccontextmanager
    async def held_by(
        self, instance: OrderedInstance, note: Callable[[str], object]
    ) -> AsyncIterator[None]:
        """Keep the blobs of an instance or a member. It waits for those that have gone since the
        check. `note` gets lines for its log. Errors: CannotStart."""
        run = instance.run
        needed = {} if run.task.members else self._needed(run.name, run.task)
        images = self._needed_images(run.name, run.task)
        awaited = needed | images  # a group fills its volumes from the images of its members
        with contextlib.ExitStack() as stack:
            for directory in () if run.task.members else awaited:
                self._in_use.append(directory)
                stack.callback(self._in_use.remove, directory)
            next_note = 0.0
            while awaited and (reason := await self.check(run.name, run.version, run.task)):
                if self._clock.now() >= next_note:
                    note(str(reason))
                    next_note = self._clock.now() + GRACE_S
                with self._clock.move_on_after(REPLY_TIMEOUT_S):
                    await instance.stopping.wait()
                    raise CannotStart(STOPPED_EARLY)
            for directory in needed:
                stack.enter_context(self.scrubs.reading(directory, note))
            yield

    def _needed(self, name: str, task: Task) -> dict[BlobDirectory, str]:
        """A task's directories, each with its name in messages. Errors: CannotStart."""
        return {
            self._commands.blob_directory(name, each, digest): what
            for each in [task.member(number) for number in range(len(task.members))] or [task]
            for digest, what in file_digests(each).items()
            if digest in task.blobs
        }

    def _needed_images(self, name: str, task: Task) -> dict[BlobDirectory, str]:
        """The directories that stand for a task's pushed images. Errors: CannotStart."""
        for container in pushed_containers(task):
            self._images.admit(container)
        root = self._commands.environments
        return {
            BlobDirectory(root, os.geteuid(), image.id, name): f"the image {label}"
            for image, label in pushed_images(task).items()
            if image.id in task.blobs
        }

    # --- transfers ----------------------------------------------------------------------------

    def _continued(
        self, fetch: _Fetch | None, directory: BlobDirectory, version: int, task: Task
    ) -> _Fetch:
        if fetch is None or (fetch.error and version > fetch.version):  # no backoff
            fetch = self._start(directory, version, task)
        fetch.checked = self._clock.now()
        return fetch

    def _start(self, directory: BlobDirectory, version: int, task: Task) -> _Fetch:
        self.scrubs.damaged.pop(directory, None)
        if directory in self._fetches:
            self._fetches[directory].scope.cancel()
        fetch = self._fetches[directory] = _Fetch(began=self._clock.now(), version=version)
        self._nursery.start_soon(self._fetch, fetch, directory, task)
        return fetch

    async def _fetch(self, fetch: _Fetch, directory: BlobDirectory, task: Task) -> None:
        is_code = directory.digest in file_digests(Task(agent=task.agent, deps=task.deps))
        order = replace(self._order(directory), size=task.blobs[directory.digest], is_code=is_code)
        for image in pushed_images(task):
            if image.id == directory.digest:
                order = replace(order, layers=tuple((x, task.blobs[x]) for x in image.layers))
        backoff_s = BACKOFF.first_s
        waited_s = 0.0
        with fetch.scope:
            await self._remove(directory.path)  # somebody may have deleted only its files
            while code := await self._attempt(fetch, order):
                await self._remove(Path(order.stage))
                if code == Exit.NO_SPACE and not order.layers and await self._evict(order, task):
                    continue
                self._logger.warning("files.not-fetched", name=order.owner, why=fetch.step)
                if code != Exit.UNREACHABLE or waited_s >= GRACE_S:
                    fetch.error = fetch.step
                await self._clock.sleep(backoff_s)
                waited_s += backoff_s
                backoff_s = BACKOFF.after(backoff_s)
            self._logger.info("files.fetched", name=order.owner, path=order.target)
            fetch.error = ""
            fetch.is_done.set()
            if self._fetches.get(directory) is fetch:
                del self._fetches[directory]
        await self._remove(Path(order.stage))

    async def _verify(self, directory: BlobDirectory) -> tuple[int, str]:
        """Check and repair a directory. Returns the child's exit code and its last line."""
        if await trio.to_thread.run_sync(directory.is_image):
            return Exit.OK, ""  # its files are Podman's
        order = replace(self._order(directory), verifies=True)
        attempt = _Fetch(began=self._clock.now(), version=0)
        async with self._directories:
            if not await trio.to_thread.run_sync(os.path.isdir, directory.path):
                return Exit.OK, ""  # no version needs it any more
            self._in_use.append(directory)
        try:
            code = await self._attempt(attempt, order)
        finally:
            self._in_use.remove(directory)
            await self._remove(Path(order.stage))
        return code, attempt.step

    def _order(self, directory: BlobDirectory) -> Order:
        return Order(
            socket=self._socket,
            node=self._commands.node,
            owner=directory.owner,
            digest=directory.digest,
            size=0,
            is_code=False,
            stage=str(directory.new_stage()),
            target=str(directory.path),
            uid=directory.uid,
        )

    async def _attempt(self, fetch: _Fetch, order: Order) -> int:
        """Returns the child's exit code. After a failure, `fetch.step` is the reason."""
        command = ProcessSpec(
            name=order.owner,
            argv=(sys.executable, "-P", "-m", BLOB_FETCH, msgspec.json.encode(order).decode()),
            account=Account("", os.geteuid(), os.getegid(), (), "/", "/bin/sh", "/"),
            environment={} if order.layers is None else self._images.environment,
            directory="/",
        )
        async with self._limiter:
            try:
                status = await self._processes.follow(command, partial(setattr, fetch, "step"))
            except CannotStart as error:
                fetch.step = str(error)
                return Exit.FAILED
        if status.code < 0:
            fetch.step = f"the transfer ended with {status.how}"
        return status.code

    # --- clean-up -----------------------------------------------------------------------------

    async def _sweep(self) -> None:
        for directory, fetch in list(self._fetches.items()):
            if self._clock.now() - fetch.checked > ABANDONED_AFTER_S:
                self._fetches.pop(directory).scope.cancel()
        for directory in await self._unused():
            if not await self._has_blob(directory.owner, directory.digest):
                await self._delete(directory)

    async def _evict(self, order: Order, task: Task) -> bool:
        """Delete a directory that only another version of this program needs, unless even all of
        them are too small. The version that serves elsewhere was checked last, so it goes last."""
        own = (each for each in await self._unused() if each.owner == order.owner)
        idle = [each for each in own if each.digest not in task.blobs]
        try:
            if (
                not idle
                or await trio.to_thread.run_sync(blob_files.space_without, idle) < order.size
            ):
                return False
        except OSError as error:
            self._logger.warning("files.not-deleted", why=str(error))
            return False
        return await self._delete(min(idle, key=lambda each: self._found_at.get(each, 0.0)))

    async def _unused(self) -> list[BlobDirectory]:
        found = await trio.to_thread.run_sync(blob_files.listed, self._commands.environments)
        return [directory for directory in found if directory not in self._in_use]

    async def _delete(self, directory: BlobDirectory) -> bool:
        stage = directory.new_stage()  # no half directory keeps its name
        try:
            if await trio.to_thread.run_sync(directory.is_image) and directory not in self._in_use:
                await self._images.remove(directory.tag)
            async with self._directories:
                if directory in self._in_use:
                    return False
                await trio.to_thread.run_sync(directory.path.rename, stage)
        except (OSError, CannotStart) as error:
            self._logger.warning("files.not-deleted", why=str(error))
            return False
        self._found_at.pop(directory, None)
        self.scrubs.damaged.pop(directory, None)
        await self._remove(stage)
        self._logger.info("files.deleted", name=directory.owner, path=str(directory.path))
        return True

    async def _remove(self, path: Path) -> None:
        try:
            with contextlib.suppress(FileNotFoundError), trio.CancelScope(shield=True):
                await trio.to_thread.run_sync(remove_tree, path)
        except OSError as error:
            self._logger.warning("files.not-deleted", why=str(error))
