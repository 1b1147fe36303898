"""Serves `muster exec`: starts a command as a guest of a running one (`RunningCommand.hosting`).

A guest shares the limits of its program, and a snapshot freezes both. In a container, the runtime
puts it into the container's control group. Otherwise, its control group is below the program's.
Without control groups, both have the same `Parent`.
"""

from __future__ import annotations

import contextlib
import os
from collections.abc import AsyncIterator, Callable, Mapping
from pathlib import Path
from typing import Final

import msgspec
import trio
from msgspec.structs import replace

from muster.base.config.schema import WorkerSection
from muster.base.world import Clock
from muster.runtime.lines import Frames
from muster.worker.containers.options import why_not_allowed
from muster.worker.containers.podman import Podman
from muster.worker.exec.in_container import in_container
from muster.worker.exec.streams import Streams
from muster.worker.groups.group import Group
from muster.worker.groups.parents import Parent
from muster.worker.host.host_command import KILLED_FIRST, Commands, ProcessSpec
from muster.worker.host.processes import Processes, RunningCommand
from muster.worker.instances import CannotStart, OrderedInstance
from muster_protocol.worker import exec as e

SESSIONS_MAX: Final = 64
"""Each may hold a window of input in the worker's memory."""

NOT_RUNNING: Final = "it is not running at the moment"
KILLED: Final = "the command was killed, because its instance has ended"


class ExecService(msgspec.Struct, eq=False, kw_only=True):
    """The commands of `muster exec` on this host."""

    instances: Mapping[int, OrderedInstance]
    section: Callable[[], WorkerSection]
    container_name: Callable[[OrderedInstance], str]
    commands: Commands
    processes: Processes
    podman: Podman
    clock: Clock
    _sessions: int = 0

    async def serve(self, frames: Frames) -> None:
        """Serve one client until it is gone. Errors: RemoteError, trio.BrokenResourceError."""
        request = e.EXEC_WANTED.decode(await frames.receive() or b"")
        streams = Streams(frames, self.clock)
        self._sessions += 1
        try:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._run, request, streams, nursery)
                await streams.receive()
                nursery.cancel_scope.cancel()
        finally:
            self._sessions -= 1
            streams.close()

    async def _run(self, request: e.ExecWanted, streams: Streams, session: trio.Nursery) -> None:
        async with trio.open_nursery() as output, contextlib.AsyncExitStack() as processes:
            try:
                program, guest = await processes.enter_async_context(self._guest(request, streams))
            except (CannotStart, OSError) as error:
                await streams.send(e.Failed(str(error)))
                return
            await streams.send(e.Began())
            session.start_soon(streams.send_heartbeats)
            session.start_soon(streams.copy_input)
            streams.copy_output(output)
            code = (await guest.wait()).code
            reason = KILLED if code and program.is_ending else ""
        await streams.send(e.Ended(code if code >= 0 else 128 - code, reason))

    @contextlib.asynccontextmanager
    async def _guest(
        self, request: e.ExecWanted, streams: Streams
    ) -> AsyncIterator[tuple[RunningCommand, RunningCommand]]:
        """The program's command and the new one, of which no process outlives this block. Errors:
        CannotStart, OSError."""
        if self._sessions > SESSIONS_MAX:
            raise CannotStart(f"it runs {SESSIONS_MAX} commands of muster exec already")
        by_slot = {(each.run.name, each.run.slot): each for each in self.instances.values()}
        instance = by_slot.get((request.name, request.slot))
        if instance is None:
            raise CannotStart(NOT_RUNNING)
        target = _member_of(instance, request.member)
        program = _command_of(target)
        if not set(target.run.task.may).issubset(request.may):
            raise CannotStart("its grants are just being changed: try again")
        async with contextlib.AsyncExitStack() as cleanup:
            command = await cleanup.enter_async_context(self._command(target, program, request))
            streams.open(request.terminal, is_nested=target.run.task.container is not None)
            for descriptor in streams.theirs:  # so that it can open /dev/stdout
                os.fchown(descriptor, command.account.uid, -1)
            source = instance.source or program.source
            parent = Parent(source, self.clock) if isinstance(source, Path) else None
            async with parent.thawed(target.stopping) if parent else contextlib.nullcontext():
                if program.has_exited:
                    raise CannotStart(NOT_RUNNING)
                guest = self.processes.start(
                    replace(command, stdio=tuple(streams.theirs), oom_score_adj=KILLED_FIRST)
                )
                await cleanup.enter_async_context(program.hosting(guest))
                streams.close_theirs()
                if parent is not None:
                    cleanup.callback(parent.discard, guest.source)
                    cleanup.push_async_callback(guest.end)  # until then, snapshots must freeze it
                    await parent.add(guest.source)
            yield program, guest

    def _command(
        self, target: OrderedInstance, program: RunningCommand, request: e.ExecWanted
    ) -> contextlib.AbstractAsyncContextManager[ProcessSpec]:
        """The settings may have changed since the program's start. Errors: CannotStart."""
        if (container := target.run.task.container) is not None:
            section = self.section()
            if reason := why_not_allowed(container, section):
                raise CannotStart(reason)
            return in_container(self.podman, self.container_name(target), request)
        spec = program.spec
        user = spec.account.name
        if request.user not in ("", user):
            raise CannotStart(f"--user is for containers: this program's commands run as {user}")
        command = ProcessSpec(
            name="exec",
            argv=[os.fsdecode(word) for word in request.argv],
            account=self.commands.accounts.find(user),
            environment={**spec.environment, **({"TERM": request.term} if request.term else {})},
            directory=spec.directory,
            parent=program.source if isinstance(program.source, Path) else None,
        )
        return contextlib.nullcontext(command)


def _member_of(instance: OrderedInstance, name: str) -> OrderedInstance:
    """The member `name` of a group, or an instance that is no group. Errors: CannotStart."""
    program = instance.run.name
    names = instance.run.task.member_names
    if not (names or name):
        return instance
    if not name and len(names) == 1:
        name = names[0]
    if not name:
        choices = ", ".join(f"{program}/{each}" for each in names)
        raise CannotStart(f"name a member of {program}: {choices}")
    for member in instance.running.members if isinstance(instance.running, Group) else ():
        if member.label == name:
            return member
    raise CannotStart(NOT_RUNNING)


def _command_of(instance: OrderedInstance) -> RunningCommand:
    """Errors: CannotStart."""
    running = instance.running
    if running is not None and not isinstance(running, RunningCommand):
        raise CannotStart("muster exec is for containers and commands, not for units or agents")
    if running is None or running.has_exited:
        raise CannotStart(NOT_RUNNING)
    return running
