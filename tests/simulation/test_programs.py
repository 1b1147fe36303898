"""Programs on whole simulated nodes: the real components and guards, with simulated processes."""

from __future__ import annotations

import itertools
import random
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import aclosing, asynccontextmanager
from typing import Any

import msgspec
import pytest
import trio

from muster.base.world import SeededEntropy
from muster.control.requests import handler_of
from muster.health.monitor import recovery as daemon_recovery
from muster.health.monitor.checks import Checks
from muster.scheduler.handlers.declarations import DeclarationHandlers
from muster.scheduler.handlers.programs import ProgramHandlers
from muster.store.disaster_recovery import read_voter, recover, restore
from muster.store.disk.backups import Backup, BackupFileHeader
from muster.store.handlers.stored_records import StoredRecords
from muster_protocol.control.methods import METHODS
from muster_protocol.control.programs import PutParams
from muster_protocol.errors import OutcomeUnknown, Refused, RemoteError
from muster_protocol.health import remedies as recovery
from muster_protocol.health import sign_rules
from muster_protocol.health.problems import Problem
from muster_protocol.health.sign_rules import ERROR, ProblemRule
from muster_protocol.programs.exchange import (
    ASK_TO_STOP_S,
    EXPIRY_TIMEOUT_S,
    HostLoad,
    RenewalReply,
)
from muster_protocol.programs.orders import Orders, RecentOrders
from muster_protocol.programs.records import Program, Task
from muster_protocol.scheduler.overview import OverviewRequest
from muster_protocol.scheduler.problems import WAITING_S
from muster_protocol.scheduler.rebalancing import COOLDOWN_S, PLAN_GAP_S
from muster_protocol.store.commands import EndLease, NotFound
from muster_protocol.store.versions import NEWEST
from muster_protocol.types import NodeId
from muster_protocol.worker.messages import LogsWanted
from muster_simulator.links import Link
from muster_simulator.simulation import Simulation
from muster_simulator.swarm import generate_plan
from muster_simulator.workers import NodeWorkers
from testkit.control import ME, ask, audit_of
from testkit.node_cluster import NodeCluster, SimNode, node_cluster, registry_of
from testkit.program_cluster import ProgramsDaemon

pytestmark = pytest.mark.slow

WEB = {"name": "web", "program": {"task": {"command": ("x",)}}}
MOVED_S = EXPIRY_TIMEOUT_S + 3.0
"""Until a program of a dead host runs elsewhere, if its leader survives."""


class Site:
    """A cluster whose hosts run programs."""

    def __init__(self, cluster: NodeCluster) -> None:
        self.cluster = cluster
        self.workers: NodeWorkers = cluster.add_workers(random.Random(1))
        self.workers.failing = 0.0

    async def ask(self, sim: SimNode, method: str, **params: Any) -> Any:
        """Send a request about programs to a node."""
        assert sim.process is not None
        methods = ProgramHandlers(sim.running.ports, audit_of(sim), sim.process)
        typed = msgspec.convert(params, METHODS[method].params)
        declarations = DeclarationHandlers(sim.running.ports, audit_of(sim))
        return await handler_of(method, [methods, declarations])(typed, ME)

    def on(self, name: str = "web") -> list[SimNode]:
        """Where a program runs."""
        found = [host.node for host, each in self.workers.running() if each.copy[0] == name]
        return [sim for sim in self.cluster.nodes if sim.name in found]

    async def runs(self, within_s: float = 10.0) -> SimNode:
        """Wait until the program runs, and return where."""
        await self.cluster.until(self.on, within_s)
        return self.on()[0]


@asynccontextmanager
async def site(size: int = 3, **settings: object) -> AsyncIterator[Site]:
    async with node_cluster(size, **settings) as cluster:  # type: ignore[arg-type]
        found = Site(cluster)
        await cluster.start()
        await cluster.founded()
        yield found


async def holder_and_leader(here: Site) -> tuple[SimNode, SimNode]:
    """Run the program on a host that does not lead."""
    leader = here.cluster.leader()
    assert leader is not None
    other = next(sim for sim in here.cluster.nodes if sim is not leader)
    program = {**WEB["program"], "prefer": (other.name,)}  # type: ignore[dict-item]
    await here.ask(leader, "programs.put", name="web", program=program)
    assert await here.runs() is other
    await trio.sleep(3.0)  # it has renewed its session
    return other, leader


async def test_a_new_leader_answers_from_its_whole_log_after_a_power_cut(
    autojump_clock: object, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Seen: no program was there, and locks needed `muster upgrade --finish`, as if for ever."""
    monkeypatch.setattr("muster.store.disk.group_commit.MARK_AFTER_S", 1e9)
    async with node_cluster(3) as cluster:  # without workers, whose renewals write to the log
        nodes = cluster.nodes
        answers = list[object]()
        await cluster.start()
        await cluster.founded()
        program = Program(task=Task(command=("x",)))
        await cluster.until(lambda: registry_of(nodes[0]).version == NEWEST)
        await ask(nodes[0], "programs.put", name="web", program=program)
        for sim in nodes:
            sim.scope.cancel()
            sim.host.power_off(tear=True)
        cluster.fabric.paths.link = Link(delay_s=0.05)  # a leader learns later what is committed
        await trio.sleep(1)
        await cluster.start()

        async def list_programs(sim: SimNode) -> None:
            overview = await sim.components.balancing.overview(OverviewRequest())
            if overview.is_leader:
                answers.append(list(overview.programs))

        async def end_lease(sim: SimNode) -> None:
            answers.append(type(await cluster.do(sim, EndLease("1" * 32))))

        async def ask_leader(sim: SimNode) -> None:
            await ask(sim, "programs.list")

        async def open_lease(sim: SimNode) -> None:
            await ask(sim, "leases.open", lease=f"{len(answers):032x}")

        async def keep_asking(question: Callable[[SimNode], Awaitable[None]], sim: SimNode) -> None:
            while trio.current_time() < until:
                try:
                    await question(sim)
                except Refused as refused:
                    answers.extend((refused.reason, str(refused)))
                await trio.sleep(0.01)

        until = trio.current_time() + 3.0
        async with trio.open_nursery() as nursery:
            questions = (list_programs, ask_leader, end_lease, open_lease)
            for sim, question in itertools.product(nodes, questions):
                nursery.start_soon(keep_asking, question, sim)
        assert ["web"] in answers
        assert NotFound in answers
        assert [] not in answers
        assert "unsupported" not in answers
        assert "no cluster" not in str(answers)


# --- one instance, whatever fails -----------------------------------------------------------------


@pytest.mark.parametrize("seed", range(1, 3))
def test_programs_run_once_under_faults_and_all_run_after_the_heal(seed: int) -> None:
    simulation = Simulation(generate_plan(f"programs {seed}", has_programs=True, for_s=40.0))
    report = simulation.run()
    if simulation.crash is not None:
        raise simulation.crash
    assert report.verdict == "ok", f"seed {seed}: {report.checker}: {report.what}"


@pytest.mark.parametrize(
    ("who", "how", "off_s"),
    [
        ("leader", "stop", 1.0),
        ("leader", "crash", 1.0),
        ("leader", "crash", 7.0),
        ("other", "crash", 4.0),
    ],
)
async def test_an_outage_stays_in_the_status_while_a_daemon_restarts(
    autojump_clock, who, how, off_s
):
    """Seen: the next leader granted the grace again, so all hosts said HEALTHY for 15 s."""
    async with site() as here:
        cluster = here.cluster
        leader = cluster.leader()
        other = next(sim for sim in cluster.nodes if sim is not leader)
        await ask(leader, "hosts.drain", node=other.name)
        await here.ask(
            leader, "programs.put", name="web", program={**WEB["program"], "on": (other.name,)}
        )
        await trio.sleep(31.0)
        returning = {"leader": leader, "other": other}[who]
        await getattr(cluster, how)(returning)
        await trio.sleep(off_s)
        await cluster.start(returning)
        for step in range(1, 45):
            await trio.sleep(0.5)
            has_heard = step * 0.5 >= 3.0
            for sim in (each for each in cluster.nodes if has_heard or each is not returning):
                assert (await ask(sim, "status")).verdict != "HEALTHY", (sim.name, step)


@pytest.mark.parametrize("phase_s", [0.0, 2.5, 5.0, 7.5])
async def test_an_outage_shows_in_time_if_the_program_crashes_after_its_failover(
    autojump_clock, monkeypatch, phase_s
):
    """Seen: the crash replaced the record of the loss before the leader's next check."""

    def crash(host, machine, process, _run):
        here.workers.heap.at(3.0, here.workers._exit, host, machine, process, 1)

    async with site() as here:
        leader = here.cluster.leader()
        holder = next(sim for sim in here.cluster.nodes if sim is not leader)
        task = {"command": ("x",), "health": {"target": "127.0.0.1:80"}}
        program = {"task": task, "prefer": (holder.name,)}
        await here.ask(leader, "programs.put", name="web", program=program)
        await trio.sleep(12.0 + phase_s)
        assert here.on() == [holder]
        monkeypatch.setattr(here.workers, "_run_process", crash)
        began = trio.current_time()
        await here.cluster.power_off(holder)
        await trio.sleep(12.0)
        await here.cluster.start(holder)
        await trio.sleep_until(began + 30.0)
        for sim in here.cluster.nodes:
            assert (await ask(sim, "status")).verdict == "DEGRADED", sim.name


@pytest.mark.parametrize(("phase_s", "stop_s"), [(0.0, 5.0), (5.0, 14.0), (2.5, 21.0), (7.5, 21.0)])
async def test_a_crash_loop_shows_in_time_if_the_leader_changes_during_the_grace(
    autojump_clock, monkeypatch, phase_s, stop_s
):
    """Seen: the next leader began the grace again, so all hosts said HEALTHY after 39 s."""

    def crash(host, machine, process, _run):
        here.workers.heap.at(3.0, here.workers._exit, host, machine, process, 1)

    async with site() as here:
        leader = here.cluster.leader()
        task = {"command": ("x",), "health": {"target": "127.0.0.1:80"}}
        await here.ask(leader, "programs.put", name="web", program={"task": task})
        await trio.sleep(12.0 + phase_s)
        monkeypatch.setattr(here.workers, "_run_process", crash)
        ((host, process),) = here.workers.running()
        began = trio.current_time()
        here.workers._exit(host, host.machine, process, 1)
        await trio.sleep(stop_s)
        await here.cluster.stop(leader)
        await trio.sleep(1.0)
        await here.cluster.start(leader)
        await trio.sleep_until(began + 30.0)
        for sim in here.cluster.nodes:
            assert (await ask(sim, "status")).verdict == "DEGRADED", sim.name


async def test_a_program_that_no_host_can_run_is_a_problem(autojump_clock: object) -> None:
    async with site() as here:
        node, *_, last = here.cluster.nodes
        await ask(node, "hosts.drain", node=last.name)
        program = {**WEB["program"], "on": (last.name,)}  # type: ignore[dict-item]
        await here.ask(node, "programs.put", name="web", program=program)
        await trio.sleep(10.0)
        assert (await ask(node, "status")).verdict == "HEALTHY", "a start may take so long"
        await trio.sleep(20.0)
        for each in here.cluster.nodes:
            assert (await ask(each, "status")).verdict == "DEGRADED"
        await trio.sleep(WAITING_S)
        status = await ask(node, "status")
        assert status.verdict == "DEGRADED"
        problem, drained = status.problems
        assert problem.what.startswith("web: no host can run it")
        assert drained.what == f"{last.name} gets no programs: an operator has drained it"
        keys = [row.key for row in (await ask(node, "alerts")).alarms]
        assert keys == ["program:web", "drained"]
        whys = {row.name: row.why for row in (await ask(node, "members")).members if row.why}
        assert whys == {last.name: "it is drained"}


@pytest.mark.parametrize("leads", [False, True])
async def test_a_scheduled_run_starts_once_although_its_host_dies(
    leads: bool, autojump_clock: object
) -> None:
    async with site() as here:
        leader = here.cluster.leader()
        victim = next(sim for sim in here.cluster.nodes if (sim is leader) == leads)
        task = {"command": ("x",), "once": True}
        program = {"task": task, "cron": "* * * * *", "zone": "UTC", "prefer": (victim.name,)}
        await here.ask(victim, "programs.put", name="web", program=program)

        def starts() -> int:
            return sum(map(len, here.workers.lines.values()))

        assert await here.runs(65.0) is victim
        await here.cluster.power_off(victim)
        await trio.sleep(2 * MOVED_S)
        await here.cluster.start(victim)
        await trio.sleep(2 * MOVED_S)
        assert starts() == 1
        await trio.sleep(30.0)
        assert starts() == 2, "the next minute has its run"


async def test_a_program_moves_when_its_host_dies(autojump_clock: object) -> None:
    async with site() as here:
        holder, leader = await holder_and_leader(here)
        await here.cluster.power_off(holder)
        assert here.on() == []
        await here.cluster.until(here.on, MOVED_S)
        events = [event.words for event in leader.running.event_store.events()]
        assert f"web moved from {holder.name} to {here.on()[0].name}" in events


async def test_the_orders_for_many_programs_grow_only_with_their_number(
    autojump_clock: object, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Each is checked by three hosts, started by one, and named once more without its task."""
    programs = 120
    replies = list[RenewalReply]()
    restored = RecentOrders.restored

    def recorded(self: RecentOrders, reply: RenewalReply) -> Orders | None:
        replies.append(reply)
        return restored(self, reply)

    monkeypatch.setattr(RecentOrders, "restored", recorded)
    async with site() as here:
        cluster = here.cluster
        await cluster.until(lambda: registry_of(cluster.nodes[0]).version == NEWEST)
        for number in range(programs):
            await here.ask(cluster.nodes[0], "programs.put", **{**WEB, "name": f"web{number}"})
            await trio.sleep(0.02)
        await cluster.until(lambda: len(list(here.workers.running())) == programs, 5.0)
        sent = [each.changes.changed if each.changes else each.orders or () for each in replies]
        assert sum(map(len, sent)) < 6 * programs
        leader = cluster.leader()
        assert leader is not None
        await cluster.power_off(leader)
        await cluster.until(lambda: len(list(here.workers.running())) == programs, MOVED_S + 2.0)


@pytest.mark.parametrize("is_one_way", [False, True])
async def test_a_host_that_does_not_reach_the_leader_works_on(
    is_one_way: bool, autojump_clock: object
) -> None:
    """Its renewals, writes and signals go over the third host, and nobody notices the heal."""
    async with site() as here:
        cluster = here.cluster
        holder, leader = await holder_and_leader(here)
        cluster.fabric.cut(holder.host.ip, leader.host.ip, one_way=is_one_way)
        await trio.sleep(5.0)
        cluster.fabric.reset_streams(holder.host.ip, leader.host.ip)  # TCP gives up after 15 s
        for second in range(80):
            if second == 40:
                heard_at = leader.components.health.cluster.hosts[holder.me].read_at
                assert leader.running.world.clock.now() - heard_at < 15.0, "a report every 10 s"
                cluster.fabric.heal_all()
            await cluster.put(holder, "second", b"%d" % second)
            await trio.sleep(1.0)
            assert registry_of(holder).revision == registry_of(leader).revision
            assert here.on() == [holder]
        assert cluster.leader() is leader
        started = [event for event in leader.running.event_store.events() if "web" in event.words]
        assert len(started) == 2, "the request, and one start"


async def test_programs_spread_to_a_host_that_joins(autojump_clock: object) -> None:
    async with site(cluster__auto_rebalance=True) as here:
        leader = here.cluster.leader()
        assert leader is not None
        late = next(sim for sim in here.cluster.nodes if sim is not leader)
        await here.cluster.power_off(late)
        program = {**WEB["program"], "balance": True}
        names = [f"web{number}" for number in range(6)]
        for name in names:
            await here.ask(leader, "programs.put", name=name, program=program)
        await here.cluster.until(lambda: all(map(here.on, names)))
        await here.cluster.start(late)
        await here.cluster.until(lambda: [late] in map(here.on, names), 2 * PLAN_GAP_S)
        await trio.sleep(PLAN_GAP_S)
        assert (
            sorted(here.on(name)[0].name for name in names) == ["n1"] * 2 + ["n2"] * 2 + ["n3"] * 2
        )
        moved = [
            each.words for each in leader.running.event_store.events() if "moved" in each.words
        ]
        assert len(moved) == 2, "that is enough"


async def test_programs_do_not_spread_while_a_disk_is_full(autojump_clock: object) -> None:
    async with site(cluster__auto_rebalance=True) as here:
        leader = here.cluster.leader()
        late = next(sim for sim in here.cluster.nodes if sim is not leader)
        await here.cluster.power_off(late)
        names = ["a", "b", "c", "d"]
        for name in names:
            program = {**WEB["program"], "balance": True}
            await here.ask(leader, "programs.put", name=name, program=program)
        await here.cluster.until(lambda: all(map(here.on, names)))
        disk = late.host.disk
        capacity_bytes, disk.capacity_bytes = disk.capacity_bytes, disk.used_bytes() + 2**24
        await here.cluster.start(late)
        await trio.sleep(PLAN_GAP_S + 30.0)
        assert [late] not in map(here.on, names)
        disk.capacity_bytes = capacity_bytes
        await here.cluster.until(lambda: [late] in map(here.on, names), 60.0)


async def test_no_program_moves_twice_while_loads_swing() -> None:
    """Each host is overloaded in turn, for minutes, so there is always a better one."""
    daemon = ProgramsDaemon()
    cluster = daemon.cluster
    cluster.rebalances = True
    program = {"task": {"command": ("serve",)}, "balance": True}
    for number in range(6):
        params = msgspec.convert({"name": f"web{number}", "program": program}, PutParams)
        await daemon.ask("programs.put", name=params.name, program=params.program)
    daemon.run(5.0)
    moves: dict[str, list[float]] = {}
    before = cluster.stored().allocations
    for second in range(0, 1500, 5):
        busy = second // 200 % 3
        for host in range(3):
            cluster.measure(host, HostLoad(cpu=0.0 if host == busy else 0.9, memory=0.5))
        daemon.run(5.0)
        allocations = cluster.stored().allocations
        for instance, entry in allocations.items():
            if entry.record.node != before[instance].record.node:
                moves.setdefault(instance[0], []).append(cluster.heap.now)
        before = allocations
    assert moves, "it helps to move some"
    for times in moves.values():
        assert all(b - a >= COOLDOWN_S for a, b in itertools.pairwise(times))


async def test_a_sick_host_is_drained_until_it_is_well(
    monkeypatch: pytest.MonkeyPatch, autojump_clock: object
) -> None:
    full = ProblemRule(
        sign="memory", severity=ERROR, begins=0.9, ends=0.8, hold_s=0, rest_s=0, text="{node}"
    )
    monkeypatch.setattr(sign_rules, "RULES", (full,))
    monkeypatch.setattr(recovery, "REMEDY_DELAY_S", 5.0)
    monkeypatch.setattr(daemon_recovery, "DRAIN_MIN_S", 5.0)
    async with site(health__recovery=("drain",)) as here:
        holder, leader = await holder_and_leader(here)
        holder.host.signs.set("memory", 1.0)
        await here.cluster.until(lambda: here.on() not in ([], [holder]), 40.0)
        holder.host.signs.set("memory", 0.5)
        await trio.sleep(30.0)
        steps = [each.event for each in leader.notices("health.step.taken")]
        assert len(steps) == len(leader.notices("health.step.ended")) == 1
        shown = await here.ask(leader, "programs.list")
        assert not any(host.is_drained for host in shown.hosts)


async def test_a_host_with_a_critical_check_takes_no_programs(
    monkeypatch: pytest.MonkeyPatch, autojump_clock: object
) -> None:
    """Though none runs there yet."""
    monkeypatch.setattr(recovery, "REMEDY_DELAY_S", 5.0)
    async with site() as here:
        holder, _ = await holder_and_leader(here)
        sick = next(node for node in here.cluster.nodes if node is not holder)
        found = Problem("check:raid", sick.name, ERROR, "", "", 0.0, drains=True)
        monkeypatch.setattr(
            Checks, "problems", lambda self: (found,) * (self._node.name == sick.name)
        )
        await trio.sleep(40.0)
        shown = await here.ask(holder, "programs.list")
        assert [host.name for host in shown.hosts if host.is_drained] == [sick.name]


async def test_an_automatic_drain_waits_while_the_store_is_read_only(
    monkeypatch: pytest.MonkeyPatch, autojump_clock: object
) -> None:
    monkeypatch.setattr(recovery, "REMEDY_DELAY_S", 5.0)
    async with site() as here:
        holder, _ = await holder_and_leader(here)
        disks = [node.host.disk for node in here.cluster.nodes if node is not holder]
        capacity_bytes = disks[0].capacity_bytes
        for disk in disks:
            disk.capacity_bytes = disk.used_bytes() + 2**24
        await trio.sleep(10.0)
        found = Problem("check:raid", holder.name, ERROR, "", "", 0.0, drains=True)
        monkeypatch.setattr(
            Checks, "problems", lambda self: (found,) * (self._node.name == holder.name)
        )
        await trio.sleep(40.0)
        assert here.on() == [holder]
        for disk in disks:
            disk.capacity_bytes = capacity_bytes
        await here.cluster.until(lambda: here.on() not in ([], [holder]), 40.0)


async def test_a_program_moves_when_the_leaders_host_dies_with_it(autojump_clock: object) -> None:
    async with site() as here:
        _, leader = await holder_and_leader(here)
        await here.ask(leader, "programs.move", name="web", to=leader.name)
        await here.cluster.until(lambda: here.on() == [leader])
        await trio.sleep(3.0)
        await here.cluster.power_off(leader)
        await here.cluster.until(here.on, MOVED_S + 3.0)


async def test_a_program_ends_on_a_host_that_is_cut_off_before_it_starts_elsewhere(
    autojump_clock: object,
) -> None:
    async with site() as here:
        holder, _ = await holder_and_leader(here)
        for other in here.cluster.nodes:
            if other is not holder:
                here.cluster.fabric.cut(holder.host.ip, other.host.ip)
        assert (
            await here.cluster.until(lambda: not here.on(), EXPIRY_TIMEOUT_S) > ASK_TO_STOP_S - 2.0
        )
        await here.cluster.until(here.on, MOVED_S)
        assert here.on() != [holder]


async def test_without_a_quorum_a_program_ends(autojump_clock: object) -> None:
    async with site() as here:
        holder, _ = await holder_and_leader(here)
        for other in here.cluster.nodes:
            if other is not holder:
                await here.cluster.crash(other)
        await here.cluster.until(lambda: not here.on(), EXPIRY_TIMEOUT_S)
        with pytest.raises(Refused, match="not quorate"):
            await here.ask(holder, "programs.list")


@pytest.mark.parametrize("who", ["holder", "leader"])
@pytest.mark.parametrize("how", ["crash", "stop"])
async def test_a_program_runs_on_while_a_daemon_is_restarted(
    who: str, how: str, autojump_clock: object
) -> None:
    async with site() as here:
        holder, leader = await holder_and_leader(here)
        ((_, process),) = here.workers.running()
        sim = {"holder": holder, "leader": leader}[who]
        await getattr(here.cluster, how)(sim)
        await trio.sleep(3.0)
        await here.cluster.start(sim)
        await trio.sleep(2 * EXPIRY_TIMEOUT_S)
        assert here.workers.running() == [(here.workers.host(holder), process)]


async def test_a_program_starts_again_at_once_when_its_worker_was_killed(
    autojump_clock: object,
) -> None:
    """The new worker says that nothing of the old session is left."""
    async with site() as here:
        holder, _ = await holder_and_leader(here)
        here.workers.kill_worker(here.workers.host(holder))
        assert here.on() == []
        assert await here.cluster.until(here.on) < 5.0


async def test_a_node_without_a_seat_runs_programs_too(autojump_clock: object) -> None:
    async with site(4, founders=3) as here:
        last = here.cluster.nodes[3]
        assert not last.components.consistency.has_seat
        program = {**WEB["program"], "on": (last.name,)}  # type: ignore[dict-item]
        await here.ask(last, "programs.put", name="web", program=program)
        assert await here.runs() is last
        leader = here.cluster.leader()
        assert leader is not None
        await here.cluster.power_off(leader)
        await trio.sleep(2 * EXPIRY_TIMEOUT_S)
        assert here.on() == [last], "another leader prolongs its lease in time"


async def test_a_member_without_the_component_disturbs_nobody(autojump_clock: object) -> None:
    """As an earlier release, it refuses the streams."""
    async with site() as here:
        holder, leader = await holder_and_leader(here)
        (third,) = (sim for sim in here.cluster.nodes if sim not in (holder, leader))
        for purpose in ("programs", "program-logs"):
            del third.parts.streams.handlers[purpose]  # type: ignore[arg-type]
        for stream in list(third.parts.streams._connections.values()):
            await stream.aclose()
        await trio.sleep(2 * EXPIRY_TIMEOUT_S)
        assert here.on() == [holder]
        assert dict(third.parts.streams.statistics().refused)["purpose"] > 3


# --- data -----------------------------------------------------------------------------------------


@asynccontextmanager
async def wiki() -> AsyncIterator[tuple[Site, SimNode, list[SimNode]]]:
    """A site, its leader and the others. A program runs on the leader's host, and takes its
    volume along."""
    async with site() as here:
        leader = here.cluster.leader()
        assert leader is not None
        task = {"command": ("x",), "data": "/srv/wiki"}
        program = {"task": task, "data": {"every_s": 5.0}, "prefer": (leader.name,)}
        await here.ask(leader, "programs.put", name="wiki", program=program)
        await here.cluster.until(lambda: here.on("wiki") == [leader])
        await trio.sleep(20.0)
        yield here, leader, [sim for sim in here.cluster.nodes if sim is not leader]


def missing(here: Site, sim: SimNode) -> int:
    """How many writes of the program the volume on this host lacks."""
    found = here.workers.disks[here.workers.host(sim).node]["wiki"]
    return len(here.workers.written["wiki"]) - found.writes.bit_count()


async def test_a_planned_move_takes_all_data_along(autojump_clock: object) -> None:
    async with wiki() as (here, leader, others):
        for target in others:
            await here.ask(leader, "programs.move", name="wiki", to=target.name)
            await here.cluster.until(lambda target=target: here.on("wiki") == [target])
            assert missing(here, target) == 0


async def test_a_program_goes_on_with_its_newest_replica_when_its_host_dies(
    autojump_clock: object,
) -> None:
    """Its host led the cluster, too. The others do not wait for it as after a power cut of all."""
    async with wiki() as (here, leader, _):
        await here.cluster.power_off(leader)
        await here.cluster.until(lambda: here.on("wiki"), MOVED_S + 5.0)
        assert 0 < missing(here, here.on("wiki")[0]) < 15


async def test_after_a_power_cut_of_all_a_program_waits_for_its_newest_data(
    autojump_clock: object,
) -> None:
    async with wiki() as (here, leader, others):
        await here.cluster.power_off(leader, *others)
        await here.cluster.start(*others)
        await trio.sleep(120.0)
        assert here.on("wiki") == []
        await here.cluster.start(leader)
        await here.cluster.until(lambda: here.on("wiki") == [leader], 30.0)
        assert missing(here, leader) == 0


# --- questions ------------------------------------------------------------------------------------


async def test_every_node_knows_what_the_leader_knows(autojump_clock: object) -> None:
    async with site(4, founders=3) as here:
        holder, _ = await holder_and_leader(here)
        for sim in here.cluster.nodes:
            listed = await here.ask(sim, "programs.list")
            (instance,) = listed.programs[0].copies
            assert (instance.state, instance.node) == ("running", holder.name)
            assert len(listed.hosts) == 4


async def lines_at(sim: SimNode, host: NodeId) -> list[str]:
    """What a node can read of the program's output on that host."""
    async with aclosing(sim.components.hosting.logs(host, LogsWanted("web"))) as lines:
        return [line.text async for line in lines]


async def test_output_can_be_read_from_every_node(autojump_clock: object) -> None:
    async with site() as here:
        holder, leader = await holder_and_leader(here)
        host = here.workers.host(holder)
        me = holder.me
        ((_, written),) = here.workers.lines[host.node]
        for sim in here.cluster.nodes:
            assert await lines_at(sim, me) == [written.text]
            with pytest.raises(Refused, match="does not have this output"):  # as an older worker
                await sim.components.hosting.output(me, LogsWanted("web", last=1, epoch=1))
        here.workers.end_worker(host)
        with pytest.raises(Refused, match="runs no programs"):
            await lines_at(holder, me)
        with pytest.raises(RemoteError, match="the connection was lost"):
            await leader.components.hosting.output(me, LogsWanted("web", last=1, epoch=1))
        assert await lines_at(leader, me) == []
        await here.cluster.power_off(holder)
        with pytest.raises(RemoteError):
            await lines_at(leader, me)


# --- another cluster ------------------------------------------------------------------------------


@pytest.mark.parametrize("how", ["recover", "restore"])
async def test_programs_of_a_former_cluster_wait_for_an_operator(
    how: str, autojump_clock: object
) -> None:
    """The old cluster may still run them."""
    async with site() as here:
        holder, leader = await holder_and_leader(here)
        (epoch,) = (process.epoch for _, process in here.workers.running())
        survivor = next(sim for sim in here.cluster.nodes if sim not in (holder, leader))
        me = survivor.me
        state = registry_of(leader)
        header = BackupFileHeader(
            1, "a" * 32, "lab", "n1", "1", 0.0, state.revision, state.version, 1
        )
        backup = Backup(header, tuple(state.capture().slices()), "", 0)
        await here.cluster.power_off(holder, leader)
        await here.cluster.crash(survivor)
        files = survivor.host.disk.mount()
        entropy = SeededEntropy("new cluster")
        if how == "recover":
            found = read_voter(files)
            assert found is not None
            recover(files, found, entropy, wall=1.8e9)
        else:
            restore(files, me, backup, entropy, wall=1.8e9)
        survivor.host.disk.unmount()
        await here.cluster.start(survivor)
        await here.cluster.until(lambda: here.cluster.leader(survivor))
        await trio.sleep(3 * EXPIRY_TIMEOUT_S)
        assert here.on() == []
        problems = [problem.next for problem in (await ask(survivor, "status")).problems]
        assert "muster resume" in problems
        await here.ask(survivor, "programs.resume")
        await here.cluster.until(here.on)
        ((_, process),) = here.workers.running()
        assert process.epoch > epoch + 10**12, "a database refuses the old holder"


async def test_programs_fail_over_stop_and_drain_in_a_full_store(autojump_clock: object) -> None:
    async with site() as here:
        holder, leader = await holder_and_leader(here)
        await here.cluster.put(leader, "large", bytes(250_000))
        await trio.sleep(15.0)  # the cluster version has risen, and all replicas are level
        assert registry_of(leader).version == NEWEST
        for sim in here.cluster.nodes:
            registry_of(sim).store_bytes_max = registry_of(sim).store_bytes - 1_000
        assert (await here.ask(leader, "programs.list")).is_store_full
        await here.cluster.power_off(holder)
        await here.cluster.until(lambda: here.on() not in ([], [holder]), MOVED_S)
        (second,) = here.on()
        await here.ask(leader, "hosts.drain", node=second.name)
        await here.cluster.until(lambda: here.on() not in ([], [second]))
        await here.ask(leader, "programs.stop", name="web")
        await here.cluster.until(lambda: not here.on())
        await here.ask(leader, "programs.put", name="new", program=WEB["program"])
        await here.ask(leader, "programs.remove", name="new")
        assert (await here.ask(leader, "programs.list")).is_store_full


async def test_a_request_that_loses_the_quorum_halfway_does_not_claim_that_nothing_changed(
    autojump_clock: object,
) -> None:
    async with node_cluster(3) as cluster:
        await cluster.start()
        leader = await cluster.founded()
        begun = StoredRecords(leader.running.ports)
        fresh = StoredRecords(leader.running.ports)
        assert await begun.write("first", b"")
        await cluster.power_off(*(sim for sim in cluster.nodes if sim is not leader))
        await trio.sleep(5.0)
        with pytest.raises(OutcomeUnknown, match="only a part"):
            await begun.write("second", b"")
        with pytest.raises(Refused):
            await fresh.write("second", b"")
