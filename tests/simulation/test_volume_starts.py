"""A volume starts from its newest usable copy, and waits only where that saves data."""

from __future__ import annotations

import pytest
import trio

from muster_protocol.programs.records import DataRules, Origin
from muster_protocol.scheduler.returning_hosts import VOLUME_WAIT_S
from testkit.control import ask
from testkit.kept_site import TIMEOUTS_S, VOLUME_TASK, KeptSite, kept_site, seeded
from testkit.node_cluster import SimNode

pytestmark = pytest.mark.slow

BOOT_S = 20.0
DARK_S = 400.0


def lost_writes(site: KeptSite) -> list[float]:
    """The times of the writes that the running program lacks."""
    (sim,) = site.on("wiki")
    writes = site.workers.disks[sim.name]["wiki"].writes
    times = site.workers.written["wiki"]
    return [site.workers.wall_start + at for n, at in enumerate(times) if not writes >> n & 1]


def origin(site: KeptSite) -> Origin:
    leadership = site.leader.components.leadership()
    stored = site.leader.components.balancing._stored(leadership)
    return stored.allocations["wiki", "0"].record.origin


async def run_with_old_replica(site: KeptSite, sim: SimNode, max_loss_s: float = 600.0) -> None:
    rules = DataRules(every_s=15.0, max_loss_s=max_loss_s)
    await site.run("wiki", sim, VOLUME_TASK, data=rules)
    await trio.sleep(28.0)


async def restarted_s(site: KeptSite, within_s: float = 120.0) -> float:
    assert not site.on("wiki")
    return await site.cluster.until(lambda: site.on("wiki"), within_s)


# --- the last host returns ------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("setting", "away_s", "is_leader"),
    [("default", 0.0, False), ("default", 20.0, True), ("fast", 0.0, True), ("fast", 20.0, False)],
)
@seeded
async def test_a_killed_worker_loses_no_write(setting: str, away_s: float, is_leader: bool) -> None:
    async with kept_site(setting) as site:
        home = site.leader if is_leader else site.followers[0]
        await run_with_old_replica(site, home)
        site.workers.kill_worker(site.workers.host(home), away_s)
        assert await restarted_s(site) < away_s + 5.0
        assert (site.on("wiki"), lost_writes(site)) == ([home], [])


@pytest.mark.parametrize(("off_s", "is_leader"), [(18.0, False), (80.0, True)])
@seeded
async def test_a_reboot_within_the_failover_time_loses_no_write(
    off_s: float, is_leader: bool
) -> None:
    async with kept_site("90s") as site:
        home = site.leader if is_leader else site.followers[0]
        await run_with_old_replica(site, home)
        await site.cluster.power_off(home)
        await trio.sleep(off_s)
        await site.cluster.start(home)
        assert await restarted_s(site) < 15.0
        assert (site.on("wiki"), lost_writes(site)) == ([home], [])


@seeded
async def test_a_worker_that_stays_away_only_delays_the_failover() -> None:
    async with kept_site() as site:
        home = site.followers[0]
        await run_with_old_replica(site, home)
        site.workers.end_worker(site.workers.host(home))
        await trio.sleep(15.0)
        (wiki,) = (await ask(site.leader, "programs.list", name="wiki")).programs
        assert f"waits a moment for {home.name}" in str(wiki)
        assert await restarted_s(site) < TIMEOUTS_S["default"] + VOLUME_WAIT_S - 14.0
        assert site.on("wiki") != [home]


@pytest.mark.parametrize(("setting", "is_leader"), [("default", True), ("fast", False)])
@seeded
async def test_a_volume_does_not_wait_for_a_dead_host(setting: str, is_leader: bool) -> None:
    async with kept_site(setting) as site:
        home = site.leader if is_leader else site.followers[0]
        await run_with_old_replica(site, home)
        await site.cluster.power_off(home)
        assert await restarted_s(site) < TIMEOUTS_S[setting] + 0.5


@pytest.mark.parametrize("late_s", [0.0, 2.0])
@seeded
async def test_services_return_to_their_hosts_after_an_outage_of_the_network(late_s: float) -> None:
    async with kept_site() as site:
        late, *others = site.nodes
        site.cut_network()
        await trio.sleep(20.0)
        site.cluster.fabric.uncut(others[0].host.ip, others[1].host.ip)
        await trio.sleep(late_s)
        site.cluster.fabric.heal_all()
        await site.cluster.until(lambda: all(site.on(sim.name) for sim in site.nodes))
        assert [site.on(sim.name) for sim in site.nodes] == [[late], [others[0]], [others[1]]]


@seeded
async def test_a_service_stays_on_the_host_of_a_killed_worker() -> None:
    async with kept_site() as site:
        home = site.followers[0]
        site.workers.kill_worker(site.workers.host(home))
        assert await site.cluster.until(lambda: site.on(home.name)) < 5.0
        assert site.on(home.name) == [home]


# --- was there an outage of the site? -------------------------------------------------------------


@pytest.mark.parametrize("restarts_workers", [False, True])
@seeded
async def test_restarted_daemons_do_not_delay_a_later_failover(restarts_workers: bool) -> None:
    async with kept_site() as site:
        home = site.leader
        await run_with_old_replica(site, home)
        for sim in site.followers:
            await site.cluster.stop(sim)
            if restarts_workers:
                site.workers.kill_worker(site.workers.host(sim))
            await site.cluster.start(sim)
            await trio.sleep(8.0)
        await site.cluster.power_off(home)
        assert await restarted_s(site) < TIMEOUTS_S["default"] + 0.5


@seeded
async def test_a_host_that_dies_without_daemons_fails_over_when_they_return() -> None:
    async with kept_site() as site:
        home, *others = site.nodes
        await run_with_old_replica(site, home)
        for sim in site.nodes:
            await site.cluster.crash(sim)
        await site.cluster.power_off(home)
        await trio.sleep(30.0)
        await site.cluster.start(*others)
        assert await restarted_s(site) < 15.0


@pytest.mark.parametrize("what", ["power", "network"])
@seeded
async def test_a_volume_waits_for_its_host_after_an_outage_of_the_site(what: str) -> None:
    async with kept_site() as site:
        home, *others = site.nodes
        await run_with_old_replica(site, home)
        if what == "power":
            await site.cluster.power_off(*site.nodes)
        site.cut_network()
        for sim in others:  # simulated snapshots need no network
            site.workers.full_until[sim.name] = trio.current_time() + 20.0
        await trio.sleep(20.0)
        site.cluster.fabric.uncut(others[0].host.ip, others[1].host.ip)
        if what == "power":
            await site.cluster.start(*others)
        await trio.sleep(50.0)
        site.cluster.fabric.heal_all()
        if what == "power":
            await site.cluster.start(home)
        await restarted_s(site)
        assert (site.on("wiki"), lost_writes(site)) == ([home], [])


# --- a long power cut, which one host does not survive --------------------------------------------


async def cut_power(site: KeptSite, survivors: list[SimNode]) -> None:
    await site.cluster.power_off(*site.nodes)
    await trio.sleep(DARK_S)
    await site.cluster.start(*survivors)


@pytest.mark.parametrize(("has_witness", "flickers"), [(False, True), (True, False)])
@seeded
async def test_the_time_without_power_does_not_count_as_a_loss(
    has_witness: bool, flickers: bool
) -> None:
    async with kept_site(has_witness=has_witness, cluster__hosts_boot_within_s=BOOT_S) as site:
        home, *others = site.nodes
        await run_with_old_replica(site, home, max_loss_s=60.0)
        if flickers:
            await cut_power(site, others[:1])
            await trio.sleep(30.0)
        await cut_power(site, others)
        assert BOOT_S < await restarted_s(site) < BOOT_S + 15.0
        lost = lost_writes(site)
        assert origin(site).wall <= lost[0] <= lost[-1] <= origin(site).likely_until


@seeded
async def test_writes_without_daemons_before_a_power_cut_count_as_a_loss() -> None:
    async with kept_site(cluster__hosts_boot_within_s=BOOT_S) as site:
        home, *others = site.nodes
        await run_with_old_replica(site, home, max_loss_s=60.0)
        for sim in site.nodes:
            await site.cluster.crash(sim)
        await trio.sleep(70.0)
        await cut_power(site, others)
        await trio.sleep(BOOT_S + 30.0)
        assert not site.on("wiki")


@seeded
async def test_the_announced_loss_does_not_rely_on_stalled_disks() -> None:
    async with kept_site(cluster__hosts_boot_within_s=BOOT_S) as site:
        home, *others = site.nodes
        await run_with_old_replica(site, home, max_loss_s=60.0)
        for sim in site.nodes:
            site.workers.keeper(sim).has_stalled_disk = True
            await site.cluster.crash(sim)
        await trio.sleep(70.0)
        await cut_power(site, others)
        await restarted_s(site)
        assert origin(site).likely_until < lost_writes(site)[-1] <= origin(site).until


# --- a failed disk --------------------------------------------------------------------------------


@pytest.mark.parametrize("is_readable", [True, False])
@seeded
async def test_a_program_leaves_a_failed_disk(is_readable: bool) -> None:
    async with kept_site() as site:
        home = site.followers[0]
        await run_with_old_replica(site, home)
        site.workers.failed_disks[home.name] = is_readable
        assert await site.moved_s(home, "wiki") < 30.0
        if is_readable:
            assert lost_writes(site) == []
        else:
            assert origin(site).wall <= lost_writes(site)[0]
            assert lost_writes(site)[-1] <= origin(site).until


@seeded
async def test_an_unreadable_disk_loses_no_more_than_allowed() -> None:
    async with kept_site() as site:
        home = site.followers[0]
        await run_with_old_replica(site, home, max_loss_s=10.0)
        site.workers.failed_disks[home.name] = False
        await trio.sleep(40.0)
        (wiki,) = (await ask(site.leader, "programs.list", name="wiki")).programs
        assert f"cannot leave the disk of {home.name}" in str(wiki)
        del site.workers.failed_disks[home.name]
        await restarted_s(site)
        assert (site.on("wiki"), lost_writes(site)) == ([home], [])
