"""With keepers, programs outlive the control plane, and a dead host still fails over."""

from __future__ import annotations

import pytest
import trio

from muster.base.world import SeededEntropy
from muster.store.disaster_recovery import read_voter, recover
from muster_protocol.base.crypto.keyring import Keyring
from muster_protocol.errors import OutcomeUnknown
from muster_protocol.programs.postgres.declaration import PRIMARY_LOCK
from muster_protocol.programs.records import PAUSE, Program, Task
from muster_protocol.scheduler import evictions
from muster_protocol.store.commands import Get, NotFound, Put
from muster_simulator.cluster import SECRET
from muster_simulator.machines.disk import CAPACITY_BYTES
from testkit.control import ask
from testkit.kept_site import TASK, TIMEOUTS_S, KeptSite, kept_site, seeded
from testkit.node_cluster import SimNode

pytestmark = pytest.mark.slow

both_settings = pytest.mark.parametrize("setting", ["default", "fast"])

LONG_S = 40.0
"""Longer than an ordinary lease, and than the wait for an eviction."""


# --- faults of the control plane ------------------------------------------------------------------


@both_settings
@pytest.mark.parametrize("is_leader", [False, True])
@seeded
async def test_a_dead_host_fails_over_in_time(setting: str, is_leader: bool) -> None:
    async with kept_site(setting) as site:
        took_s = await site.failover_s(site.leader if is_leader else site.followers[0])
        assert 0.85 * TIMEOUTS_S[setting] < took_s < TIMEOUTS_S[setting] + 0.5


@both_settings
@seeded
async def test_programs_outlive_all_daemons(setting: str) -> None:
    async with kept_site(setting) as site, site.undisturbed(15.0):
        for sim in site.nodes:
            await site.cluster.crash(sim)
        await trio.sleep(LONG_S)
        for sim in site.nodes:
            await site.cluster.start(sim)
            await trio.sleep(5.0)


@pytest.mark.parametrize(
    ("setting", "disks", "elects"), [("fast", 2, True), ("default", 3, True), ("default", 3, False)]
)
@seeded
async def test_stalled_disks_evict_nobody(setting: str, disks: int, elects: bool) -> None:
    async with kept_site(setting) as site, site.undisturbed(10.0):
        leader = site.leader
        stalled = [*site.followers, leader][:disks]
        for sim in stalled:
            sim.host.disk.hang()
        with pytest.raises(OutcomeUnknown):
            await site.cluster.do(leader, Put("commits", b"hang"), 1.0)
        if elects:
            site.cluster.pause(leader)
            await trio.sleep(5.0)
            site.cluster.resume(leader)
        await trio.sleep(LONG_S)
        for sim in reversed(stalled):
            sim.host.disk.unhang()
            await trio.sleep(6.0)
        await site.cluster.put(site.leader, "commits", b"work")


@pytest.mark.parametrize(("setting", "is_leader"), [("default", False), ("fast", True)])
@seeded
async def test_programs_outlive_a_daemon_while_a_host_is_off(setting: str, is_leader: bool) -> None:
    async with kept_site(setting) as site:
        off, other = site.followers
        victim = site.leader if is_leader else other
        await site.failover_s(off)
        async with site.undisturbed(15.0):
            await site.cluster.crash(victim)
            await trio.sleep(LONG_S)
            await site.cluster.start(victim)


@pytest.mark.parametrize(
    ("setting", "size", "has_witness"),
    [("default", 1, False), ("fast", 2, False), ("default", 3, True)],
)
@seeded
async def test_a_small_site_outlives_its_daemons_and_then_its_keepers(
    setting: str, size: int, has_witness: bool
) -> None:
    async with kept_site(setting, size, has_witness=has_witness) as site, site.undisturbed(20.0):
        for sim in site.nodes:
            await site.cluster.crash(sim)
        await trio.sleep(15.0)
        await site.cluster.start()
        await trio.sleep(10.0)
        for sim in site.nodes:
            site.workers.keeper(sim).kill()


@both_settings
@seeded
async def test_two_hosts_fail_over_with_the_keeper_of_a_witness(setting: str) -> None:
    async with kept_site(setting, has_witness=True) as site:
        assert await site.failover_s(site.leader) < TIMEOUTS_S[setting] + 1.0
        assert len(site.workers.epochs) == 3


@seeded
async def test_a_broken_link_between_followers_stops_nothing() -> None:
    async with kept_site() as site, site.undisturbed(LONG_S):
        site.cluster.fabric.cut(*(sim.host.ip for sim in site.followers))


@seeded
async def test_a_broken_link_to_the_leader_lets_no_lease_lapse() -> None:
    async with kept_site("fast") as site:
        async with site.undisturbed(25.0):
            site.cluster.fabric.cut(site.leader.host.ip, site.followers[0].host.ip)
        await trio.sleep(15.0)  # a host that gets no orders may be evicted
        assert all(site.on(sim.name) for sim in site.nodes)
        assert not any(sim.notices("programs.lease.lapsed") for sim in site.nodes)


@seeded
async def test_leases_survive_a_rotation_of_the_secret() -> None:
    new = b"n" * 32
    async with kept_site("fast") as site, site.undisturbed(12.0):
        for secrets in ([SECRET, new], [new, SECRET], [new]):
            for sim in site.nodes:
                sim.running.reload(sim.running.loaded, Keyring(secrets, label="muster"))
                await trio.sleep(0.1)
        await trio.sleep(LONG_S)
        for sim in site.nodes:
            assert site.workers.keeper(sim).file.keys == Keyring([new], label="muster").keeper_keys
            await site.cluster.crash(sim)


# --- evictions ------------------------------------------------------------------------------------


async def break_host(site: KeptSite, sim: SimNode, part: str) -> None:
    if part == "daemon":
        await site.cluster.crash(sim)
    else:
        sim.host.disk.hang()
        await site.cluster.put(site.leader, "a write", b"that hangs there")


@pytest.mark.parametrize(("setting", "part"), [("fast", "daemon"), ("default", "disk")])
@seeded
async def test_a_broken_host_loses_only_what_can_move(setting: str, part: str) -> None:
    async with kept_site(setting) as site:
        victim = site.followers[0]
        movable = set(site.workers.host(victim).processes)
        await site.run("all", victim, everywhere=True)
        await site.run("pinned", victim, on=(victim.name,))
        await site.run_with_volume("stale", victim, max_loss_s=20.0)
        for sim in site.nodes:
            site.workers.full_until[sim.name] = float("inf")
        spared = site.epochs() - movable
        await break_host(site, victim, part)
        assert 28.0 < await site.moved_s(victim) < 42.0
        await trio.sleep(10.0)
        assert spared < site.epochs()


@pytest.mark.parametrize("part", ["daemon", "disk"])
@seeded
async def test_an_evicted_volume_loses_no_write(part: str) -> None:
    async with kept_site() as site:
        victim = site.followers[0]
        await site.run_with_volume("wiki", victim)
        await break_host(site, victim, part)
        assert await site.moved_s(victim, "wiki") < 50.0
        volume = site.workers.disks[site.on("wiki")[0].name]["wiki"]
        assert volume.writes.bit_count() == len(site.workers.written["wiki"])


def fill_nearly(sim: SimNode) -> None:
    """Small commits still work, but nobody knows for how long."""
    sim.host.disk.capacity_bytes = sim.host.disk.used_bytes() + 2**20


@pytest.mark.parametrize(("part", "full"), [("daemon", 1), ("daemon", 2), ("disk", 1)])
@seeded
async def test_an_eviction_waits_while_commits_depend_on_a_full_disk(part: str, full: int) -> None:
    async with kept_site() as site:
        victim, other = site.followers
        filled = [other, site.leader][:full]
        async with site.undisturbed(20.0):  # the wait begins anew
            for sim in filled:
                fill_nearly(sim)
            await break_host(site, victim, part)
            await trio.sleep(LONG_S + 20.0)
            for sim in filled:
                sim.host.disk.capacity_bytes = CAPACITY_BYTES
        assert await site.moved_s(victim) < 20.0


@pytest.fixture
def disk_wait_s(monkeypatch: pytest.MonkeyPatch) -> float:
    """A shorter wait for a full disk, because each simulated minute takes seconds."""
    monkeypatch.setattr(evictions, "FULL_DISK_WAIT_S", 90.0)
    return evictions.FULL_DISK_WAIT_S


@seeded
async def test_a_disk_that_stays_low_only_delays_an_eviction(disk_wait_s: float) -> None:
    async with kept_site(has_witness=True) as site:
        victim, witness = site.followers
        fill_nearly(witness)
        await break_host(site, victim, "daemon")
        async with site.undisturbed(disk_wait_s - 60.0):
            await trio.sleep(60.0)
            problems = (await ask(site.leader, "status")).problems
        (held,) = (problem for problem in problems if problem.key == "lease")
        assert held.next.endswith(f"free disk space on {witness.name}")
        assert await site.moved_s(victim) < 60.0


@seeded
async def test_a_disk_that_runs_out_keeps_holding_an_eviction_back(disk_wait_s: float) -> None:
    async with kept_site() as site:
        victim, other = site.followers
        disk = other.host.disk

        def journal_bytes() -> int:
            return sum(len(file.data) for name, file in disk.files.items() if "journal" in name)

        limit = journal_bytes() + 10_000  # enough for an ordinary wait and a move
        fill_nearly(other)
        async with site.undisturbed(0.0):
            await break_host(site, victim, "daemon")
            with trio.move_on_after(disk_wait_s + LONG_S + 20.0):
                while True:
                    if journal_bytes() > limit:
                        disk.capacity_bytes = disk.used_bytes() - disk.reserved_bytes
                    await trio.sleep(1.0)
        disk.capacity_bytes = CAPACITY_BYTES
        assert await site.moved_s(victim) < 60.0


@seeded
async def test_a_host_with_a_full_disk_is_no_reason_to_evict() -> None:
    async with kept_site(size=5) as site:
        victim, other, *_ = site.followers
        pair = Program(task=TASK, on=(victim.name, other.name), prefer=(victim.name,))
        await ask(site.leader, "programs.put", name="pair", program=pair)
        await site.cluster.until(lambda: site.on("pair") == [victim])
        fill_nearly(other)
        await trio.sleep(10.0)
        await break_host(site, victim, "daemon")
        assert await site.moved_s(victim) < 42.0
        await trio.sleep(10.0)
        assert site.on("pair") == [victim]
        other.host.disk.capacity_bytes = CAPACITY_BYTES
        assert await site.moved_s(victim, "pair") < 20.0


@seeded
async def test_an_evicted_program_avoids_a_full_disk() -> None:
    async with kept_site(size=5) as site:
        victim, other, *_ = site.followers
        program = Program(task=TASK, prefer=(victim.name, other.name))
        await ask(site.leader, "programs.put", name="web", program=program)
        await site.cluster.until(lambda: site.on("web") == [victim])
        fill_nearly(other)
        await break_host(site, victim, "daemon")
        await site.moved_s(victim, "web")
        assert site.on("web") != [other]


@seeded
async def test_a_full_disk_does_not_keep_a_removed_program_running() -> None:
    async with kept_site() as site:
        victim, other = site.followers
        fill_nearly(other)
        await break_host(site, victim, "daemon")
        await ask(site.leader, "programs.remove", name=victim.name)
        await site.cluster.until(lambda: not site.on(victim.name), 42.0)


@seeded
async def test_a_full_disk_does_not_hold_the_address_of_a_database_back() -> None:
    async with kept_site() as site:
        victim, other = site.followers
        task = Task(address="192.0.2.90/24", where=("/bin/test", PRIMARY_LOCK))
        program = Program(task=task, on=(victim.name, other.name), prefer=(victim.name,))
        await ask(site.leader, "programs.put", name="address", program=program)
        await site.cluster.until(lambda: site.on("address") == [victim])
        fill_nearly(other)
        await break_host(site, victim, "daemon")
        assert await site.moved_s(victim, "address") < 42.0


@pytest.mark.parametrize("is_forgotten", [False, True])
@seeded
async def test_only_a_host_that_may_return_keeps_its_replica(is_forgotten: bool) -> None:
    async with kept_site(size=5) as site:
        home = site.leader
        await site.run_with_volume("wiki", home)

        def holders() -> list[SimNode]:
            return [sim for sim in site.followers if "wiki" in site.workers.disks.get(sim.name, ())]

        (receiver,) = holders()
        await site.cluster.power_off(receiver)
        await trio.sleep(30.0)
        if is_forgotten:
            await ask(home, "forget", node=receiver.name)
        await trio.sleep(20.0)
        assert len(holders()) == 1 + is_forgotten


# --- pauses and long failover times ---------------------------------------------------------------


@pytest.mark.parametrize(("setting", "is_blocked"), [("fast", False), ("default", True)])
@seeded
async def test_a_pause_outlasts_the_network_and_ends_by_itself(
    setting: str, is_blocked: bool
) -> None:
    async with kept_site(setting, is_blocked=is_blocked) as site:
        async with site.undisturbed(35.0):
            await site.pause(LONG_S + 20.0)
            site.cut_network()
            await trio.sleep(LONG_S)
            site.cluster.fabric.heal_all()
        assert isinstance(await site.cluster.do(site.leader, Get(PAUSE)), NotFound)
        assert await site.failover_s(site.followers[0]) < TIMEOUTS_S[setting] + 0.5


@seeded
async def test_a_pause_ends_without_a_network() -> None:
    async with kept_site() as site:
        async with site.undisturbed(LONG_S):
            await site.pause(LONG_S)
            site.cut_network()
        await site.cluster.until(lambda: not site.epochs(), 8.0)


@seeded
async def test_a_new_session_joins_a_pause() -> None:
    async with kept_site() as site:
        await site.pause(300.0)
        sim = site.followers[0]
        site.workers.kill_worker(site.workers.host(sim))
        await site.run("new", sim, on=(sim.name,))
        async with site.undisturbed(20.0):
            site.cut_network()


@seeded
async def test_a_pause_suspends_evictions() -> None:
    async with kept_site() as site, site.undisturbed(LONG_S):
        await site.pause(300.0)
        await site.cluster.crash(site.followers[0])


@seeded
async def test_a_long_failover_time_outlasts_the_network() -> None:
    async with kept_site("90s") as site:
        async with site.undisturbed(LONG_S):
            site.cut_network()
            await trio.sleep(60.0)
            site.cluster.fabric.heal_all()
        assert 88.0 < await site.failover_s(site.followers[0]) < 91.0


# --- faults of keepers ----------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("setting", "fault", "count"),
    [
        ("default", "killed", 1),
        ("default", "blocked", 1),
        ("default", "blocked", 3),
        ("fast", "killed", 3),
    ],
)
@seeded
async def test_lost_keepers_stop_nothing_and_prevent_no_failover(
    setting: str, fault: str, count: int
) -> None:
    async with kept_site(setting) as site:
        async with site.undisturbed(30.0):
            for keeper in map(site.workers.keeper, [*site.followers, site.leader][:count]):
                if fault == "killed":
                    keeper.kill()
                else:
                    keeper.is_blocked = True
        assert await site.failover_s(site.followers[1]) < 10.5


@both_settings
@seeded
async def test_keepers_that_were_always_blocked_leave_the_failover_time(setting: str) -> None:
    async with kept_site(setting, is_blocked=True) as site:
        await site.cluster.until(lambda: all(site.lease(sim).silent for sim in site.nodes))
        assert await site.failover_s(site.followers[0]) < TIMEOUTS_S[setting] + 0.5
        assert len(site.workers.epochs) == 4


@seeded
async def test_a_former_voters_keeper_serves_the_terms_that_name_it() -> None:
    async with kept_site(size=4, founders=3) as site:
        former, other, host = site.followers
        await site.run("pinned", host, on=(host.name,))
        await site.cluster.crash(host)  # its terms cannot change any more
        former.running.request_stop(leave=True)
        await site.cluster.until(
            lambda: former.me not in [each.node for each in site.lease(other).terms.keepers]
        )
        site.cluster.fabric.cut(host.host.ip, other.host.ip)
        await trio.sleep(15.0)
        assert site.on("pinned") == [host]


@seeded
async def test_a_paused_virtual_machine_learns_of_its_failover_without_a_daemon() -> None:
    """Its clock stood still, and the keepers would prolong its lease for ever."""
    async with kept_site() as site:
        sim = site.followers[0]
        host = site.workers.host(sim)
        await site.cluster.crash(sim)
        site.workers.fall_asleep(host, is_paused=True)
        await site.moved_s(sim)
        await trio.sleep(1.0)
        site.workers.wake_up(host)
        await site.cluster.until(lambda: not host.processes, 1.5)


@seeded
async def test_a_recovered_cluster_waits_for_the_workers_that_its_keeper_hears() -> None:
    async with kept_site() as site:
        survivor, *others = site.nodes
        for sim in site.nodes:
            await site.cluster.crash(sim)
        files = survivor.host.disk.mount()
        recover(files, read_voter(files), SeededEntropy("new cluster"), wall=1.8e9)
        survivor.host.disk.unmount()
        await site.cluster.start(survivor)
        await trio.sleep(5.0)
        await ask(survivor, "programs.resume")
        await trio.sleep(LONG_S)
        assert [site.on(sim.name) for sim in site.nodes] == [[], *([sim] for sim in others)]
        nodes = [sim.me for sim in others]
        await site.cluster.power_off(*others)
        await trio.sleep(LONG_S)
        assert not site.epochs(), "this host cannot tell their death from its own isolation"
        for node in nodes:
            await ask(survivor, "hosts.confirm", node=node)
        await site.cluster.until(lambda: len(site.epochs()) == 3)
