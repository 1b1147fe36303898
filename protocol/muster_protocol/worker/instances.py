"""The instances of one worker, and each step from their start to their end.

    STARTING ──healthy──▶ RUNNING ──asked to stop──▶ STOPPING ──no process is left──▶ ENDED

Each phase may be skipped. `machine` decides when an instance starts, and when a lease ends it.

An instance with a volume ends in two steps. After `Killed`, nothing of it runs on, so the end of
the lease need not kill the worker. It has ended once other hosts have its volume, so that a planned
move loses nothing. No session opens before that, so it must not take long.

An event visits only the instances that it concerns. Only a renewal and new orders take a time that
grows with their number.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator

from msgspec.structs import replace

from muster_protocol.effects import Effect
from muster_protocol.programs.exchange import (
    AskToStop,
    CheckProgram,
    Described,
    Exited,
    HealthChecked,
    InstanceVolume,
    Kill,
    Killed,
    Launch,
    NewCheck,
    Phase,
    ReplaceMembers,
    RunInstance,
    StopInstance,
)
from muster_protocol.programs.fronts import stop_timeout_s
from muster_protocol.programs.orders import Orders
from muster_protocol.programs.reasons import Code, Reason
from muster_protocol.programs.records import Task
from muster_protocol.programs.wording import say
from muster_protocol.programs.workloads import PostgresProxy, workload_of
from muster_protocol.worker.tracked import RunningInstances, TrackedInstance


class Instances:
    """All instances that the worker remembers."""

    def __init__(self, effects: list[Effect]) -> None:
        """`effects`: the list to which it appends what has to be done."""
        self.by_epoch: dict[int, TrackedInstance] = {}
        """An ended instance stays here until no order names it, so that its epoch runs once."""
        self.has_news = False
        """An instance has changed since the newest renewal, and the leader should know soon."""
        self._live = RunningInstances()
        """Exactly those that have not ended."""
        self._effects = effects

    @property
    def running(self) -> Collection[TrackedInstance]:
        return self._live.all.values()

    @property
    def lease_bound(self) -> Collection[TrackedInstance]:
        """The running instances that must end with the lease."""
        return self._live.lease_bound.values()

    def occupy_slot_of(self, run: RunInstance) -> bool:
        return any(each.run.slot == run.slot for each in self._live.of_program(run.name))

    # --- starting and stopping ----------------------------------------------------------------

    def launch(self, run: RunInstance, now: float) -> None:
        self.by_epoch[run.epoch] = TrackedInstance(run, run.epoch, now)
        self._live.add(self.by_epoch[run.epoch])
        self.has_news = True
        self._effects.append(Launch(run))

    def stop(
        self,
        instance: TrackedInstance,
        now: float,
        *,
        why: Reason = "",
        kill_by: float | None = None,
    ) -> None:
        """Ask an instance to stop, once, and set the time at which it is killed. `kill_by`: without
        a value, its user's `stop_within_s` counts."""
        if instance.has_ended:
            return
        by = now + stop_timeout_s(instance.run.task) if kill_by is None else kill_by
        if not instance.was_asked_to_stop and instance.phase is not Phase.STOPPING:
            self._effects.append(AskToStop(instance.key))
            instance.kill_at = by
            self._live.timed[instance.key] = instance
            instance.phase = Phase.STOPPING
            self.has_news = True
        elif instance.kill_at is not None:  # it is stopping already, but may have less time now
            instance.kill_at = min(instance.kill_at, by)
        instance.was_asked_to_stop = True
        instance.why = instance.why or why

    def stop_all(self, now: float) -> None:
        """The proxies of databases come last, because the others need them while they stop."""
        others = [x for x in self.running if not isinstance(workload_of(x.run.task), PostgresProxy)]
        for instance in others or list(self.running):
            self.stop(instance, now)

    def _fail(self, instance: TrackedInstance, now: float, reason: Reason) -> None:
        """Stop an instance that does not do what it should. That counts as a failure."""
        self.stop(instance, now, why=reason)
        instance.was_asked_to_stop = False

    def deadlines(self) -> Iterator[float | None]:
        for instance in self._live.timed.values():
            yield instance.kill_at
            yield instance.limit_at

    def enforce_deadlines(self, now: float) -> None:
        """Stop the jobs that have run for too long, and kill what has not stopped in time."""
        for instance in self._live.timed.values():
            if instance.limit_at is not None and now >= instance.limit_at:
                self._fail(instance, now, say(Code.TIME_LIMIT, limit_s=instance.run.task.limit_s))
            if instance.kill_at is not None and now >= instance.kill_at:
                instance.kill_at = None
                self._effects.append(Kill(instance.key))

    # --- the leader's orders ------------------------------------------------------------------

    def forget_ended(self, orders: Orders) -> None:
        """Forget the ended instances that no order names, because the leader knows of their end."""
        self.by_epoch = {
            epoch: instance
            for epoch, instance in self.by_epoch.items()
            if epoch in orders or not instance.has_ended
        }

    def forget_session(self) -> None:
        """Keep only the instances that outlast a session."""
        self.by_epoch = {epoch: each for epoch, each in self.by_epoch.items() if each.may_overlap}

    def adopt(self, order: RunInstance, orders: Orders) -> bool:
        """Let an instance from an earlier session go on under this order's epoch, if its program is
        the same. The orders may also stop its former epoch, which then has no instance here."""
        for instance in self._live.of_program(order.name):
            run = instance.run
            is_wanted = isinstance(orders.get(run.epoch), RunInstance)
            is_free = instance.may_overlap and not (instance.was_asked_to_stop or is_wanted)
            if is_free and (run.slot, run.version) == (order.slot, order.version):
                self.by_epoch[order.epoch] = self.by_epoch.pop(run.epoch)
                self._live.update(instance, order)
                self.has_news = True
                return True
        return False

    def update(self, order: RunInstance) -> None:
        """Pass on a changed order: other hosts get the volume, somebody wants a snapshot, or a
        group has new members."""
        instance = self.by_epoch.get(order.epoch)
        if instance is None or instance.has_ended:
            return
        if order.data not in (None, instance.run.data):
            instance.run = replace(instance.run, data=order.data)
            self._effects.append(InstanceVolume(instance.key, order.data))
        if instance.phase is Phase.STOPPING:
            return
        if order.updates(instance.run.version):
            self._live.update(instance, replace(order, data=instance.run.data))
            self._effects.append(ReplaceMembers(instance.key, instance.run))
        elif order.runs != instance.run.runs:  # such an order has neither task nor secrets
            instance.run = replace(instance.run, runs=order.runs)
            self._effects.append(ReplaceMembers(instance.key, instance.run))

    def stop_epoch(self, order: StopInstance, now: float) -> None:
        if (instance := self.by_epoch.get(order.epoch)) is not None:
            self.stop(instance, now)
            return
        # It never ran here. The leader waits for its end all the same, so report one.
        run = RunInstance(order.name, order.slot, order.epoch, 0, Task())
        self.by_epoch[order.epoch] = TrackedInstance(
            run, order.epoch, now, Phase.ENDED, now, was_asked_to_stop=True
        )
        self.has_news = True

    def replace_health_check(self, order: CheckProgram) -> None:
        """Give running instances the new health check of their program, which has just passed."""
        for instance in self._live.of_program(order.name):
            if order.is_alike(instance.run):
                task = replace(instance.run.task, health=order.task.health)
                instance.run = replace(instance.run, version=order.version, task=task)
                self.has_news = True
                self._effects.append(NewCheck(instance.key, order.version, task.health))

    # --- events of the processes --------------------------------------------------------------

    def exited(self, event: Exited, now: float) -> None:
        instance = self._live.all.get(event.epoch)
        if instance is None:
            return
        self._live.remove(instance)
        instance.phase = Phase.ENDED
        instance.ended = now
        instance.code = event.code
        instance.why = instance.why or event.why
        instance.kill_at = None
        instance.was_asked_to_stop |= event.was_interrupted
        self.has_news = True

    def killed(self, event: Killed, now: float) -> None:
        if (instance := self._live.all.get(event.epoch)) is not None:
            instance.killed = now
            instance.kill_at = None
            instance.phase = Phase.STOPPING
            self.has_news = True

    def described(self, event: Described, now: float) -> None:
        if (instance := self._live.all.get(event.epoch)) is not None:
            instance.describe(event, now)
            self.has_news = True

    def health_checked(self, event: HealthChecked, now: float) -> None:
        instance = self._live.all.get(event.epoch)
        if instance is None or instance.phase is Phase.STOPPING:
            return
        instance.problem = event.why  # the next regular renewal is early enough for this
        if event.is_preparing:
            instance.began = now
        elif event.why:
            if not event.may_go_on:
                self._fail(instance, now, event.why)
        elif instance.phase is Phase.STARTING:
            instance.phase = Phase.RUNNING
            instance.start_s = max(0.0, now - instance.began)
            self.has_news = True
