"""An alert is sent once for the whole cluster, also if its leader dies or its quorum is lost."""

from __future__ import annotations

from collections.abc import AsyncGenerator
from contextlib import asynccontextmanager
from types import SimpleNamespace
from typing import Any

import pytest
import trio
from msgspec.structs import replace

from muster.base.config.schema import AlertsSection
from muster.health.alerts import ping, sender
from muster.health.alerts.email import AllRefused
from muster.health.monitor.node_problems import node_problems
from muster.store.handlers.stored_records import StoredRecords
from muster_protocol.errors import Refused
from muster_protocol.health import alert_policy
from muster_protocol.health.problems import Message, Problem
from muster_protocol.programs.records import PROGRAMS, Program, Task, record_bytes
from muster_protocol.types import Severity
from testkit.control import ask
from testkit.node_cluster import NodeCluster, node_cluster

pytestmark = pytest.mark.slow

DELIVERY_S = 15.0
"""By then, an alert has arrived: an election, two polls, and the grouping delay."""


class Recipients:
    """Read what any node sends them."""

    timeout_s = 60.0

    def __init__(self, delay_s: float = 0.0) -> None:
        self.read: list[str] = []
        self._delay_s = delay_s

    async def send(self, message: Message) -> None:
        await trio.sleep(self._delay_s)
        self.read += message.text.splitlines()


class Site:
    """A cluster whose nodes send alerts about these problems."""

    def __init__(self, cluster: NodeCluster) -> None:
        self.cluster = cluster
        self._problems: dict[tuple[str, str], Problem] = {}
        for node in cluster.nodes:  # `_deliver` stands in for the component
            config = node.running.config
            node.running.config = replace(config, agents=replace(config.agents, health=True))

    def wall(self) -> float:
        return self.cluster.nodes[0].running.world.clock.wall()

    def began(self, key: str) -> None:
        text = f"the {key} of web2 is full"
        problem = Problem(key, "web2", Severity.WARNING, text, "", self.wall())
        self._deliver({**self._problems, (key, "web2"): problem})

    def ended(self, key: str) -> None:
        self._deliver({each: one for each, one in self._problems.items() if each[0] != key})

    def _deliver(self, problems: dict[tuple[str, str], Problem]) -> None:
        """Stand in for the component `health` of each node."""
        self._problems = problems
        cluster = SimpleNamespace(problems=dict, hosts={})
        for node in self.cluster.nodes:
            if node.running.parts is not None:
                health: Any = SimpleNamespace(published=problems, cluster=cluster)
                node.running.running.components.health = health


@pytest.fixture
def recipients(monkeypatch: pytest.MonkeyPatch) -> Recipients:
    recipients = Recipients()
    monkeypatch.setattr(sender, "channels_of", lambda *_: {"email": recipients})
    monkeypatch.setattr(alert_policy, "GROUP_WAIT_S", 2.0)  # a simulated minute costs seconds
    monkeypatch.setattr(alert_policy, "END_HOLD_S", 1.0)
    return recipients


@asynccontextmanager
async def site() -> AsyncGenerator[Site]:
    async with node_cluster(3, agents__health=False) as cluster:  # it reports problems, too
        await cluster.start()
        await cluster.founded()
        yield Site(cluster)


async def test_the_next_leader_goes_on_where_the_last_one_died(
    recipients: Recipients, autojump_clock: object
) -> None:
    async with site() as here:
        asked = here.cluster.nodes[0]
        done = await ask(asked, "alerts.silence", what="memory", for_s=1e6, reason="a test")
        assert done.message == "no alerts about memory are sent for 12 days"
        with pytest.raises(Refused, match="no node, program or problem has the name 'mmeory'"):
            await ask(asked, "alerts.silence", what="mmeory", for_s=9.0)
        for what in ("quorum", "member", "check:raid"):  # before maintenance, none is a problem
            await ask(asked, "alerts.silence", what=what, for_s=9.0)
            done = await ask(asked, "alerts.silence", what=what, for_s=0.0)
            assert done.message == f"alerts about {what} are sent again"
        here.began("disk")
        here.began("memory")
        await trio.sleep(DELIVERY_S)
        assert recipients.read == ["the disk of web2 is full"]
        shown = await ask(asked, "alerts")
        rows = [(row.key, [delivery.way for delivery in row.told]) for row in shown.alarms]
        assert rows == [("disk", ["email"])], "of others, only the agent `health` knows"
        (silence,) = shown.silences
        assert (silence.what, silence.reason) == ("memory", "a test")
        await here.cluster.crash(here.cluster.leader())
        here.began("swap")
        await trio.sleep(DELIVERY_S)
        assert recipients.read[1:] == ["the swap of web2 is full"]
        here.ended("disk")
        await trio.sleep(DELIVERY_S)
        (over,) = recipients.read[2:]
        assert over.startswith("the disk of web2 has free space again, after ")


async def test_who_is_refused_for_now_gets_the_message_later(
    monkeypatch: pytest.MonkeyPatch, autojump_clock: object
) -> None:
    class Greylisted(Recipients):
        async def send(self, message: Message) -> tuple[str, list[str]]:
            await super().send(message)
            return "it refuses dba@example.org: status 450", ["dba@example.org"]

    others = Greylisted()
    dba = Recipients()
    monkeypatch.setattr(sender, "channels_of", lambda *_: {"email": others})
    monkeypatch.setattr(sender, "receivers_channel", lambda who, *_: (f"email:{who[0]}", dba))
    monkeypatch.setattr(sender, "GREYLIST_RETRY_S", 2 * DELIVERY_S)
    monkeypatch.setattr(alert_policy, "GROUP_WAIT_S", 2.0)
    async with site() as here:
        here.began("disk")
        await trio.sleep(DELIVERY_S)
        assert (others.read, dba.read) == (["the disk of web2 is full"], [])
        await trio.sleep(2 * DELIVERY_S)
        assert (others.read, dba.read) == (["the disk of web2 is full"],) * 2


async def test_if_a_server_refuses_the_receivers_of_a_program_all_others_hear_of_it(
    recipients: Recipients, monkeypatch: pytest.MonkeyPatch, autojump_clock: object
) -> None:
    class Mistyped(Recipients):
        async def send(self, message: Message) -> None:
            raise AllRefused("mail refuses dab@example.org: status 550")

    monkeypatch.setattr(
        sender, "receivers_channel", lambda who, *_: (f"email:{who[0]}", Mistyped())
    )
    async with site() as here:
        leader = here.cluster.leader()
        job = Program(task=Task(command=("true",)), email_to=("dab@example.org",))
        await StoredRecords(leader.running.ports).write(PROGRAMS + "backup", record_bytes(job))
        here.began("program:backup")
        await trio.sleep(2 * DELIVERY_S)
        assert recipients.read == ["the program:backup of web2 is full"]
        (problem,) = (each for each in node_problems(leader.running.ports) if "email" in each.key)
        name = leader.running.name
        assert problem.text == (
            f"{name} does not reach all receivers by email about backup: "
            "mail refuses dab@example.org: status 550"
        )
        assert problem.next.startswith("declare the program anew")
        (tried,) = (await ask(leader, "alerts.test")).tried
        assert (tried.way, tried.why) == ("email:dab@example.org", problem.text)
        await StoredRecords(leader.running.ports).write(PROGRAMS + "backup", None)
        await trio.sleep(DELIVERY_S)
        assert leader.components.alerts.failing == {}


async def test_a_silence_lasts_as_long_as_requested_although_clocks_jump(
    recipients: Recipients, autojump_clock: object
) -> None:
    async with site() as here:
        await ask(here.cluster.nodes[0], "alerts.silence", what="disk", for_s=100.0, reason="")
        here.began("disk")
        await trio.sleep(DELIVERY_S)
        for by_s in (3_600.0, -3_600.0, 400 * 86_400.0, -400 * 86_400.0):
            for node in here.cluster.nodes:
                node.host.clock.step_wall(by_s)
            await trio.sleep(DELIVERY_S)
        assert recipients.read == []
        await trio.sleep(2 * DELIVERY_S + 10.0)
        assert recipients.read == ["the disk of web2 is full"]


async def test_a_slow_channel_gets_as_much_as_a_fast_one(
    recipients: Recipients, monkeypatch: pytest.MonkeyPatch, autojump_clock: object
) -> None:
    slow = Recipients(delay_s=7.0)  # longer than the time between two polls
    monkeypatch.setattr(sender, "channels_of", lambda *_: {"email": recipients, "webhook": slow})
    async with site() as here:
        here.began("disk")
        await trio.sleep(2 * DELIVERY_S)
        here.began("memory")
        await trio.sleep(2 * DELIVERY_S)
        assert recipients.read == ["the disk of web2 is full", "the memory of web2 is full"]
        assert slow.read == recipients.read


async def test_one_of_those_without_a_quorum_reports_that_it_is_lost(
    recipients: Recipients, autojump_clock: object
) -> None:
    async with site() as here:
        last, *others = here.cluster.nodes
        for node in others:
            await here.cluster.crash(node)
        await trio.sleep(DELIVERY_S)
        first, *_ = recipients.read
        name = last.running.name
        assert first == f"{name} has lost the quorum: 1 of 3 voters in reach, 2 needed"
        shown = await ask(last, "alerts")
        assert (shown.alarms[0].key, shown.alarms[0].told) == ("quorum", [])
        assert shown.why_unknown.startswith("not quorate")
        recipients.read.clear()
        for node in others:
            await here.cluster.start(node)
        await trio.sleep(DELIVERY_S)
        (over,) = recipients.read
        assert over.startswith("the cluster has its quorum again, after ")


async def test_an_outside_service_hears_of_the_leader_until_there_is_none(
    recipients: Recipients, monkeypatch: pytest.MonkeyPatch, autojump_clock: object
) -> None:
    pings: list[str] = []

    class Service:
        """Stands in for `HttpAddress`. The first three pings fail."""

        def __init__(self, url: str, **_: object) -> None:
            self._url = url

        async def request(self) -> bytes:
            pings.append(self._url)
            if len(pings) <= 2:
                raise OSError("Connection refused")
            return b"OK (not found)" if len(pings) == 3 else b"OK"

    monkeypatch.setattr(ping, "HttpAddress", Service)
    monkeypatch.setattr(ping, "PING_INTERVAL_S", 1.0)
    async with site() as here:
        for node in here.cluster.nodes:
            alerts = AlertsSection(ping_url="http://hc/1")
            node.running.config = replace(node.running.config, alerts=alerts)
        await trio.sleep(5.5)
        assert 4 <= len(pings) <= 6, "only the leader pings"
        leader = here.cluster.leader()
        assert leader.notices("alert.way.failed")
        assert leader.notices("alert.way.recovered")
        (tried,) = (await ask(leader, "alerts.test")).tried
        assert (tried.way, tried.has_arrived) == ("ping", True)
        leader.components.alerts.failing["webhook"] = {"reason": "a way that is not set any more"}
        alerts = AlertsSection(ping_url="http://hc/2")
        leader.running.config = replace(leader.running.config, alerts=alerts)
        await trio.sleep(6.0)
        assert leader.components.alerts.failing == {}
        for node in here.cluster.nodes[:2]:
            await here.cluster.crash(node)
        pings.clear()
        await trio.sleep(5)
        assert pings == []
