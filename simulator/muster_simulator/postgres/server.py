"""Runs one real supervisor: carries out its effects on the model, and judges them."""

from __future__ import annotations

import math
from collections.abc import Callable
from typing import Final

from muster_protocol.effects import DeadlineReached, Effect
from muster_protocol.programs.postgres.generations import Database, Report
from muster_protocol.programs.postgres.listing import Listing, stamp_key
from muster_protocol.programs.postgres.supervision import messages as m
from muster_protocol.programs.postgres.supervision.machine import SupervisorMachine
from muster_simulator.postgres.patroni import Patroni
from muster_simulator.postgres.world import GENERATION, Host, World

REQUEST_TIMEOUT_S: Final = 1.5
REPLY_TIMEOUT_S: Final = 5.0
RESTART_S: Final = 2.0

NO_DAEMON: Final = m.StepFailed("the daemon does not answer")
NO_SESSION: Final = m.StepFailed("psql has failed")


class Server:
    """The supervisor of one host, which the worker starts again if it dies."""

    def __init__(self, world: World, host: Host, version: str) -> None:
        self._world = world
        self.host = host
        self._version = version
        self.machine: SupervisorMachine | None = None
        self.patroni: Patroni | None = None
        """The newest process, from its start until the server has ended."""
        self.is_failsafe_possible: Callable[[], bool] = lambda: False
        self.asked_to_stop_at = math.inf
        self.kills = 0
        self._listing = Listing()
        self._backlog: list[m.SupervisorEvent] | None = None
        """The events that wait while it is frozen."""
        self._wake_at: float | None = None
        self._timer_at: float | None = None

    def start(self) -> None:
        if self.machine is None:
            self.machine = SupervisorMachine(self.host.name, now=self._world.now)
            self._wake_at = None
            self.post(DeadlineReached())

    def end(self) -> None:
        """The supervisor is gone, and with it all its processes."""
        self.machine = self._backlog = self._timer_at = None
        self.asked_to_stop_at = math.inf
        if self.patroni is not None:
            self.patroni.is_alive = False
        self.patroni = None
        self.host.end_postgres()
        self.host.holds_address = False
        self._world.reports.pop(self.host.name, None)

    def ask_to_stop(self) -> None:
        if self.machine is not None:
            self.asked_to_stop_at = min(self.asked_to_stop_at, self._world.now)
            self.post(m.StopRequested())

    def freeze(self) -> None:
        if self.machine is not None and self._backlog is None:
            self._backlog = []

    def thaw(self) -> None:
        backlog, self._backlog = self._backlog, None
        for event in backlog or ():
            self.post(event)

    def check_timer(self) -> None:
        if self._timer_at is not None and self._world.now >= self._timer_at:
            if self._backlog is None:
                raise self._world.fail(
                    f"the timer kills the working supervisor of {self.host.name}"
                )
            self.end()
            self._world.after(RESTART_S, self.start)

    def post(self, event: m.SupervisorEvent) -> None:
        if self._backlog is not None:
            self._backlog.append(event)
            return
        if (machine := self.machine) is None:
            return
        for effect in machine.handle(event, now=self._world.now):
            self._carry_out(effect)
        deadline = machine.deadline
        if deadline is not None and (self._wake_at is None or deadline < self._wake_at):
            self._wake_at = deadline
            self._later(max(deadline - self._world.now, 0) + 0.001, lambda: self._wake(deadline))

    def _wake(self, deadline: float) -> None:
        if deadline == self._wake_at:
            self._wake_at = None
            self.post(DeadlineReached())

    def _later(self, delay_s: float, action: Callable[[], None]) -> None:
        """Do something in a thread of the present supervisor."""
        machine = self.machine
        self._world.after(delay_s, lambda: action() if self.machine is machine else None)

    def _reply(self, delay_s: float, event: m.SupervisorEvent) -> None:
        self._later(delay_s, lambda: self.post(event))

    def _carry_out(self, effect: Effect) -> None:
        match effect:
            case m.Step():
                self._later(self._world.rng.uniform(0.01, 0.2), lambda: self._take(effect))
            case m.Check():
                self._later(3.0 if effect.has_trial else 0.1, lambda: self._check(effect))
            case m.SetTimer(at):
                self._timer_at = at
                if at is not None:
                    self._later(at - self._world.now + 0.001, self.check_timer)
            case m.HoldAddress(is_held):
                self.host.holds_address = is_held
            case m.StartPatroni():
                self._start_patroni()
            case m.AskToStop():
                assert self.patroni is not None
                self.patroni.ask_to_stop()
            case m.KillServer(yields):
                self._kill(yields=yields)
            case m.EndServer(timeout_s):
                self._end_server(self._world.now + timeout_s)
            case m.Exit():
                self.end()

    def _start_patroni(self) -> None:
        machine = self.machine

        def post(event: m.SupervisorEvent) -> None:
            if self.machine is machine:
                self.post(event)

        self.patroni = Patroni(self._world, self.host, post, self._version)
        self.patroni.is_failsafe_possible = lambda: (
            self._backlog is None and self.is_failsafe_possible()
        )

    def _kill(self, *, yields: bool) -> None:
        world = self._world
        host = self.host
        assert self.patroni is not None
        self.kills += 1
        self.patroni.exit(-9, delay_s=host.exit_s)
        host.end_postgres()
        self._reply(0.1, m.Silenced())
        if yields and host.cut_since is None and world.keys.get("leader") == host.name:
            world.delete("leader")

    def _end_server(self, deadline: float) -> None:
        patroni = self.patroni
        if patroni is not None:
            patroni.shut_postgres_down()
        self._reply(0.1, m.Silenced())

        def wait() -> None:
            is_left = (patroni is not None and patroni.is_alive) or self.host.state != "down"
            if is_left and self._world.now < deadline:
                self._later(0.5, wait)
                return
            if patroni is not None:
                patroni.exit(-9)
            self.host.end_postgres()
            self.patroni = None
            self._reply(0.1, m.ServerEnded())

        self._later(0.2, wait)

    def _take(self, step: m.Step) -> None:
        host = self.host
        asks_daemon = m.SendReport, m.Prepare, m.Configure, m.KeepSuccessor, m.ForgetSuccessor
        needs_session = m.SetPasswords, m.SetLimits, m.RenewSlot, m.Checkpoint
        if isinstance(step, m.Observe):
            is_slow = self.patroni is not None and self.patroni.is_alive and self.patroni.hangs
            self._later(REPLY_TIMEOUT_S * is_slow, lambda: self.post(self._observe()))
        elif isinstance(step, asks_daemon) and host.cut_since is not None:
            self._reply(REQUEST_TIMEOUT_S, NO_DAEMON)
        elif isinstance(step, needs_session) and not host.serves_as_primary:
            self._reply(REPLY_TIMEOUT_S * host.hangs, NO_SESSION)
        else:
            self._reply(0.01, self._ask(step) or self._change(step))

    def _observe(self) -> m.Observed:
        host = self.host
        patroni = self.patroni
        if patroni is None:
            return m.Observed(report=Report(role="waiting", generation=GENERATION))
        self._listing = patroni.listing or self._listing
        is_answering = patroni.is_alive and patroni.has_keys and not patroni.hangs
        return m.Observed(
            report=patroni.report(self._listing),
            listing=self._listing,
            runs_as_primary=host.is_primary and host.state == "ready",
            has_stamp=bool(host.data and host.data.stamp),
            patroni_version=patroni.version if is_answering else "",
        )

    def _ask(self, step: m.Step) -> m.StepResult | None:
        world = self._world
        host = self.host
        match step:
            case m.SendReport(report):
                world.reports[host.name] = report
                database = Database(generation=GENERATION, reports=dict(world.reports))
                return m.Ordered(database, dict(world.addresses))
            case m.Prepare():
                self._listing = world.listing()
                return m.Prepared(self._listing, host.data.stamp if host.data else None)
            case m.KeepSuccessor():
                is_kept = world.listing().has_successor(host.name)
                if self.patroni is not None:
                    self.patroni.keeps_successor = is_kept
                return m.SuccessorKnown(is_kept)
        return None

    def _change(self, step: m.Step) -> m.StepResult:
        world = self._world
        host = self.host
        match step:
            case m.AdvanceStamp() if host.data is not None:
                stored = int(world.keys.get(stamp_key(host.name), 0))
                host.data.stamp = max(host.data.stamp, stored) + 1
                if host.cut_since is not None:
                    return NO_DAEMON
                world.keys[stamp_key(host.name)] = str(host.data.stamp)
            case m.SetPasswords():
                world.replicator_works = world.superuser_works = True
            case m.SetLimits():
                world.are_limits_right = True
            case m.RenewSlot(name):
                host.slots.add(name)
            case m.Checkpoint():
                host.checkpoint_at = world.now
            case m.ForgetSuccessor() if world.sync[0] == host.name:
                world.write_sync(host.name, None)
            case m.Reinitialize() | m.SetAside():
                return self._discard_data(is_kept=isinstance(step, m.SetAside))
        return m.StepDone()

    def _discard_data(self, *, is_kept: bool) -> m.StepResult:
        world = self._world
        host = self.host
        data = host.data
        if not is_kept and (
            self.patroni is None or self.patroni.hangs or not self.patroni.is_alive
        ):
            return m.StepFailed("Patroni does not answer")
        is_good = data is not None and not (data.lacks_wal or data.is_damaged or host.is_cursed)
        cannot_rewind = data is not None and data.was_primary and not world.superuser_works
        if is_good and not cannot_rewind:
            raise world.fail(f"{host.name} is cloned, although its data are good")
        if host.name == world.sync[1]:
            raise world.fail(f"{host.name} is cloned, although it is the successor")
        others = [x for x in world.hosts.values() if x is not host and x.data]
        if not is_kept and sum(x.data.position >= world.confirmed for x in others if x.data) < 2:
            raise world.fail(f"{host.name} deletes its data, although no two others are current")
        host.clones += 1
        host.asides += is_kept
        host.end_postgres()
        host.data = None
        return m.StepDone()

    def _check(self, check: m.Check) -> None:
        replication = self._replication(check) if check.source else None
        checked = m.Checked(closed_ports={}, admission=self._admission(), replication=replication)
        self._reply(REPLY_TIMEOUT_S if self.host.hangs else 0.01, checked)

    def _admission(self) -> m.Admission:
        world = self._world
        host = self.host
        if host.state == "copying" or host.data is None:
            return m.Admission(outcome="copying")
        if host.state == "down":
            return m.Admission(outcome="down", error=self._last_error())
        if host.state != "ready":
            return m.Admission(outcome="starting")
        if host.hangs:
            return m.Admission(outcome="hangs", error="it hangs")
        if host.is_locked:
            return m.Admission(outcome="refuses-all", error="bad library")
        return m.Admission(
            outcome="refuses-all" if host.is_full else "admits",
            error="too many clients" if host.is_full else "",
            is_login_broken=not world.replicator_works,
            has_wrong_limits=not world.are_limits_right,
            slots=tuple(sorted(host.slots)) if host.is_primary else None,
        )

    def _last_error(self) -> str:
        data = self.host.data
        if self.host.has_bad_setting:
            return "bad setting"
        return (
            "damaged" if data and data.is_damaged else "no WAL" if data and data.lacks_wal else ""
        )

    def _replication(self, check: m.Check) -> m.Replication:
        host = self.host
        is_recovering = host.state == "recovering"
        return m.Replication(
            is_active=host.is_streaming or host.state == "copying",
            position=host.data.position if host.data and host.state == "ready" else 0,
            segment=f"{int(self._world.now // 7):024}" if is_recovering else "",
            login_error=self._world.why_no_login(host),
            trial_error=("bad setting" * host.has_bad_setting) if check.has_trial else None,
            last_error=self._last_error(),
        )
