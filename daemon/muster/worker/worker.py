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
from muster.base.world import Clock, SystemEntropy
from muster.runtime.driver import Driver
from muster.worker.groups.group import Group
from muster.worker.host.cgroups import Cgroups
from muster.worker.host.gpus import Gpus
from muster.worker.host.host_command import Accounts
from muster.worker.host.host_facts import host_facts
from muster.worker.host.processes import Processes
from muster.worker.instances import OrderedInstance
from muster.worker.keeper_socket import KeeperSocket
from muster.worker.lease import Lease
from muster.worker.load_reports import report_usage
from muster.worker.output.logs import InstanceLog
from muster.worker.parts import WorkerParts
from muster.worker.sessions import SessionFile
from muster_protocol.effects import Effect, Notify
from muster_protocol.programs.exchange import (
    AskToStop,
    CheckProgram,
    DataOrder,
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
    Poke,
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
from muster_protocol.worker.machine import WorkerEvent, WorkerMachine
from muster_protocol.worker.messages import WorkerStatus

FLUSH_TIMEOUT_S: Final = 1.0
"""The time for the last renewal to reach the daemon."""

LEADER_TIMEOUT_S: Final = 2.0
"""How long a failed health check waits for the leader: two intervals of the renewals. After a
longer wait, its result would be outdated."""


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
        self._sessions = sessions
        self.clock = clock
        self.logger = logger
        self.lease = lease
        self.gpus = gpus
        self._instances: dict[int, OrderedInstance] = {}
        """By the epoch of their start."""
        self._updates: dict[int, ReplaceMembers] = {}
        """The newest order of each group that has not got it yet, by its epoch."""
        self._finished = trio.Event()
        self._delivered = trio.Event()
        """Set and replaced after each message of the daemon."""
        self._parts = parts = WorkerParts(
            config,
            instances=self._instances,
            report=self._report,
            deliver=self._deliver,
            status=lambda: _status_of(self._machine, clock.now()),
            reaches_leader=self._reaches_leader,
            processes=Processes(clock=clock, lock=sessions.lock, cgroups=cgroups),
            cgroups=cgroups,
            gpus=gpus,
            clock=clock,
            logger=logger,
            environ=environ,
            runtime=runtime,
        )
        self._machine = WorkerMachine(
            facts=host_facts(config.worker, gpus),
            fresh_id=lambda: SystemEntropy().token_bytes(16).hex(),
            replaces=replaces,
            may_escape=lambda task: cgroups is not None and parts.commands.accounts.is_root(task),
            now=clock.now(),
        )
        self.driver = Driver(self._machine, name="worker", clock=clock, perform=self._perform)
        self._keepers = KeeperSocket(self._report, logger)

    def _report(self, event: WorkerEvent) -> bool:
        """Pass an event to the machine, and carry out its effects in the caller's task."""
        try:
            return self.driver.complete(event)
        except Exception as error:
            raise MachineFailed from error

    def _deliver(self, message: WorkerEvent) -> None:
        if isinstance(message, RenewalReply):
            self._parts.commands.host_address = message.address
            self._parts.firewall.admit(message.members)
        elif isinstance(message, KeeperNotice):
            self._keepers.configure(message.settings)
            self._parts.agents.cluster = message.settings.cluster
        self._report(message)
        self._delivered.set()
        self._delivered = trio.Event()

    async def _reaches_leader(self) -> bool:
        """Send a renewal, and wait for a reply. An earlier reply would prove nothing, because the
        network may have failed since."""
        asked_at = self.clock.now()
        self._report(Poke())
        with self.clock.move_on_after(LEADER_TIMEOUT_S):
            while not self._machine.is_led_since(asked_at):
                await self._delivered.wait()
        return self._machine.is_led_since(asked_at)

    async def run(self, listener: socket.socket) -> None:
        """Run until `stop` has ended all instances."""
        async with trio.open_nursery() as self._nursery:
            await self._parts.start(self._nursery)
            self._nursery.start_soon(self.driver.run)
            self._nursery.start_soon(self._keepers.run)
            self._nursery.start_soon(self._parts.server.run, listener)
            self._nursery.start_soon(report_usage, self._instances, self.clock, self._report)
            self._nursery.start_soon(self.gpus.retry, self._report_facts)
            await self._finished.wait()
            with self.clock.move_on_after(FLUSH_TIMEOUT_S):
                await self._parts.server.flush()
                await self._parts.logs.flushed()
            with contextlib.suppress(OSError):  # the next worker then reports a kill, no more
                self._sessions.close()
            self._parts.remove_runtime_files()
            self._nursery.cancel_scope.cancel()
        self._parts.volumes.close()

    def stop(self) -> None:
        """Stop all instances gracefully, then the worker."""
        self.is_stopping = True
        self._report(StopRequested())

    @property
    def reloading(self) -> trio.Lock:
        """Hold this lock while the settings change. No check of a program ends meanwhile."""
        return self._parts.admission.reloading

    def apply_settings(self, section: WorkerSection, accounts: Accounts) -> None:
        """Apply reloaded settings. Programs keep running."""
        self._parts.apply_settings(section, accounts)
        self._report_facts()

    def _report_facts(self) -> None:
        labels = self._parts.admission.section.labels_by_name
        self._report(WorkerReloaded(labels, self.gpus.devices))

    # --- effects ----------------------------------------------------------------------------

    def _perform(self, effect: Effect) -> None:
        if isinstance(effect, SendRenewal):
            self._renew(effect)
            self._parts.held_addresses.refresh_long_lease()
        elif isinstance(effect, SendBeats):
            self._keepers.send(effect.beats)
            self._parts.held_addresses.refresh_short_lease()
        elif isinstance(effect, SendHeartbeat):
            self._parts.server.send_heartbeat(effect.beat)
            self._parts.held_addresses.refresh_short_lease()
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
            self._parts.volumes.send(effect.checks, self._nursery)
        elif isinstance(effect, LookUpImages):
            self._parts.drivers.containers.lookups.follow(effect.lookups)
        elif isinstance(effect, KeepAgents):
            self._parts.drivers.agent_checks.keep(effect.versions)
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
        self._parts.server.send(replace(renew, is_copy=self._sessions.is_copy))

    def _set_lease(self, until: float | None) -> None:
        self.lease.set(until)
        if until is not None:
            self._parts.held_addresses.renew(until)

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
        if is_new and (reason := await self._parts.volumes.retain_before(instance, run)):
            self.logger.error("snapshot.failed", name=run.name, why=reason)
        effect = self._updates.pop(epoch)
        if epoch not in self._instances:
            return
        instance.run = replace(effect.run, epoch=effect.epoch, data=instance.run.data)
        if isinstance(instance.running, Group):
            instance.running.update(instance.run)

    def _follow_volume(self, instance: OrderedInstance, order: DataOrder | None) -> None:
        self._parts.volumes.follow(instance.run.name, order)
        if order is not None and not order.is_trial:
            instance.may_serve.set()

    async def _check_admission(self, check: CheckProgram) -> None:
        if fit := await self._parts.admission.check(check):
            self._report(fit)

    # --- instances -----------------------------------------------------------------------------

    async def _run_instance(self, instance: OrderedInstance) -> None:
        """One instance, from its start until none of its processes is left."""
        run = instance.run
        log = InstanceLog(self._parts.logs, instance.run, self.clock)
        log.note(f"starts on {self._parts.commands.node}")
        self.logger.info("program.started", name=run.name, epoch=run.epoch)
        if run.delay_s:
            with self.clock.move_on_after(run.delay_s):
                await instance.stopping.wait()
        if run.task.data:
            killed = partial(instance.report, Killed(run.epoch))
            status = await self._parts.volumes.run(
                instance, partial(self._parts.drivers.run_to_end, instance, log), killed=killed
            )
        else:
            status = await self._parts.drivers.run_to_end(instance, log)
        reason = f": {status.why}" if status.why else ""
        log.end(f"ended with {status.how}{reason}")
        self.logger.info("program.ended", name=run.name, code=status.code, why=str(status.why))
        del self._instances[run.epoch]
        self._report(Exited(run.epoch, status.code, status.why, status.was_interrupted))


def _status_of(machine: WorkerMachine, now: float) -> WorkerStatus:
    phases = Phase.STARTING, Phase.RUNNING
    running = [each for each in machine.instances.values() if each.phase in phases]
    names = tuple(sorted({each.run.name for each in running}))
    if machine.lease.report(now).is_kept or all(each.may_overlap for each in running):
        return WorkerStatus(names)
    return WorkerStatus(names, max(0.0, machine.lease.stop_at - now))
