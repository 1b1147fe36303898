"""All voters start at once, and need a long time to apply their logs again."""

import contextlib

import pytest
import trio

from muster.access.stored_keys import StoredKey
from muster.base.world import PAGE_LOADS, PAGE_SCANS
from muster.store.paging.applier import STALL_S
from muster.store.seat import Seat
from muster_protocol.errors import Refused
from muster_protocol.store import commands as c
from muster_protocol.store.raft.seat_policy import CAUGHT_UP_ENTRIES
from muster_protocol.store.registry import Registry
from testkit.control import ask
from testkit.paged_cluster import chat_cluster, use_tiny_pages, voter_of

pytestmark = pytest.mark.slow

LAST = c.Put("last", b"written")


@contextlib.asynccontextmanager
async def powered_off(monkeypatch):
    use_tiny_pages(monkeypatch)
    monkeypatch.setattr("muster.store.paging.applier.PREFETCH_PAGES_MAX", 0)
    async with chat_cluster() as (chat, *nodes):
        monkeypatch.setattr("muster.store.snapshots.Snapshots.take_if_due", lambda *_: None)
        await chat.fill(nodes[0], 1)
        for number in range(CAUGHT_UP_ENTRIES):
            await chat.do(nodes[0], c.Put("count", b"%d" % number))
        await chat.do(nodes[0], LAST)
        await chat.check_all_replicas()
        await chat.cluster.power_off(*nodes)
        for sim in nodes:
            sim.host.durations_s[PAGE_LOADS] = 0.3
        yield chat, nodes


async def begin_replay(chat, nodes):
    await chat.cluster.start()
    await chat.cluster.until(
        lambda: all(voter_of(x) and voter_of(x).replica.backlog for x in nodes)
    )


async def read_last(sim):
    result, _ = await sim.components.consistency.read_stale(c.Get(LAST.key))
    assert result.entry.value == LAST.value


async def test_no_voter_is_healthy_before_it_has_applied_its_log(autojump_clock, monkeypatch):
    async with powered_off(monkeypatch) as (chat, nodes):
        await begin_replay(chat, nodes)
        for sim in nodes:
            status = await ask(sim, "status")
            assert (status.verdict, status.word) == ("NOT QUORATE", "ELECTING")
            assert status.reason == f"{status.name} has just started, and still applies its log"
            assert "is loading its data" in status.meaning
            assert not status.keys_known
        await chat.check_all_replicas()
        assert [(await ask(sim, "status")).verdict for sim in nodes] == ["HEALTHY"] * 3


async def test_a_stale_read_does_not_go_back_to_the_snapshot(autojump_clock, monkeypatch):
    async with powered_off(monkeypatch) as (chat, nodes):
        await begin_replay(chat, nodes)
        async with trio.open_nursery() as nursery:
            for sim in nodes:
                nursery.start_soon(read_last, sim)


async def test_a_stale_read_waits_for_a_voter_that_opens_its_journal(autojump_clock, monkeypatch):
    async def start_slowly(*arguments):
        await trio.sleep(2)  # a large journal
        return await start_voter(*arguments)

    start_voter = Seat.start_voter
    async with powered_off(monkeypatch) as (chat, (first, *_)):
        monkeypatch.setattr(Seat, "start_voter", start_slowly)
        await chat.cluster.start(first)
        await chat.cluster.until(lambda: first.components.consistency)
        assert not voter_of(first)
        await read_last(first)


async def test_a_stale_read_is_refused_while_the_replay_stalls(autojump_clock, monkeypatch):
    async with powered_off(monkeypatch) as (chat, nodes):
        await begin_replay(chat, nodes)
        nodes[0].host.durations_s[PAGE_LOADS] = 2 * STALL_S
        with pytest.raises(Refused, match="still applies its log"):
            await read_last(nodes[0])
        nodes[0].host.durations_s[PAGE_LOADS] = 0.0
        await chat.check_all_replicas()
        await read_last(nodes[0])


async def test_a_stale_read_is_refused_while_the_replay_is_paused(autojump_clock, monkeypatch):
    async with powered_off(monkeypatch) as (chat, nodes):
        await begin_replay(chat, nodes)
        with (
            voter_of(nodes[0]).pager.applier.paused(),  # as while pages wait for a full disk
            trio.fail_after(30),
            pytest.raises(Refused, match="still applies its log"),
        ):
            await read_last(nodes[0])


async def test_a_login_does_not_wait_for_the_whole_replay(autojump_clock, monkeypatch):
    async with powered_off(monkeypatch) as (chat, nodes):
        await begin_replay(chat, nodes)
        nodes[0].host.durations_s[PAGE_LOADS] = 0.6
        stored = StoredKey(nodes[0].node.ports, c.Get(LAST.key), bytes)
        await stored.confirm()
        assert voter_of(nodes[0]).entries_to_replay
        assert not stored.is_known
        await chat.check_all_replicas()
        await stored.confirm()
        assert stored.value == LAST.value


async def test_reads_from_before_the_election_do_not_repeat_the_replay(autojump_clock, monkeypatch):
    applied = []
    apply = Registry.apply

    def record(registry, command):
        applied.append(command.operation)
        return apply(registry, command)

    async with powered_off(monkeypatch) as (chat, (first, *others)):
        monkeypatch.setattr(Registry, "apply", record)
        await chat.cluster.start(first)
        await chat.cluster.until(lambda: voter_of(first))
        first.host.durations_s[PAGE_SCANS] = 6.0
        async with trio.open_nursery() as nursery:
            for _ in range(3):
                nursery.start_soon(read_last, first)
            await chat.cluster.start(*others)
        await chat.check_all_replicas()
        assert applied.count(LAST) == 3
