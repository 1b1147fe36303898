"""The health monitor: knows the health of all hosts, and has alerts sent.

Every 10 s it reads the vital signs of its own host, evaluates them, and sends a report to all
members. Most signs come from `base.vitals`; `DaemonSigns` has those that the daemon measures of
itself. `monitor.problems` finds what no vital sign shows. `muster_protocol.health.cluster_health`
collects the reports, and `health.alerts.sender` sends the alerts.
"""

from __future__ import annotations

import functools
from collections.abc import Awaitable, Callable, Iterator, Mapping, Sequence
from typing import TYPE_CHECKING, Any, Final

import msgspec
import trio

from muster.base.vitals.kernel import Growth
from muster.base.vitals.links import Clocks, Losses
from muster.health.monitor.checks import Checks
from muster.health.monitor.problems import SlowProblems, own_problems
from muster.health.monitor.recovery import Recovery
from muster.runtime.actions import ActionContext, action
from muster.runtime.agent import Agent
from muster.runtime.directives import Sensed
from muster.runtime.sensors import Sensor, at_polls
from muster.runtime.supervisor import AgentSpec
from muster_protocol.base import features
from muster_protocol.base.wire.membership import PRESENT, MemberState
from muster_protocol.effects import Effect, Emit, Notify
from muster_protocol.health.cluster_health import ClusterHealth, HealthReport, Problems
from muster_protocol.health.problem_list import began_before
from muster_protocol.health.problems import Problem
from muster_protocol.health.sign_rules import limits_of
from muster_protocol.health.signs import REQUEST_SIGNS, VITAL_SIGNS
from muster_protocol.signals.signal import VITALS_REPORTED, health_alert
from muster_protocol.types import NodeId, Priority, Scope, Severity

if TYPE_CHECKING:
    from muster.base.vitals.kernel import Counter
    from muster.base.world import Clock
    from muster.health.ports import HealthContext
    from muster_protocol.membership.member import MemberView

READ_INTERVAL_S: Final = 10.0
"""Time between two readings: the step of the finest plots (`muster_protocol.health.day`)."""

REPEAT_INTERVAL_S: Final = 1.5
"""A report with an error is repeated so often, so that a host that returns soon hears of it."""

FIGURES: Final = ("traffic", "primaries")
"""A report has these fields only if they are not empty."""

BUSY_UTILISATION: Final = 0.5
"""From this fraction of its time on, a busy agent has a vital sign of its own."""


class DaemonSigns:
    """Reads `daemon.late` and all signs after it, each as the mean since the reading before. A
    request that did not come since then has no mean, and one that never came has no rate."""

    def __init__(self, node: HealthContext) -> None:
        self._node = node
        self._growth = Growth()

    def read(self) -> dict[str, float]:
        """The signs of a running node."""
        now = self._node.clock.now()
        store = self._node.store()
        caller = self._node.caller()
        measured = {"daemon.late": self._node.loop_lag.seconds}
        counters: dict[str, Counter] = {}
        hangs_s = 0.0
        if store is not None:
            measured["write"] = store.write_seconds
            if (voter := store.voter) is not None:
                commits = voter.commits
                measured |= {"commit": voter.proposals.commit_seconds, "sync": commits.seconds}
                hangs_s = now - commits.began_at if commits.began_at else 0.0
        if caller is not None:
            measured["call"] = caller.call_seconds
        if (signals := self._node.relay()) is not None:
            relay = signals.statistics()
            counters["signal"] = relay.signals_timed_s, relay.signals_timed
            counters["signals"] = relay.signals_of_users, now
        counters |= {
            name: (histogram.sum_s, histogram.count) for name, histogram in measured.items()
        }
        # Where the requests themselves are not counted, their measured times are.
        for time, rate in REQUEST_SIGNS.items():
            if time in counters:
                counters.setdefault(rate, (counters[time][1], now))
        signs = self._growth.since(counters)
        signs = {name: value for name, value in signs.items() if counters[name][0]}
        if hangs_s >= READ_INTERVAL_S:  # a disk that takes nothing has no mean
            signs["sync"] = hangs_s
        busiest, utilisation = caller.busy() if caller is not None else ("", 0.0)
        return signs | (
            {f"agent.busy:{busiest}": utilisation} if utilisation >= BUSY_UTILISATION else {}
        )


Result = tuple[Any, tuple[Effect, ...]]


def spec(node: HealthContext) -> AgentSpec:
    """How a node makes this component."""
    daemon_signs = DaemonSigns(node)
    clocks = Clocks()
    losses = Losses()
    slow = SlowProblems(node)
    checks = Checks(node)

    async def read() -> Reading:
        signs = await node.world.signs.read()
        signs |= daemon_signs.read() | clocks.read(now=node.clock.now())
        if (swim := node.swim()) is not None:
            signs |= losses.read(swim.links())
        found = (*await slow.read(), *checks.problems())
        limits = limits_of(node.config.health.limits)
        may_send_figures = features.SITE_FIGURES.in_cluster(node.cluster_version())
        return Reading(signs, found, tuple(own_problems(node)), limits, may_send_figures)

    async def follow_outages() -> Outages:
        found = (*await slow.follow_outages(), *checks.problems())
        return Outages(found, tuple(own_problems(node)))

    def make() -> HealthMonitor:
        before = node.health_monitor()
        notify = functools.partial(node.log, HealthMonitor.name)
        return HealthMonitor(
            cluster=before.cluster if before else ClusterHealth(node.me, node.name),
            read=read,
            follow_outages=follow_outages,
            problems=slow.all_problems,
            members=node.members,
            note_delay=clocks.heard,
            background=(Recovery(node, notify).serve, checks.serve),
        )

    return AgentSpec(HealthMonitor.name, make)


class Reading(msgspec.Struct, frozen=True):
    """A reading of `NodeVitalsSensor`. `found`, `seen`: see `ClusterHealth.add_reading`."""

    signs: dict[str, float]
    found: tuple[Problem, ...] = ()
    seen: tuple[Problem, ...] = ()
    limits: dict[str, float] = {}
    may_send_figures: bool = False


class Outages(msgspec.Struct, frozen=True):
    """The problems of a `Reading`, read again between two readings because a service is down."""

    found: tuple[Problem, ...]
    seen: tuple[Problem, ...]


class OutageSensor(Sensor):
    """Reports on the leader that a service has been down for too long, or is back."""

    name = "OutageSensor"

    def __init__(self, follow: Callable[[], Awaitable[Outages]]) -> None:
        self._follow = follow

    async def next(self) -> Sensed:
        return Sensed(self.name, await self._follow())


class ErrorSensor(Sensor):
    """Says when to repeat this host's report. It sleeps while that has no error."""

    name = "ErrorSensor"

    def __init__(self, until_error: Callable[[], Awaitable[None]], clock: Clock) -> None:
        self._until_error = until_error
        self._clock = clock

    async def next(self) -> Sensed:
        await self._until_error()
        await self._clock.sleep(REPEAT_INTERVAL_S)
        return Sensed(self.name, {})


class HealthMonitor(Agent):
    """Evaluates this host, and knows the health of the others."""

    name = "health"
    cluster: ClusterHealth  # type: ignore[assignment] # only agents use the inherited one

    def __init__(
        self,
        *,
        cluster: ClusterHealth,
        read: Callable[[], Awaitable[Reading]],
        problems: Callable[[], Sequence[Problem]],
        members: Callable[[], Sequence[MemberView]],
        note_delay: Callable[..., None],
        follow_outages: Callable[[], Awaitable[Outages]] = trio.sleep_forever,
        background: Sequence[Callable[[], Awaitable[None]]] = (),
    ) -> None:
        """`problems`: returns all problems of the cluster. `note_delay`: see `Clocks.heard`.
        `background`: functions that run as long as this component."""
        note = action(name="UpdateHealthMetrics", params=HealthReport)(self._add_report)
        self.routes = {VITALS_REPORTED: note}
        self.readings = {
            "NodeVitalsSensor": action(name="MonitorClusterHealth", params=Reading)(self._evaluate),
            OutageSensor.name: action(name="ReportOutages", params=Outages)(self._report_outages),
            ErrorSensor.name: action(name="RepeatErrors")(self._repeat_errors),
        }
        self.sensors = (
            at_polls(READ_INTERVAL_S, "NodeVitalsSensor", read),
            lambda _surroundings: OutageSensor(follow_outages),
            lambda surroundings: ErrorSensor(lambda: self._has_error.wait(), surroundings.clock),
        )
        super().__init__()
        self.cluster = cluster
        self.published: Problems = {}
        """All problems at the last check."""
        self._problems = problems
        self._members = members
        self._note_delay = note_delay
        self._beside = background
        self._report: HealthReport | None = None
        self._has_error = trio.Event()
        """It is set while `_report`, the last one that was sent, has an error."""

    async def serve(self) -> None:
        """Run the functions of `background` until cancelled."""
        async with trio.open_nursery() as nursery:
            for serve in self._beside:
                nursery.start_soon(serve)

    def statistics(self) -> Mapping[str, Any]:
        days = [host.day for host in self.cluster.hosts.values() if host.day is not None]
        return {
            "hosts": len(self.cluster.hosts),
            "alarms": len(self.published),
            "history_bytes": sum(day.bytes for day in days),
        }

    def _evaluate(self, state: Any, reading: Reading, context: ActionContext) -> Result:
        """Evaluate this host, and send a report to all members."""
        now = context.now
        members = self._members()
        before = self.cluster.own_problems()
        found = tuple(began_before(reading.found, self.published))
        seen = tuple(began_before(reading.seen, self.published))
        self.cluster.evaluator.limits = reading.limits
        report = self.cluster.add_reading(reading.signs, found, seen, now=now, wall=context.wall)
        known = [member.id for member in members if member.state is not MemberState.LEFT]
        present = [member.id for member in members if member.state in PRESENT]
        self.cluster.forget_absent(known, present, now=now)
        self._publish()
        with_figures = self.cluster.with_figures(report, now=now)
        sent = self._send(with_figures if reading.may_send_figures else report)
        self._report = report  # the members would count its requests again
        return state, (*_announced(before, self.cluster.own_problems()), sent)

    def _report_outages(self, state: Any, outages: Outages, _context: ActionContext) -> Result:
        """Send the last report again, with the present problems."""
        before = self.cluster.own_problems()
        found = tuple(began_before(outages.found, self.published))
        seen = tuple(began_before(outages.seen, self.published))
        report = self.cluster.replace_problems(found, seen)
        self._publish()
        return state, (*_announced(before, self.cluster.own_problems()), self._send(report))

    def _repeat_errors(self, state: Any, _params: object, _context: ActionContext) -> Result:
        """Send the last report again, if it has an error."""
        report = self._report if self._has_error.is_set() else None
        return state, (self._send(report),) if report is not None else ()

    def _add_report(self, state: Any, report: HealthReport, context: ActionContext) -> Result:
        """Handle the report of another member."""
        if report.node != context.node and context.signal is not None:
            self._note_delay(
                NodeId(report.node), context.wall - context.signal.time, now=context.now
            )
            self.cluster.add_report(report, now=context.now)
            self._publish()
        return state, ()

    def _publish(self) -> None:
        self.published = {(problem.key, problem.node): problem for problem in self._problems()}

    def _send(self, report: HealthReport) -> Emit:
        self._report = report
        if any(problem.severity is Severity.ERROR for problem in report.problems):
            self._has_error.set()
        elif self._has_error.is_set():
            self._has_error = trio.Event()
        data = msgspec.to_builtins(report)
        data = {key: value for key, value in data.items() if value or key not in FIGURES}
        return Emit(VITALS_REPORTED, data, report.node, Scope.CLUSTER, Priority.LOW)


def _announced(before: Problems, after: Problems) -> Iterator[Effect]:
    """Log which problems have begun, got worse or better, or ended, and send signals about it.

    Members, programs and components have their own events and signals, such as
    `cluster.node.failed`.
    """
    for key, problem in {**before, **after}.items():
        has_changed = key not in before or before[key].severity != problem.severity
        is_known = problem.key.partition(":")[0] in (*VITAL_SIGNS, "check")
        if not is_known or (key in after and not has_changed):
            continue
        fields = {"key": problem.key, "node": problem.node, "text": problem.text}
        if key in after:
            fields |= {"severity": problem.severity.value, "next": problem.next}
            yield Notify("health.alarm.began", problem.severity, fields)
            yield health_alert("alarm_began", fields)
        else:
            yield Notify("health.alarm.ended", Severity.INFO, fields)
            yield health_alert("alarm_ended", fields)
