"""Simulated nodes with tiny pages and caches, and a ledger of the saves that they acknowledged."""

import collections
import contextlib
import itertools

import trio

from muster.store.paging.policy import PagingPolicy
from muster.store.replica import SnapshotPolicy
from muster_protocol.base.features import PAGES
from muster_protocol.errors import MusterError
from muster_protocol.programs.records import STATES, entries_of
from muster_protocol.store import commands as c
from muster_protocol.store.versions import NEWEST
from muster_simulator.cluster import ProcessGone
from testkit.node_cluster import node_cluster, registry_of

TINY = PagingPolicy(
    open_bytes=4_000,
    cached_bytes=0,
    write_bytes=2_000,
    unwritten_bytes=20_000,
    obsolete_bytes=10_000,
    scrub_interval_s=100.0,
)
AGENTS = [f"chat/1/{number:02}" for number in range(20)]


def use_tiny_pages(monkeypatch):
    monkeypatch.setattr("muster_protocol.store.paged_table.PAGE_BYTES", 700)
    monkeypatch.setattr("muster.store.paging.policy.PAGING", TINY)
    monkeypatch.setattr("muster.store.disk.page_files.REQUEST_PAGES_MAX", 4)
    monkeypatch.setattr("muster.store.snapshots.UNLOAD_BYTES_MIN", 0)
    policy = SnapshotPolicy(every_entries=30, keep_entries=5)
    monkeypatch.setattr("muster.store.voter.SNAPSHOTS", policy)


def voter_of(sim):
    return sim.components.consistency.voter


def database_of(sim):
    [name] = [name for name in sim.host.disk.files if name[:7] + name[-3:] == "agents-.db"]
    return name


def damage(sim, chat, agent):
    """Change a letter in each copy of an agent's first message. The pages still decode."""
    data = sim.host.disk.files[database_of(sim)].data
    value = min(chat.acknowledged[agent]).encode() * 3
    assert value in data
    data[:] = data.replace(value, value[:-1] + b"x")


class Chat:
    """Each save adds one message to an agent."""

    def __init__(self, cluster):
        self.cluster = cluster
        self.acknowledged = collections.defaultdict(set)
        self._numbers = itertools.count()

    async def do(self, sim, operation):
        return await self.cluster.call(sim, lambda: self.cluster.do(sim, operation))

    async def save(self, sim, agent):
        key = f"{entries_of(agent)}{next(self._numbers):05}"
        changes = (c.Put(STATES + agent, key.encode()), c.Put(key, key.encode() * 3))
        result = await self.do(sim, c.Transaction((), changes))
        assert isinstance(result, c.Transacted), result
        self.acknowledged[agent].add(key)

    async def fill(self, sim, rounds=4):
        for agent in AGENTS * rounds:
            await self.save(sim, agent)

    async def check(self, sim, agent):
        expected = set(self.acknowledged[agent])
        entries = (await self.do(sim, c.List(entries_of(agent)))).entries
        assert expected <= {entry.key for entry in entries}
        assert all(entry.value == entry.key.encode() * 3 for entry in entries)

    async def talk(self, rng, pause_s):
        """Save and check on random nodes, until cancelled."""
        while True:
            await trio.sleep(rng.uniform(0, 2 * pause_s))
            if started := [sim for sim in self.cluster.up if sim.has_started]:
                with contextlib.suppress(MusterError, ProcessGone):  # it was not acknowledged
                    work = rng.choice((self.save, self.save, self.check))
                    await work(rng.choice(started), rng.choice(AGENTS))

    def is_level(self):
        voters = [voter_of(sim) for sim in self.cluster.up]
        if not all(voters) or any(voter.pager.stored.is_damaged for voter in voters):
            return False
        indexes = {i for voter in voters for i in (voter.applied_index, voter.journal.last_index)}
        return len(indexes) == 1

    async def check_all_replicas(self):
        await self.cluster.until(self.is_level, 180.0)
        assert len({registry_of(sim).digest() for sim in self.cluster.up}) == 1
        for sim in self.cluster.up:
            keys = {entry.key for entry in registry_of(sim).capture().all_entries()}
            assert set().union(*self.acknowledged.values()) <= keys
            assert not sim.notices("raft.entry.skipped") + sim.notices("raft.state.diverged")
            assert not sim.notices("agent.failed")


@contextlib.asynccontextmanager
async def chat_cluster(size=3, **options):
    """Yields the ledger, the leader and the other nodes. Each agent has four messages."""
    async with node_cluster(size, **options) as cluster:
        await cluster.start()
        leader = await cluster.founded()
        chat = Chat(cluster)
        if options.get("cluster__auto_upgrade", True):
            await cluster.until(lambda: registry_of(leader).version == NEWEST)
        else:
            await chat.do(leader, c.Raise(PAGES.cluster_version - 1))
        await chat.fill(leader)
        await trio.sleep(1.0)
        yield chat, leader, *(sim for sim in cluster.nodes if sim is not leader)
