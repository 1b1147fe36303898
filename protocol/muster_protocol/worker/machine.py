"""The worker's decisions: which instances run on this host, and when they have to end.

The worker holds a *session* under a lease (`lease`). `now` is the host's clock that also runs
during suspension, and by default a lease is counted like this:

    0 s       a heartbeat leaves
    6.5 s     no majority of the keepers has acknowledged a newer one: instances are asked to stop
    7.75 s    they are killed
    8 s       the session is over. If an instance may still live, a kernel timer (the watchdog)
              kills the worker with its instances. That also helps if the worker itself hangs.

The leader assigns the instances to other hosts after 10 s. A session that is over never comes back:
the worker opens another one, and starts only the instances that the leader gives to that one.
Renewals carry the reports to the leader, and its orders back. Without keepers, they also take the
place of the heartbeats.

**Epochs.** The worker starts each epoch once. It remembers how an instance ended until the leader's
orders no longer name it. An order to stop an instance that never ran here counts as its end. A
reply that shows an older state of the store than the last one is ignored, because it may name such
an instance again. An evicted epoch never starts, whatever a reply says.

**Renewals come first.** After the death of a host, hundreds of instances may be due, on hosts that
are busy already. Each of them has news for the leader, and each renewal describes all instances. So
only `UNANSWERED_MAX` renewals a second leave without a reply, and the next one takes all news
along. The worker starts or checks `BATCH_MAX` instances, and goes on after the next answer: by then
its lease is longer, and daemon and leader have kept up. Other news wait for a moment after a large
renewal (`programs.pacing`).

**An event visits only what it concerns.** Only a renewal and new orders take a time that grows with
the number of instances.

**Instances with a volume** end in two steps. After `Killed`, nothing of such an instance runs on,
so the lease need not kill this worker. The instance ends when other hosts have its volume, and a
planned move loses nothing. If its session is over before, no other one opens, so that must not take
long.

**Instances that may overlap** (`Task.may_overlap`) do not end with the session, and start again
without the leader if they fail meanwhile. The next session continues them under a new epoch.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Collection
from typing import Any, Final

from msgspec.structs import replace

from muster_protocol.base.wire.heartbeats import HeartbeatAck
from muster_protocol.base.wire.hello import MINOR_MAX
from muster_protocol.base.wire.keepers import Eviction, EvictionProgress, LeaseAck
from muster_protocol.effects import DeadlineReached, Effect, Notify, earliest
from muster_protocol.programs.exchange import (
    IDLE_RENEW_INTERVAL_S,
    LEASE_S,
    RENEW_INTERVAL_S,
    AskToStop,
    CheckProgram,
    DataKnown,
    Described,
    Exited,
    Finished,
    Fit,
    HealthChecked,
    HostData,
    HostFacts,
    HostLoad,
    ImagesKnown,
    InstanceVolume,
    KeepAgents,
    Kill,
    Killed,
    Launch,
    LeaseAcks,
    LeaseUntil,
    LookUpImages,
    Measured,
    NewCheck,
    Phase,
    Poke,
    RenewalReply,
    ReplaceMembers,
    RunInstance,
    SendBeats,
    SendHeartbeat,
    SendRenewal,
    SendVolumes,
    StopInstance,
    StopRequested,
    TryFit,
    WorkerReloaded,
    WorkerRenewal,
)
from muster_protocol.programs.failover import DaemonNotice, FailoverTime
from muster_protocol.programs.images import ImageLookup, ImageReplies
from muster_protocol.programs.orders import Orders, RecentOrders, differences
from muster_protocol.programs.pacing import RENEWAL_PAUSE_S, pause_s
from muster_protocol.programs.reasons import Code, Reason
from muster_protocol.programs.records import Task
from muster_protocol.programs.terms import KeeperNotice, LeaseReport
from muster_protocol.programs.wording import say
from muster_protocol.types import Severity
from muster_protocol.worker.checks import CheckSchedule
from muster_protocol.worker.lease import SessionLease
from muster_protocol.worker.tracked import RunningInstances, TrackedInstance
from muster_protocol.worker.wanted_agents import WantedAgents

UNANSWERED_MAX: Final = 3
"""How many renewals of the last `RENEW_INTERVAL_S` may wait for a reply. Notice then wait, too."""

BATCH_MAX: Final = 20
"""How many instances the worker starts or checks until the leader has answered again."""

ALONE_RESTART_DELAY_S: Final = 5.0
"""The delay before an instance that may overlap starts again without the leader."""


class WorkerMachine:
    """The state machine of one worker."""

    def __init__(
        self,
        *,
        facts: HostFacts,
        fresh_id: Callable[[], str],
        replaces: tuple[str, ...] = (),
        may_escape: Callable[[Task], bool] = lambda _task: False,
        now: float,
    ) -> None:
        """`replaces`: sessions of earlier runs of this worker, of which no process is left.
        `may_escape`: as in `SessionLease`."""
        self._may_escape = may_escape
        self.instances: dict[int, TrackedInstance] = {}
        """By epoch. An ended instance stays here until no order names it."""
        self._live = RunningInstances()
        self._facts = facts
        self._fresh_id = fresh_id
        self._replaces = replaces
        self._measured = Measured(HostLoad())
        self._data: tuple[HostData, ...] = ()
        self._sends: tuple[CheckProgram, ...] = ()
        self._lookups: tuple[ImageLookup, ...] = ()
        self._images: ImageReplies = ()
        self._agents = WantedAgents()
        self._agent_versions: dict[str, int] = {}
        self._number = 0
        self._effects: list[Effect] = []
        self._is_stopping = False
        self._watchdog_at: float | None = None
        self._open_session(DaemonNotice(), None, now)
        self.deadline = self._next_deadline()
        """When to wake this machine. Its driver reads this more often than anything changes."""

    def _open_session(
        self, notice: DaemonNotice, keeper_notice: KeeperNotice | None, now: float
    ) -> None:
        self.session = self._fresh_id()
        self._is_new = True
        self._has_changes = True
        self._is_over = False
        self.lease = SessionLease(self.session, notice, self._may_escape, keeper_notice)
        self._reported = FailoverTime()
        self._reported_lease = LeaseReport()
        """The failover time and the lease in the newest renewal."""
        self._eviction = Eviction()
        """The newest one."""
        self._evicted: dict[int, None] = {}
        """The epochs of all evictions."""
        self._revision = 0
        """The store's revision in the newest answer."""
        self._sent: dict[int, float] = {}
        """When each renewal was sent that can still be answered, by number."""
        self._last_sent = now
        self._paused_until: float | None = None
        """Until when news wait, because the newest renewal was large."""
        self._batch = BATCH_MAX
        """How many more instances may start or be checked before the next answer."""
        self._orders_digest = b""
        self._orders_tag = b""
        self._orders: Orders = {}
        self._recent_orders = RecentOrders()
        self._unstarted: dict[int, RunInstance] = {}
        """The orders to run an epoch that has no instance yet."""
        self._checks = CheckSchedule()

    # --- the machine ------------------------------------------------------------------------

    def handle(self, event: Any, *, now: float) -> tuple[Effect, ...]:
        """Take one event."""
        self._sent = {n: at for n, at in self._sent.items() if now < at + LEASE_S}
        if self._paused_until is not None and now >= self._paused_until:
            self._paused_until = None
        self._dispatch(event, now)
        self._check_lease(now)
        if self._heartbeat_at is not None and now >= self._heartbeat_at:
            self._heartbeat(now)
        self._keep_agents(now)
        self._start_and_kill(now)
        if self._must_beat(now):
            self._beat(now)
        if self._must_renew(now):
            self._renew(now)
        self.deadline = self._next_deadline()
        effects = self._effects
        self._effects = []
        return tuple(effects)

    def _next_deadline(self) -> float | None:
        kills = (instance.kill_at for instance in self._live.timed.values())
        limits = (instance.limit_at for instance in self._live.timed.values())
        alone = (at for at, _ in self._restarts_without_leader())
        check = self._checks.next_at() if self._is_leased and self._batch else None
        news = self._paused_until if self._has_changes else None
        session = self._renew_at, self._beat_at, self._heartbeat_at, self._lease_deadline
        return earliest(*session, news, check, *kills, *limits, *alone)

    def _dispatch(self, event: Any, now: float) -> None:
        if isinstance(event, RenewalReply):
            self._answered(event, now)
        elif isinstance(event, LeaseAcks):
            self._granted(event.acks, now)
        elif isinstance(event, HeartbeatAck):
            self._acknowledged(event, now)
        elif isinstance(event, DaemonNotice):
            self._notified(event)
        elif isinstance(event, Exited):
            self._exited(event, now)
        elif isinstance(event, HealthChecked):
            self._health_checked(event, now)
        elif isinstance(event, Killed):
            self._was_killed(event, now)
        elif isinstance(event, Described):
            self._described(event, now)
        else:
            self._dispatch_for_host(event, now)

    def _dispatch_for_host(self, event: Any, now: float) -> None:
        if isinstance(event, Fit):
            self._fit_checked(event, now)
        elif isinstance(event, Measured):
            self._measured = event
        elif isinstance(event, DataKnown):
            self._data = event.data
            self._has_changes = True
        elif isinstance(event, ImagesKnown):
            self._images = event.images
            self._has_changes = True
        elif isinstance(event, WorkerReloaded):
            self._facts = replace(self._facts, labels=event.labels, gpus=event.gpus)
            self._checks.repeat_all(now)
            self._has_changes = True
        elif isinstance(event, KeeperNotice):
            self._has_changes |= event != self.lease.keeper_notice
            self.lease.configured(event, now=now)
            self._set_watchdog()
        elif isinstance(event, Poke):
            self._has_changes = True
        elif isinstance(event, StopRequested):
            self._is_stopping = True
            self._has_changes = True
            for instance in self._running():
                self._stop(instance, now)
        else:
            assert isinstance(event, DeadlineReached), event

    # --- the session ------------------------------------------------------------------------

    @property
    def _renew_at(self) -> float | None:
        if self._is_over:
            return None
        is_busy = self.instances or self.lease.renewed_at is None or self._number in self._sent
        return self._last_sent + (RENEW_INTERVAL_S if is_busy else IDLE_RENEW_INTERVAL_S)

    def _must_renew(self, now: float) -> bool:
        if self._renew_at is None or now >= self._renew_at:
            return self._renew_at is not None
        # The last renewal of a worker, or the first ones of a session, wait for no other.
        is_urgent = self.lease.renewed_at is None or (self._is_stopping and not self._running())
        unanswered = sum(now < at + RENEW_INTERVAL_S for at in self._sent.values())
        may_send = unanswered < UNANSWERED_MAX and self._paused_until is None
        return self._has_changes and (is_urgent or may_send)

    @property
    def _lease_deadline(self) -> float | None:
        """When instances have to be asked to stop, or the session ends, because nothing renews
        it."""
        if self.lease.renewed_at is None or self._is_over:
            return None
        kill_at = self.lease.kill_at
        must_ask = any(not instance.ends_by(kill_at) for instance in self._lease_bound())
        return self.lease.stop_at if must_ask else self.lease.ends_at

    @property
    def _beat_at(self) -> float | None:
        return None if self._is_over else self.lease.beat_at(is_idle=not self.instances)

    def _must_beat(self, now: float) -> bool:
        """A regular renewal takes the heartbeat along, so that the process wakes once for both."""
        if (at := self._beat_at) is None:
            return False
        renews = self._renew_at is not None and now >= self._renew_at
        return now >= at or (renews and not self.lease.is_hurried)

    def _beat(self, now: float) -> None:
        evicted = (self.instances.get(epoch) for epoch in self._eviction.epochs)
        remaining = tuple(each.run.epoch for each in evicted if each and not each.has_ended)
        progress = EvictionProgress(self._eviction.number, remaining)
        self._effects.append(SendBeats(self.lease.beats(progress, now=now)))
        self._has_changes |= self.lease.reconsider(now)

    def _granted(self, acks: tuple[LeaseAck, ...], now: float) -> None:
        if self._is_over or self.lease.is_final(now):
            return
        for ack in acks:
            if ack.session == self.session:
                if ack.is_closed:
                    self._end_session(now)
                    return
                self._has_changes |= self.lease.acknowledged(ack, now=now)
                if ack.eviction.number > self._eviction.number:
                    self._evict(ack.eviction, now)
        self._set_watchdog()

    def _evict(self, eviction: Eviction, now: float) -> None:
        self._eviction = eviction
        self._evicted |= dict.fromkeys(eviction.epochs)
        names = set()
        for epoch in eviction.epochs:
            self._unstarted.pop(epoch, None)
            if (instance := self.instances.get(epoch)) is not None:
                names.add(instance.run.name)
                self._stop(instance, now, why=say(Code.EVICTED))
        fields = {"programs": ", ".join(sorted(names))}
        self._effects.append(Notify("lease.evicted", Severity.WARNING, fields))

    @property
    def _heartbeat_at(self) -> float | None:
        is_open = self.lease.renewed_at is not None and not self._is_over
        return self.lease.earlier.heartbeat_at if is_open else None

    def _heartbeat(self, now: float) -> None:
        beat = self.lease.heartbeat(now)
        self._set_watchdog()  # before the heartbeat, which may promise a shorter lease
        self._effects.append(SendHeartbeat(beat))
        self._has_changes |= self.lease.failover != self._reported

    def _acknowledged(self, ack: HeartbeatAck, now: float) -> None:
        if not self._is_over:
            self.lease.earlier.short.acknowledged(ack, now=now)
            self._set_watchdog()
            self._has_changes |= ack.wants_renewal or self.lease.failover != self._reported

    def _notified(self, notice: DaemonNotice) -> None:
        needs_extension = bool(self._lease_bound()) and not self._is_stopping
        self.lease.earlier.notified(notice, needs_extension=needs_extension)
        self._has_changes = True

    def _renew(self, now: float) -> None:
        self._number += 1
        self._sent[self._number] = now
        self._last_sent = now
        self._has_changes = False
        self._reported = self.lease.failover
        self._reported_lease = self.lease.report(now)
        if pause := pause_s(len(self.instances) + len(self._checks), each_s=RENEWAL_PAUSE_S):
            self._paused_until = now + pause
        named = {order.name for order in self._orders.values()}
        renew = WorkerRenewal(
            number=self._number,
            session=self.session,
            is_new=self._is_new,
            facts=self._facts,
            load=self._measured.load,
            states=tuple(
                instance.state(self._measured, now) for instance in self.instances.values()
            ),
            fits=self._checks.fits(),
            orders_digest=self._orders_digest,
            replaces=self._replaces,
            is_leaving=self._is_stopping,
            data=tuple(data for data in self._data if data.name in named),
            version=MINOR_MAX,
            images=self._images,
            notice=self.lease.earlier.notice,
            extension=self.lease.earlier.extension,
            failover=self._reported,
            orders_tag=self._orders_tag,
            lease=self._reported_lease,
        )
        self._effects.append(SendRenewal(renew))
        if self._is_stopping and not self._running():
            self._effects.append(Finished())

    def _answered(self, reply: RenewalReply, now: float) -> None:
        sent_at = self._sent.get(reply.number)
        is_old = reply.revision < self._revision
        if reply.session != self.session or self._is_over or sent_at is None or is_old:
            return  # another answer has overtaken it, or its session is over
        if self.lease.is_final(now):
            return
        self._revision = reply.revision
        self._sent = {n: at for n, at in self._sent.items() if n > reply.number}
        if reply.is_closed:
            self._end_session(now)
            return
        # The leader gives instances only to a session that renews.
        self._has_changes |= self._is_new
        self._is_new = False
        self._replaces = ()
        self.lease.renewed(sent_at, reply.extension, reply.offer, now=now)
        self._has_changes |= self.lease.report(now) != self._reported_lease
        self._has_changes |= self.lease.failover != self._reported
        self._batch = BATCH_MAX
        if (orders := self._recent_orders.restored(reply)) is not None:
            self._orders_digest = reply.digest
            self._orders_tag = reply.tag
            self._apply_orders(orders, now)
            self._look_up(reply.lookups)
        elif reply.changes is not None:
            self._has_changes = True  # the next renewal names orders that this worker has
        self._set_watchdog()

    def _check_lease(self, now: float) -> None:
        deadline = self._lease_deadline
        if deadline is None or now < deadline:
            return
        # The lease is about to end, and its instances need time to stop before that.
        if ending := sum(not instance.was_asked_to_stop for instance in self._lease_bound()):
            fields = {"why": self.lease.why_lapsing(now), "programs_that_end": ending}
            self._effects.append(Notify("lease.lapsing", Severity.WARNING, fields))
        for instance in self._lease_bound():
            reason = say(Code.LEASE_EXPIRED)
            self._stop(instance, now, why=reason, kill_by=self.lease.kill_at)
        if now >= self.lease.ends_at:
            self._end_session(now)

    def _end_session(self, now: float) -> None:
        """This session is over. The next one opens when no instance is left that must end with
        it."""
        self._is_over = True
        self._send_volumes(())
        self._agents.orphan(now)
        for instance in self._lease_bound():
            self._stop(instance, now, why=say(Code.SESSION_CLOSED), kill_by=now)
            if instance.run.task.data:
                self._effects.append(InstanceVolume(instance.key, None))
        self._open_next(now)

    def _open_next(self, now: float) -> None:
        """Open the next session, if this one is over and no instance of it is left."""
        if not self._is_over or self._lease_bound():
            return
        self.instances = {
            epoch: instance for epoch, instance in self.instances.items() if instance.may_overlap
        }
        self._replaces = (*self._replaces, self.session)
        self._open_session(self.lease.earlier.notice, self.lease.keeper_notice, now)
        self._set_watchdog()

    def _set_watchdog(self) -> None:
        """Have the kernel kill this worker when its lease ends, if an instance must end with it."""
        at = None
        may_live = any(instance.killed is None for instance in self._lease_bound())
        if self.lease.renewed_at is not None and may_live:
            at = self.lease.ends_at
        if at != self._watchdog_at:
            self._watchdog_at = at
            self._effects.append(LeaseUntil(at))

    # --- orders -----------------------------------------------------------------------------

    def _apply_orders(self, orders: Orders, now: float) -> None:
        """Follow the leader's new orders, as far as they differ from the last ones."""
        changed, withdrawn = differences(self._orders, orders)
        self._orders = orders
        # If no order names an ended instance, the leader knows of its end. So forget the instance.
        self.instances = {
            epoch: instance
            for epoch, instance in self.instances.items()
            if epoch in orders or not instance.has_ended
        }
        self._unstarted = {
            order.epoch: order
            for order in orders.values()
            if isinstance(order, RunInstance)
            and order.epoch not in self.instances
            and order.epoch not in self._evicted
        }
        for run in list(self._unstarted.values()):
            self._adopt(run)
        for order in changed:
            if isinstance(order, RunInstance):
                self._update_volume_order(order)
                self._update_members(order)
            elif isinstance(order, StopInstance):
                self._stop_epoch(order, now)
            else:
                self._checks.follow(order, now)
        for key in withdrawn:
            if isinstance(key, tuple):
                self._checks.withdraw(key)
        self._agents.follow(orders.values())
        self._send_volumes(self._checks.sends())

    def _look_up(self, lookups: tuple[ImageLookup, ...]) -> None:
        if lookups != self._lookups:
            self._lookups = lookups
            self._effects.append(LookUpImages(lookups))

    def _send_volumes(self, sends: tuple[CheckProgram, ...]) -> None:
        if sends != self._sends:
            self._sends = sends
            self._effects.append(SendVolumes(sends))

    def _keep_agents(self, now: float) -> None:
        versions = self._agents.versions(now)
        if versions is not self._agent_versions and versions != self._agent_versions:
            self._effects.append(KeepAgents(versions))
        self._agent_versions = versions

    def _adopt(self, order: RunInstance) -> None:
        """Let an instance from an earlier session go on under this epoch, if its program is the
        same. The orders may also stop its former epoch, which then has no instance here."""
        for instance in self._live.of_program(order.name):
            run = instance.run
            is_wanted = isinstance(self._orders.get(run.epoch), RunInstance)
            is_free = instance.may_overlap and not (instance.was_asked_to_stop or is_wanted)
            if is_free and (run.slot, run.version) == (order.slot, order.version):
                del self.instances[run.epoch], self._unstarted[order.epoch]
                self.instances[order.epoch] = instance
                self._live.update(instance, order)
                self._has_changes = True
                return

    def _update_volume_order(self, order: RunInstance) -> None:
        """Other hosts than before may get the volume of an instance, or somebody wants a
        snapshot."""
        instance = self.instances.get(order.epoch)
        if instance and not instance.has_ended and order.data not in (None, instance.run.data):
            instance.run = replace(instance.run, data=order.data)
            self._effects.append(InstanceVolume(instance.key, order.data))

    def _update_members(self, order: RunInstance) -> None:
        instance = self.instances.get(order.epoch)
        if instance is None or instance.phase not in (Phase.STARTING, Phase.RUNNING):
            return
        if order.updates(instance.run.version):
            self._live.update(instance, replace(order, data=instance.run.data))
            self._effects.append(ReplaceMembers(instance.key, instance.run))
        elif order.runs != instance.run.runs:  # such an order has neither task nor secrets
            instance.run = replace(instance.run, runs=order.runs)
            self._effects.append(ReplaceMembers(instance.key, instance.run))

    def _stop_epoch(self, order: StopInstance, now: float) -> None:
        instance = self.instances.get(order.epoch)
        if instance is None:  # it never ran here: report its end, so that the leader can go on
            run = RunInstance(order.name, order.slot, order.epoch, 0, Task())
            instance = TrackedInstance(
                run, order.epoch, now, Phase.ENDED, now, was_asked_to_stop=True
            )
            self.instances[order.epoch] = instance
            self._has_changes = True
        self._stop(instance, now)

    def _start_and_kill(self, now: float) -> None:
        """Start, stop, kill and check whatever is due."""
        for instance in self._live.timed.values():
            if instance.limit_at is not None and now >= instance.limit_at:
                self._fail(instance, now, say(Code.TIME_LIMIT, limit_s=instance.run.task.limit_s))
            # It was asked to stop, and has not ended in time.
            if instance.kill_at is not None and now >= instance.kill_at:
                instance.kill_at = None
                self._effects.append(Kill(instance.key))
        for at, instance in self._restarts_without_leader():
            if now >= at:
                self._launch(instance.run, now)
        if self._is_leased and self._batch:
            self._start_batch(now)

    def _start_batch(self, now: float) -> None:
        """Start or check what the leader has ordered, until this batch is full."""
        # Later, an instance would have to stop at once.
        runs = self._unstarted.values() if now < self.lease.stop_at else ()
        started = []
        for run in runs:
            # Each epoch runs once, and only after the earlier epochs of the same instance.
            is_taken = any(each.run.slot == run.slot for each in self._live.of_program(run.name))
            if not is_taken and self.lease.admits(run.task, now=now):
                self._launch(run, now)
                started.append(run.epoch)
                if len(started) == self._batch:
                    break
        for epoch in started:
            del self._unstarted[epoch]
        self._batch -= len(started)
        while self._batch and (check := self._checks.begin_next(now)) is not None:
            self._effects.append(TryFit(check))
            self._batch -= 1
        if not self._batch:  # the reply to the next renewal allows another batch
            self._has_changes = True
            self._paused_until = None

    # --- instances --------------------------------------------------------------------------

    def _running(self) -> Collection[TrackedInstance]:
        return self._live.all.values()

    def _lease_bound(self) -> Collection[TrackedInstance]:
        """The running instances that must end with the lease."""
        return self._live.lease_bound.values()

    @property
    def _is_leased(self) -> bool:
        """Whether the leader gives orders to this session."""
        return self.lease.renewed_at is not None and not self._is_over and not self._is_stopping

    def _restarts_without_leader(self) -> list[tuple[float, TrackedInstance]]:
        """The failed instances that may overlap, each with the time at which it starts again unless
        a leader replies before."""
        alone_at = -math.inf
        if self._is_leased and self.lease.renewed_at is not None:
            alone_at = self.lease.renewed_at + LEASE_S
        if self._is_stopping or self._last_sent < alone_at:
            return []
        return [
            (instance.ended + ALONE_RESTART_DELAY_S, instance)
            for instance in self.instances.values()
            if instance.has_ended
            and not instance.was_asked_to_stop
            and instance.may_overlap
            and not instance.run.task.once
            and instance.run.epoch not in self._evicted
        ]

    def _launch(self, run: RunInstance, now: float) -> None:
        self.instances[run.epoch] = TrackedInstance(run, run.epoch, now)
        self._live.add(self.instances[run.epoch])
        self.lease.started(run.epoch, run.task)
        self._has_changes = True
        self._set_watchdog()
        if run.task.units:
            self._checks.claim_unit(run.name)
        self._effects.append(Launch(run))

    def _stop(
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
        by = now + instance.run.task.stop_within_s if kill_by is None else kill_by
        if not instance.was_asked_to_stop and instance.phase is not Phase.STOPPING:
            self._effects.append(AskToStop(instance.key))
            instance.kill_at = by
            self._live.timed[instance.key] = instance
            instance.phase = Phase.STOPPING
            self._has_changes = True
        elif instance.kill_at is not None:  # it is stopping already, but may have less time now
            instance.kill_at = min(instance.kill_at, by)
        instance.was_asked_to_stop = True
        instance.why = instance.why or why

    def _fail(self, instance: TrackedInstance, now: float, reason: Reason) -> None:
        """Stop an instance that does not do what it should. That counts as a failure."""
        self._stop(instance, now, why=reason)
        instance.was_asked_to_stop = False

    def _exited(self, event: Exited, now: float) -> None:
        instance = self._live.all.get(event.epoch)
        if instance is None:
            return
        self.lease.ended(instance.key)
        self._live.remove(instance)
        instance.phase = Phase.ENDED
        instance.ended = now
        instance.code = event.code
        instance.why = instance.why or event.why
        instance.kill_at = None
        self._has_changes = True
        instance.was_asked_to_stop = instance.was_asked_to_stop or event.was_interrupted
        self._set_watchdog()
        self._open_next(now)

    def _was_killed(self, event: Killed, now: float) -> None:
        if (instance := self._live.all.get(event.epoch)) is not None:
            instance.killed = now
            instance.kill_at = None
            instance.phase = Phase.STOPPING
            self._has_changes = True
        self._set_watchdog()

    def _described(self, event: Described, now: float) -> None:
        if (instance := self._live.all.get(event.epoch)) is not None:
            instance.describe(event, now)
            self._has_changes = True

    def _health_checked(self, event: HealthChecked, now: float) -> None:
        instance = self._live.all.get(event.epoch)
        if instance is None or instance.phase is Phase.STOPPING:
            return
        instance.problem = event.why  # the leader learns of this with the next renewal
        if event.is_preparing:
            instance.began = now
        elif event.why:
            if not event.may_go_on:
                self._fail(instance, now, event.why)
        elif instance.phase is Phase.STARTING:
            instance.phase = Phase.RUNNING
            instance.start_s = max(0.0, now - instance.began)
            self._has_changes = True

    def _fit_checked(self, fit: Fit, now: float) -> None:
        before = self._checks.newest((fit.name, fit.version))
        if (order := self._checks.answered(fit, now)) is not None:
            self._has_changes |= fit != before
            self._update_health_check(order, why_not=fit.why_not)

    def _update_health_check(self, order: CheckProgram, *, why_not: str) -> None:
        """Give running instances the new health check of their program, which has just
        succeeded."""
        for instance in self._live.of_program(order.name):
            if order.is_alike(instance.run) and not why_not:
                task = replace(instance.run.task, health=order.task.health)
                instance.run = replace(instance.run, version=order.version, task=task)
                self._has_changes = True
                self._effects.append(NewCheck(instance.key, order.version, task.health))
