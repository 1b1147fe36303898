"""Agents' data on the disks of whole simulated nodes, which stall, fill up, rot and lose power."""

import errno
import functools
import itertools
import random
import re

import msgspec
import pytest
import trio

from muster.agents.handlers.states import EXPORT_PATIENCE_S, StateHandlers
from muster.agents.stored import tasks, transfer
from muster.agents.stored.access import AgentStore
from muster.base.world import PAGE_LOADS, PAGE_SCANS, PAGE_WRITES, SeededEntropy, TrioClock
from muster.store.disaster_recovery import read_voter, recover
from muster.store.disk.superblock import read_superblock
from muster.store.paging.exchange import PageServer
from muster.store.replica import SnapshotPolicy
from muster_protocol.agents.state import SavedState
from muster_protocol.base.features import PAGES
from muster_protocol.base.wire.framing import encode
from muster_protocol.control.store import BackupParams
from muster_protocol.errors import Refused, UsageError
from muster_protocol.programs import records as r
from muster_protocol.programs.records import ENTRIES, STATES, entries_of
from muster_protocol.store import commands as c
from muster_protocol.store.capacity import UNMIGRATED
from muster_protocol.store.raft.events import Role
from muster_protocol.store.registry import Registry
from muster_protocol.store.versions import NEWEST
from testkit.control import ME, ask, audit_of, store_requests_of
from testkit.node_cluster import node_cluster, registry_of
from testkit.paged_cluster import (
    AGENTS,
    TINY,
    chat_cluster,
    damage,
    database_of,
    use_tiny_pages,
    voter_of,
)

pytestmark = pytest.mark.slow

MIB = 2**20


@pytest.fixture(autouse=True)
def tiny_pages(monkeypatch):
    use_tiny_pages(monkeypatch)


async def problems(sim):
    return " ".join(problem.what for problem in (await ask(sim, "status")).problems)


async def test_all_voters_lose_power_and_apply_their_logs_to_cold_pages(autojump_clock):
    async with chat_cluster() as (chat, leader, *others):
        for _ in range(3):
            await chat.fill(leader, 1)
            await chat.cluster.power_off(leader, *others, tear=True)
            await chat.cluster.start()
            await chat.check_all_replicas()
        assert voter_of(leader).pager.loader.loaded > 0
        assert registry_of(leader).paged.open_bytes <= TINY.open_bytes


async def test_a_slow_replay_on_all_voters_causes_no_handover(autojump_clock, monkeypatch):
    monkeypatch.setattr("muster.store.paging.applier.PREFETCH_PAGES_MAX", 0)
    async with chat_cluster() as (chat, *nodes):
        monkeypatch.setattr("muster.store.snapshots.Snapshots.take_if_due", lambda *_: None)
        await chat.fill(nodes[0], 1)
        await chat.cluster.power_off(*nodes)
        for sim in nodes:
            sim.host.durations_s[PAGE_LOADS] = 0.3
        await chat.cluster.start()
        await chat.check_all_replicas()
        assert not any(sim.notices("store.pages.hands.over") for sim in nodes)


async def test_a_leader_whose_reads_stall_hands_over_and_still_counts_for_the_quorum(
    autojump_clock,
):
    async with chat_cluster() as (chat, slow, *others):
        slow.host.durations_s[PAGE_LOADS] = 40.0
        began = trio.current_time()
        await chat.save(others[0], AGENTS[0])
        assert trio.current_time() - began < 4.0
        leader = chat.cluster.leader()
        others.remove(leader)
        await chat.cluster.crash(others[0])
        await chat.fill(leader, 1)
        del slow.host.durations_s[PAGE_LOADS]
        await chat.check_all_replicas()


async def test_a_leader_whose_writes_stall_hands_over_with_bounded_memory(autojump_clock):
    async with chat_cluster() as (chat, slow, *_), trio.open_nursery() as nursery:
        slow.host.durations_s[PAGE_WRITES] = 30.0
        nursery.start_soon(chat.talk, random.Random(1), 0.05)
        await trio.sleep(20.0)
        assert chat.cluster.leader() not in (None, slow)
        assert registry_of(slow).paged.cache.unwritten_bytes < 3 * TINY.unwritten_bytes
        nursery.cancel_scope.cancel()


async def test_voters_with_different_damage_repair_each_other(autojump_clock):
    async with chat_cluster() as (chat, *nodes):
        for sim, agent in zip(nodes, AGENTS[::5], strict=False):
            damage(sim, chat, agent)
        for agent in AGENTS:
            await chat.check(nodes[0], agent)
        await trio.sleep(TINY.scrub_interval_s + 5.0)
        await chat.check_all_replicas()
        assert all(sim.notices("store.pages.repaired") for sim in nodes)
        assert chat.cluster.leader() is nodes[0]


@pytest.mark.parametrize("is_malformed", [False, True])
async def test_a_voter_takes_a_new_state_if_the_others_no_longer_have_its_page(
    autojump_clock, is_malformed
):
    async with chat_cluster() as (chat, leader, victim, _):
        generation = voter_of(victim).journal.generation
        damage(victim, chat, AGENTS[0])
        victim.host.durations_s[PAGE_LOADS] = 20.0
        first = min(chat.acknowledged[AGENTS[0]])
        await chat.do(leader, c.Put(first, first.encode() * 3))
        await chat.fill(leader)
        del victim.host.durations_s[PAGE_LOADS]
        if is_malformed:
            voter_of(victim).pager.stored.report_malformed()
        old_state = registry_of(victim)
        await chat.check_all_replicas()
        assert registry_of(victim) is not old_state
        await chat.cluster.power_off(victim)
        await chat.cluster.start(victim)
        await chat.check_all_replicas()
        assert voter_of(victim).journal.generation == generation


async def test_a_deleted_database_comes_back(autojump_clock):
    async with chat_cluster() as (chat, _, victim, _):
        await chat.cluster.stop(victim)
        victim.host.disk.mount().remove(database_of(victim))
        await chat.cluster.start(victim)
        await chat.cluster.until(lambda: victim.notices("store.pages.repaired"))
        await chat.check_all_replicas()


@pytest.mark.parametrize("is_read_first", [True, False])
async def test_the_only_voter_refuses_a_damaged_agent_and_serves_the_others(
    autojump_clock, is_read_first
):
    async with chat_cluster(1) as (chat, only):
        damage(only, chat, AGENTS[0])
        first = min(chat.acknowledged[AGENTS[0]])
        for operation in [c.Get(first)] * is_read_first + [c.Delete(first)]:
            with pytest.raises(Refused, match="damaged"):
                await chat.do(only, operation)
        await chat.save(only, AGENTS[10])
        await chat.check(only, AGENTS[10])
        await trio.sleep(10.0)
        assert "is damaged: no other voter can send it" in await problems(only)


async def test_pages_that_find_the_disk_full_are_written_later(autojump_clock):
    async with chat_cluster(1) as (chat, only):
        only.host.disk.fail("write", errno.ENOSPC, times=1_000, name=database_of(only))
        for agent in AGENTS[:12]:
            await chat.save(only, agent)
        await trio.sleep(5.0)
        for agent in AGENTS:
            await chat.check(only, agent)
        assert only.notices("store.pages.postponed")
        only.host.disk.stop_failing()
        await trio.sleep(30.0)
        await chat.fill(only, 2)
        await chat.cluster.power_off(only)
        await chat.cluster.start()
        await chat.check_all_replicas()


async def test_a_returning_voter_fetches_only_the_pages_that_have_changed(
    autojump_clock, monkeypatch
):
    sent = []
    pages = PageServer.pages

    async def counting(server, peer, names):
        sent.extend(names)
        return await pages(server, peer, names)

    monkeypatch.setattr(PageServer, "pages", counting)
    async with chat_cluster() as (chat, leader, away, _):
        for number in range(110):
            await chat.do(leader, c.Put("key", b""))
            if number == 35:
                await chat.cluster.crash(away)
                await chat.save(leader, AGENTS[0])
        await chat.cluster.start(away)
        await chat.check_all_replicas()
        assert 0 < len(sent) <= 5 < len(registry_of(away).paged.names) / 5
        assert not away.notices("store.pages.damaged")


async def test_a_voter_catches_up_although_the_log_outruns_its_transfer(autojump_clock):
    async with chat_cluster() as (chat, leader, away, _):
        term = voter_of(leader).core.term
        await chat.cluster.crash(away)
        await chat.fill(leader, 10)
        leader.host.durations_s[PAGE_SCANS] = 0.5
        await chat.cluster.start(away)
        for _ in range(300):
            await chat.do(leader, c.Put(STATES + AGENTS[-1], b"busy"))
            await trio.sleep(0.1)
        assert voter_of(away).applied_index >= voter_of(leader).applied_index - 5
        assert voter_of(away).compaction.installed >= 2
        assert not away.notices("raft.snapshot.failed")
        assert voter_of(leader).core.term == term
        await chat.check_all_replicas()


async def test_the_status_shows_a_long_catch_up(autojump_clock, monkeypatch):
    monkeypatch.setattr("muster.store.paging.problems.LARGE_BYTES", 1_000)
    async with chat_cluster() as (chat, leader, away, _):
        await chat.cluster.crash(away)
        await chat.fill(leader)
        leader.host.durations_s[PAGE_SCANS] = 5.0
        await chat.cluster.start(away)
        await trio.sleep(20.0)
        assert f"{away.name} catches up" in await problems(leader)


async def test_a_slow_backup_has_the_state_of_its_beginning(autojump_clock):
    async with chat_cluster(1) as (chat, only):
        expected = registry_of(only).digest()
        items = store_requests_of(only).store_backup(BackupParams(), ME)
        await anext(items)
        await chat.fill(only)
        slices = [item.slice async for item in items if item.slice]
        assert Registry.restore(slices).digest() == expected


async def test_the_space_of_deleted_agents_returns(autojump_clock, monkeypatch):
    monkeypatch.setattr("muster.store.paging.policy.SNAPSHOT_GAIN", 0)
    async with chat_cluster(1) as (chat, only):
        await chat.do(only, c.Purge((), (f"{STATES}chat/", f"{ENTRIES}chat/")))
        await trio.sleep(30.0)
        assert only.host.disk.size_of(database_of(only)) < 100


async def test_the_space_of_deleted_agents_waits_for_a_restore(autojump_clock, monkeypatch):
    monkeypatch.setattr("muster.store.paging.policy.SNAPSHOT_GAIN", 0)
    monkeypatch.setattr("muster.store.paging.writer.DELETE_PAGES_MAX", 4)
    async with chat_cluster(1) as (chat, only):
        await chat.fill(only, 40)
        await trio.sleep(30.0)
        full_bytes = only.host.disk.size_of(database_of(only))
        await chat.do(only, c.Purge((), (f"{ENTRIES}chat/",)))
        for agent in AGENTS:  # slowly, but the table grows
            await trio.sleep(1.0)
            await chat.do(only, c.Put(entries_of(agent) + "restored", bytes(1_000)))
            assert only.host.disk.size_of(database_of(only)) > full_bytes / 2
        await trio.sleep(30.0)
        assert only.host.disk.size_of(database_of(only)) < full_bytes / 2


async def test_a_survivor_reads_its_whole_log_and_recovers_the_cluster(autojump_clock):
    async with chat_cluster() as (chat, survivor, *others):
        await chat.do(survivor, c.Put("key", b"newest"))
        await chat.cluster.power_off(survivor, *others)
        await chat.cluster.start(survivor)
        await chat.cluster.until(lambda: voter_of(survivor))
        result, _ = await survivor.components.consistency.read_stale(c.Get("key"))
        assert result.entry.value == b"newest"
        await chat.cluster.stop(survivor)
        files = survivor.host.disk.mount()
        old = database_of(survivor)
        new = recover(files, read_voter(files), SeededEntropy("recovery"), wall=1.8e9)
        assert f"aside-{new.generation}.{old}" in files.names()
        await chat.cluster.start(survivor)
        await chat.check_all_replicas()


async def test_a_request_right_after_an_upgrade_waits_for_the_new_version(
    autojump_clock, monkeypatch
):
    monkeypatch.setattr("muster_protocol.store.versions.NEWEST", PAGES.cluster_version - 1)
    async with node_cluster(1) as cluster:
        await cluster.start()
        only = await cluster.founded()
        await cluster.until(lambda: registry_of(only).version == PAGES.cluster_version - 1)
        await cluster.crash(only)
        monkeypatch.setattr("muster_protocol.store.versions.NEWEST", NEWEST)
        await cluster.start(only)
        await cluster.until(lambda: voter_of(only))
        await ask(only, "store.limit", limit_bytes=4096 * MIB)
        assert registry_of(only).store_bytes_max == 4096 * MIB


async def test_the_files_stay_as_they_were_until_the_version_rises_and_there_is_space(
    autojump_clock, monkeypatch
):
    for module in ("migration_limit", "paging.problems"):
        monkeypatch.setattr(f"muster.store.{module}.LARGE_BYTES", 1_000)
    async with chat_cluster(cluster__auto_upgrade=False) as (chat, leader, small, _):
        assert not any("agents" in name for name in leader.host.disk.files)
        disk = small.host.disk
        disk.capacity_bytes = disk.used_bytes() + 90 * MIB
        await chat.do(leader, c.Raise(NEWEST))
        await chat.fill(leader, 2)
        await trio.sleep(15.0)
        assert [read_superblock(sim.host.disk.mount()).format for sim in (leader, small)] == [3, 2]
        assert "limit stays at 256 MiB" in await problems(small)
        assert (await ask(leader, "store.limit")).limit_bytes == 256 * MIB
        with pytest.raises(Refused, match="no space"):
            await ask(leader, "store.limit", limit_bytes=4096 * MIB)

        disk.capacity_bytes += 500 * MIB
        await trio.sleep(15.0)
        assert (await ask(leader, "store.limit")).limit_bytes == 2048 * MIB
        await ask(small, "store.limit", limit_bytes=4096 * MIB)
        with pytest.raises(UsageError, match="must be between 256"):
            await ask(leader, "store.limit", limit_bytes=9000 * MIB)
        await chat.check_all_replicas()
        assert registry_of(small).store_bytes_max == 4096 * MIB


async def test_a_follower_that_cannot_apply_stops_taking_entries(autojump_clock, monkeypatch):
    monkeypatch.setattr("muster.store.paging.applier.BACKLOG_BYTES_MAX", 50_000)
    async with chat_cluster() as (chat, leader, slow, _):
        slow.host.durations_s[PAGE_LOADS] = 30.0
        await chat.save(leader, AGENTS[0])
        for _ in range(20):
            await chat.do(leader, c.Put("key", bytes(20_000)))
            assert voter_of(slow).journal.log_bytes < 120_000
        del slow.host.durations_s[PAGE_LOADS]
        await chat.check_all_replicas()


async def test_a_damaged_voter_with_a_full_backlog_is_repaired_beside_a_witness(
    autojump_clock, monkeypatch
):
    monkeypatch.setattr("muster.store.paging.applier.BACKLOG_BYTES_MAX", 5_000)
    async with chat_cluster(has_witness=True) as (chat, leader, *others):
        witness, victim = sorted(others, key=lambda sim: bool(voter_of(sim)))
        damage(victim, chat, AGENTS[0])
        victim.host.durations_s[PAGE_LOADS] = 20.0
        first = min(chat.acknowledged[AGENTS[0]])
        await chat.do(leader, c.Put(first, first.encode() * 3))
        await chat.fill(leader)
        del victim.host.durations_s[PAGE_LOADS]
        assert not any("agents" in name for name in witness.host.disk.files)
        await chat.cluster.crash(witness)
        await chat.check_all_replicas()


async def test_a_new_leader_that_is_far_behind_hands_over(autojump_clock, monkeypatch):
    """Its disk makes progress, but it would answer nothing for a minute."""
    monkeypatch.setattr("muster.store.paging.applier.PREFETCH_PAGES_MAX", 1)
    async with chat_cluster() as (chat, leader, slow, other):
        slow.host.durations_s[PAGE_LOADS] = 0.8
        await chat.fill(leader, 8)
        voter_of(leader).transfer_leadership(avoid=(voter_of(other).me,))
        await chat.cluster.until(lambda: voter_of(slow).core.role is Role.LEADER)
        await chat.save(other, AGENTS[0])


async def test_the_leader_slows_its_writes_for_a_follower_that_gains_no_ground(
    autojump_clock, monkeypatch
):
    monkeypatch.setattr("muster.store.voter.CATCH_UP_BYTES_S", 100)
    async with chat_cluster() as (chat, leader, away, _), trio.open_nursery() as nursery:
        await chat.cluster.crash(away)
        await chat.fill(leader)
        leader.host.durations_s[PAGE_SCANS] = 1.0

        async def save_for_ever():
            for agent in itertools.cycle(AGENTS):
                await chat.do(leader, c.Put(entries_of(agent) + "x", b""))
                await trio.sleep(0.05)

        def has_caught_up():
            return voter_of(away) and voter_of(away).applied_index >= voter_of(leader).applied_index

        nursery.start_soon(save_for_ever)
        await chat.cluster.start(away)
        await chat.cluster.until(has_caught_up, 60.0)
        await chat.cluster.until(lambda: voter_of(leader).proposals.bytes_s_max is None)
        nursery.cancel_scope.cancel()


async def test_a_member_gets_no_seat_until_the_store_fits_its_disk(autojump_clock, monkeypatch):
    monkeypatch.setattr("muster.store.seat_manager.LARGE_BYTES", 1_000)
    options = {"founders": 3, "cluster__replace_voter_after_s": 10.0}
    async with chat_cluster(4, **options) as (chat, leader, *others):
        [spare] = [sim for sim in others if not voter_of(sim)]
        spare.host.disk.capacity_bytes = spare.host.disk.used_bytes() + 90 * MIB
        await chat.cluster.crash(next(filter(voter_of, others)))
        await chat.cluster.until(lambda: leader.notices("raft.electorate.refused"), 60.0)
        await trio.sleep(12.0)
        assert len(leader.notices("raft.electorate.refused")) == 1
        assert not voter_of(spare)
        spare.host.disk.capacity_bytes += 500 * MIB
        await chat.check_all_replicas()


async def test_a_class_that_has_filled_the_disk_can_be_removed(autojump_clock, monkeypatch):
    """The store is read-only. Another program stays, and the first snapshot finds no space."""
    monkeypatch.setattr("muster.store.paging.policy.SNAPSHOT_GAIN", 0)
    monkeypatch.setattr("muster.store.voter.SNAPSHOTS", SnapshotPolicy())
    async with chat_cluster(1) as (chat, only):
        await chat.do(only, c.Put(STATES + "other", bytes(100_000)))
        await trio.sleep(30.0)
        disk = only.host.disk
        disk.capacity_bytes = disk.used_bytes() + 30 * MIB
        await trio.sleep(10.0)
        with pytest.raises(Refused, match="read-only"):
            await chat.save(only, AGENTS[0])
        disk.fail("write", errno.ENOSPC, times=3, name=database_of(only))
        store = AgentStore(functools.partial(chat.do, only))
        await tasks.begin_removal(store, "chat")
        assert await tasks.finish(store, "chat", TrioClock(), within_s=5.0)
        await trio.sleep(60.0)
        assert disk.size_of(database_of(only)) < 101_000


@pytest.mark.parametrize("keys_bytes", [0, 10_000])
async def test_an_unmigrated_voter_holds_the_limit_unless_that_would_stop_the_scheduler(
    autojump_clock, monkeypatch, keys_bytes
):
    """The agents have filled the former limit and a part of its reserve."""
    monkeypatch.setattr("muster.store.migration_limit.LARGE_BYTES", 1_000)
    async with chat_cluster(cluster__auto_upgrade=False) as (chat, leader, small, _):
        await chat.do(leader, c.Put("key", bytes(keys_bytes)))
        limit = registry_of(leader).paged.size - (0 if keys_bytes else 1)
        monkeypatch.setattr("muster.store.migration_limit.STORE_BYTES_MAX", limit)
        small.host.disk.capacity_bytes = small.host.disk.used_bytes() + 90 * MIB
        await chat.do(leader, c.Raise(NEWEST))
        await trio.sleep(10.0)
        assert (registry_of(leader).entry(UNMIGRATED) is None) == bool(keys_bytes)
        await chat.do(leader, c.Purge((), (f"{STATES}chat/", f"{ENTRIES}chat/")))
        await trio.sleep(10.0)
        assert registry_of(leader).entry(UNMIGRATED) is None


async def test_a_stale_read_without_a_quorum_does_not_copy_all_pages(autojump_clock, monkeypatch):
    monkeypatch.setattr("muster.store.replica.UNCOMMITTED_OPEN_BYTES", TINY.open_bytes)
    monkeypatch.setattr("muster.store.replica.UNCOMMITTED_BYTES_MAX", 5_000)
    async with chat_cluster() as (chat, leader, slow, other):
        slow.host.durations_s[PAGE_LOADS] = 30.0
        await chat.fill(leader)
        await chat.cluster.power_off(leader, slow, other)
        await chat.cluster.start(slow)
        await chat.cluster.until(lambda: voter_of(slow))
        with pytest.raises(Refused, match="too much memory"):
            await slow.components.consistency.read_stale(c.Get("key"))


async def test_a_stale_read_shares_the_data_of_an_unmigrated_store(autojump_clock, monkeypatch):
    monkeypatch.setattr("muster.store.replica.UNCOMMITTED_OPEN_BYTES", TINY.open_bytes)
    async with chat_cluster(1, cluster__auto_upgrade=False) as (chat, only):
        await chat.cluster.power_off(only)
        assert not read_voter(only.host.disk.mount()).registry.paged.cache.unwritten


async def declare_chat(chat, sim):
    task = r.Task(agent=r.AgentCode(module="chat", keyed=True))
    await chat.do(sim, c.Put(r.PROGRAMS + "chat", encode(r.Program(task=task, is_wanted=False))))


async def begun_export(chat, sim, monkeypatch):
    """The rest of a non-voter's export in small groups, whose reader has taken the first agent."""
    monkeypatch.setattr("muster.agents.stored.transfer.GROUP_BYTES", 2_000)
    monkeypatch.setattr("muster_protocol.store.tables.SIZED_AGENTS_MAX", 8)
    await declare_chat(chat, sim)
    for agent in AGENTS:
        await chat.do(sim, c.Put(STATES + agent, encode(SavedState(1, "one", encode({})))))
    handlers = StateHandlers(sim.running.ports, audit_of(sim))
    pieces = handlers._export_through_leader("chat")
    await anext(pieces)
    return pieces


async def sizes_of(pieces):
    return [(f"chat/1/{piece.key}", len(piece.entries)) async for piece in pieces]


async def test_an_export_outlasts_a_deployment_and_a_long_election(autojump_clock, monkeypatch):
    async with chat_cluster() as (chat, leader, reader, other), trio.open_nursery() as nursery:

        async def return_later():
            await trio.sleep(EXPORT_PATIENCE_S / 2)
            await chat.cluster.start(other)

        pieces = await begun_export(chat, reader, monkeypatch)
        await declare_chat(chat, reader)
        await chat.cluster.power_off(leader, other)
        nursery.start_soon(return_later)
        assert await sizes_of(pieces) == [(agent, 4) for agent in AGENTS[1:]]


async def test_an_export_fails_at_an_agent_that_nobody_can_repair(autojump_clock, monkeypatch):
    async with chat_cluster(1) as (chat, only):
        pieces = await begun_export(chat, only, monkeypatch)
        damage(only, chat, AGENTS[12])
        with trio.fail_after(2 * EXPORT_PATIENCE_S), pytest.raises(Refused, match="damaged"):
            await sizes_of(pieces)


@pytest.mark.parametrize("begin", [tasks.begin_removal, tasks.begin_restart])
async def test_an_export_fails_if_its_class_begins_anew(autojump_clock, monkeypatch, begin):
    async with chat_cluster(1) as (chat, only):
        pieces = await begun_export(chat, only, monkeypatch)
        store = AgentStore(functools.partial(chat.do, only))
        await begin(store, "chat")
        assert await tasks.finish(store, "chat", TrioClock(), within_s=5.0)
        if begin is tasks.begin_removal:
            await declare_chat(chat, only)
            await chat.save(only, AGENTS[0])
        with pytest.raises(Refused, match="during the export"):
            await sizes_of(pieces)


async def test_no_export_begins_during_a_reset(autojump_clock):
    async with chat_cluster(1) as (chat, only):
        await declare_chat(chat, only)
        store = AgentStore(functools.partial(chat.do, only))
        await tasks.begin_restart(store, "chat")
        with pytest.raises(Refused, match="under way"):
            await anext(transfer.export(store, "chat"))


async def inject_fault(chat, rng):
    cluster = chat.cluster
    sim = rng.choice(cluster.nodes)
    fault = rng.choice(("power", "all", "crash", "stall", "full", "rot", "malformed"))
    has_pages = any(name.endswith(".db") for name in sim.host.disk.files)
    if fault in ("power", "all"):
        await cluster.power_off(*(cluster.nodes if fault == "all" else [sim]), tear=True)
    elif fault == "crash":
        await cluster.crash(sim)
    elif fault == "stall":
        kind = rng.choice((PAGE_LOADS, PAGE_SCANS, PAGE_WRITES, "snapshot"))
        sim.host.durations_s[kind] = rng.choice((0.1, 3.0))
    elif fault == "full" and has_pages:
        sim.host.disk.fail("write", errno.ENOSPC, times=5, name=database_of(sim))
    elif fault == "rot":  # always on the same disk, so that an intact copy remains
        for _ in range(5):
            cluster.nodes[0].host.disk.rot(
                rng, within=lambda name, data: len(data) * (".db" in name)
            )
    elif fault == "malformed" and has_pages and voter_of(sim):
        voter_of(sim).pager.stored.report_malformed()
    await trio.sleep(rng.uniform(0.0, 5.0))
    sim.host.durations_s.clear()
    for each in cluster.nodes:
        if not each.is_up:
            await cluster.start(each)
    await trio.sleep(rng.uniform(0.0, 4.0))


@pytest.mark.parametrize("seed", range(2))
async def test_random_faults_from_the_migration_on_lose_no_save(autojump_clock, seed, monkeypatch):
    rng = random.Random(seed)
    policy = msgspec.structs.replace(TINY, scrub_interval_s=30.0, open_bytes=seed % 2 * 8_000)
    monkeypatch.setattr("muster.store.paging.policy.PAGING", policy)
    async with chat_cluster(seed=str(seed), cluster__auto_upgrade=False) as (chat, leader, *_):
        async with trio.open_nursery() as nursery:
            for _ in range(4):
                nursery.start_soon(chat.talk, rng, 0.2)
            await chat.do(leader, c.Raise(NEWEST))
            await trio.sleep(rng.uniform(0.0, 0.05))
            for _ in range(10):
                await inject_fault(chat, rng)
            nursery.cancel_scope.cancel()
        await trio.sleep(policy.scrub_interval_s + 5.0)
        await chat.check_all_replicas()
        assert len(chat.cluster.up) == 3
        assert sum(map(len, chat.acknowledged.values())) > 5 * len(AGENTS)


async def test_a_database_that_is_deleted_under_an_idle_voter_is_noticed(autojump_clock):
    async with chat_cluster() as (chat, _, victim, _):
        await trio.sleep(10.0)
        victim.host.disk.files.pop(database_of(victim))
        await chat.cluster.until(lambda: victim.notices("store.pages.damaged"), 10.0)
        await chat.check_all_replicas()
        assert victim.notices("store.pages.repaired")


async def test_the_status_shows_what_a_repair_has_left_and_no_earlier_obstacle(autojump_clock):
    async with chat_cluster() as (chat, victim, *others):
        await chat.cluster.power_off(*others)
        for agent in AGENTS:
            damage(victim, chat, agent)
        pager = voter_of(victim).pager
        await pager.stored.read(pager.stored.of_snapshot, is_bulk=True)
        await chat.cluster.until(lambda: pager.repair.obstacle, 120.0)
        found = len(pager.stored.damaged)
        victim.host.durations_s[PAGE_WRITES] = 1.0
        await chat.cluster.start(*others)
        await chat.cluster.until(lambda: len(pager.stored.damaged) < found, 120.0)
        await trio.sleep(0.5)
        assert pager.stored.damaged
        said = await problems(victim)
        assert "no other voter" not in said
        assert re.search(r"repairs damaged data of agents from the other voters: \d.* left", said)
