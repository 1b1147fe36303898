"""The worker: carries out what `WorkerMachine` decides.

It runs no user's code itself, so it is never blocked for long. A timer of the kernel kills it at
the end of its lease, and all instances die with it. An error in the worker ends it, too, because it
could not know any more what runs here. An error in one connection ends only that (`server`).
"""

from __future__ import annotations

import contextlib
import socket
from collections.abc import Mapping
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
from muster.worker.artifacts.fetches import Fetches
from muster.worker.check_commands import CheckCommands
from muster.worker.containers.attachments import Attachments
from muster.worker.containers.containers import Containers
from muster.worker.containers.image_lookups import ImageLookups
from muster.worker.containers.networks import Networks
from muster.worker.containers.podman import Podman
from muster.worker.containers.podman_rules import PodmanRules
from muster.worker.containers.pushed_images import PushedImages
from muster.worker.drivers import Drivers
from muster.worker.exec.service import ExecService
from muster.worker.groups.group import Group
from muster.worker.groups.group_setup import GroupSetup
from muster.worker.host.addresses import Addresses
from muster.worker.host.cgroups import Cgroups
from muster.worker.host.config_files import ConfigFiles
from muster.worker.host.disk_probe import DiskProbe
from muster.worker.host.firewall import Firewall
from muster.worker.host.gpus import Gpus
from muster.worker.host.held_addresses import HeldAddresses
from muster.worker.host.host_command import Accounts, Commands
from muster.worker.host.host_facts import host_facts
from muster.worker.host.processes import Processes
from muster.worker.instances import OrderedInstance
from muster.worker.keeper_socket import KeeperSocket
from muster.worker.lease import Lease
from muster.worker.leftovers import FILES, PODMAN_USED
from muster.worker.load_reports import report_usage
from muster.worker.output.logs import InstanceLog, Logs
from muster.worker.python.agent_checks import AgentChecks
from muster.worker.python.agent_processes import AgentProcesses
from muster.worker.python.code_requests import CodeRequests
from muster.worker.python.environments import Environments
from muster.worker.runner import Runner, container_of
from muster.worker.server import Server
from muster.worker.sessions import SessionFile
from muster.worker.volumes.archives import Archives
from muster.worker.volumes.volumes import Volumes
from muster_protocol.effects import Effect, Notify
from muster_protocol.programs.exchange import (
    AskToStop,
    CheckProgram,
    CodeWanted,
    DataOrder,
    DataStreamWanted,
    Exited,
    Finished,
    InstanceVolume,
    KeepAgents,
    Kill,
    Killed,
    Launch,
    LeaseUntil,
    LookUpImages,
    NewCheck,
    Phase,
    RenewalReply,
    ReplaceMembers,
    SendBeats,
    SendHeartbeat,
    SendRenewal,
    SendVolumes,
    StopRequested,
    TryFit,
    WorkerReloaded,
)
from muster_protocol.programs.terms import KeeperNotice
from muster_protocol.worker.machine import WorkerMachine
from muster_protocol.worker.messages import WorkerStatus

FLUSH_TIMEOUT_S: Final = 1.0
"""The time for the last renewal to reach the daemon."""


class MachineFailed(BaseException):
    """An event has failed halfway. No task that has reported one may catch this."""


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
        self._updates: dict[int, ReplaceMembers] = {}
        """The newest order of each group that has not got it yet, by its epoch."""
        self._finished = trio.Event()
        self._disk = DiskProbe(Path(section.state_dir), self.clock)
        output = Path(section.state_dir) / "output"
        self.logs = Logs(output, clock=clock, offload=self._offload, logger=logger)
        self.addresses = Addresses()
        self._firewall = Firewall(section, clock=clock, logger=logger)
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
        machine = WorkerMachine(
            facts=host_facts(section, gpus),
            fresh_id=lambda: SystemEntropy().token_bytes(16).hex(),
            replaces=replaces,
            may_escape=lambda task: cgroups is not None and self.commands.accounts.is_root(task),
            now=clock.now(),
        )
        self.driver = Driver(machine, name="worker", clock=clock, perform=self._perform)
        self._keepers = KeeperSocket(self._report, logger)
        self._open_containers(section, environ, cgroups)
        self._fetches = Fetches(
            self.commands,
            self.processes,
            PushedImages(self._podman, lambda: self._admission.section, clock),
            has_blob=self._code.has_blob,
            socket=config.control.socket,
            clock=clock,
            logger=logger,
        )
        self.volumes = Volumes(
            section, clock=clock, report=self._report, request_stream=self._request_stream
        )
        self._drivers = self._new_drivers()
        self._admission = self._new_admission()
        archives = Archives(self.volumes, clock=clock, new_admission=self._new_admission)
        self.server = Server(
            clock=clock,
            logger=logger,
            offload=self._offload,
            logs=self.logs,
            deliver=self._deliver,
            status=lambda: _status_of(machine, clock.now()),
            serve_agents=self.agents.serve,
            serve_volume=self.volumes.take_connection,
            serve_archive=archives.serve,
            serve_code=self._code.serve,
            serve_files=self._fetches.scrubs.serve,
            serve_exec=self._new_exec_service().serve,
        )

    def _new_drivers(self) -> Drivers:
        runner = Runner(
            self.clock,
            self.commands,
            self.processes,
            self._podman,
            self._held_addresses,
            self._disk,
        )
        return Drivers(
            section=lambda: self._admission.section,
            describe=self._report,
            clock=self.clock,
            is_running=lambda name: any(each.run.name == name for each in self._instances.values()),
            offload=self._offload,
            runtime=self._runtime,
            runner=runner,
            checks=CheckCommands(self.clock, self.commands, self.processes),
            commands=self.commands,
            processes=self.processes,
            files=self._files,
            gpus=self.gpus,
            environments=self._environments,
            fetches=self._fetches,
            agents=self.agents,
            agent_checks=self.agent_checks,
            containers=self.containers,
            attachments=self._attachments,
            groups=self._groups,
        )

    def _new_exec_service(self) -> ExecService:
        return ExecService(
            instances=self._instances,
            section=lambda: self._admission.section,
            container_name=container_of,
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
            Path(section.state_dir),
            section=lambda: self._admission.section,
            report=self._report,
            clock=self.clock,
            logger=self.logger,
        )
        networks = Networks(
            self._podman, self._firewall, hosts_files=runtime / "hosts", node=self.commands.node
        )
        self.containers = Containers(self.commands, self._podman, lookups, networks)
        self._podman_rules = PodmanRules(
            self._podman, self._firewall, clock=self.clock, logger=self.logger
        )
        self._attachments = Attachments(self._podman, networks, self._firewall, self._podman_rules)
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
            drivers=self._drivers,
            addresses=self.addresses,
            inspect_volume=self.volumes.inspect,
            is_inspecting=self.volumes.is_inspecting,
            find_runner=self._find_runner,
        )

    def _report(self, event: object) -> bool:
        """Pass an event to the machine, and carry out its effects in the caller's task."""
        try:
            return self.driver.complete(event)
        except Exception as error:
            raise MachineFailed from error

    def _deliver(self, message: object) -> None:
        if isinstance(message, RenewalReply):
            self.commands.host_address = message.address
            self._firewall.admit(message.members)
        elif isinstance(message, KeeperNotice):
            self._keepers.configure(message.settings)
        self._report(message)

    def _request_stream(self, request: DataStreamWanted | CodeWanted) -> bool:
        return self.server.request_stream(request)

    async def run(self, listener: socket.socket) -> None:
        """Run until `stop` has ended all instances."""
        async with trio.open_nursery() as self._nursery:
            await self._nursery.start(self.agent_checks.run)
            await self._nursery.start(self._environments.run)
            await self._nursery.start(self._fetches.run)
            self._nursery.start_soon(self.driver.run)
            self._nursery.start_soon(self._keepers.run)
            self._nursery.start_soon(self.logs.run)
            self._nursery.start_soon(self.agents.run)
            self._nursery.start_soon(self._podman.run)
            self._nursery.start_soon(self._firewall.run)
            self._nursery.start_soon(self._podman_rules.run)
            self._nursery.start_soon(self.server.run, listener)
            self._nursery.start_soon(report_usage, self._instances, self.clock, self._report)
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
        self._report(StopRequested())

    @property
    def reloading(self) -> trio.Lock:
        """Hold this lock while the settings change. No check of a program ends meanwhile."""
        return self._admission.reloading

    def apply_settings(self, section: WorkerSection, accounts: Accounts) -> None:
        """Apply reloaded settings. Programs keep running."""
        self.commands.accounts = accounts
        self._admission.section = section
        self.volumes.section = section
        self._firewall.apply_settings(section)
        self._environments.apply_settings(section)
        self._report_facts()

    def _report_facts(self) -> None:
        labels = self._admission.section.labels_by_name
        self._report(WorkerReloaded(labels, self.gpus.devices))

    # --- effects ----------------------------------------------------------------------------

    def _perform(self, effect: Effect) -> None:
        if isinstance(effect, SendRenewal):
            self._renew(effect)
            self._held_addresses.refresh_long_lease()
        elif isinstance(effect, SendBeats):
            self._keepers.send(effect.beats)
            self._held_addresses.refresh_short_lease()
        elif isinstance(effect, SendHeartbeat):
            self.server.send_heartbeat(effect.beat)
            self._held_addresses.refresh_short_lease()
        elif isinstance(effect, LeaseUntil):
            self._set_lease(effect.at)
        elif isinstance(effect, Launch):
            instance = OrderedInstance(effect.run, self._report)
            self._instances[effect.run.epoch] = instance
            self._nursery.start_soon(self._run_instance, instance)
        elif isinstance(effect, AskToStop):
            self._instances[effect.epoch].ask_to_stop()
        elif isinstance(effect, Kill):
            self._instances[effect.epoch].kill()
        elif isinstance(effect, NewCheck):
            self._instances[effect.epoch].replace_check(effect)
        elif isinstance(effect, ReplaceMembers):
            self._queue_update(effect)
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
            self._sessions.write((*renew.replaces, renew.session), has_lease=not renew.is_new)
        except OSError as error:
            # The next worker would not know this session, and could not report its end to the
            # leader. So the leader must not learn of it.
            self.logger.error("session.unwritten", why=str(error))
            return
        self.server.send(replace(renew, is_copy=self._sessions.is_copy))

    def _set_lease(self, until: float | None) -> None:
        self.lease.set(until)
        if until is not None:
            self._held_addresses.renew(until)

    def _queue_update(self, effect: ReplaceMembers) -> None:
        instance = self._instances.get(effect.epoch)
        if instance is None:
            return  # it has just ended
        if effect.epoch not in self._updates:
            self._nursery.start_soon(self._replace_members, instance, effect.epoch)
        self._updates[effect.epoch] = effect

    async def _replace_members(self, instance: OrderedInstance, epoch: int) -> None:
        """A new version waits for its snapshot. Later orders replace it meanwhile."""
        run = self._updates[epoch].run
        is_new = run.version != instance.run.version
        if is_new and (reason := await self.volumes.retain_before(instance, run)):
            self.logger.error("snapshot.failed", name=run.name, why=reason)
        effect = self._updates.pop(epoch)
        if epoch not in self._instances:
            return
        instance.run = replace(effect.run, epoch=effect.epoch, data=instance.run.data)
        if isinstance(instance.running, Group):
            instance.running.update(instance.run)

    def _follow_volume(self, instance: OrderedInstance, order: DataOrder | None) -> None:
        self.volumes.follow(instance.run.name, order)
        if order is not None and not order.is_trial:
            instance.may_serve.set()

    async def _check_admission(self, check: CheckProgram) -> None:
        if fit := await self._admission.check(check):
            self._report(fit)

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
                instance, partial(self._drivers.run_to_end, instance, log), killed=killed
            )
        else:
            status = await self._drivers.run_to_end(instance, log)
        reason = f": {status.why}" if status.why else ""
        log.end(f"ended with {status.how}{reason}")
        self.logger.info("program.ended", name=run.name, code=status.code, why=str(status.why))
        del self._instances[run.epoch]
        self._report(Exited(run.epoch, status.code, status.why, status.was_interrupted))

    def _find_runner(self, check: CheckProgram) -> health.RunCommand | None:
        """`run_beside` for an instance that only needs a new health check; None if there is
        none."""
        if not check.alike_since:
            return None
        alike = (instance for instance in self._instances.values() if check.is_alike(instance.run))
        instance = next(alike, None)
        return partial(self._drivers.runner.run_beside, instance) if instance is not None else None


def _status_of(machine: WorkerMachine, now: float) -> WorkerStatus:
    phases = Phase.STARTING, Phase.RUNNING
    running = [each for each in machine.instances.values() if each.phase in phases]
    names = tuple(sorted({each.run.name for each in running}))
    if machine.lease.report(now).is_kept or all(each.may_overlap for each in running):
        return WorkerStatus(names)
    return WorkerStatus(names, max(0.0, machine.lease.stop_at - now))
