"""What the component `health` reports to the members, and which problems it publishes."""

from __future__ import annotations

import msgspec

from muster.health.monitor.component import REPEAT_INTERVAL_S, HealthMonitor, Reading
from muster.testing import AgentHarness
from muster_protocol.effects import Emit, Notify
from muster_protocol.health.cluster_health import ClusterHealth, HealthReport
from muster_protocol.health.problems import Problem
from muster_protocol.signals.signal import HEALTH_ALERTED, VITALS_REPORTED
from muster_protocol.types import NodeId, Severity

WIKI = Problem("program:wiki", "", Severity.WARNING, "wiki has failed 3 times in a row", "", 5.0)


async def test_a_node_reports_its_own_problems_and_publishes_all(
    autojump_clock: object,
) -> None:
    signs = {"raid.missing:md0": 1.0}
    late: list[float] = []

    async def read() -> Reading:
        return Reading(signs)

    cluster = ClusterHealth(NodeId("node-1"), "web1")
    monitor = HealthMonitor(
        cluster=cluster,
        read=read,
        problems=lambda: list(cluster.problems().values()),
        members=lambda: (),
        note_delay=lambda _member, late_s, *, now: late.append(late_s),
    )
    async with AgentHarness(monitor, with_shell=True) as harness:
        await harness.advance(10.0)
        (began,) = monitor.published.values()
        alert, vitals, *_ = harness.emitted
        assert (alert.type, alert.data["alert_type"]) == (HEALTH_ALERTED, "alarm_began")
        assert vitals.type == VITALS_REPORTED
        assert msgspec.convert(vitals.data, HealthReport).problems == (began,)
        report = HealthReport(NodeId("node-2"), {"cpu": 0.5}, (WIKI,))
        await harness.send(Emit(VITALS_REPORTED, msgspec.to_builtins(report)))
        assert list(monitor.published.values()) == [began, WIKI]
        assert late == [0.0]
        signs["raid.missing:md0"] = 0.0
        await harness.advance(10.0)
        assert monitor.published == {}
        notices = [each.event for each in harness.effects if isinstance(each, Notify)]
        assert notices == ["health.alarm.began", "health.alarm.ended"]


async def test_only_a_report_with_an_error_is_repeated_between_the_readings(autojump_clock):
    """A host that had just booted said HEALTHY until the next reading of one with a full disk."""
    found = []

    async def read():
        return Reading({}, tuple(found))

    async def reports_in_a_minute():
        await harness.advance(10.0)
        before = len(harness.emitted)
        await harness.advance(60.0)
        return [each.data["alarms"] for each in harness.emitted[before:]]

    monitor = HealthMonitor(
        cluster=ClusterHealth(NodeId("node-1"), "web1"),
        read=read,
        problems=tuple,
        members=tuple,
        note_delay=print,
    )
    async with AgentHarness(monitor, with_shell=True) as harness:
        for severity in (Severity.ERROR, Severity.WARNING, Severity.ERROR):
            found[:] = [msgspec.structs.replace(WIKI, severity=severity)]
            reports = await reports_in_a_minute()
            repeats = 60 / REPEAT_INTERVAL_S if severity is Severity.ERROR else 0
            assert len(reports) == 6 + repeats
            assert {problem["severity"] for (problem,) in reports} == {severity.value}
