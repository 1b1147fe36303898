"""All nodes know how all hosts are, and each problem is alerted once, also if the leader dies."""

from __future__ import annotations

import re
from typing import Final

import pytest
import trio
from msgspec.structs import replace

from muster.health.alerts import sender
from muster.health.monitor.problems import problems_of
from muster.runtime.agent import Agent
from muster.runtime.supervisor import AgentSpec
from muster_protocol.control.health import PerformanceResult
from muster_protocol.health import advice, alert_policy, sign_rules
from muster_protocol.health import remedies as recovery
from muster_protocol.health.problems import Message
from muster_protocol.health.sign_rules import ERROR, WARNING, ProblemRule
from testkit.control import ask
from testkit.node_cluster import SimNode, node_cluster

pytestmark = pytest.mark.slow

FULL: Final = ProblemRule(
    sign="memory", severity=ERROR, begins=0.98, ends=0.95, hold_s=0, rest_s=0, text="{node} is full"
)
"""The usual rules take minutes, and a simulated minute of whole nodes takes seconds."""


class Recipients:
    """Read what any node sends them."""

    timeout_s = 60.0

    def __init__(self) -> None:
        self.read: list[str] = []

    async def send(self, message: Message) -> None:
        self.read += [line for line in message.text.splitlines() if not line.startswith(" ")]


@pytest.fixture
def recipients(monkeypatch: pytest.MonkeyPatch) -> Recipients:
    recipients = Recipients()
    monkeypatch.setattr(sender, "channels_of", lambda *_: {"email": recipients})
    monkeypatch.setattr(alert_policy, "GROUP_WAIT_S", 2.0)
    monkeypatch.setattr(alert_policy, "END_HOLD_S", 1.0)
    monkeypatch.setattr(sign_rules, "RULES", (FULL,))
    return recipients


def problem_keys(node: SimNode) -> set[tuple[str, str]]:
    return {(each.key, each.node) for each in problems_of(node.running.ports)}


async def test_a_leak_is_reported_once_and_its_end_once_though_the_leader_dies(
    recipients: Recipients, autojump_clock: object
) -> None:
    async with node_cluster(3) as cluster:
        await cluster.start()
        await cluster.founded()
        leader = cluster.leader()
        sick, other = (node for node in cluster.nodes if node is not leader)
        sick.host.signs.set("memory", 0.5, per_s=0.05)
        await trio.sleep(35)
        assert recipients.read == [f"{sick.name} is full"]
        for node in cluster.nodes:
            assert problem_keys(node) == {("memory", sick.name)}
        assert (await ask(other, "status")).reason == f"{sick.name} is full"
        await cluster.crash(leader)
        await trio.sleep(30)
        (gone,) = recipients.read[1:]
        assert gone.startswith(f"{leader.name} has failed: ")
        assert problem_keys(sick) == {("memory", sick.name), ("member", leader.name)}
        await ask(sick, "alerts.silence", what="member", for_s=60.0, reason="a test")
        silenced = [row.key for row in (await ask(other, "alerts")).alarms if row.silenced_s]
        assert silenced == ["member"]
        sick.host.signs.set("memory", 0.5)
        await trio.sleep(25)
        (over,) = recipients.read[2:]
        assert over.startswith("n1 has free memory again, after ")
        for node in (sick, other):
            events = [event.kind for event in node.running.event_store.events()]
            assert [each for each in events if "alarm" in each] == ["alarm.ended", "alarm.began"]
        plots = await ask(other, "health.history", signs=["memory"], last_s=60.0, points=2)
        assert sorted(each.host for each in plots.series) == [node.name for node in cluster.nodes]


async def test_a_stalled_component_is_a_problem_and_restarted(
    monkeypatch: pytest.MonkeyPatch, autojump_clock: object
) -> None:
    starts = 0

    def make() -> Agent:
        nonlocal starts
        starts += 1
        if starts <= 6:
            raise RuntimeError("a bug")
        return Agent(name="buggy")

    monkeypatch.setattr(recovery, "REMEDY_DELAY_S", 5.0)
    async with node_cluster(1, health__recovery=("restart",)) as cluster:
        (node,) = cluster.nodes
        await cluster.start()
        await cluster.founded()
        await node.parts.supervisor.start_agent(AgentSpec("buggy", make))
        await cluster.until(lambda: problem_keys(node) == {("agent:buggy", node.name)}, 20)
        await trio.sleep(50)
        assert not problem_keys(node)
        assert len(node.notices("health.step.taken")) == 1


async def test_a_disk_that_takes_nothing_any_more_is_reported_though_it_has_no_mean(
    monkeypatch: pytest.MonkeyPatch, autojump_clock: object
) -> None:
    hangs = replace(FULL, sign="sync", begins=10, ends=1)
    monkeypatch.setattr(sign_rules, "RULES", (hangs,))
    async with node_cluster(3) as cluster:
        await cluster.start()
        await cluster.founded()
        sick = next(node for node in cluster.nodes if node is not cluster.leader())
        sick.host.disk.hang()
        await cluster.put(cluster.leader(), "key", b"")
        await cluster.until(lambda: problem_keys(cluster.leader()) == {("sync", sick.name)}, 45)
        sick.host.disk.unhang()
        await trio.sleep(15)
        await cluster.put(cluster.leader(), "key", b"")
        await cluster.until(lambda: not problem_keys(cluster.leader()), 30)


async def test_a_leader_with_a_slow_disk_is_named_and_hands_over_which_helps(
    monkeypatch: pytest.MonkeyPatch, autojump_clock: object
) -> None:
    slow = replace(FULL, sign="sync", severity=WARNING, begins=0.25, ends=0.1)
    monkeypatch.setattr(sign_rules, "RULES", (slow,))
    monkeypatch.setattr(recovery, "REMEDY_DELAY_S", 15.0)
    # A window of 10 s would be empty until the reading of these 10 s has come.
    for name, seconds in (("RAISE_AFTER_S", 0.0), ("CLEAR_AFTER_S", 25.0), ("WINDOW_S", 20.0)):
        monkeypatch.setattr(advice, name, seconds)
    async with node_cluster(3, health__recovery=("hand-over",)) as cluster:
        await cluster.start()
        await cluster.founded()
        sick = cluster.leader()
        other = next(node for node in cluster.nodes if node is not sick)
        sick.host.durations_s["fsync"] = 0.3

        async def write(for_s: float) -> PerformanceResult:
            until = trio.current_time() + for_s
            while trio.current_time() < until:
                await cluster.put(other, "key", b"")
                await trio.sleep(0.5)
            shown: PerformanceResult = await ask(other, "health.performance")
            return shown

        (advised,) = (await write(35)).advice
        assert (
            f": they wait for the disk of {sick.name} (300 ms each time; n1: 1 ms)" in advised.text
        )
        assert advised.next == "let another voter lead: muster raft transfer"
        status = await ask(other, "status")
        assert (status.verdict, status.problems[0].what) == ("HEALTHY", f"{sick.name} is full")
        shown = await write(35)
        assert cluster.leader() is not sick
        assert [len(node.notices("health.step.taken")) for node in cluster.nodes].count(1) == 1
        assert shown.advice == []
        (learnt,) = shown.lately
        assert re.match(r"writes take .{1,3} ms now; they took 3.. ms while", learnt.text)


async def test_operators_hear_of_a_store_that_is_nearly_full(autojump_clock: object) -> None:
    async with node_cluster(1) as cluster:
        await cluster.start()
        await cluster.founded()
        (node,) = cluster.nodes
        consistency = node.running.running.components.consistency
        assert consistency is not None
        assert consistency.voter is not None
        registry = consistency.voter.replica.registry
        for number in range(12):
            await cluster.put(node, f"key{number}", bytes(250_000))
        assert ("store", "") not in problem_keys(node)
        registry.store_bytes_max = registry.store_bytes * 10 // 9
        (problem,) = (each for each in problems_of(node.running.ports) if each.key == "store")
        assert problem.text == "the store of all keys and agents is 90 % full"
        assert problem.severity == "warning"
        registry.store_bytes_max = registry.store_bytes + 1_000
        (problem,) = (each for each in problems_of(node.running.ports) if each.key == "store")
        assert (problem.severity, problem.text[:17]) == ("error", "the store is full")
