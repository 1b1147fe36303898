"""The messages of a node to its service manager, from its start to its end, in virtual time."""

from __future__ import annotations

from typing import Any

import pytest
import trio

from muster.base.config.schema import AgentsSection, Config, component_modules
from muster.control.requests import ControlStatistics
from muster.health.handlers.status import status_of
from muster.node.service_manager import (
    CHECK_INTERVAL_S,
    EXTEND_INTERVAL_S,
    STALL_TIMEOUT_S,
    START_MAX_S,
    STOP_MAX_S,
    Heartbeats,
    Reporter,
    beats_of,
    status_line,
)
from muster.runtime.host import HostState
from testkit.node_cluster import SimNode, node_cluster

pytestmark = pytest.mark.slow

AGENTS = sum(getattr(AgentsSection(), setting) for setting, _ in component_modules())
"""How many a node runs."""


class RecordingNotifier:
    """A `Notifier` that records what was sent, and when."""

    is_connected = True

    def __init__(self, watchdog_period_s: float | None = 15.0) -> None:
        self.watchdog_period_s = watchdog_period_s
        self.sent: list[tuple[float, str, Any]] = []
        self.is_deaf = False
        self.owes_ready = False

    def of(self, kind: str) -> list[Any]:
        return [what for _, sent_kind, what in self.sent if sent_kind == kind]

    def _keep(self, kind: str, what: Any = "") -> bool:
        if not self.is_deaf:
            self.sent.append((trio.current_time(), kind, what))
        return not self.is_deaf

    def ready(self, status: str = "") -> bool:
        self.owes_ready = not self._keep("ready", status)
        return not self.owes_ready

    def resend_ready(self) -> None:
        if self.owes_ready:
            self.ready()

    def status(self, text: str) -> bool:
        return self._keep("status", text)

    def stopping(self, status: str = "") -> bool:
        return self._keep("stopping", status)

    def watchdog(self) -> bool:
        return self._keep("watchdog")

    def extend_timeout(self, seconds: float) -> bool:
        return self._keep("extend", seconds)


class Log:
    def __init__(self) -> None:
        self.lines: list[tuple[str, str]] = []

    def info(self, event: str, **fields: Any) -> None:
        self.lines.append((event, fields["loop"]))

    error = info


class ControlThatTurns(ControlStatistics):
    """No simulated node has a control socket: its rounds follow the clock."""

    @property
    def rounds(self) -> int:
        return int(trio.current_time())

    @rounds.setter
    def rounds(self, value: int) -> None:
        """The real one counts."""


class Reported:
    """A reporter at work on a simulated node."""

    def __init__(self, sim: SimNode, *, control: ControlStatistics | None = None) -> None:
        self.heard = RecordingNotifier()
        self.log = Log()
        self.reporter = Reporter(sim.running, self.heard, self.log)  # type: ignore[arg-type]
        self.control = control or ControlThatTurns()

    def start(self, nursery: trio.Nursery) -> None:
        nursery.start_soon(self.reporter.run, self.control)


@pytest.mark.parametrize("size", [1, 3])
async def test_a_quiet_cluster_feeds_every_watchdog(size: int, autojump_clock: object) -> None:
    """In each role: the leader, the followers, and a member without a seat."""
    async with node_cluster(size + 1, founders=size) as cluster, trio.open_nursery() as nursery:
        await cluster.start()
        await cluster.founded()
        reported = [Reported(node) for node in cluster.nodes]
        for each in reported:
            each.start(nursery)
        await trio.sleep(198)
        assert [each.log.lines for each in reported] == [[]] * (size + 1)
        assert [len(each.heard.of("watchdog")) for each in reported] == [100] * (size + 1)
        nursery.cancel_scope.cancel()


@pytest.mark.parametrize("profile", ["lan", "wan"])
async def test_a_node_alone_feeds_its_watchdog(profile: str, autojump_clock: object) -> None:
    """Its gossip has nobody to probe, and was told to stand still."""
    async with (
        node_cluster(1, gossip__profile=profile) as cluster,
        trio.open_nursery() as nursery,
    ):
        await cluster.start()
        await cluster.founded()
        each = Reported(cluster.nodes[0])
        each.start(nursery)
        await trio.sleep(198)
        assert each.log.lines == []
        assert len(each.heard.of("watchdog")) == 100
        nursery.cancel_scope.cancel()


async def test_a_witness_and_those_it_votes_with_feed_their_watchdogs(
    autojump_clock: object,
) -> None:
    async with node_cluster(3, has_witness=True) as cluster, trio.open_nursery() as nursery:
        await cluster.start()
        await cluster.founded()
        reported = [Reported(node) for node in cluster.nodes]
        for each in reported:
            each.start(nursery)
        await trio.sleep(198)
        assert [len(each.heard.of("watchdog")) for each in reported] == [100] * 3
        nursery.cancel_scope.cancel()


async def test_the_loops_that_are_monitored_are_gossip_raft_and_control(
    autojump_clock: object,
) -> None:
    async with node_cluster(1) as cluster:
        await cluster.start()
        await cluster.founded()
        beats = list(beats_of(cluster.nodes[0].running, ControlThatTurns()))
        always_busy = {"gossip", "consistency", "partition", "raft", "control"}
        assert always_busy <= {beat.loop for beat in beats if beat.has_work}
        assert {"signals", "discovery"} <= {beat.loop for beat in beats}


def hang(driver: Any) -> None:
    """Its task waits for what never comes."""
    driver._resumed = trio.Event()


@pytest.mark.parametrize("loop", ["gossip", "raft", "control"])
async def test_a_stalled_loop_withholds_the_watchdog_and_is_named(
    loop: str, autojump_clock: object
) -> None:
    async with node_cluster(1) as cluster, trio.open_nursery() as nursery:
        await cluster.start()
        await cluster.founded()
        node = cluster.nodes[0]
        stands = ControlStatistics() if loop == "control" else None
        each = Reported(node, control=stands)
        if loop == "gossip":
            hang(node.parts.supervisor.host("failure")._driver)
        if loop == "raft":
            hang(node.components.consistency.voter._driver)
        each.start(nursery)
        await trio.sleep(60)
        assert len(each.heard.of("watchdog")) <= STALL_TIMEOUT_S / CHECK_INTERVAL_S + 2
        assert loop in [name for event, name in each.log.lines if event == "daemon.loop.still"]
        assert each.heard.of("status")[-1].startswith(f"HANGS: {loop} for ")
        nursery.cancel_scope.cancel()


async def test_a_loop_that_turns_again_is_fed_for_again(autojump_clock: object) -> None:
    async with node_cluster(1) as cluster, trio.open_nursery() as nursery:
        await cluster.start()
        await cluster.founded()
        each = Reported(cluster.nodes[0])
        driver = cluster.nodes[0].parts.supervisor.host("failure")._driver
        hung = trio.Event()
        driver._resumed = hung
        each.start(nursery)
        await trio.sleep(30)
        before = len(each.heard.of("watchdog"))
        hung.set()
        driver.resume()
        await trio.sleep(10)
        assert len(each.heard.of("watchdog")) > before
        assert ("daemon.loop.turns", "gossip") in each.log.lines
        assert "HANGS" not in each.heard.of("status")[-1]
        nursery.cancel_scope.cancel()


async def test_a_parked_component_starves_no_watchdog_and_shows_in_the_status(
    autojump_clock: object,
) -> None:
    async with node_cluster(1) as cluster, trio.open_nursery() as nursery:
        await cluster.start()
        await cluster.founded()
        node = cluster.nodes[0].running
        assert node.parts is not None
        child = node.parts.supervisor._child("partition")
        child.state = HostState.PARKED
        child.host = None
        each = Reported(cluster.nodes[0])
        each.start(nursery)
        await trio.sleep(98)
        assert len(each.heard.of("watchdog")) == 50
        assert each.heard.of("status")[-1].endswith(f" voters, {AGENTS - 1} of {AGENTS} components")
        nursery.cancel_scope.cancel()


async def test_the_status_names_the_leader_and_is_sent_when_it_changes(
    autojump_clock: object,
) -> None:
    async with node_cluster(3) as cluster, trio.open_nursery() as nursery:
        await cluster.start()
        leader = await cluster.founded()
        others = [node for node in cluster.nodes if node is not leader]
        each = Reported(others[0])
        each.start(nursery)
        await trio.sleep(60)
        line = f"HEALTHY: leader {leader.name}, 3/3 voters, {AGENTS} components"
        assert each.heard.of("status") == [line]
        await cluster.crash(leader)
        await cluster.until(lambda: cluster.leader(*others))
        await trio.sleep(20)
        last = each.heard.of("status")[-1]
        successor = cluster.leader(*others)
        assert successor is not None
        assert last == f"DEGRADED: leader {successor.name}, 2/3 voters, {AGENTS} components"
        nursery.cancel_scope.cancel()


async def test_a_status_that_was_not_heard_is_sent_again(autojump_clock: object) -> None:
    async with node_cluster(1) as cluster, trio.open_nursery() as nursery:
        await cluster.start()
        await cluster.founded()
        each = Reported(cluster.nodes[0])
        each.heard.is_deaf = True
        each.start(nursery)
        await trio.sleep(10)
        each.heard.is_deaf = False
        await trio.sleep(10)
        assert len(each.heard.of("status")) == 1
        nursery.cancel_scope.cancel()


async def test_ready_is_sent_only_when_the_journal_is_read(autojump_clock: object) -> None:
    async with node_cluster(1) as cluster, trio.open_nursery() as nursery:
        await cluster.start()
        await cluster.founded()
        each = Reported(cluster.nodes[0])
        fence = cluster.nodes[0].components.consistency._fence
        at = fence._resumed_at
        fence._resumed_at = None
        nursery.start_soon(each.reporter.extend_start)
        nursery.start_soon(each.reporter.ready)
        await trio.sleep(12.5 * EXTEND_INTERVAL_S)
        assert each.heard.of("ready") == []
        assert len(each.heard.of("extend")) == 12
        assert each.heard.of("status") == ["starting: reading the stored data"]
        fence._resumed_at = at
        await trio.sleep(1)
        assert each.heard.of("ready") == [f"HEALTHY: leader n1, 1/1 voters, {AGENTS} components"]
        nursery.cancel_scope.cancel()


async def test_a_manager_that_was_deaf_for_a_moment_hears_that_the_node_is_ready(
    autojump_clock: object,
) -> None:
    async with node_cluster(1) as cluster, trio.open_nursery() as nursery:
        await cluster.start()
        await cluster.founded()
        each = Reported(cluster.nodes[0])
        each.heard.is_deaf = True
        await each.reporter.ready()
        each.start(nursery)
        await trio.sleep(3)
        assert each.heard.sent == []
        each.heard.is_deaf = False
        await trio.sleep(3)
        assert len(each.heard.of("ready")) == 1
        nursery.cancel_scope.cancel()


async def test_ready_is_sent_where_the_component_that_reads_is_parked(
    autojump_clock: object,
) -> None:
    """It comes back by an operator, who needs a daemon to talk to."""
    async with node_cluster(1) as cluster:
        await cluster.start()
        await cluster.founded()
        node = cluster.nodes[0].running
        assert node.parts is not None
        cluster.nodes[0].components.consistency._fence._resumed_at = None
        assert not node.has_recovered
        child = node.parts.supervisor._child("consistency")
        child.state = HostState.PARKED
        child.host = None
        assert node.has_recovered


async def test_a_node_without_a_store_is_ready_at_once(autojump_clock: object) -> None:
    async with node_cluster(1, agents__consistency="false", agents__partition="false") as cluster:
        await cluster.start()
        node = cluster.nodes[0].running
        assert isinstance(node.config, Config)
        assert node.has_recovered
        want = f"HEALTHY: leader none, 0/0 voters, {AGENTS - 3} components"  # nor are alerts sent
        assert status_line(status_of(node.ports)) == want


@pytest.mark.parametrize("leave", [False, True])
async def test_a_stop_is_reported_whoever_asked_for_it_and_extended(
    leave: bool, autojump_clock: object
) -> None:
    async with node_cluster(1) as cluster, trio.open_nursery() as nursery:
        await cluster.start()
        await cluster.founded()
        each = Reported(cluster.nodes[0])
        nursery.start_soon(each.reporter.report_stop)
        each.start(nursery)
        await trio.sleep(10)
        assert each.heard.of("stopping") == []
        cluster.nodes[0].running.request_stop(leave=leave)
        await trio.sleep(3 * EXTEND_INTERVAL_S + 1)
        assert len(each.heard.of("stopping")) == 1
        assert len(each.heard.of("extend")) == 3
        after = [kind for _, kind, _ in each.heard.sent]
        assert "status" not in after[after.index("stopping") :]
        nursery.cancel_scope.cancel()


@pytest.mark.parametrize(("phase", "end_s"), [("start", START_MAX_S), ("stop", STOP_MAX_S)])
async def test_neither_a_start_nor_a_stop_is_extended_for_ever(
    phase: str, end_s: float, autojump_clock: object
) -> None:
    async with node_cluster(1) as cluster, trio.open_nursery() as nursery:
        await cluster.start()
        each = Reported(cluster.nodes[0])
        if phase == "stop":
            cluster.nodes[0].running.request_stop()
            nursery.start_soon(each.reporter.report_stop)
        else:
            nursery.start_soon(each.reporter.extend_start)
        await trio.sleep(end_s + 60.0)
        assert len(each.heard.of("extend")) == end_s / EXTEND_INTERVAL_S
        nursery.cancel_scope.cancel()


async def test_a_restarted_component_is_another_run_to_the_watchdog(autojump_clock: object) -> None:
    async with node_cluster(1) as cluster:
        await cluster.start()
        await cluster.founded()
        node = cluster.nodes[0].running
        assert node.parts is not None
        heartbeats = Heartbeats(period_s=CHECK_INTERVAL_S)
        runs = set()
        for _ in range(20):
            beats = list(beats_of(node, ControlThatTurns()))
            runs |= {beat.run for beat in beats if beat.loop == "partition"}
            assert heartbeats.check(beats, now=trio.current_time()) == ()
            host = node.parts.supervisor._child("partition").host
            if host is not None and len(runs) == 1:
                host._driver._failure = RuntimeError("planted")
                host._driver._is_closed = True
                host._driver._wake.set()
            await trio.sleep(CHECK_INTERVAL_S)
        assert len(runs) == 2
