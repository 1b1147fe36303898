"""Fast failover and extended leases: on whole simulated nodes, and in random runs."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import pytest
import trio
from msgspec.structs import replace

from muster.health.monitor.node_problems import FALLBACK_GRACE_S
from muster.scheduler.commands.program_views import explain
from muster_protocol.scheduler import names
from muster_simulator.machines.failover_swarm import FailoverRun, generate_options
from simulation.test_programs import Site, site
from testkit.control import ask
from testkit.node_cluster import SimNode

pytestmark = pytest.mark.slow

STEADY_S = 13.0


@asynccontextmanager
async def running(
    size: int = 3, *, setting: str = "fast", at_leader: bool = False, **options: object
) -> AsyncIterator[tuple[Site, SimNode, list[SimNode]]]:
    """A settled site, the host of its program, and the others."""
    async with site(size, cluster__failover=setting, **options) as here:
        await trio.sleep(STEADY_S)
        nodes = here.cluster.nodes
        leader = here.cluster.leader()
        holder = leader if at_leader else next(sim for sim in nodes if sim is not leader)
        program = {"task": {"command": ("x",)}, "prefer": (holder.name,)}
        await here.ask(leader, "programs.put", name="web", program=program)
        assert await here.runs() is holder
        await trio.sleep(5.0)
        yield here, holder, [sim for sim in nodes if sim is not holder]


async def failover_s(here: Site, holder: SimNode) -> float:
    began = trio.current_time()
    await here.cluster.power_off(holder)
    assert await here.runs(40.0) is not holder
    return trio.current_time() - began


def timeout_s(sim: SimNode) -> float:
    return sim.components.hosting.failover.timeout_s


def change_setting(sim: SimNode, setting: str) -> None:
    loaded = sim.running.loaded
    config = replace(loaded.config, cluster=replace(loaded.config.cluster, failover=setting))
    items = tuple(
        replace(item, value=setting) if item.key == "cluster.failover" else item
        for item in loaded.items
    )
    reloaded = sim.running.reload(replace(loaded, config=config, items=items), None)
    assert reloaded.applied == ("cluster.failover",)


@pytest.mark.parametrize("seed", range(1, 7))
def test_a_random_run_holds(seed: int) -> None:
    FailoverRun(generate_options(seed)).run()


@pytest.mark.parametrize("at_leader", [False, True])
@pytest.mark.parametrize(
    ("size", "options"),
    [(3, {}), (3, {"has_witness": True}), (6, {"founders": 5})],
    ids=["three", "witness", "six"],
)
async def test_a_program_runs_again_within_three_seconds(
    autojump_clock: object, size: int, options: dict[str, object], at_leader: bool
) -> None:
    async with running(size, at_leader=at_leader, **options) as (here, holder, _):
        limit_s = 3.5 if "has_witness" in options else 3.0  # the leader has to call the witness
        assert 2.2 < await failover_s(here, holder) < limit_s


async def test_the_setting_changes_in_a_running_cluster(autojump_clock: object) -> None:
    async with running(setting="default") as (here, holder, others):
        for setting, wanted_s in (("fast", 2.5), ("default", 10.0), ("fast", 2.5)):
            change_setting(holder, setting)
            await trio.sleep(STEADY_S)
            assert [timeout_s(sim) for sim in (holder, *others)] == [wanted_s, 10.0, 10.0]
        assert len(here.workers.epochs) == 1
        shown = explain(await here.ask(others[0], "programs.explain", name="web"))
        assert f"failover from {holder.name}: after 2.5 s (fast)" in shown
        assert await failover_s(here, holder) < 3.0


async def test_a_dead_observer_means_the_ordinary_timeout(autojump_clock: object) -> None:
    async with running(5) as (here, holder, others):
        await here.cluster.power_off(next(s for s in others if s is not here.cluster.leader()))
        assert 9.0 < await failover_s(here, holder) < 13.0


async def test_stalls_outages_and_restarts_stop_nothing(autojump_clock: object) -> None:
    async with running() as (here, _, _):
        cluster = here.cluster
        paths = [(a.host.ip, b.host.ip) for a in cluster.nodes for b in cluster.nodes if a is not b]
        for sim in cluster.nodes:
            cluster.pause(sim)
            await trio.sleep(1.2)
            cluster.resume(sim)
            await trio.sleep(STEADY_S)
            for path in paths:
                cluster.fabric.paths.cut(*path)
            await trio.sleep(1.0)
            cluster.fabric.paths.heal_all()
            await trio.sleep(STEADY_S)
            await cluster.stop(sim)
            await trio.sleep(3.0)
            await cluster.start(sim)
            await trio.sleep(STEADY_S + 5.0)
            assert [timeout_s(each) for each in cluster.nodes] == [2.5] * 3
        assert (len(here.workers.epochs), len(here.on())) == (1, 1)


@pytest.mark.parametrize("setting", ["default", "fast"])
@pytest.mark.parametrize("at_leader", [False, True])
async def test_a_restart_of_twenty_seconds_stops_nothing(
    autojump_clock: object, setting: str, at_leader: bool
) -> None:
    async with running(5, setting=setting, at_leader=at_leader) as (here, holder, others):
        await here.cluster.stop(holder)
        await trio.sleep(2.0)
        await here.cluster.crash(here.cluster.leader(*others))  # the next honours the extension
        await trio.sleep(15.0)
        await here.cluster.start(holder)
        await trio.sleep(20.0)
        assert (len(here.workers.epochs), here.on()) == (1, [holder])
        assert await failover_s(here, holder) < 13.0, "the extension has ended"


async def test_all_daemons_restart_at_once(autojump_clock: object) -> None:
    async with running() as (here, holder, _):
        async with trio.open_nursery() as nursery:
            for sim in here.cluster.nodes:
                nursery.start_soon(here.cluster.stop, sim)
        await trio.sleep(12.0)
        await here.cluster.start()
        await trio.sleep(30.0)
        assert (len(here.workers.epochs), here.on()) == (1, [holder])


async def test_a_daemon_that_stays_away_loses_its_programs(autojump_clock: object) -> None:
    async with running(setting="default") as (here, holder, others):
        await here.cluster.stop(holder)
        began = trio.current_time()
        await here.cluster.until(lambda: any(sim in others for sim in here.on()), 31.0)
        assert trio.current_time() - began > 28.0


async def test_a_node_that_leaves_extends_no_lease(autojump_clock: object) -> None:
    async with running() as (here, holder, others):
        holder.running.request_stop(leave=True)
        await here.cluster.until(lambda: any(sim in others for sim in here.on()), 13.0)


async def test_a_host_that_cannot_be_fast_is_a_problem(autojump_clock: object) -> None:
    async with running(2) as (_, holder, _):
        await trio.sleep(FALLBACK_GRACE_S)
        status = await ask(holder, "status")
        why = "fewer than two other voters acknowledge the heartbeats"
        assert status.failover.text == f"after 10 s, because {why} (setting: fast)"
        assert f"a failover from {holder.name} takes 10 s: {why}" in [
            problem.what for problem in status.problems
        ]


async def test_names_follow_at_once_when_the_leader_dies(autojump_clock: object) -> None:
    async with running(at_leader=True) as (here, holder, others):
        link = others[0].components.hosting
        await link.overview(deadline=trio.current_time() + 10.0)  # it keeps that connection
        await here.cluster.power_off(holder)
        began = trio.current_time()
        await link.overview(deadline=began + 10.0)
        assert trio.current_time() - began < 2.0


async def test_a_program_keeps_its_name_while_its_daemon_restarts(autojump_clock: object) -> None:
    async with running() as (here, holder, others):
        await here.cluster.stop(holder)
        await trio.sleep(15.0)
        programs, _ = await others[0].components.hosting.names.read()
        found = names.answer(["web"], programs, others[0].running.members())
        assert found.records == (("A", holder.host.ip),)


async def test_a_lapse_is_an_event(autojump_clock: object) -> None:
    async with running() as (here, holder, _):
        here.cluster.pause(holder)
        await trio.sleep(3.0)
        here.cluster.resume(holder)
        await trio.sleep(3.0)
        assert [each.fields for each in holder.notices("programs.lease.lapsed")] == [
            {"programs": "web"}
        ]


async def test_the_doctor_measures_the_network(autojump_clock: object) -> None:
    async with running() as (_, holder, _):
        diagnosis = await ask(holder, "doctor")
        assert diagnosis.is_failover_fast
        assert [(peer.pings.sent, peer.pings.lost) for peer in diagnosis.peers] == [(50, 0)] * 2
