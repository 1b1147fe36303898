"""Runs one instance or member of any kind, and checks its health until it has ended."""

from __future__ import annotations

import contextlib
import os
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path
from typing import Final

import msgspec
import trio
from msgspec.structs import replace

from muster.base.config.schema import WorkerSection
from muster.base.world import Clock
from muster.worker import health
from muster.worker.artifacts.fetches import Fetches
from muster.worker.containers.containers import Containers
from muster.worker.containers.options import container_name
from muster.worker.groups.group import Group
from muster.worker.groups.group_setup import GroupSetup
from muster.worker.groups.member import Member
from muster.worker.groups.parents import Parent, new_parent
from muster.worker.host.config_files import ConfigFiles
from muster.worker.host.gpus import Gpus
from muster.worker.host.held_addresses import HeldAddresses
from muster.worker.host.host_command import Commands, ProcessSpec
from muster.worker.host.ingress_command import ingress_command
from muster.worker.host.processes import Processes, RunningCommand
from muster.worker.instances import (
    NOT_STARTED,
    STOPPED_EARLY,
    AddressOnly,
    CannotStart,
    ExitStatus,
    OrderedInstance,
    RunningInstance,
)
from muster.worker.output.logs import InstanceLog
from muster.worker.python.agent_process import AgentInstance
from muster.worker.python.agent_processes import AgentProcesses
from muster.worker.python.environments import Environments
from muster.worker.systemd.journal import UnitJournal
from muster.worker.systemd.units import start_unit
from muster_protocol.programs.exchange import (
    Described,
    HealthChecked,
    Killed,
)
from muster_protocol.programs.ingress import is_ingress
from muster_protocol.programs.reasons import Reason

LAST_OUTPUT_TIMEOUT_S: Final = 1.0
"""How long the worker waits for the last output of an instance that has ended. Another process may
keep its pipe open."""


class Runner(msgspec.Struct, eq=False, kw_only=True):
    """`section` returns the present settings. `runtime`: a directory in memory."""

    section: Callable[[], WorkerSection]
    describe: Callable[[Described], object]
    clock: Clock
    runtime: Path
    commands: Commands
    processes: Processes
    files: ConfigFiles
    held_addresses: HeldAddresses
    gpus: Gpus
    environments: Environments
    fetches: Fetches
    agents: AgentProcesses
    containers: Containers
    groups: GroupSetup
    _starting: trio.Lock = msgspec.field(default_factory=trio.Lock)
    """One start per iteration of the event loop: after the death of a host, a thousand may be due,
    and meanwhile the lease must be renewed."""

    async def run_to_end(self, instance: OrderedInstance, log: InstanceLog) -> ExitStatus:
        """Start an instance or a member, and wait until none of its processes is left."""
        try:
            with self.environments.in_use(instance.run.name, instance.run.task):
                async with (
                    self.fetches.held_by(instance, log.note),
                    self.held_addresses.of(instance, self.section().addresses),
                    self.gpus.held_by(instance, log.note),
                ):
                    return await self._run(instance, log)
        except CannotStart as error:
            return ExitStatus(NOT_STARTED, str(error))

    async def _run(self, instance: OrderedInstance, log: InstanceLog) -> ExitStatus:
        run = instance.run
        task = run.task
        if task.members:
            return await self._run_group(instance, log)
        if task.unit:
            journal = None if task.is_mount else UnitJournal(task.unit, log, self.clock)
            killed = partial(instance.report, Killed(run.epoch))
            allowed = self.section().units
            unit = await start_unit(run, allowed, killed=killed, journal=journal)
            return await self._watch(instance, unit, log)
        if task.where:  # this host only holds an address
            return await self._watch(instance, AddressOnly(), log)
        if task.agent is not None:
            return await self._run_agent(instance, log)
        if task.container is not None:
            return await self._run_container(instance, log)
        with (
            self.commands.of_instance(run) as command,
            self.files.of_command(task.files, command.account) as instance.variables,
            contextlib.ExitStack() as cleanup,
        ):
            if task.data and not self.processes.have_cgroups:
                parent = new_parent(run.name, None, runtime=self.runtime, clock=self.clock)
                instance.parent = cleanup.enter_context(parent).path
            ready = ingress_command(command) if is_ingress(task) else command
            return await self._run_command(instance, _with_variables(ready, instance), log)

    async def _run_group(self, instance: OrderedInstance, log: InstanceLog) -> ExitStatus:
        async def run_member(member: Member) -> ExitStatus:
            return await self.run_to_end(member, log.of_member(member.name))

        async with self.groups.of(instance, self.section()) as shared:
            group = Group(
                instance.run,
                shared,
                run_member=run_member,
                report=instance.report,
                describe=self.describe,
                note=log.note,
                clock=self.clock,
            )
            status = await self._watch(instance, group, log)
        log.repeat(group.culprit)
        return status

    async def _run_container(self, instance: OrderedInstance, log: InstanceLog) -> ExitStatus:
        run = instance.run
        task = run.task
        assert task.container is not None
        name = container_of(instance)
        section = self.section()
        volume = instance.shared.volume if isinstance(instance, Member) else ()
        network = instance.network if isinstance(instance, Member) else ()
        readable = instance.own_secrets if isinstance(instance, Member) else ()
        with instance.preparing:
            mounts = await self.containers.prepare(task, name, section, group_volume=volume)
        if instance.preparing.cancelled_caught:
            return ExitStatus(NOT_STARTED, STOPPED_EARLY)
        if task.health is not None and task.health.from_image:
            self._use_image_check(instance, log)
        for path in mounts.anonymous:
            log.note(f"the image's VOLUME {path} is not in --data: each start finds it new")
        if mounts.volumes is not None:
            container = replace(task.container, volumes=mounts.volumes)
            run = replace(run, task=replace(task, container=container))
        with (
            self.files.of_container(task.files) as files,
            self.containers.of_instance(
                run, name, *mounts.options, *network, *files, readable=readable
            ) as command,
        ):
            return await self._run_command(instance, command, log)

    def _use_image_check(self, instance: OrderedInstance, log: InstanceLog) -> None:
        """Errors: CannotStart."""
        run = instance.run
        check = self.containers.health_of(run.task)
        instance.run = replace(run, task=replace(run.task, health=check))
        if check is None:
            log.note("its image has no HEALTHCHECK, so it runs without a health check")
            if not isinstance(instance, Member):
                self.describe(Described(run.epoch, has_check=False))

    async def _run_command(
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
            status = await self._watch(instance, running, log)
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

    async def _run_agent(self, instance: OrderedInstance, log: InstanceLog) -> ExitStatus:
        agent = self.agents.start(instance.run, log)

        def on_problem(reason: Reason) -> None:
            instance.report(HealthChecked(instance.run.epoch, reason, may_go_on=True))

        try:
            instance.started(agent)  # so that it can be stopped while it loads its state
            await agent.until_up(on_problem, self.clock)
            agent.on_problem = on_problem
            status = await self._watch(instance, agent, log)
        finally:
            self.agents.remove(agent)
        if agent.process.why_killed:  # its successor may need the GPU that the process holds
            instance.report(Killed(instance.run.epoch))
            await agent.process.has_ended.wait()
        return status

    async def _watch(
        self, instance: OrderedInstance, running: RunningInstance, log: InstanceLog
    ) -> ExitStatus:
        """Check the health of a running instance until it has ended."""
        run = instance.run
        instance.started(running)

        def report_health(reason: Reason, may_go_on: bool) -> None:
            if not may_go_on:
                log.note(str(reason))
            instance.report(HealthChecked(run.epoch, reason, may_go_on))

        run_command = partial(self.run_beside, instance)

        async def report_when_up() -> None:
            await running.is_up.wait()
            report_health("", True)
            if isinstance(running, AgentInstance | Group):
                report_health(running.problem, True)

        async def check() -> None:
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
                        )
                    await trio.sleep_forever()

        async with trio.open_nursery() as nursery:
            nursery.start_soon(check)
            if run.task.address:
                nursery.start_soon(self.held_addresses.watch, instance, log, report_health)
            status = await running.wait()
            nursery.cancel_scope.cancel()
        return status

    async def run_beside(
        self, instance: OrderedInstance, argv: Sequence[str], timeout_s: float
    ) -> tuple[int, str]:
        """Run a short command beside an instance, or in its container. Errors: CannotStart."""
        run = instance.run
        if run.task.container is not None:
            if instance.lacks_container:
                raise CannotStart("its container has not started yet")
            command = self.containers.podman.command("exec", container_of(instance), *argv)
            return await self.processes.run_short(command, timeout_s=timeout_s)
        command = _with_variables(self.commands.make(run.name, run.task, argv), instance)
        with self.commands.with_token(command, run) as command:
            return await self.processes.run_short(command, timeout_s=timeout_s)


def _with_variables(command: ProcessSpec, instance: OrderedInstance) -> ProcessSpec:
    return replace(command, environment={**command.environment, **instance.variables})


def container_of(instance: OrderedInstance) -> str:
    member = [instance.name] if isinstance(instance, Member) else []
    return container_name(instance.run.name, instance.run.slot, *member)
