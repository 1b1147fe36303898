"""Simulated hosts on which the worker's real `Group` and `Overlap` run, under the real scheduler.

A container's command is `x TAG BEHAVIOUR SECONDS`. It has migrated, or is healthy, after so long.
The behaviours are good, crashes (at that time), hangs (it never gets there), and relapses (it
crashes 6 s later). A visitor asks the leader's backends ten times a second, and keeps a ledger.
"""

from __future__ import annotations

import functools
import math
import queue
import threading

import trio
import trio.testing

from muster.worker.containers.lanes import SUFFIXES, Lane
from muster.worker.groups.group import Group
from muster.worker.groups.member import Shared
from muster.worker.instances import ExitStatus
from muster_protocol.programs import exchange
from muster_protocol.programs.exchange import HealthChecked
from muster_protocol.programs.overlap import Role, starting_first
from muster_protocol.scheduler.overview import OverviewRequest
from muster_simulator.clock import SimClock
from muster_simulator.deterministic import seeded_scheduler
from muster_simulator.machines.volumes import VolumeHosts
from testkit import deployments

STEP_S = 0.1
RELAPSE_S = 6.0
LANES = tuple(Lane(each, None, None, "") for each in SUFFIXES)


class Lockstep:
    """A trio loop that runs only when it is told to. It needs a thread, because each request of a
    command runs a loop of its own."""

    def __init__(self, seed):
        self.clock = trio.testing.MockClock()
        self._calls = queue.Queue()
        self._outcomes = queue.Queue()
        self._thread = threading.Thread(target=self._run, args=(seed,), daemon=True)
        self._thread.start()

    def _run(self, seed):
        try:
            with seeded_scheduler(str(seed)):
                trio.run(self._serve, clock=self.clock)
        except BaseException as error:  # noqa: BLE001 (`call` raises it in the test)
            self._outcomes.put(error)

    async def _serve(self):
        async with trio.open_nursery() as self.nursery:
            for call in iter(self._calls.get, None):
                call()
                await trio.testing.wait_all_tasks_blocked()
                self._outcomes.put(None)
            self.nursery.cancel_scope.cancel()

    def call(self, function, *args):
        """Returns when all tasks wait again."""
        self._calls.put(functools.partial(function, *args))
        if error := self._outcomes.get():
            raise error

    def close(self):
        self._calls.put(None)
        self._thread.join()


class Holder:
    def __init__(self):
        self.lanes = LANES
        self.target = LANES[0]

    async def forward_to(self, lane):
        await trio.sleep(STEP_S)
        self.target = lane


class Container:
    """A `RunningInstance`. After SIGTERM, `drain_s()` is the time of its open requests."""

    source = None

    def __init__(self, member, drain_s):
        self.member = member
        _, self.tag, self.behaviour, seconds = member.run.task.command
        self.is_ready = False
        self._start_s = float(seconds)
        self._drain_s = drain_s
        self._scope = trio.CancelScope()
        self._code = -9

    def ask_to_stop(self):
        self.is_ready = False
        self._code = -15
        self._scope.deadline = min(self._scope.deadline, trio.current_time() + self._drain_s())

    def kill(self):
        self.is_ready = False
        self._scope.cancel()

    async def wait(self):
        with self._scope:
            await trio.sleep(math.inf if self.behaviour == "hangs" else self._start_s)
            if self.behaviour == "crashes" or self.member.run.task.once:
                return ExitStatus(int(self.behaviour == "crashes"))
            self.is_ready = not self.member.stopping.is_set()
            self.member.report(HealthChecked(self.member.run.epoch, "", may_go_on=True))
            await trio.sleep(RELAPSE_S if self.behaviour == "relapses" else math.inf)
            return ExitStatus(1)
        return ExitStatus(self._code)


class Instance:
    def __init__(self, host, process, run):
        self.host = host
        self.process = process
        self.holders = {name: Holder() for name in starting_first(run.task)}
        self.containers = []
        self.scope = trio.CancelScope()
        self.group = None

    def answer(self):
        """The tag of the version of `app` that a new connection reaches; None if it fails."""
        lane = self.holders["app"].target if self.holders else None
        apps = (x for x in self.containers if x.member.name == "app" and x.member.lane == lane)
        return next((each.tag for each in apps if each.is_ready), None)


class OverlapHosts(deployments.LedgerHosts):
    _write = VolumeHosts._write
    _launch = VolumeHosts._launch
    _deliver = VolumeHosts._deliver
    drain_s = 0.5
    job_s = STEP_S
    """The worker needs so long to stop."""
    rejecting = ""
    """The migration with this tag fails from now on, because the schema is newer."""
    crashing = ""
    """The application with this tag crashes whenever it starts from now on."""
    crashing_worker = ""
    refusal = ""
    """With this reason, the hosts refuse all versions from now on."""

    def __init__(self, seed):
        self.loop = Lockstep(seed)
        self.instances = {}
        self.answers = []
        """For each visit: the tag that has answered, or None."""
        self.ledger = []
        """Lines such as "start migrate 2", "end app 1" and "cut migrate 2"."""
        self._outbox = []
        self._backends = ()
        super().__init__(seed)
        self.heap.at(STEP_S, self._step)

    def containers(self):
        found = (x for each in self.instances.values() for x in each.containers)
        return sorted(f"{each.member.name} {each.tag}" for each in found)

    def _step(self):
        self.loop.call(self.loop.clock.jump, STEP_S)
        while self._outbox:
            self._outbox.pop(0)()
        if self.leader is not None:
            request = OverviewRequest(routes=True)
            director, stored = self.leader.director, self.leader.stored
            routes = director.overview(request, stored, self.names, now=self.heap.now).routes
            self._backends = routes[0].nodes if routes else ()
        listed = [x.answer() for x in self.instances.values() if x.host.node in self._backends]
        self.answers += listed or [None]
        self.heap.at(STEP_S, self._step)

    def end_worker(self, host):
        super().end_worker(host)
        for epoch in [epoch for epoch, each in self.instances.items() if each.host is host]:
            self.loop.call(self.instances.pop(epoch).scope.cancel)

    def _run_process(self, host, machine, process, run):
        self.instances[run.epoch] = instance = Instance(host, process, run)
        self.loop.call(lambda: self.loop.nursery.start_soon(self._run, instance, machine, run))

    async def _run(self, instance, machine, run):
        def report(event):
            self._outbox.append(functools.partial(self._deliver, instance.host, machine, event))

        async def report_start():
            await group.is_up.wait()
            report(HealthChecked(run.epoch, "", may_go_on=True))

        group = instance.group = Group(
            run,
            Shared(holders=instance.holders),
            run_member=functools.partial(self._run_member, instance),
            report=report,
            describe=report,
            note=str,
            clock=SimClock(),
        )
        with instance.scope:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(report_start)
                code = (await group.wait()).code
                nursery.cancel_scope.cancel()
            assert not instance.containers, "a container outlives its group"
            del self.instances[run.epoch]
            self._outbox.append(lambda: self._exit(instance.host, machine, instance.process, code))

    def _stop_s(self, member):
        if member.role is Role.OLD:
            return self.drain_s
        return self.job_s if member.name == "worker" else STEP_S

    async def _run_member(self, instance, member):
        place = member.name, member.lane
        assert place not in [(x.member.name, x.member.lane) for x in instance.containers]
        if member.run.task.is_migration:
            assert not any(each.startswith(f"{member.name} ") for each in self.containers())
        container = Container(member, functools.partial(self._stop_s, member))
        bad = {"migrate": self.rejecting, "app": self.crashing, "worker": self.crashing_worker}
        if container.tag == bad.get(member.name):
            container.behaviour = "crashes"
        self.ledger.append(f"start {member.name} {container.tag}")
        instance.containers.append(container)
        member.started(container)
        try:
            status = await container.wait()
        finally:
            instance.containers.remove(container)
        is_cut = member.run.task.once and status.code < 0
        self.ledger.append(f"{'cut' if is_cut else 'end'} {member.name} {container.tag}")
        return status

    def _do(self, host, machine, effect):
        instance = self.instances.get(getattr(effect, "epoch", None))
        if isinstance(effect, exchange.ReplaceMembers):
            if instance is not None:
                self.loop.call(instance.group.update, effect.run)
        elif isinstance(effect, exchange.TryFit) and self.refusal:
            self.heap.at(STEP_S, self._deliver, host, machine, effect.check.reply(self.refusal))
        elif isinstance(effect, exchange.AskToStop) and instance:
            self.loop.call(instance.group.ask_to_stop)
        elif isinstance(effect, exchange.Kill) and instance:
            self.loop.call(instance.group.kill)
        else:
            VolumeHosts._do(self, host, machine, effect)
