"""Deployments, moves and removals while a host's session is open, but silent."""

from __future__ import annotations

import pytest
import trio
from msgspec.structs import replace

from muster.worker.host.held_addresses import LINK_TIMEOUT_S
from muster_protocol.errors import Refused
from muster_protocol.programs.exchange import HealthChecked
from muster_protocol.programs.reasons import Code
from muster_protocol.programs.records import DataRules, Program
from muster_protocol.programs.wording import say
from muster_protocol.scheduler.overview import Overview
from muster_protocol.scheduler.problems import problems_of_programs
from testkit.control import ask
from testkit.kept_site import TASK, VOLUME_TASK, KeptSite, kept_site, seeded
from testkit.node_cluster import SimNode

pytestmark = pytest.mark.slow

NEW_TASK = replace(TASK, command=("x", "new"))


async def silence(site: KeptSite, sim: SimNode) -> None:
    """Its daemon dies during a pause, so that nothing is evicted."""
    await site.pause(600.0)
    await site.cluster.crash(sim)
    await trio.sleep(20.0)


async def overview(site: KeptSite, *, names: bool = False) -> Overview:
    deadline = site.leader.host.clock.now() + 5.0
    return await site.leader.components.hosting.overview(names=names, deadline=deadline)


async def versions(site: KeptSite, name: str) -> list[str]:
    view = await overview(site)
    held = (each.allocation.version for each in view.instances if each.name == name)
    return ["new" if each == view.programs[name].version else "old" for each in sorted(held)]


@pytest.mark.parametrize("is_leader", [False, True])
@seeded
async def test_a_rollout_passes_a_silent_host_which_catches_up_later(is_leader: bool) -> None:
    async with kept_site() as site:
        victim = site.leader if is_leader else site.followers[0]
        await site.run("all", victim, everywhere=True)
        await silence(site, victim)
        program = Program(task=NEW_TASK, everywhere=True)
        await ask(site.leader, "programs.put", name="all", program=program, replace=True)
        await trio.sleep(35.0)
        assert await versions(site, "all") == ["old", "new", "new"]
        assert (await overview(site)).rollouts["all"].state == "healthy"
        await site.cluster.start(victim)
        await trio.sleep(15.0)
        assert await versions(site, "all") == ["new"] * 3


@seeded
async def test_clients_still_find_an_instance_that_no_order_can_stop() -> None:
    async with kept_site() as site:
        victim, other = site.followers
        program = Program(task=TASK, replicas=2, prefer=(victim.name, other.name))
        await ask(site.leader, "programs.put", name="web", program=program)
        await site.cluster.until(lambda: site.on("web") == [victim, other])
        await silence(site, victim)
        program = replace(program, task=NEW_TASK)
        await ask(site.leader, "programs.put", name="web", program=program, replace=True)
        await trio.sleep(20.0)
        assert victim.me in (await overview(site, names=True)).names["web"].nodes
        assert await versions(site, "web") == ["old", "new"]


@seeded
async def test_a_silent_host_gets_no_instance_of_a_program_that_excludes_it() -> None:
    async with kept_site() as site:
        victim, other = site.followers
        await site.run("some", other, everywhere=True, on=(other.name,))
        await silence(site, victim)
        assert await versions(site, "some") == ["new"]


@pytest.mark.parametrize("is_removed", [True, False])
@seeded
async def test_an_address_is_not_reused_while_a_silent_host_has_it(is_removed: bool) -> None:
    async with kept_site() as site:
        victim = site.followers[0]
        task = replace(TASK, address="192.0.2.9/24")
        await site.run("old", victim, task)
        await silence(site, victim)
        if is_removed:
            await ask(site.leader, "programs.remove", name="old")
        else:
            program = Program(task=TASK)
            await ask(site.leader, "programs.put", name="old", program=program, replace=True)
        await trio.sleep(3.0)
        await ask(site.leader, "programs.put", name="new", program=Program(task=task))
        await trio.sleep(20.0)
        assert (site.on("old"), site.on("new")) == ([victim], [])
        await site.cluster.start(victim)
        await site.cluster.until(lambda: bool(site.on("new")))


@seeded
async def test_the_status_warns_if_the_failover_time_exceeds_the_allowed_loss() -> None:
    async with kept_site("90s") as site:
        await site.run_with_volume("wiki", site.followers[0], max_loss_s=60.0)
        view = await overview(site)
        (problem,) = problems_of_programs(view, wall=0.0)  # the simulated senders report no times
        assert problem.text.startswith("wiki may not fail over: with a failover time of 90 s")


@seeded
async def test_a_host_leaves_only_after_its_volumes() -> None:
    """Its program would fail over to the last snapshot, and the operator then purges the host."""
    async with kept_site() as site:
        sim = site.followers[0]
        await site.run_with_volume("wiki", sim)
        with pytest.raises(Refused, match="newest data of wiki: first muster drain"):
            await ask(sim, "leave")
        await ask(site.followers[1], "leave")


@pytest.mark.parametrize("has_other_host", [False, True])
@seeded
async def test_a_service_without_a_link_stops_only_for_another_host(has_other_host: bool) -> None:
    """If the clients' switch reboots, no host has a link, and a stop would only add downtime."""
    async with kept_site() as site:
        sim = site.followers[0]
        before = site.epochs()
        await site.run("web", sim, replace(TASK, address="10.0.0.80/24"))
        await trio.sleep(5.0)
        (epoch,) = site.epochs() - before
        host = site.workers.host(sim)
        lost = HealthChecked(epoch, say(Code.NO_LINK, detail="10.0.0.80/24"), may_go_on=True)
        site.workers._why_not = lambda x, _: "" if has_other_host and x is not host else "no link"
        await trio.sleep(LINK_TIMEOUT_S)
        site.workers._deliver(host, host.machine, lost)
        await trio.sleep(40.0)
        (runs_on,) = site.on("web")
        assert (runs_on is not sim, epoch not in site.epochs()) == (has_other_host,) * 2


@seeded
async def test_a_host_with_a_long_failover_time_leaves_only_without_programs() -> None:
    async with kept_site("90s") as site:
        sim = site.followers[0]
        with pytest.raises(Refused, match="down for 90 s: first muster drain"):
            await ask(sim, "leave")
        await ask(sim, "programs.remove", name=sim.name)
        await site.cluster.until(lambda: not sim.components.hosting.states)
        await ask(sim, "leave")


@pytest.mark.parametrize("replicas", [0, 1])
@seeded
async def test_a_host_without_its_worker_keeps_the_only_newest_volume(replicas: int) -> None:
    """The operator stops the worker before `muster leave`, or it has crashed."""
    async with kept_site() as site:
        sim = site.followers[0]
        await site.run("wiki", sim, VOLUME_TASK, data=DataRules(copies=replicas), on=(sim.name,))
        site.workers.end_worker(site.workers.host(sim))
        await trio.sleep(30.0)
        with pytest.raises(Refused, match="newest data of wiki"):
            await ask(sim, "leave")
