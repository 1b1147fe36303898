"""The counters of programs and agents equal a recount, and a quota limits only its own program."""

from __future__ import annotations

import collections
import itertools
import random

import pytest

from muster_protocol.agents.state import SavedReply, SavedState
from muster_protocol.base.wire.framing import encode
from muster_protocol.programs.records import PROGRAMS, STATES, Program, Task, entries_of
from muster_protocol.store import commands as c
from muster_protocol.store.listing import items
from muster_protocol.store.registry import Registry
from muster_protocol.store.versions import NEWEST

AGENTS = ("chat/1/a", "chat/1/a/ü", "chat/10/a", "chat2", "chat.b/3")
ANNA = "chat/1/anna"


class Store:
    def __init__(self, **options):
        self.registry = Registry(**options)
        self.numbers = itertools.count(1)
        self.apply(c.Raise(NEWEST))

    def apply(self, operation):
        return self.registry.apply(c.Command("a" * 32, next(self.numbers), 0, 0.0, operation))

    def takes(self, operation):
        return not isinstance(self.apply(operation), c.Rejected)

    def limit(self, quota):
        self.apply(c.Put(PROGRAMS + "chat", encode(Program(task=Task(), quota_bytes=quota))))


def save(agent, size, *, code="one", reply=0):
    replies = {"session": SavedReply(1, 0.0, bytes(reply))}
    return c.Put(STATES + agent, encode(SavedState(1, code, bytes(size), answers=replies)))


def random_change(rng):
    agent = rng.choice(AGENTS)
    prefix = entries_of(agent)
    state = save(agent, rng.randrange(99))
    values = {name: bytes(rng.randrange(3) * 50) for name in rng.sample("abcdeß", 4)}
    bulk = c.BulkTransaction((), state, prefix, (("b", "d"),), values)
    doomed = rng.choice((prefix, "\0entries/chat/", STATES + "chat/1"))
    deletions = (c.Delete(state.key), c.DeletePrefix(doomed, 2), c.Purge((), (doomed, prefix)))
    return rng.choice(
        (state, bulk, c.Transaction((), tuple(bulk.changes())), rng.choice(deletions))
    )


@pytest.mark.parametrize("seed", range(3))
def test_the_counters_equal_a_recount_also_after_a_snapshot(seed):
    rng = random.Random(seed)
    store = Store()
    store.limit(1_500)
    for _ in range(100):
        store.apply(random_change(rng))
        sizes = {}
        programs = collections.Counter()
        for agent in AGENTS:
            entries = list(items(store.registry.read, entries_of(agent)))
            state = store.registry.entry(STATES + agent)
            size = sum(len(x.key.encode()) + len(x.value) + 64 for x in (*entries, state) if x)
            programs[agent.partition("/")[0]] += size
            if state:
                sizes[agent] = len(entries), size
        restored = Registry.restore(store.registry.capture().slices())
        assert restored.fingerprint() == store.registry.fingerprint()
        assert restored.store_bytes == store.registry.store_bytes
        for registry in (store.registry, restored):
            measured = registry.read(c.Measure())
            assert (measured.programs, measured.quotas) == (+programs, {"chat": 1_500})
            summaries = registry.read(c.Summarize("chat")).agents
            assert {x.agent: (x.entries, x.stored_bytes) for x in summaries} == sizes


def test_a_quota_refuses_new_data_of_its_program_alone():
    store = Store()
    store.limit(16_000)
    assert store.takes(save(ANNA, 15_800))
    assert "chat has reached its quota" in store.apply(save("chat/1/bob", 100)).reason
    assert not store.takes(c.Transaction((), (c.Put(entries_of(ANNA) + "x", bytes(100)),)))
    assert store.takes(save("chat2", 50_000))
    assert store.takes(save(ANNA, 16_800))
    assert not store.takes(save(ANNA, 17_000))
    store.limit(0)
    assert store.takes(save(ANNA, 17_000))


def test_far_beyond_its_quota_a_program_can_delete_compact_and_migrate():
    store = Store()
    prefix = entries_of(ANNA)
    store.apply(c.BulkTransaction((), save(ANNA, 50), prefix, (), {"a": bytes(9_000)}))
    store.limit(100)
    assert store.takes(save(ANNA, 40, reply=99))
    assert not store.takes(save(ANNA, 41, reply=99))
    assert store.takes(save(ANNA, 200, code="two"))
    summary = {"b": bytes(900)}
    assert store.takes(c.BulkTransaction((), save(ANNA, 50), prefix, (("a", "a"),), summary))


def test_no_level_of_the_reserve_starves_the_next():
    store = Store(store_bytes_max=128_000)
    store.apply(save(ANNA, 1))
    store.apply(save("other", 1))
    levels = (
        lambda size: c.Put("key", bytes(size)),
        lambda size: save("other", size),
        lambda size: save(ANNA, 0, reply=size),
        lambda size: c.Put("\0code/x", bytes(size)),
        lambda size: c.Put("\0locks/x", bytes(size)),
        lambda size: c.Put("\0tasks/x", bytes(size)),
    )
    reached = []
    for put in levels:
        size = 0
        for step in (4096, 64, 1):
            while store.takes(put(size + step)):
                size += step
        reached.append(store.registry.store_bytes)
    assert reached == [128_000, 130_000, 131_000, 134_000, 136_000, 140_000]
