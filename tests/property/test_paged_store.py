"""A store with tiny pages and caches answers as one in memory does, and has what a model has."""

import collections
import random

import pytest

from muster_protocol.agents.state import IMPORTING, SAVED_STATES, SavedState
from muster_protocol.base.wire.framing import encode
from muster_protocol.programs.records import BEFORE, ENTRIES, STATES, entries_of
from muster_protocol.store import commands as c
from muster_protocol.store import insertions
from muster_protocol.store.losses import LAST_LOSS, LOSSES
from muster_protocol.store.pages import NotLoaded, has_its_sum, spans_of
from muster_protocol.store.registry import Registry
from muster_protocol.store.usage import entry_size, has_plans, is_of_one_program
from muster_protocol.store.versions import NEWEST

AGENTS = ["queue", "chat/1/ü", *(f"chat/{shard}/{key}" for shard in (1, 10) for key in "abcde")]
PREFIXES = ["", "\0", STATES, ENTRIES, f"{ENTRIES}chat/1", f"{STATES}chat/", BEFORE, "user"]


@pytest.fixture(autouse=True)
def tiny_pages(monkeypatch):
    monkeypatch.setattr("muster_protocol.store.paged_table.PAGE_BYTES", 800)
    monkeypatch.setattr(c, "PURGE_KEYS_MAX", 30)


class OnDisk:
    def __init__(self, open_bytes=0):
        self.disk = {}
        self.loads = 0
        self.open_bytes = open_bytes
        self.use(Registry())
        self.registry.version = NEWEST

    def use(self, registry):
        self.registry = registry
        registry.paged.open_bytes_max = self.open_bytes
        registry.paged.cache.read = self.read

    def read(self, names):
        self.loads += len(names)
        return {name: self.disk[name] for name in names}

    def do(self, operation):
        result = self.registry.paged.loading(lambda: do(self.registry, operation))
        self.flush()
        return result

    def flush(self):
        cache = self.registry.paged.cache
        pages = cache.next_to_write(2**30)
        self.disk |= pages
        cache.written(pages)
        cache.trim(0)

    def restart(self):
        captured = self.registry.capture(names_pages=True)
        self.flush()
        for name in self.registry.paged.cache.take_obsolete() - set(captured.pages.names):
            del self.disk[name]
        assert self.disk.keys() == set(captured.pages.names)
        self.use(Registry.restore(captured.slices()))


def do(registry, operation):
    if c.is_read(operation):
        return registry.read(operation)
    return registry.apply(c.Command("a" * 32, registry.applied + 1, 0, 0.0, operation))


def state(agent, *, code="one", size=10, timers=()):
    return c.Put(STATES + agent, encode(SavedState(1, code, bytes(size), timers)))


def random_operation(rng):
    agent = rng.choice(AGENTS)
    saved = state(agent, code=rng.choice("xy"), size=rng.choice((0, 10, 10, 900)))
    prefix = entries_of(agent)
    names = [f"{rng.randrange(60):02}" for _ in range(rng.choice((2, 4, 30)))]
    values = {name: rng.randbytes(rng.choice((0, 5, 5, 200))) for name in names}
    ranges = tuple(tuple(rng.sample(names, 2)) for _ in range(rng.choice((0, 0, 1, 3))))
    exists = (c.Condition(STATES + rng.choice(AGENTS), "version", ">", 0),)
    some = rng.choice([prefix, *PREFIXES[2:]])
    return rng.choice(
        [
            *[c.BulkTransaction((), saved, prefix, ranges, values)] * 6,
            c.BulkTransaction((), saved, rng.choice((BEFORE, "user")), ranges, values),
            c.Transaction(exists, (saved, c.Delete(prefix + names[0])), (c.Put("user", b"1"),)),
            c.Delete(STATES + agent),
            c.DeletePrefix(some, 7),
            c.Purge((), (prefix, some)),
            c.List(rng.choice(PREFIXES), rng.choice(("", prefix + names[0])), rng.choice((3, 999))),
            c.Summarize("chat/"),
            c.ListPlans(STATES),
            c.Measure(),
        ]
    )


def change_model(model, operation, result):
    doomed = []
    changes = []
    if isinstance(operation, c.BulkTransaction):
        ranges = [[operation.prefix + name for name in each] for each in operation.ranges]
        doomed = [key for key in model if any(first <= key <= last for first, last in ranges)]
        changes = operation.changes()
    elif isinstance(operation, c.Transaction):
        changes = operation.then if operation.conditions[0].key in model else operation.otherwise
    elif isinstance(operation, c.Delete):
        changes = [operation]
    elif isinstance(operation, c.DeletePrefix | c.Purge):
        prefixes = getattr(operation, "prefixes", None) or [operation.prefix]
        keys = {key: None for prefix in prefixes for key in sorted(model) if key.startswith(prefix)}
        doomed = list(keys)[: getattr(operation, "limit", c.PURGE_KEYS_MAX)]
        more = len(keys) > len(doomed)
        own = next((p for p in prefixes if any(key.startswith(p) for key in keys)), "")
        if isinstance(operation, c.Purge) and is_of_one_program(own):
            doomed = max(doomed, [key for key in keys if key.startswith(own)], key=len)
        assert (result.keys, result.more) == (len(doomed), more)
    for key in [*doomed, *(change.key for change in changes)]:
        model.pop(key, None)
    model.update((each.key, each.value) for each in changes if isinstance(each, c.Put))


@pytest.mark.parametrize("seed", range(12))
@pytest.mark.parametrize("open_bytes", [0, 20_000])
def test_paging_changes_no_result(seed, open_bytes):
    rng = random.Random(seed)
    store = OnDisk(open_bytes)
    in_memory = Registry()
    in_memory.version = NEWEST
    model = {}
    for _ in range(300):
        operation = random_operation(rng)
        result = store.do(operation)
        assert result == do(in_memory, operation)
        change_model(model, operation, result)
        if rng.random() < 0.05:
            for registry in (store.registry, Registry.of(store.registry.capture())):
                entries = registry.capture().all_entries()
                assert [(entry.key, entry.value) for entry in entries] == sorted(model.items())
                recounted = Registry.restore(registry.capture().slices())
                assert registry.fingerprint() == recounted.fingerprint() == in_memory.fingerprint()
                assert registry.usage == recounted.usage
                assert registry.store_bytes == recounted.store_bytes
            store.restart()
            assert all(has_its_sum(*page) for page in store.disk.items())
    assert store.loads > 100


@pytest.mark.parametrize("seed", range(6))
def test_the_shortcut_for_insertions_changes_no_result(seed, monkeypatch):
    rng = random.Random(seed)
    fast, slow = OnDisk(20_000), OnDisk(20_000)
    shortcuts = []
    carry_out = insertions.Insertion.carry_out

    def counted(insertion, *arguments, **options):
        shortcuts.append(insertion)
        carry_out(insertion, *arguments, **options)

    monkeypatch.setattr(insertions.Insertion, "carry_out", counted)
    for store in (fast, slow):
        store.registry.store_bytes_max = 30_000
        store.do(c.Put("\0programs/chat", encode({"quota_bytes": 20_000})))
    for _ in range(200):
        operation = random_operation(rng)
        if rng.random() < 0.2:  # as a restore, which may cross the bounds of programs
            names = [f"{agent}\0{rng.randrange(60):02}" for agent in rng.sample(AGENTS, 2)]
            operation = c.BulkTransaction(
                (), c.Put("user", b""), ENTRIES, (), dict.fromkeys(names, b"1")
            )
        results = []
        for store, values_min in ((fast, 1), (slow, 10_000)):
            monkeypatch.setattr(insertions, "VALUES_MIN", values_min)
            results.append(
                (store.do(operation), store.registry.fingerprint(), store.registry.usage)
            )
        assert results[0] == results[1]
    assert fast.registry.digest() == slow.registry.digest()
    assert fast.registry.store_bytes == slow.registry.store_bytes
    assert len(shortcuts) > 10


def data_by_agent(registry):
    data = collections.defaultdict(dict)
    for entry in registry.capture().all_entries():
        if entry.key.startswith((STATES, ENTRIES)):
            data[entry.key.split("/", 1)[1].partition("\0")[0]][entry.key] = entry.value
    return data


@pytest.mark.parametrize("seed", range(40))
def test_lost_pages_cost_only_their_agents_on_any_replica(seed, monkeypatch):
    rng = random.Random(seed)
    agents = [
        "chat-x",
        "queue",
        *(f"{name}/1/{n}" for name in ("chat", "plain") for n in range(25)),
    ]
    saves = [
        c.Put(f"\0programs/{name}", encode({})) for name in ("chat", "chat-x", "plain", "queue")
    ]
    for agent in agents:
        count = 0 if agent.startswith("plain") else rng.choice((0, 2, 20))
        values = {f"{number:02}": b"text" for number in range(count)}
        saves.append(c.BulkTransaction((), state(agent), entries_of(agent), (), values))
    intact, damaged = OnDisk(), OnDisk()
    for store, page_bytes in ((intact, 1_300), (damaged, 800)):
        monkeypatch.setattr("muster_protocol.store.paged_table.PAGE_BYTES", page_bytes)
        for save in saves:
            store.do(save)
        store.restart()
    before = data_by_agent(intact.registry)
    table = damaged.registry.paged
    lost = rng.sample(table.names, rng.choice((1, 1, 3, 10, len(table.names))))
    spans = tuple(spans_of(table.firsts, table.names, lost))
    for name in lost:
        del damaged.disk[name]
    assert damaged.do(c.Abandon((), spans)) == intact.do(c.Abandon((), spans))
    registry = damaged.registry
    recounted = Registry.restore(registry.capture().slices())
    assert registry.fingerprint() == intact.registry.fingerprint() == recounted.fingerprint()
    assert registry.usage == intact.registry.usage
    assert registry.usage.programs == recounted.usage.programs
    loss = LOSSES.decode(registry.entry(LAST_LOSS).value)
    after = data_by_agent(registry)
    vanished = collections.Counter(
        agent.partition("/")[0] for agent in before if agent not in after
    )
    assert loss.others == vanished
    assert set(loss.agents) == {agent for agent, data in after.items() if data != before[agent]}
    for agent in loss.agents:
        assert SAVED_STATES.decode(after[agent][STATES + agent]).code == IMPORTING
        own = [(STATES + agent, f"{STATES}{agent}\0"), (entries_of(agent), f"{ENTRIES}{agent}\1")]
        assert any(a < end and first < b for a, b in own for first, end in spans)


def with_entries(count):
    store = OnDisk()
    values = {f"{number:04}": b"job" for number in range(count)}
    store.do(c.BulkTransaction((), state("queue"), entries_of("queue"), (), values))
    store.loads = 0
    return store


def test_a_range_is_deleted_without_reading_its_inside():
    store = with_entries(2_000)
    store.do(c.BulkTransaction((), state("queue"), entries_of("queue"), (("0001", "1990"),), {}))
    assert store.loads <= 3
    assert len(store.do(c.List(ENTRIES)).entries) == 10


@pytest.mark.parametrize("jobs", range(300, 312))
def test_a_large_purge_reads_few_pages_and_ends_at_the_same_key_in_any_page(monkeypatch, jobs):
    store = with_entries(700)
    [job] = store.do(c.List(ENTRIES, limit=1)).entries
    monkeypatch.setattr(c, "PURGE_RANGE_BYTES", jobs * entry_size(job))
    monkeypatch.setattr("muster_protocol.store.paged_table.READ_AHEAD_PAGES", 1)
    neighbour = entries_of("queue2") + "job"
    store.do(c.Put(neighbour, bytes(50_000)))
    purge = c.Purge((), (BEFORE, entries_of("queue")))
    store.loads = 0
    assert store.do(purge).keys == jobs
    assert store.loads <= 3
    assert store.do(c.List(ENTRIES)).entries[0].key.endswith(f"{jobs:04}")
    results = [store.do(purge) for _ in range(5)]
    assert sum(result.keys for result in results) == 700 - jobs
    assert not results[-1].more
    assert [entry.key for entry in store.do(c.List(ENTRIES)).entries] == [neighbour]
    recounted = Registry.restore(store.registry.capture().slices())
    assert store.registry.fingerprint() == recounted.fingerprint()
    assert store.registry.usage == recounted.usage


def test_a_command_that_misses_a_page_changes_nothing():
    store = with_entries(20)
    before = store.registry.digest()
    with pytest.raises(NotLoaded):
        do(store.registry, c.Transaction((), (c.Put("user", b""), state("queue"))))
    assert store.registry.digest() == before


def test_sparse_pages_are_merged():
    store = with_entries(600)
    ranges = tuple((f"{start + 1:04}", f"{start + 5:04}") for start in range(0, 600, 6))
    pages = len(store.registry.paged.names)
    store.do(c.BulkTransaction((), state("queue"), entries_of("queue"), ranges, {}))
    assert len(store.registry.paged.names) < pages / 2


@pytest.mark.parametrize("open_bytes", [0, 3_000, 20_000])
def test_no_plan_is_lost_when_pages_are_hashed_split_merged_and_sealed(open_bytes):
    rng = random.Random(open_bytes)
    store = OnDisk(open_bytes)
    for _ in range(400):
        timers = ("a timer",) * (rng.random() < 0.3)
        saved = state(rng.choice(AGENTS), size=rng.choice((1, 1, 200)), timers=timers)
        store.do(rng.choice((saved, saved, c.Delete(saved.key))))
        if rng.random() < 0.3:
            store.registry.fingerprint()
        if rng.random() < 0.1:
            store.restart()
            planned = filter(has_plans, store.do(c.List(STATES)).entries)
            assert store.do(c.ListPlans(STATES)).entries == tuple(planned)


def test_a_shard_starts_without_reading_the_agents_that_have_no_plans():
    store = OnDisk()
    timers = ("a timer",)
    for number in range(200):
        store.do(state(f"chat/1/{number}", timers=timers if number == 77 else ()))
    store.loads = 0
    [planned] = store.do(c.ListPlans(f"{STATES}chat/1/")).entries
    assert planned.key.endswith("/77")
    assert store.registry.count(f"{STATES}chat") == 200
    assert store.registry.usage.has_saved("chat", "one")
    assert not store.registry.usage.has_saved("chat", "two")
    assert store.loads == 1


def test_a_large_insertion_leaves_the_busy_pages_open():
    store = OnDisk(10_000)
    store.do(c.Put(STATES + "busy", encode(SavedState(1, "one", bytes(700), ()))))
    store.do(state("queue"))
    values = {f"{number:04}": b"job" for number in range(2_000)}
    table = store.registry.paged
    store.do(c.BulkTransaction((), state("queue"), entries_of("queue"), (), values))
    assert table.open_bytes < 10_000 / 2
    assert all(has_its_sum(*page) for page in store.disk.items())
    assert Registry.restore(store.registry.capture().slices()).fingerprint() == (
        store.registry.fingerprint()
    )


@pytest.mark.parametrize("prefix", ["0007x", "0", "1"])
def test_a_rehearsal_asks_for_all_pages_of_a_large_save(prefix):
    store = with_entries(2_000)
    values = {f"{prefix}{number:03}": b"new" for number in range(0, 999, 3)}
    save = c.BulkTransaction((), state("queue"), entries_of("queue"), (), values)
    with pytest.raises(NotLoaded) as miss:
        store.registry.rehearse(save)
    store.registry.paged.cache.admit(store.read(miss.value.names))
    assert do(store.registry, save).succeeded
