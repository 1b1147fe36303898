"""One driver for each kind of workload. It checks whether this host can run a task, and runs it.

`admission` has the checks that all kinds share, and `runner` supervises what a driver has started.
"""

from __future__ import annotations

import abc
import contextlib
import math
import socket
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path
from typing import Final, Generic, TypeVar

import msgspec
import trio
from msgspec.structs import replace

from muster.base.config.schema import WorkerSection
from muster.base.hosts import is_own_host
from muster.base.world import Clock, Offload
from muster.worker.artifacts.fetches import Fetches
from muster.worker.check_commands import CheckCommands
from muster.worker.containers import lanes
from muster.worker.containers.attachments import Attachments
from muster.worker.containers.containers import Containers, restricted_secrets
from muster.worker.containers.image_checks import check_of_oci_image
from muster.worker.groups.group import Group
from muster.worker.groups.group_setup import GroupSetup
from muster.worker.groups.member import Member
from muster.worker.groups.parents import new_parent
from muster.worker.health import why_unreachable
from muster.worker.holders import Holders
from muster.worker.host.config_files import ConfigFiles
from muster.worker.host.gpus import Gpus
from muster.worker.host.handover import Handover
from muster.worker.host.host_command import INSTANCE_VARIABLES, Commands, ProcessSpec
from muster.worker.host.ingress_command import ingress_command, why_no_ingress
from muster.worker.host.postgres_command import postgres_command, why_no_postgres
from muster.worker.host.processes import Processes
from muster.worker.host.proxy_command import listen, proxy_command, why_no_proxy
from muster.worker.instances import (
    NOT_STARTED,
    STOPPED_EARLY,
    AddressOnly,
    CannotStart,
    ExitStatus,
    OrderedInstance,
)
from muster.worker.output.access_log import AccessLog
from muster.worker.output.logs import InstanceLog
from muster.worker.python.agent_checks import AgentChecks
from muster.worker.python.agent_processes import AgentProcesses
from muster.worker.python.environments import Environments
from muster.worker.runner import Runner, container_of, with_variables
from muster.worker.systemd.journal import UnitJournal
from muster.worker.systemd.units import runs_unasked, start_unit, why_not_unit, why_not_volume
from muster_protocol.errors import LocalError, UsageError
from muster_protocol.programs import access_log, fronts, ingress, workloads
from muster_protocol.programs.exchange import (
    CheckProgram,
    Described,
    HealthChecked,
    Killed,
)
from muster_protocol.programs.postgres.proxies import ENTRY_IP, SUFFIX, entry_of
from muster_protocol.programs.reasons import Plain, Reason
from muster_protocol.programs.records import Container, Health, Task

FRONT_TIMEOUT_S: Final = 5.0
"""A front that is only busy keeps the floating address, whose move would break its connections."""

W_co = TypeVar("W_co", bound=workloads.Workload, covariant=True)


class Drivers(msgspec.Struct, eq=False, kw_only=True):
    """The parts of the worker that the drivers use. `section` returns the present settings.
    `is_running`: whether a program has an instance here. `runtime`: a directory in memory."""

    section: Callable[[], WorkerSection]
    describe: Callable[[Described], object]
    is_running: Callable[[str], bool]
    clock: Clock
    offload: Offload
    runtime: Path
    access_log: AccessLog
    runner: Runner
    checks: CheckCommands
    commands: Commands
    processes: Processes
    files: ConfigFiles
    gpus: Gpus
    environments: Environments
    fetches: Fetches
    agents: AgentProcesses
    agent_checks: AgentChecks
    containers: Containers
    attachments: Attachments
    groups: GroupSetup

    @property
    def holders(self) -> Holders:
        return Holders(self.runner, self.attachments, root=self.runtime / "holder")

    @property
    def handover_flag(self) -> Path:
        return self.runtime / "handover"

    def of(self, task: Task) -> WorkloadDriver[workloads.Workload]:
        match workload := workloads.workload_of(task):
            case workloads.Postgres():
                return PostgresDriver(self, workload)
            case workloads.PostgresProxy():
                return PostgresProxyDriver(self, workload)
            case workloads.Command():
                return CommandDriver(self, workload)
            case workloads.Ingress():
                return IngressDriver(self, workload)
            case workloads.Unit():
                return UnitDriver(self, workload)
            case Container():
                return ContainerDriver(self, workload)
            case workloads.Agent():
                return AgentDriver(self, workload)
            case workloads.Group():
                return GroupDriver(self, workload)
            case workloads.Address():
                return AddressDriver(self, workload)

    async def run_to_end(self, instance: OrderedInstance, log: InstanceLog) -> ExitStatus:
        """Start an instance or a member, and wait until none of its processes is left."""
        await self.commands.refresh_groups(instance.run.task, self.clock)
        try:
            with self.environments.in_use(instance.run.name, instance.run.task):
                async with (
                    self.fetches.held_by(instance, log.note),
                    self.runner.held_addresses.of(instance, self.section().addresses),
                    self.gpus.held_by(instance, log.note),
                ):
                    return await self.of(instance.run.task).run(instance, log)
        except CannotStart as error:
            return ExitStatus(NOT_STARTED, Plain(str(error)))

    async def why_not_podman(self, task: Task) -> Reason:
        """Why this host cannot run a container, give a group its network, or serve their routes."""
        reason = await self.containers.why_not(task, self.section())
        address = self.commands.host_address
        here = self.is_running(ingress.NAME) and not self.is_running(ingress.FRONT)
        return reason or Plain(await self.attachments.why_no_route(task, address, has_ingress=here))

    async def why_unprepared(self, check: CheckProgram) -> Reason:
        """Why this host lacks the blobs or the packages of a task. The lock may be a blob."""
        task = check.task
        reason = await self.fetches.check(check.name, check.version, task) if task.blobs else ""
        if task.deps is not None and not reason:
            return await self.environments.check(check.name, check.version, task)
        return reason


class WorkloadDriver(abc.ABC, Generic[W_co]):
    def __init__(self, host: Drivers, workload: W_co) -> None:
        self.host = host
        self.workload: Final = workload

    async def inspect(self, _task: Task) -> tuple[Reason, bool]:
        """Why this host may not manage it, and whether it runs here without an order. This is asked
        even if the host refuses it for another reason, because then no other host may start it."""
        return "", False

    async def why_not(self, check: CheckProgram) -> Reason:
        """Check that this host has its blobs, packages and commands."""
        task = check.task
        reason = await self.host.why_unprepared(check)
        users = self.host.section().users
        for argv in (task.command, task.health.command if task.health is not None else ()):
            if argv and not reason:
                reason = await self.host.checks.why_missing(check, argv[0], users)
        return reason

    @abc.abstractmethod
    async def run(self, instance: OrderedInstance, log: InstanceLog) -> ExitStatus:
        """Start it, and wait until none of its processes is left. Errors: CannotStart."""


class CommandDriver(WorkloadDriver[workloads.Command | workloads.Ingress]):
    async def run(self, instance: OrderedInstance, log: InstanceLog) -> ExitStatus:
        host = self.host
        run = instance.run
        with (
            host.commands.of_instance(run) as command,
            host.files.of_command(run.task.files, command.account) as instance.variables,
            contextlib.ExitStack() as cleanup,
        ):
            for name in command.environment.keys() & INSTANCE_VARIABLES:
                instance.variables[name] = command.environment[name]
            if run.task.data and not host.processes.have_cgroups:
                parent = new_parent(run.name, None, runtime=host.runtime, clock=host.clock)
                instance.parent = cleanup.enter_context(parent).path
            return await host.runner.run_command(instance, self._completed(command, instance), log)

    def _completed(self, command: ProcessSpec, instance: OrderedInstance) -> ProcessSpec:
        return with_variables(command, instance)


class IngressDriver(CommandDriver):
    async def why_not(self, check: CheckProgram) -> Reason:
        try:
            command = self.host.commands.make(check.name, check.task, check.task.command)
            settings = self._settings(check.task)
        except (CannotStart, UsageError) as error:
            return Plain(str(error))
        runs_here = self.host.is_running(check.name) or ingress.is_issuer(check.task)
        if check.name == ingress.FRONT and not is_own_host(settings.local_address):
            return Plain(f"it lacks the address {settings.listen}: leave out --listen")
        second = _second_ip(check.task)
        why_not = partial(why_no_ingress, command, settings, runs_here=runs_here, also_on=second)
        return Plain(await trio.to_thread.run_sync(why_not, abandon_on_cancel=True))

    def _completed(self, command: ProcessSpec, instance: OrderedInstance) -> ProcessSpec:
        instance.variables[ingress.LISTEN_VARIABLE] = self._settings(instance.run.task).listen
        instance.variables[ingress.SECOND_LISTEN_VARIABLE] = _second_ip(instance.run.task)
        instance.variables[fronts.HANDOVER_VARIABLE] = str(self.host.handover_flag)
        instance.variables[access_log.SOCKET_VARIABLE] = str(self._log_socket(instance))
        role = (ingress.ISSUER_ARGUMENT,) if ingress.is_issuer(instance.run.task) else ()
        return with_variables(ingress_command(command, *role), instance)

    async def run(self, instance: OrderedInstance, log: InstanceLog) -> ExitStatus:
        task = instance.run.task
        if task.health is not None and task.health.target == ingress.settings_of(task).health_url:
            check = replace(task.health, target=self._settings(task).health_url)
            instance.run = replace(instance.run, task=replace(task, health=check))
        limits = ingress.settings_of(task).access_log
        with contextlib.ExitStack() as cleanup:
            if limits is not None and not ingress.is_issuer(task):
                uid = self.host.commands.accounts.find(task.user).uid
                path = self._log_socket(instance)
                try:
                    cleanup.enter_context(self.host.access_log.receiving(path, uid, limits))
                except OSError as error:
                    raise CannotStart(f"cannot take its access log: {error}") from error
            return await super().run(instance, log)

    def _log_socket(self, instance: OrderedInstance) -> Path:
        return self.host.runtime / f"requests-{instance.run.epoch}.sock"

    def _settings(self, task: Task) -> ingress.Settings:
        """The settings with the address on which it listens here. Errors: UsageError."""
        settings = ingress.settings_of(task)
        if settings.listen == ingress.CLUSTER_ADDRESS:
            return replace(settings, listen=self.host.commands.host_address)
        return settings


def _second_ip(task: Task) -> str:
    return task.second_address.partition("/")[0]


class PostgresDriver(CommandDriver):
    async def why_not(self, check: CheckProgram) -> Reason:
        host = self.host
        address = host.commands.host_address
        allowed = host.section().addresses
        return Plain(await why_no_postgres(check, host.commands, host.processes, address, allowed))

    def _completed(self, command: ProcessSpec, instance: OrderedInstance) -> ProcessSpec:
        return postgres_command(command, instance.run.task, self.host.commands.data_below)


class PostgresProxyDriver(CommandDriver):
    _listener: socket.socket

    async def why_not(self, check: CheckProgram) -> Reason:
        host = self.host
        try:
            command = host.commands.make(check.name, check.task, ())
        except CannotStart as error:
            return Plain(str(error))
        may_have_gate = host.is_running(check.name.removesuffix(SUFFIX))
        gate = "" if may_have_gate else host.commands.host_address
        why_not = partial(why_no_proxy, command, entry_of(check.task), gate)
        return Plain(await trio.to_thread.run_sync(why_not, abandon_on_cancel=True))

    async def run(self, instance: OrderedInstance, log: InstanceLog) -> ExitStatus:
        entry = entry_of(instance.run.task)
        addresses = self.host.runner.held_addresses
        async with (
            addresses.of_entry(entry) if entry.host == ENTRY_IP else contextlib.nullcontext()
        ):
            with listen(entry) as self._listener:
                return await super().run(instance, log)

    def _completed(self, command: ProcessSpec, instance: OrderedInstance) -> ProcessSpec:
        return with_variables(proxy_command(command, self._listener), instance)


class UnitDriver(WorkloadDriver[workloads.Unit]):
    async def inspect(self, task: Task) -> tuple[Reason, bool]:
        return await self.host.offload.run(partial(self._ask_systemd, task.volume), kind="unit")

    def _ask_systemd(self, volume: Sequence[str]) -> tuple[Reason, bool]:
        unit = self.workload.name
        try:
            reason = why_not_unit(unit, self.host.section().units)
            if volume and not reason:
                reason = why_not_volume(unit, volume)
            return Plain(reason), runs_unasked(unit)
        except LocalError as error:
            return Plain(str(error)), False

    async def run(self, instance: OrderedInstance, log: InstanceLog) -> ExitStatus:
        host = self.host
        run = instance.run
        journal = None if run.task.is_mount else UnitJournal(self.workload.name, log, host.clock)
        killed = partial(instance.report, Killed(run.epoch))
        unit = await start_unit(run, host.section().units, killed=killed, journal=journal)
        return await host.runner.watch(instance, unit, log)


class AddressDriver(WorkloadDriver[workloads.Address]):
    async def why_not(self, check: CheckProgram) -> Reason:
        if url := fronts.followed_url(check.task):
            failure = await why_unreachable(url, self.host.clock, within_s=FRONT_TIMEOUT_S)
            return Plain(failure and f"its front does not serve: {failure}")
        reason = await super().why_not(check)
        return reason or await self.host.checks.why_fails(check, self.workload.where)

    async def run(self, instance: OrderedInstance, log: InstanceLog) -> ExitStatus:
        running = AddressOnly()
        status = await self.host.runner.watch(instance, running, log)
        task = instance.run.task
        if (url := fronts.followed_url(task)) and self.host.is_running(ingress.FRONT):
            host = self.host
            uid = host.commands.accounts.find(task.user).uid
            addresses = host.runner.held_addresses
            handover = Handover(instance, addresses, host.clock, host.handover_flag, uid)
            with running.lingering:
                ask = partial(why_unreachable, url, host.clock, within_s=math.inf)
                await handover.run(ask, log.note)
        return status


class ContainerDriver(WorkloadDriver[Container]):
    async def why_not(self, check: CheckProgram) -> Reason:
        if self.workload.pushed is not None:
            reason = await self.host.why_unprepared(check)
            reason = reason or await self.host.why_not_podman(check.task)
            return reason or await self._why_no_overlap(check.task)
        containers = self.host.containers
        try:
            task = await containers.lookups.local.resolved(check.name, check.version, check.task)
        except CannotStart as error:
            return Plain(str(error))
        reason = await self.host.why_not_podman(task)
        return reason or await self.host.why_unprepared(check) or await self._why_no_overlap(task)

    async def _why_no_overlap(self, task: Task) -> Reason:
        """A version that lacks its check is refused here, before anything stops for it."""
        if not self.workload.starts_first:
            return ""
        try:
            if task.health is not None and task.health.from_image:
                await self._image_check(task)
        except CannotStart as error:
            return Plain(str(error))
        return Plain(self.host.holders.why_not())

    async def run(self, instance: OrderedInstance, log: InstanceLog) -> ExitStatus:
        run = instance.run
        name = container_of(instance)
        section = self.host.section()
        volume = instance.shared.volume if isinstance(instance, Member) else ()
        network = instance.network if isinstance(instance, Member) else ()
        readable = instance.own_secrets if isinstance(instance, Member) else ()
        lane = instance.lane if isinstance(instance, Member) else None
        containers = self.host.containers
        with instance.preparing:
            task = await self._with_image(instance, log)
            mounts = await containers.prepare(task, name, section, group_volume=volume)
            if isinstance(instance, Member) and instance.shared.holders:
                instance.image_id = containers.image_id(task)
            if task.health is not None and task.health.from_image:
                await self._use_image_check(instance, task, log)
        if instance.preparing.cancelled_caught:
            return ExitStatus(NOT_STARTED, STOPPED_EARLY)
        for path in mounts.anonymous:
            log.note(f"the image's VOLUME {path} is not in --data: each start finds it new")
        if mounts.volumes is not None:
            assert task.container is not None
            task = replace(task, container=replace(task.container, volumes=mounts.volumes))
        async with contextlib.AsyncExitStack() as stack:
            if lane is not None:  # its holder has the ports, and the rules of the firewall
                assert task.container is not None
                task = replace(task, container=replace(task.container, publish=(), routed=()))
                network = await stack.enter_async_context(lanes.connected(lane))
            given = *task.files, *restricted_secrets(self.workload, run.secrets)
            permissions = self.workload.permissions
            files = stack.enter_context(self.host.files.of_container(given, permissions))
            options = *mounts.options, *network, *files
            command = stack.enter_context(
                containers.of_instance(replace(run, task=task), name, *options, readable=readable)
            )
            if lane is None:
                rules = self.host.attachments.of(instance, name, in_group=bool(network))
                await stack.enter_async_context(rules)
            return await self.host.runner.run_command(instance, command, log)

    async def _with_image(self, instance: OrderedInstance, log: InstanceLog) -> Task:
        """The task with the image that this host runs for it. Errors: CannotStart."""
        run = instance.run
        if self.workload.pushed is not None:
            return run.task
        if isinstance(instance, Member) and instance.image_id and not self.workload.digest:
            return replace(run.task, container=replace(self.workload, digest=instance.image_id))
        containers = self.host.containers
        local = containers.lookups.local
        tag = self.workload.image
        task = await local.resolved(run.name, run.version, run.task)
        if task != run.task:
            log.note(f"after a rollback, it runs its earlier image, not the one that is now {tag}")
        elif not self.workload.digest:  # a failover does not wait for this
            containers.podman.nursery.start_soon(local.note_start, run.name, run.version, tag)
        return task

    async def _image_check(self, task: Task) -> Health | None:
        """Errors: CannotStart."""
        containers = self.host.containers
        check = containers.health_of(task) or await check_of_oci_image(task, containers.lookups)
        if check is None and self.workload.starts_first:
            raise CannotStart(
                f"{task.name} needs a health check for `start-first`, and its image has no "
                "HEALTHCHECK"
            )
        return check

    async def _use_image_check(
        self, instance: OrderedInstance, task: Task, log: InstanceLog
    ) -> None:
        """Errors: CannotStart."""
        check = await self._image_check(task)
        run = instance.run
        instance.run = replace(run, task=replace(run.task, health=check))
        if check is None:
            log.note("its image has no HEALTHCHECK, so it runs without a health check")
            if not isinstance(instance, Member):
                self.host.describe(Described(run.epoch, has_check=False))


class AgentDriver(WorkloadDriver[workloads.Agent]):
    async def why_not(self, check: CheckProgram) -> Reason:
        return await super().why_not(check) or await self.host.agent_checks.check(check)

    async def run(self, instance: OrderedInstance, log: InstanceLog) -> ExitStatus:
        agent = self.host.agents.start(instance.run, log)

        def on_problem(reason: Reason) -> None:
            instance.report(HealthChecked(instance.run.epoch, reason, may_go_on=True))

        try:
            instance.started(agent)  # so that it can be stopped while it loads its state
            await agent.until_up(on_problem, self.host.clock)
            agent.on_problem = on_problem
            status = await self.host.runner.watch(instance, agent, log)
        finally:
            self.host.agents.remove(agent)
        if agent.process.why_killed:  # its successor may need the GPU that the process holds
            instance.report(Killed(instance.run.epoch))
            await agent.process.has_ended.wait()
        return status


class GroupDriver(WorkloadDriver[workloads.Group]):
    """Each member is checked and run by the driver of its own kind."""

    async def why_not(self, check: CheckProgram) -> Reason:
        reason: Reason = ""
        if check.task.has_network:
            reason = await self.host.why_not_podman(check.task)
        return reason or await super().why_not(check)

    async def run(self, instance: OrderedInstance, log: InstanceLog) -> ExitStatus:
        async def run_member(member: Member) -> ExitStatus:
            return await self.host.run_to_end(member, log.of_member(lambda: member.label))

        async with (
            self.host.groups.of(instance, self.host.section()) as prepared,
            self.host.holders.of(instance, prepared, log) as shared,
        ):
            group = Group(
                instance.run,
                shared,
                run_member=run_member,
                report=instance.report,
                describe=self.host.describe,
                note=log.note,
                clock=self.host.clock,
            )
            status = await self.host.runner.watch(instance, group, log)
        log.repeat(group.culprit)
        return status
