"""Supervises what a driver starts: captures its output, and checks its health until it ends."""

from __future__ import annotations

import math
import os
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from typing import Final

import msgspec
import trio
from msgspec.structs import replace

from muster.base.world import Clock
from muster.worker import health
from muster.worker.containers.health_commands import HealthCommands
from muster.worker.containers.options import container_name
from muster.worker.containers.podman import Podman
from muster.worker.containers.routed_ports import check_destination
from muster.worker.groups.group import Group
from muster.worker.groups.member import Member
from muster.worker.groups.parents import Parent
from muster.worker.host.disk_probe import DiskProbe
from muster.worker.host.held_addresses import HeldAddresses
from muster.worker.host.host_command import Commands, ProcessSpec
from muster.worker.host.needed_mounts import watch_mounts
from muster.worker.host.processes import Processes, RunningCommand
from muster.worker.instances import CannotStart, ExitStatus, OrderedInstance, RunningInstance
from muster.worker.output.logs import InstanceLog
from muster.worker.python.agent_process import AgentInstance
from muster_protocol.programs.exchange import HealthChecked
from muster_protocol.programs.health_targets import own_target
from muster_protocol.programs.overlap import Role
from muster_protocol.programs.reasons import Plain
from muster_protocol.types import Address

LAST_OUTPUT_TIMEOUT_S: Final = 1.0
"""How long the worker waits for the last output of an instance that has ended. Another process may
keep its pipe open."""

NETWORK_POLL_INTERVAL_S: Final = 0.05
NETWORK_TIMEOUT_S: Final = 60.0
"""After this time, a health check begins all the same, so that it ends a Podman that hangs."""


class Runner(msgspec.Struct, eq=False):
    clock: Clock
    commands: Commands
    processes: Processes
    podman: Podman
    held_addresses: HeldAddresses
    disk: DiskProbe
    reaches_leader: Callable[[], Awaitable[bool]]
    _starting: trio.Lock = msgspec.field(default_factory=trio.Lock)
    """One start per iteration of the event loop: after the death of a host, a thousand may be due,
    and meanwhile the lease must be renewed."""

    async def run_command(
        self, instance: OrderedInstance, command: ProcessSpec, log: InstanceLog
    ) -> ExitStatus:
        parent = instance.shared.parent if isinstance(instance, Member) else None
        if instance.parent is not None:
            parent = Parent(instance.parent, self.clock)
        if parent is None:
            async with self._starting:
                running, errors = self._start(command, log)
        else:
            async with parent.thawed(instance.stopping):
                async with self._starting:
                    running, errors = self._start(replace(command, parent=parent.path), log)
                await parent.add(running.source)
        async with running.output, errors, trio.open_nursery() as nursery:
            nursery.start_soon(log.capture, running.output, errors)
            status = await self.watch(instance, running, log)
            if parent is not None:
                parent.discard(running.source)
            if log.job is not None:
                log.job.drain()
            with self.clock.move_on_after(LAST_OUTPUT_TIMEOUT_S):
                await log.is_complete.wait()
            nursery.cancel_scope.cancel()
        return status

    def _start(
        self, command: ProcessSpec, log: InstanceLog
    ) -> tuple[RunningCommand, trio.lowlevel.FdStream]:
        """Start a command. Returns it with the standard error of a job. For other programs, that is
        empty, because all of it is in their output, in its order. Errors: CannotStart."""
        reading, writing = os.pipe2(os.O_CLOEXEC)
        errors = trio.lowlevel.FdStream(reading)
        try:
            os.fchmod(writing, 0o666)  # whoever the command becomes may open /dev/stderr
            error_pipe = writing if log.job is not None else None
            return self.processes.start(replace(command, errors=error_pipe)), errors
        except BaseException:
            errors.close()
            raise
        finally:
            os.close(writing)

    async def watch(
        self, instance: OrderedInstance, running: RunningInstance, log: InstanceLog
    ) -> ExitStatus:
        """Check the health of a running instance until it has ended."""
        run = instance.run
        instance.started(running)

        def report_health(reason: str, may_go_on: bool) -> None:
            if not (may_go_on or instance.stopping.is_set()):
                log.note(reason)
            instance.report(HealthChecked(run.epoch, Plain(reason), may_go_on))

        run_command = self.beside(instance)
        is_spared = False

        async def could_restart() -> bool:
            nonlocal is_spared
            if instance.restarts_without_leader or await self.reaches_leader():
                return True
            if not is_spared:
                log.note("its health check fails, but it runs on until a leader can restart it")
            is_spared = True
            return False

        async def report_when_up() -> None:
            await running.is_up.wait()
            report_health("", True)
            if isinstance(running, AgentInstance | Group):
                instance.report(HealthChecked(run.epoch, running.problem, may_go_on=True))

        async def check() -> None:
            await self._until_ports_forwarded(instance)
            while True:  # once for each health check that it gets
                with trio.CancelScope() as instance.checking:
                    if (spec := instance.run.task.health) is None:
                        await report_when_up()
                    else:
                        await health.watch(
                            spec,
                            clock=self.clock,
                            run_command=run_command,
                            report_health=report_health,
                            has_disk_hung=self.disk.has_hung,
                            could_restart=could_restart,
                            via=self._checked_at(instance),
                            is_candidate=partial(_is_candidate, instance),
                        )
                    await trio.sleep_forever()

        async with trio.open_nursery() as nursery:
            nursery.start_soon(check)
            nursery.start_soon(watch_mounts, run.task.mounts, self.clock, report_health)
            if run.task.address:
                watch_address = partial(self.held_addresses.watch, instance, log, report_health)
                nursery.start_soon(watch_address, self.reaches_leader)
            status = await running.wait()
            nursery.cancel_scope.cancel()
        return status

    def _checked_at(self, instance: OrderedInstance) -> Address | None:
        """A holder's ports lead to the current version, so a check dials the member's own lane."""
        if isinstance(instance, Member) and instance.lane is not None:
            return own_target(instance.run.task, str(instance.lane.address))
        return check_destination(instance.run.task, self.commands.host_address)

    async def _until_ports_forwarded(self, instance: OrderedInstance) -> None:
        """Podman listens on a container's ports before it forwards them, and never accepts there.
        It creates the container once the network is set up."""
        task = instance.run.task
        if task.container is not None and (task.container.routed or task.container.publish):
            with self.clock.move_on_after(NETWORK_TIMEOUT_S if task.health else math.inf):
                while instance.lacks_container:
                    await self.clock.sleep(NETWORK_POLL_INTERVAL_S)

    def beside(self, instance: OrderedInstance) -> health.RunCommand:
        """A function that runs a short command beside an instance, or in its container."""
        if instance.run.task.container is None:
            return partial(self._run_on_host, instance)
        commands = HealthCommands(self.podman, self.processes, container_of(instance))

        async def run_inside(argv: Sequence[str], timeout_s: float) -> tuple[int, str]:
            if instance.lacks_container:
                raise CannotStart("its container has not started yet")
            return await commands.run(argv, timeout_s)

        return run_inside

    async def _run_on_host(
        self, instance: OrderedInstance, argv: Sequence[str], timeout_s: float
    ) -> tuple[int, str]:
        run = instance.run
        command = with_variables(self.commands.make(run.name, run.task, argv), instance)
        with self.commands.with_token(command, run) as command:
            return await self.processes.run_short(command, timeout_s=timeout_s)


def with_variables(command: ProcessSpec, instance: OrderedInstance) -> ProcessSpec:
    return replace(command, environment={**command.environment, **instance.variables})


def _is_candidate(instance: OrderedInstance) -> bool:
    return isinstance(instance, Member) and instance.role is Role.CANDIDATE


def container_of(instance: OrderedInstance) -> str:
    run = instance.run
    if not isinstance(instance, Member):
        return container_name(run.name, run.slot)
    suffix = instance.lane.suffix if instance.lane is not None else ""
    return container_name(run.name, run.slot, instance.name + suffix)
