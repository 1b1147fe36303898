"""The worker: carries out what `WorkerMachine` decides.

It runs no user's code itself, so it is never blocked for long. A timer of the kernel kills it at
the end of its lease, and all instances die with it. An error in the worker ends it, too, because it
could not know any more what runs here.
"""

from __future__ import annotations

import contextlib
import os
import socket
from collections.abc import Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import Final

import trio
from msgspec.structs import replace

from muster.base.config.schema import Config, WorkerSection
from muster.base.logs import Logger, log_notify
from muster.base.world import Clock, SystemEntropy, ThreadOffload
from muster.runtime.driver import Driver
from muster.worker import health
from muster.worker.admission import Admission
from muster.worker.containers.containers import Containers
from muster.worker.containers.image_lookups import ImageLookups
from muster.worker.containers.networks import Networks
from muster.worker.containers.options import container_name
from muster.worker.containers.pinned_tags import PinnedTags
from muster.worker.containers.podman import Podman
from muster.worker.exec.service import ExecService
from muster.worker.groups.group import Group
from muster.worker.groups.group_setup import GroupSetup
from muster.worker.groups.member import Member
from muster.worker.groups.parents import Parent, new_parent
from muster.worker.host.addresses import Addresses
from muster.worker.host.cgroups import Cgroups
from muster.worker.host.config_files import ConfigFiles
from muster.worker.host.firewall import Firewall
from muster.worker.host.gpus import Gpus
from muster.worker.host.held_addresses import HeldAddresses
from muster.worker.host.host_command import Accounts, Commands, ProcessSpec
from muster.worker.host.host_facts import host_facts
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
from muster.worker.lease import Lease
from muster.worker.leftovers import FILES, PODMAN_USED
from muster.worker.load_reports import report_usage
from muster.worker.output.logs import InstanceLog, Logs
from muster.worker.python.agent_checks import AgentChecks
from muster.worker.python.agent_process import AgentInstance
from muster.worker.python.agent_processes import AgentProcesses
from muster.worker.python.code_requests import CodeRequests
from muster.worker.python.environments import Environments
from muster.worker.server import Server
from muster.worker.sessions import SessionFile
from muster.worker.systemd.journal import UnitJournal
from muster.worker.systemd.units import start_unit
from muster.worker.volumes.archives import Archives
from muster.worker.volumes.volumes import Volumes
from muster_protocol.effects import Effect, Notify
from muster_protocol.programs.exchange import (
    AskToStop,
    CheckProgram,
    CodeWanted,
    DataOrder,
    DataStreamWanted,
    Described,
    Exited,
    Finished,
    HealthChecked,
    InstanceVolume,
    KeepAgents,
    Kill,
    Killed,
    Launch,
    LeaseUntil,
    LookUpImages,
    NewCheck,
    RenewalReply,
    ReplaceMembers,
    SendRenewal,
    SendVolumes,
    StopRequested,
    TryFit,
    WorkerReloaded,
)
from muster_protocol.programs.ingress import is_ingress
from muster_protocol.programs.reasons import Reason
from muster_protocol.worker.machine import WorkerMachine

LAST_OUTPUT_TIMEOUT_S: Final = 1.0
"""How long the worker waits for the last output of an instance that has ended. Another process may
keep its pipe open."""

FLUSH_TIMEOUT_S: Final = 1.0
"""The time for the last renewal to reach the daemon."""


class Worker:
    """Runs the instances of programs on this host."""

    is_stopping = False

    def __init__(
        self,
        config: Config,
        *,
        sessions: SessionFile,
        replaces: tuple[str, ...],
        cgroups: Cgroups | None,
        gpus: Gpus,
        clock: Clock,
        logger: Logger,
        environ: Mapping[str, str],
        runtime: Path,
        lease: Lease,
    ) -> None:
        """`replaces`: sessions of earlier workers, of which no process is left. `clock`: measures
        CLOCK_BOOTTIME. `runtime`: a directory in memory. Errors: OSError."""
        section = config.worker
        self._offload = ThreadOffload()
        self._sessions = sessions
        self.clock = clock
        self.logger = logger
        self._runtime = runtime
        self.lease = lease
        self.gpus = gpus
        self._instances: dict[int, OrderedInstance] = {}
        """By the epoch of their start."""
        self._starting = trio.Lock()
        """One start per iteration of the event loop: after the death of a host, a thousand may be
        due, and meanwhile the lease must be renewed."""
        self._finished = trio.Event()
        output = Path(section.state_dir) / "output"
        self.logs = Logs(output, clock=clock, offload=self._offload, logger=logger)
        self.addresses = Addresses()
        self._firewall = Firewall(clock=clock, logger=logger)
        self._held_addresses = HeldAddresses(
            self.addresses, self._firewall, clock=clock, logger=logger
        )
        self.processes = Processes(clock=clock, lock=sessions.lock, cgroups=cgroups)
        self.commands = Commands(
            Accounts(section.users),
            node=config.node.name,
            environ=environ,
            secrets=runtime / "secrets",
            data_below=section.data_below,
            control_socket=config.control.socket,
            environments=section.environments_dir or f"{Path(section.state_dir)}-environments",
        )
        self._open_python(section, environ)
        machine = _machine(section, replaces, gpus, now=clock.now())
        self.driver = Driver(machine, name="worker", clock=clock, perform=self._perform)
        self._open_containers(section, environ, cgroups)
        self.volumes = Volumes(
            section, clock=clock, report=self.driver.complete, request_stream=self._request_stream
        )
        self._admission = self._new_admission()
        archives = Archives(self.volumes, clock=clock, new_admission=self._new_admission)
        self.server = Server(
            clock=clock,
            logger=logger,
            offload=self._offload,
            logs=self.logs,
            deliver=self._deliver,
            serve_agents=self.agents.serve,
            serve_volume=self.volumes.take_connection,
            serve_archive=archives.serve,
            serve_code=self._code.serve,
            serve_exec=self._new_exec_service().serve,
        )

    def _new_exec_service(self) -> ExecService:
        return ExecService(
            instances=self._instances,
            section=lambda: self._admission.section,
            container_name=_container_name,
            commands=self.commands,
            processes=self.processes,
            podman=self._podman,
            clock=self.clock,
        )

    def _open_python(self, section: WorkerSection, environ: Mapping[str, str]) -> None:
        """Make what agents and programs with `deps` need. Errors: OSError."""
        directory = self._runtime / "agents"
        self.agents = AgentProcesses(self.commands, self.processes, self.clock, directory=directory)
        self.agent_checks = AgentChecks(self.agents, self.clock)
        self._code = CodeRequests(self.clock, self.logger, self._request_stream)
        self._environments = Environments(
            section,
            self.commands,
            self.processes,
            fetch=self._code.fetch,
            environ=environ,
            clock=self.clock,
            logger=self.logger,
        )

    def _open_containers(
        self, section: WorkerSection, environ: Mapping[str, str], cgroups: Cgroups | None
    ) -> None:
        """Make what containers and groups need. Errors: OSError."""
        runtime = self._runtime
        self._files = ConfigFiles(runtime / FILES.name)
        self._podman = Podman(self.processes, environ, used=runtime / PODMAN_USED.name)
        lookups = ImageLookups(
            self._podman,
            PinnedTags(Path(section.state_dir) / "tags", self.logger),
            section=lambda: self._admission.section,
            report=self.driver.complete,
            clock=self.clock,
        )
        networks = Networks(self._podman, self._firewall, hosts_files=runtime / "hosts")
        self.containers = Containers(self.commands, self._podman, lookups, networks)
        self._groups = GroupSetup(
            self.commands,
            self.containers,
            self.processes,
            cgroups=cgroups,
            runtime=runtime,
            clock=self.clock,
        )

    def _new_admission(self) -> Admission:
        return Admission(
            section=self.volumes.section,
            clock=self.clock,
            offload=self._offload,
            commands=self.commands,
            processes=self.processes,
            addresses=self.addresses,
            inspect_volume=self.volumes.inspect,
            is_inspecting=self.volumes.is_inspecting,
            why_not_podman=self.containers.why_not,
            why_not_agent=self.agent_checks.check,
            why_no_environment=self._environments.check,
            find_runner=self._find_runner,
            is_running=lambda name: any(each.run.name == name for each in self._instances.values()),
        )

    def _deliver(self, message: object) -> None:
        if isinstance(message, RenewalReply):
            self.containers.host_address = message.address
        self.driver.complete(message)

    def _request_stream(self, request: DataStreamWanted | CodeWanted) -> bool:
        return self.server.request_stream(request)

    async def run(self, listener: socket.socket) -> None:
        """Run until `stop` has ended all instances."""
        async with trio.open_nursery() as self._nursery:
            await self._nursery.start(self.agent_checks.run)
            await self._nursery.start(self._environments.run)
            self._nursery.start_soon(self.driver.run)
            self._nursery.start_soon(self.logs.run)
            self._nursery.start_soon(self.agents.run)
            self._nursery.start_soon(self._podman.run)
            self._nursery.start_soon(self._firewall.run)
            self._nursery.start_soon(self.server.run, listener)
            self._nursery.start_soon(
                report_usage, self._instances, self.clock, self.driver.complete
            )
            self._nursery.start_soon(self.gpus.retry, self._report_facts)
            self._nursery.start_soon(self.commands.find_missing_users, self.clock)
            await self._finished.wait()
            with self.clock.move_on_after(FLUSH_TIMEOUT_S):
                await self.server.flush()
                await self.logs.flushed()
            with contextlib.suppress(OSError):  # the next worker then reports a kill, no more
                self._sessions.close()
            self.commands.close()
            self._files.close()
            self.agents.close()
            with contextlib.suppress(OSError):  # systemd deletes its own, which has more files
                self._runtime.rmdir()
            self._nursery.cancel_scope.cancel()
        self.volumes.close()

    def stop(self) -> None:
        """Stop all instances gracefully, then the worker."""
        self.is_stopping = True
        self.driver.complete(StopRequested())

    @property
    def reloading(self) -> trio.Lock:
        """Hold this lock while the settings change. No check of a program ends meanwhile."""
        return self._admission.reloading

    def apply_settings(self, section: WorkerSection, accounts: Accounts) -> None:
        """Apply reloaded settings. Programs keep running."""
        self.commands.accounts = accounts
        self._admission.section = section
        self.volumes.section = section
        self._environments.apply_settings(section)
        self._report_facts()

    def _report_facts(self) -> None:
        labels = self._admission.section.labels_by_name
        self.driver.complete(WorkerReloaded(labels, self.gpus.devices))

    # --- effects ----------------------------------------------------------------------------

    def _perform(self, effect: Effect) -> None:
        if isinstance(effect, SendRenewal):
            self._renew(effect)
        elif isinstance(effect, LeaseUntil):
            self._set_lease(effect.at)
        elif isinstance(effect, Launch):
            instance = OrderedInstance(effect.run, self.driver.complete)
            self._instances[effect.run.epoch] = instance
            self._nursery.start_soon(self._run_instance, instance)
        elif isinstance(effect, AskToStop):
            self._instances[effect.epoch].ask_to_stop()
        elif isinstance(effect, Kill):
            self._instances[effect.epoch].kill()
        elif isinstance(effect, NewCheck):
            self._instances[effect.epoch].replace_check(effect)
        elif isinstance(effect, ReplaceMembers):
            self._replace_members(effect)
        elif isinstance(effect, InstanceVolume):
            self._follow_volume(self._instances[effect.epoch], effect.order)
        else:
            self._perform_for_host(effect)

    def _perform_for_host(self, effect: Effect) -> None:
        """The effects that concern neither the lease nor one instance."""
        if isinstance(effect, SendVolumes):
            self.volumes.send(effect.checks, self._nursery)
        elif isinstance(effect, LookUpImages):
            self.containers.lookups.follow(effect.lookups)
        elif isinstance(effect, KeepAgents):
            self.agent_checks.keep(effect.versions)
        elif isinstance(effect, TryFit):
            self._nursery.start_soon(self._check_admission, effect.check)
        elif isinstance(effect, Notify):
            log_notify(self.logger, effect)
        else:
            assert isinstance(effect, Finished), effect
            self._finished.set()

    def _renew(self, effect: SendRenewal) -> None:
        renew = effect.renew
        try:
            self._sessions.write((*renew.replaces, renew.session))
        except OSError as error:
            # The next worker would not know this session, and could not report its end to the
            # leader. So the leader must not learn of it.
            self.logger.error("session.unwritten", why=str(error))
            return
        self.server.send(renew)

    def _set_lease(self, until: float | None) -> None:
        self.lease.set(until)
        if until is not None:
            self._held_addresses.renew(until)

    def _replace_members(self, effect: ReplaceMembers) -> None:
        instance = self._instances.get(effect.epoch)
        if instance is None:
            return  # it has just ended
        instance.run = replace(effect.run, epoch=effect.epoch, data=instance.run.data)
        if isinstance(instance.running, Group):
            instance.running.update(instance.run)

    def _follow_volume(self, instance: OrderedInstance, order: DataOrder | None) -> None:
        self.volumes.follow(instance.run.name, order)
        if order is not None and not order.is_trial:
            instance.may_serve.set()

    async def _check_admission(self, check: CheckProgram) -> None:
        if fit := await self._admission.check(check):
            self.driver.complete(fit)

    # --- instances -----------------------------------------------------------------------------

    async def _run_instance(self, instance: OrderedInstance) -> None:
        """One instance, from its start until none of its processes is left."""
        run = instance.run
        log = InstanceLog(self.logs, instance.run, self.clock)
        log.note(f"starts on {self.commands.node}")
        self.logger.info("program.started", name=run.name, epoch=run.epoch)
        if run.delay_s:
            with self.clock.move_on_after(run.delay_s):
                await instance.stopping.wait()
        if run.task.data:
            killed = partial(instance.report, Killed(run.epoch))
            status = await self.volumes.run(
                instance, partial(self._run_to_end, instance, log), killed=killed
            )
        else:
            status = await self._run_to_end(instance, log)
        reason = f": {status.why}" if status.why else ""
        log.end(f"ended with {status.how}{reason}")
        self.logger.info("program.ended", name=run.name, code=status.code, why=str(status.why))
        del self._instances[run.epoch]
        self.driver.complete(Exited(run.epoch, status.code, status.why, status.was_interrupted))

    async def _run_to_end(self, instance: OrderedInstance, log: InstanceLog) -> ExitStatus:
        try:
            with self._environments.in_use(instance.run.name, instance.run.task):
                async with (
                    self._held_addresses.of(instance, self._admission.section.addresses),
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
            allowed = self._admission.section.units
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
            self._files.of_command(task.files, command.account) as instance.variables,
            contextlib.ExitStack() as cleanup,
        ):
            if task.data and not self.processes.have_cgroups:
                parent = new_parent(run.name, None, runtime=self._runtime, clock=self.clock)
                instance.parent = cleanup.enter_context(parent).path
            ready = ingress_command(command) if is_ingress(task) else command
            return await self._run_command(instance, _with_variables(ready, instance), log)

    async def _run_group(self, instance: OrderedInstance, log: InstanceLog) -> ExitStatus:
        async def run_member(member: Member) -> ExitStatus:
            return await self._run_to_end(member, log.of_member(member.name))

        async with self._groups.of(instance, self._admission.section) as shared:
            group = Group(
                instance.run,
                shared,
                run_member=run_member,
                report=instance.report,
                describe=self.driver.complete,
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
        name = _container_name(instance)
        section = self._admission.section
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
            self._files.of_container(task.files) as files,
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
                self.driver.complete(Described(run.epoch, has_check=False))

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

        run_command = partial(self._run_beside, instance)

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
                nursery.start_soon(self._held_addresses.watch, instance, log, report_health)
            status = await running.wait()
            nursery.cancel_scope.cancel()
        return status

    def _find_runner(self, check: CheckProgram) -> health.RunCommand | None:
        """`_run_beside` for an instance that only needs a new health check; None if there is
        none."""
        alike = (instance for instance in self._instances.values() if check.is_alike(instance.run))
        instance = next(alike, None)
        return partial(self._run_beside, instance) if instance is not None else None

    async def _run_beside(
        self, instance: OrderedInstance, argv: Sequence[str], timeout_s: float
    ) -> tuple[int, str]:
        """Run a short command beside an instance, or in its container. Errors: CannotStart."""
        run = instance.run
        if run.task.container is not None:
            if instance.lacks_container:
                raise CannotStart("its container has not started yet")
            command = self._podman.command("exec", _container_name(instance), *argv)
            return await self.processes.run_short(command, timeout_s=timeout_s)
        command = _with_variables(self.commands.make(run.name, run.task, argv), instance)
        with self.commands.with_token(command, run) as command:
            return await self.processes.run_short(command, timeout_s=timeout_s)


def _with_variables(command: ProcessSpec, instance: OrderedInstance) -> ProcessSpec:
    return replace(command, environment={**command.environment, **instance.variables})


def _container_name(instance: OrderedInstance) -> str:
    member = [instance.name] if isinstance(instance, Member) else []
    return container_name(instance.run.name, instance.run.slot, *member)


def _machine(
    section: WorkerSection, replaces: tuple[str, ...], gpus: Gpus, *, now: float
) -> WorkerMachine:
    return WorkerMachine(
        facts=host_facts(section, gpus),
        fresh_id=lambda: SystemEntropy().token_bytes(16).hex(),
        replaces=replaces,
        now=now,
    )
