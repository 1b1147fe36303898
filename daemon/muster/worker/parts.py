"""Makes the parts of a worker, connects them, and runs their background tasks."""

from __future__ import annotations

import contextlib
from collections.abc import Awaitable, Callable, Mapping
from pathlib import Path

import trio

from muster.base.config.schema import Config, WorkerSection
from muster.base.logs import Logger
from muster.base.world import Clock, ThreadOffload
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
from muster.worker.groups.group_setup import GroupSetup
from muster.worker.host.addresses import Addresses
from muster.worker.host.cgroups import Cgroups
from muster.worker.host.config_files import ConfigFiles
from muster.worker.host.disk_probe import DiskProbe
from muster.worker.host.firewall import Firewall
from muster.worker.host.gpus import Gpus
from muster.worker.host.held_addresses import HeldAddresses
from muster.worker.host.host_command import Accounts, Commands
from muster.worker.host.processes import Processes
from muster.worker.instances import OrderedInstance
from muster.worker.leftovers import FILES, PODMAN_USED
from muster.worker.output.access_log import AccessLog
from muster.worker.output.logs import Logs
from muster.worker.python.agent_checks import AgentChecks
from muster.worker.python.agent_processes import AgentProcesses
from muster.worker.python.code_requests import CodeRequests
from muster.worker.python.environments import Environments
from muster.worker.runner import Runner, container_of
from muster.worker.server import Server
from muster.worker.volumes.archives import Archives
from muster.worker.volumes.volumes import Volumes
from muster_protocol.programs.exchange import CheckProgram, CodeWanted, DataStreamWanted
from muster_protocol.worker.machine import WorkerEvent
from muster_protocol.worker.messages import WorkerStatus


class WorkerParts:
    """All that checks and runs programs on this host, and the socket on which the daemon calls."""

    def __init__(
        self,
        config: Config,
        *,
        instances: Mapping[int, OrderedInstance],
        report: Callable[[WorkerEvent], bool],
        deliver: Callable[[WorkerEvent], object],
        status: Callable[[], WorkerStatus],
        reaches_leader: Callable[[], Awaitable[bool]],
        processes: Processes,
        cgroups: Cgroups | None,
        gpus: Gpus,
        clock: Clock,
        logger: Logger,
        environ: Mapping[str, str],
        runtime: Path,
    ) -> None:
        """`instances`: the worker's own, which it keeps up to date. `report` takes the events of
        these parts, and `deliver` the daemon's messages. Errors: OSError."""
        section = config.worker
        offload = ThreadOffload()
        self._instances = instances
        self._clock = clock
        self.logs = Logs(
            Path(section.state_dir) / "output", clock=clock, offload=offload, logger=logger
        )
        self._access_log = AccessLog(
            Path(section.state_dir) / "requests",
            node=config.node.name,
            clock=clock,
            offload=offload,
            logger=logger,
        )
        self._addresses = Addresses()
        self.firewall = Firewall(section, clock=clock, logger=logger)
        self.held_addresses = HeldAddresses(
            self._addresses, self.firewall, clock=clock, logger=logger
        )
        self.commands = commands = _commands_of(config, environ, runtime)
        self.agents = agents = AgentProcesses(
            commands, processes, clock, directory=runtime / "agents"
        )
        code = CodeRequests(clock, logger, self._request_stream)
        self._podman = podman = Podman(processes, environ, clock, used=runtime / PODMAN_USED.name)
        self._podman_rules = PodmanRules(podman, self.firewall, clock=clock, logger=logger)
        networks = Networks(
            podman, self.firewall, hosts_files=runtime / "hosts", node=commands.node
        )
        lookups = ImageLookups(
            podman,
            Path(section.state_dir),
            section=self.section,
            report=report,
            clock=clock,
            logger=logger,
        )
        containers = Containers(commands, podman, lookups, networks)
        disk = DiskProbe(Path(section.state_dir), clock)
        self.drivers = Drivers(
            section=self.section,
            describe=report,
            clock=clock,
            is_running=lambda name: any(each.run.name == name for each in instances.values()),
            offload=offload,
            runtime=runtime,
            access_log=self._access_log,
            runner=Runner(
                clock, commands, processes, podman, self.held_addresses, disk, reaches_leader
            ),
            checks=CheckCommands(clock, commands, processes),
            commands=commands,
            processes=processes,
            files=ConfigFiles(runtime / FILES.name),
            gpus=gpus,
            environments=Environments(
                section,
                commands,
                processes,
                fetch=code.fetch,
                environ=environ,
                clock=clock,
                logger=logger,
            ),
            fetches=Fetches(
                commands,
                processes,
                PushedImages(podman, self.section),
                has_blob=code.has_blob,
                socket=config.control.socket,
                clock=clock,
                logger=logger,
            ),
            agents=agents,
            agent_checks=AgentChecks(agents, clock),
            containers=containers,
            attachments=Attachments(podman, networks, self.firewall, self._podman_rules),
            groups=GroupSetup(
                commands, containers, processes, cgroups=cgroups, runtime=runtime, clock=clock
            ),
        )
        self.volumes = Volumes(
            section, clock=clock, report=report, request_stream=self._request_stream
        )
        self.admission = self._new_admission()
        self.server = Server(
            clock=clock,
            logger=logger,
            offload=offload,
            logs=self.logs,
            access_log=self._access_log,
            deliver=deliver,
            status=status,
            serve_agents=agents.serve,
            serve_volume=self.volumes.take_connection,
            serve_archive=Archives(
                self.volumes, clock=clock, new_admission=self._new_admission
            ).serve,
            serve_code=code.serve,
            serve_files=self.drivers.fetches.scrubs.serve,
            serve_exec=self._new_exec_service().serve,
        )

    def section(self) -> WorkerSection:
        """The present settings."""
        return self.admission.section

    def _request_stream(self, request: DataStreamWanted | CodeWanted) -> bool:
        return self.server.request_stream(request)

    def _new_admission(self) -> Admission:
        return Admission(
            section=self.volumes.section,
            clock=self._clock,
            drivers=self.drivers,
            addresses=self._addresses,
            inspect_volume=self.volumes.inspect,
            is_inspecting=self.volumes.is_inspecting,
            find_runner=self._find_runner,
        )

    def _find_runner(self, check: CheckProgram) -> health.RunCommand | None:
        """`Runner.beside` for an instance that only needs a new health check; None if there is
        none."""
        if not check.alike_since:
            return None
        alike = (instance for instance in self._instances.values() if check.is_alike(instance.run))
        instance = next(alike, None)
        return self.drivers.runner.beside(instance) if instance is not None else None

    def _new_exec_service(self) -> ExecService:
        return ExecService(
            instances=self._instances,
            section=self.section,
            container_name=container_of,
            commands=self.commands,
            processes=self.drivers.processes,
            podman=self._podman,
            clock=self._clock,
        )

    async def start(self, nursery: trio.Nursery) -> None:
        """Start the background tasks, except for the server."""
        await nursery.start(self.drivers.agent_checks.run)
        await nursery.start(self.drivers.environments.run)
        await nursery.start(self.drivers.fetches.run)
        await nursery.start(self._access_log.run)
        nursery.start_soon(self.logs.run)
        nursery.start_soon(self.drivers.agents.run)
        nursery.start_soon(self._podman.run)
        nursery.start_soon(self.firewall.run)
        nursery.start_soon(self._podman_rules.run)
        nursery.start_soon(self.commands.find_missing_users, self._clock)

    def apply_settings(self, section: WorkerSection, accounts: Accounts) -> None:
        self.commands.accounts = accounts
        self.admission.section = section
        self.volumes.section = section
        self.firewall.apply_settings(section)
        self.drivers.environments.apply_settings(section)

    def remove_runtime_files(self) -> None:
        self.commands.close()
        self.drivers.files.close()
        self.drivers.agents.close()
        with contextlib.suppress(OSError):  # systemd deletes its own, which has more files
            self.drivers.runtime.rmdir()


def _commands_of(config: Config, environ: Mapping[str, str], runtime: Path) -> Commands:
    section = config.worker
    return Commands(
        Accounts(section.users),
        node=config.node.name,
        environ=environ,
        secrets=runtime / "secrets",
        data_below=section.data_below,
        control_socket=config.control.socket,
        environments=section.environments_dir or f"{Path(section.state_dir)}-environments",
    )
