"""The worker's decisions: which instances run on this host, and when they have to end.

The worker holds a `session` under a `lease`. `now` is the host's clock that also runs during
suspension, and by default a lease is counted like this:

    0 s       a heartbeat leaves
    6.5 s     no majority of the keepers has acknowledged a newer one: instances are asked to stop
    7.75 s    they are killed
    8 s       the session is over
    10 s      the leader assigns the instances to other hosts

1. No instance outlives the lease. While one may live, a kernel timer (the watchdog) is set to the
   end of the lease. It kills the worker with its instances, also if the worker hangs.
2. The watchdog is set before any other effect of an event, because those may start an instance, or
   promise a shorter lease.
3. The next session opens only when the instances of the last one have ended. It starts only the
   instances that the leader gives to it.
4. Each epoch starts at most once, and only after the earlier epochs of its slot have ended here. An
   evicted epoch never starts.
5. Instances that may overlap (`Task.may_overlap`) are exempt from rules 1, 3 and 4. They outlast
   the session, and start again without the leader if they fail meanwhile. The next session
   continues them under a new epoch.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping
from typing import Final, assert_never

import msgspec
from msgspec.structs import replace

from muster_protocol.base.wire.heartbeats import HeartbeatAck
from muster_protocol.base.wire.hello import MINOR_MAX
from muster_protocol.base.wire.keepers import Eviction, EvictionProgress
from muster_protocol.effects import DeadlineReached, Effect, Notify, earliest
from muster_protocol.programs.exchange import (
    LEASE_S,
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
    Killed,
    LeaseAcks,
    LeaseUntil,
    LookUpImages,
    Measured,
    Order,
    Poke,
    RenewalReply,
    RunInstance,
    SendHeartbeat,
    SendRenewal,
    SendVolumes,
    StopInstance,
    StopRequested,
    TryFit,
    WorkerReloaded,
    WorkerRenewal,
)
from muster_protocol.programs.failover import DaemonNotice
from muster_protocol.programs.images import ImageLookup, ImageReplies
from muster_protocol.programs.reasons import Code
from muster_protocol.programs.records import Task
from muster_protocol.programs.terms import KeeperNotice
from muster_protocol.programs.wording import say
from muster_protocol.types import Severity
from muster_protocol.worker.instances import Instances
from muster_protocol.worker.lease import SessionLease
from muster_protocol.worker.session import Session, SessionState
from muster_protocol.worker.tracked import TrackedInstance
from muster_protocol.worker.wanted_agents import WantedAgents

ALONE_RESTART_DELAY_S: Final = 5.0
"""The delay before an instance that may overlap starts again without the leader."""

SessionEvent = RenewalReply | LeaseAcks | HeartbeatAck | DaemonNotice | KeeperNotice | Poke
InstanceEvent = Exited | Killed | Described | HealthChecked
HostEvent = Fit | Measured | DataKnown | ImagesKnown | WorkerReloaded | StopRequested
WorkerEvent = SessionEvent | InstanceEvent | HostEvent | DeadlineReached


class _Host(msgspec.Struct):
    """The newest reports about this host. Each renewal carries them."""

    facts: HostFacts
    measured: Measured = Measured(HostLoad())
    data: tuple[HostData, ...] = ()
    images: ImageReplies = ()
    is_leaving: bool = False
    """The worker is stopping. It starts nothing more, and ends with its last instance."""
    has_news: bool = False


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
        self._fresh_id = fresh_id
        self._effects: list[Effect] = []
        """The effects of the event that is being handled. Empty between events."""
        self._host = _Host(facts)
        self._session = Session.first(fresh_id(), replaces, may_escape, now)
        """It is OVER only while an instance is left that must end with it."""
        self._instances = Instances(self._effects)
        self._agents = WantedAgents()
        # The values of the newest effects of their kinds. An effect leaves only if one changes.
        self._watchdog_at: float | None = None
        self._sends: tuple[CheckProgram, ...] = ()
        self._lookups: tuple[ImageLookup, ...] = ()
        self._agent_versions: dict[str, int] = {}
        self.deadline = self._next_deadline()
        """When to wake this machine. Its driver reads this more often than anything changes."""

    @property
    def session(self) -> str:
        return self._session.id

    @property
    def lease(self) -> SessionLease:
        return self._session.lease

    @property
    def instances(self) -> Mapping[int, TrackedInstance]:
        """By epoch, with the ended ones that the leader still names."""
        return self._instances.by_epoch

    def is_led_since(self, at: float) -> bool:
        """Whether a leader has replied to a renewal that left at this time or later. It would then
        learn of an instance's end, and start it again."""
        renewed_at = self.lease.renewed_at
        return self._session.is_leased and renewed_at is not None and renewed_at >= at

    def handle(self, event: WorkerEvent, *, now: float) -> tuple[Effect, ...]:
        """Take one event, and then do all that is due."""
        self._session.renewals.advance(now)
        if isinstance(event, SessionEvent):
            self._take_for_session(event, now)
        elif isinstance(event, InstanceEvent):
            self._take_for_instance(event, now)
        elif not isinstance(event, DeadlineReached):
            self._take_for_host(event, now)
        if self._host.is_leaving:
            self._instances.stop_all(now)
        self._enforce_lease(now)
        self._beat_for_observers(now)
        self._keep_agents(now)
        self._instances.enforce_deadlines(now)
        self._start_instances(now)
        self._beat_for_keepers(now)
        self._renew(now)
        self.deadline = self._next_deadline()
        effects = (*self._set_watchdog(), *self._effects)
        self._effects.clear()
        return effects

    def _next_deadline(self) -> float | None:
        session = self._session
        return earliest(
            self._lease_deadline,
            self._renew_at,
            session.renewals.paused_until if self._has_news else None,
            session.beat_at(is_idle=not self.instances),
            session.observers_at,
            session.orders.checks.next_at() if self._may_start else None,
            *self._instances.deadlines(),
            *(at for at, _ in self._restarts_without_leader()),
        )

    # --- events -------------------------------------------------------------------------------

    def _take_for_session(self, event: SessionEvent, now: float) -> None:
        match event:
            case RenewalReply():
                self._take_reply(event, now)
            case LeaseAcks():
                self._take_acks(event, now)
            case HeartbeatAck():
                self._session.observed(event, now)
            case DaemonNotice():
                is_needed = bool(self._instances.lease_bound) and not self._host.is_leaving
                self._session.notified(event, needs_extension=is_needed)
            case KeeperNotice():
                self._session.configured(event, now)
            case Poke():
                self._session.has_news = True
            case _:
                assert_never(event)

    def _take_for_instance(self, event: InstanceEvent, now: float) -> None:
        match event:
            case Exited():
                self._instances.exited(event, now)
                self.lease.ended(event.epoch)
                self._open_next_session(now)
            case Killed():
                self._instances.killed(event, now)
            case Described():
                self._instances.described(event, now)
            case HealthChecked():
                self._instances.health_checked(event, now)
            case _:
                assert_never(event)

    def _take_for_host(self, event: HostEvent, now: float) -> None:
        host = self._host
        match event:
            case Measured():
                host.measured = event
            case Fit():
                self._take_fit(event, now)
            case DataKnown():
                host.data = event.data
            case ImagesKnown():
                host.images = event.images
            case WorkerReloaded():
                host.facts = replace(host.facts, labels=event.labels, gpus=event.gpus)
                self._session.orders.checks.repeat_all(now)
            case StopRequested():
                host.is_leaving = True
            case _:
                assert_never(event)
        host.has_news |= not isinstance(event, Measured | Fit)  # these two come all the time

    def _take_fit(self, fit: Fit, now: float) -> None:
        checks = self._session.orders.checks
        before = checks.newest((fit.name, fit.version))
        if (order := checks.answered(fit, now)) is not None:
            self._host.has_news |= fit != before
            if not fit.why_not:
                self._instances.replace_health_check(order)

    # --- the end of the lease -----------------------------------------------------------------

    def _set_watchdog(self) -> tuple[Effect, ...]:
        """Rule 1."""
        may_live = any(instance.killed is None for instance in self._instances.lease_bound)
        at = self.lease.ends_at if may_live else None
        if at == self._watchdog_at:
            return ()
        self._watchdog_at = at
        return (LeaseUntil(at),)

    @property
    def _lease_deadline(self) -> float | None:
        """When instances have to be asked to stop, or else when the session ends."""
        if not self._session.is_leased:
            return None
        kill_at = self.lease.kill_at
        must_ask = any(not instance.ends_by(kill_at) for instance in self._instances.lease_bound)
        return self.lease.stop_at if must_ask else self.lease.ends_at

    def _enforce_lease(self, now: float) -> None:
        """Stop the instances shortly before the lease ends, so that they can stop in order."""
        deadline = self._lease_deadline
        if deadline is None or now < deadline:
            return
        instances = self._instances
        if ending := sum(not instance.was_asked_to_stop for instance in instances.lease_bound):
            fields = {"why": self.lease.why_lapsing(now), "programs_that_end": ending}
            self._effects.append(Notify("lease.lapsing", Severity.WARNING, fields))
        for instance in instances.lease_bound:
            instances.stop(instance, now, why=say(Code.LEASE_EXPIRED), kill_by=self.lease.kill_at)
        if now >= self.lease.ends_at:
            self._end_session(now)

    def _end_session(self, now: float) -> None:
        self._session.end()
        self._send_volumes(())
        self._agents.orphan(now)
        for instance in self._instances.lease_bound:
            self._instances.stop(instance, now, why=say(Code.SESSION_CLOSED), kill_by=now)
            if instance.run.task.data:
                self._effects.append(InstanceVolume(instance.key, None))
        self._open_next_session(now)

    def _open_next_session(self, now: float) -> None:
        """Rule 3."""
        if self._session.is_over and not self._instances.lease_bound:
            self._instances.forget_session()
            self._session = self._session.successor(self._fresh_id(), now)

    # --- heartbeats ---------------------------------------------------------------------------

    def _beat_for_keepers(self, now: float) -> None:
        session = self._session
        due_at = session.beat_at(is_idle=not self.instances)
        if due_at is None:
            return
        # A regular renewal takes the heartbeat along, so that the process wakes once for both.
        renews = self._renew_at is not None and now >= self._renew_at
        if now >= due_at or (renews and not self.lease.is_hurried):
            eviction = session.orders.eviction
            evicted = (self.instances.get(epoch) for epoch in eviction.epochs)
            remaining = tuple(each.run.epoch for each in evicted if each and not each.has_ended)
            self._effects.append(session.beat(EvictionProgress(eviction.number, remaining), now))

    def _take_acks(self, event: LeaseAcks, now: float) -> None:
        session = self._session
        if not session.may_be_extended(now):
            return
        for ack in (each for each in event.acks if each.session == session.id):
            if ack.is_closed:
                self._end_session(now)
                return
            session.granted(ack, now)
            if ack.eviction.number > session.orders.eviction.number:
                self._evict(ack.eviction, now)

    def _evict(self, eviction: Eviction, now: float) -> None:
        self._session.orders.evict(eviction)
        evicted = [self.instances[epoch] for epoch in eviction.epochs if epoch in self.instances]
        for instance in evicted:
            self._instances.stop(instance, now, why=say(Code.EVICTED))
        fields = {"programs": ", ".join(sorted({each.run.name for each in evicted}))}
        self._effects.append(Notify("lease.evicted", Severity.WARNING, fields))

    def _beat_for_observers(self, now: float) -> None:
        due_at = self._session.observers_at
        if due_at is not None and now >= due_at:
            self._effects.append(SendHeartbeat(self._session.beat_for_observers(now)))

    # --- renewals -----------------------------------------------------------------------------

    @property
    def _has_news(self) -> bool:
        return self._session.has_news or self._instances.has_news or self._host.has_news

    @property
    def _has_finished(self) -> bool:
        return self._host.is_leaving and not self._instances.running

    @property
    def _renew_at(self) -> float | None:
        return self._session.renew_at(is_idle=not self.instances)

    def _must_renew(self, now: float) -> bool:
        if (due_at := self._renew_at) is None:
            return False
        if now >= due_at or not self._has_news:
            return now >= due_at
        # No instance starts before the first renewals, and the worker exits after its last one.
        is_urgent = self._session.state is SessionState.OPENING or self._has_finished
        return is_urgent or self._session.renewals.may_send_news(now)

    def _renew(self, now: float) -> None:
        """Report everything to the leader, if that is due."""
        if not self._must_renew(now):
            return
        session, host, orders = self._session, self._host, self._session.orders
        number = session.renew(instances=len(self.instances), now=now)
        self._instances.has_news = host.has_news = False
        named = {order.name for order in orders.current.values()}
        renewal = WorkerRenewal(
            number=number,
            session=session.id,
            is_new=session.state is SessionState.OPENING,
            facts=host.facts,
            load=host.measured.load,
            states=tuple(each.state(host.measured, now) for each in self.instances.values()),
            fits=orders.checks.fits(),
            orders_digest=orders.digest,
            replaces=session.replaces,
            is_leaving=host.is_leaving,
            data=tuple(data for data in host.data if data.name in named),
            version=MINOR_MAX,
            images=host.images,
            notice=session.lease.earlier.notice,
            extension=session.lease.earlier.extension,
            failover=session.failover,
            orders_tag=orders.tag,
            lease=session.lease_report,
        )
        self._effects.append(SendRenewal(renewal))
        if self._has_finished:
            self._effects.append(Finished())

    def _take_reply(self, reply: RenewalReply, now: float) -> None:
        session = self._session
        if not session.accepts(reply, now):
            return
        if reply.is_closed:
            self._end_session(now)
            return
        session.renewed(reply, now)
        if (changed := session.orders.take(reply, started=self.instances)) is not None:
            self._follow_orders(changed, now)
            self._look_up(reply.lookups)
        elif reply.changes is not None:
            session.has_news = True  # the next renewal names a list of orders that this worker has

    # --- orders -------------------------------------------------------------------------------

    def _follow_orders(self, changed: tuple[Order, ...], now: float) -> None:
        orders = self._session.orders
        self._instances.forget_ended(orders.current)
        for run in list(orders.unstarted.values()):
            if self._instances.adopt(run, orders.current):
                del orders.unstarted[run.epoch]
        for order in changed:
            if isinstance(order, RunInstance):
                self._instances.update(order)
            elif isinstance(order, StopInstance):
                self._instances.stop_epoch(order, now)
            else:
                orders.checks.follow(order, now)
        self._agents.follow(orders.current.values())
        self._send_volumes(orders.checks.sends())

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

    # --- starts -------------------------------------------------------------------------------

    @property
    def _is_led(self) -> bool:
        """Whether the leader gives orders to this worker."""
        return self._session.is_leased and not self._host.is_leaving

    @property
    def _may_start(self) -> bool:
        return self._is_led and self._session.orders.batch > 0

    def _start_instances(self, now: float) -> None:
        for at, instance in self._restarts_without_leader():
            if now >= at:
                self._launch(instance.run, now)
        if self._may_start:
            self._start_batch(now)

    def _start_batch(self, now: float) -> None:
        """Start or check what the leader has ordered, until this batch is full."""
        session, orders = self._session, self._session.orders
        # After `stop_at`, a new instance would have to stop at once.
        runs = orders.unstarted.values() if now < self.lease.stop_at else ()
        started = []
        for run in runs:
            if not self._instances.occupy_slot_of(run) and self.lease.admits(run.task, now=now):
                self._launch(run, now)
                started.append(run.epoch)
                if len(started) == orders.batch:
                    break
        for epoch in started:
            del orders.unstarted[epoch]
        orders.batch -= len(started)
        while orders.batch and (check := orders.checks.begin_next(now)) is not None:
            self._effects.append(TryFit(check))
            orders.batch -= 1
        if not orders.batch:  # only a reply allows another batch, so ask for one now
            session.has_news = True
            session.renewals.paused_until = None

    def _restarts_without_leader(self) -> list[tuple[float, TrackedInstance]]:
        """Rule 5: the failed instances that may overlap, each with the time at which it starts
        again unless a leader replies before."""
        renewed_at = self.lease.renewed_at
        alone_at = renewed_at + LEASE_S if self._is_led and renewed_at is not None else -math.inf
        if self._host.is_leaving or self._session.renewals.last_sent_at < alone_at:
            return []
        return [
            (instance.ended + ALONE_RESTART_DELAY_S, instance)
            for instance in self.instances.values()
            if instance.has_ended
            and not instance.was_asked_to_stop
            and instance.may_overlap
            and not instance.run.task.once
            and instance.run.epoch not in self._session.orders.evicted
        ]

    def _launch(self, run: RunInstance, now: float) -> None:
        self._instances.launch(run, now)
        self.lease.started(run.epoch, run.task)
        if run.task.units:
            self._session.orders.checks.claim_unit(run.name)
