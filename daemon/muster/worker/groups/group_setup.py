"""Makes what the members of a group share: the folders of their volume, a parent and a network.

All folders are filled before the first member starts, and so before the first snapshot. The members
that write to a folder come first: the image of one that only reads would give it the wrong owner.
"""

from __future__ import annotations

import contextlib
import itertools
import os
import sys
from collections.abc import AsyncIterator, Callable
from functools import partial
from pathlib import Path, PurePosixPath
from typing import Final, TypeVar

import trio
from msgspec.structs import replace

from muster.base.config.schema import WorkerSection
from muster.base.world import Clock
from muster.volumes import folders
from muster.worker.containers.containers import Containers
from muster.worker.containers.mounts import named_volumes
from muster.worker.containers.options import image_of
from muster.worker.containers.podman import last_line
from muster.worker.groups.member import Shared
from muster.worker.groups.parents import new_parent
from muster.worker.host.cgroups import Cgroups
from muster.worker.host.host_command import Account, Commands, volume_variables
from muster.worker.host.processes import Processes
from muster.worker.instances import STOPPED_EARLY, CannotStart, OrderedInstance
from muster_protocol.programs.exchange import RunInstance
from muster_protocol.programs.records import Task

_T = TypeVar("_T")

FILL: Final = (sys.executable, "-Im", "muster.volumes.fill")

FILL_TIMEOUT_S: Final = 3_600.0
"""The pull of the image may take this long."""


class GroupSetup:
    """Prepares the groups of this host."""

    def __init__(
        self,
        commands: Commands,
        containers: Containers,
        processes: Processes,
        *,
        cgroups: Cgroups | None,
        runtime: Path,
        clock: Clock,
    ) -> None:
        self._commands = commands
        self._containers = containers
        self._processes = processes
        self._new_parent = partial(new_parent, cgroups=cgroups, runtime=runtime, clock=clock)

    @contextlib.asynccontextmanager
    async def of(self, instance: OrderedInstance, section: WorkerSection) -> AsyncIterator[Shared]:
        """What a group needs, until its members have ended. Errors: CannotStart."""
        run = instance.run
        task = run.task
        networks = self._containers.networks
        shared = Shared()
        async with contextlib.AsyncExitStack() as cleanup:
            with instance.preparing:
                if task.data:
                    await self._prepare_volume(run, section)
                    shared = Shared(
                        parent=cleanup.enter_context(self._new_parent(run.name)),
                        volume=task.volume,
                        variables=volume_variables(task, below=self._commands.data_below),
                    )
                if task.has_network:
                    network = await cleanup.enter_async_context(networks.of(run))
                    shared = replace(shared, networks=network.options, lanes=network.lanes)
            if instance.preparing.cancelled_caught:
                raise CannotStart(STOPPED_EARLY)
            yield shared

    async def _prepare_volume(self, run: RunInstance, section: WorkerSection) -> None:
        """Errors: CannotStart."""
        group = run.task
        below = self._commands.data_below
        commands = [member for member in group.members if member.container is None]
        for directory in group.volume if commands else ():
            account = self._commands.accounts.find(commands[0].user)
            await _in_thread(directory, partial(_give, Path(below + directory), account))
        members = zip(group.member_names, group.members, strict=True)
        for are_read_only, (name, member) in itertools.product((False, True), members):
            try:
                await self._fill(run, member, section, are_read_only=are_read_only)
            except CannotStart as error:
                raise CannotStart(f"{name}: {error}") from error

    async def _fill(
        self, run: RunInstance, member: Task, section: WorkerSection, *, are_read_only: bool
    ) -> None:
        """Fill the empty named volumes of a member from its image. Errors: CannotStart."""
        directory = Path(self._commands.data_below + run.task.data)
        empty = []
        for folder, path in named_volumes(member, are_read_only=are_read_only):
            is_unused = partial(folders.is_unused, directory, PurePosixPath(folder))
            if await _in_thread(folder, is_unused):
                empty.append((folder, path))
        if not empty or member.container is None:
            return
        member = await self._containers.lookups.local.resolved(run.name, run.version, member)
        assert member.container is not None
        if reason := await self._containers.why_not(member, section):
            raise CannotStart(reason)
        podman = self._containers.podman
        image = image_of(member.container)
        mounted = await podman.demand("image", "mount", image, what=f"mount {image}")
        try:
            for folder, path in empty:
                argv = (
                    *FILL,
                    str(directory),
                    folder,
                    last_line(0, mounted),
                    path,
                    section.data_below,
                )
                command = replace(podman.command("image"), name="fill", argv=argv)
                code, output = await self._processes.run_short(command, timeout_s=FILL_TIMEOUT_S)
                if code:
                    raise CannotStart(f"cannot fill {folder}: {last_line(code, output)}")
        finally:
            podman.nursery.start_soon(podman.ask, "image", "unmount", image)


async def _in_thread(what: str, work: Callable[[], _T]) -> _T:
    """Run what blocks on the volume's disk. Errors: CannotStart."""
    try:
        return await trio.to_thread.run_sync(work, abandon_on_cancel=True)
    except OSError as error:
        raise CannotStart(f"cannot prepare {what}: {error.strerror}") from error


def _give(directory: Path, account: Account) -> None:
    """Give an empty directory of the worker to a user. Errors: OSError."""
    with folders.opened(directory, PurePosixPath()) as top:
        if folders.is_empty(top) and os.fstat(top).st_uid == os.geteuid():
            os.fchown(top, account.uid, -1)
