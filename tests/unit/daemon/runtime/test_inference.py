"""Inference actions, in real threads. A gate holds the model while the next batch fills."""

import random
import sys
import threading
import time

import msgspec
import numpy as np
import pytest
import trio
from numpy.typing import NDArray

import muster
from muster.agents.process.shared_slots import SharedSlots
from muster.testing import AgentHarness, Cluster


class Gate:
    def __init__(self):
        self.is_open = threading.Event()
        self.batches = []

    def enter(self, items):
        self.batches.append(items)
        assert self.is_open.wait(60)


class Scale(msgspec.Struct):
    factor: int = 1


def model(gate, *, size=4, is_keyed=False, **options):
    class Model(muster.Agent):
        keyed = is_keyed
        state: Scale

        @muster.action
        def scale(self, factor: int) -> None:
            self.state.factor = factor

        @muster.action
        async def health(self) -> str:
            return "well"

        @muster.action(read_only=True, batch=muster.Batch(size, wait_s=0.0), **options)
        def times(self, numbers: list[int], plus: int = 0) -> list[int]:
            gate.enter(list(numbers))
            if 13 in numbers:
                raise ValueError("unlucky")
            if 14 in numbers:
                sys.exit(3)
            return [self.state.factor * number + plus for number in numbers if number != 15]

    return Model


async def until(condition):
    for _ in range(60_000):
        if condition():
            return
        await trio.to_thread.run_sync(time.sleep, 0.001)  # the threads work in real time
    pytest.fail("the condition has not come true")


def working(cluster):
    """How many calls wait for a thread, or run in one."""
    return sum(each.are_awaited for each in cluster._agents.ports.slots.running_threads())


class Calls:
    """Starts calls one after the other, each as soon as the one before waits for a thread."""

    def __init__(self, nursery, cluster, agent):
        self._nursery = nursery
        self._cluster = cluster
        self._agent = agent
        self.results = {}

    async def start(self, name, action, *, agent=None, **params):
        async def call():
            try:
                self.results[name] = await (agent or self._agent).call(action, **params)
            except muster.MusterError as error:
                self.results[name] = error

        before = working(self._cluster)
        self._nursery.start_soon(call)
        await until(lambda: working(self._cluster) > before)


async def behind_a_running_call(gate, kind, *calls):
    """The results of calls of `times` that all arrive while the model is busy."""
    async with Cluster(model=kind) as cluster, trio.open_nursery() as nursery:
        started = Calls(nursery, cluster, cluster.agent("model"))
        await started.start("first", "times", numbers=[0])
        await until(lambda: gate.batches)
        for number, params in enumerate(calls):
            await started.start(number, "times", **params)
        gate.is_open.set()
    return [started.results[number] for number in range(len(calls))]


async def test_calls_share_a_batch_in_order_if_their_other_arguments_are_equal(autojump_clock):
    gate = Gate()
    calls = [([1, 2], 0), ([3], 100), ([4], 0), ([5, 6, 8], 0), ([7], 100), ([], 0)]
    params = [{"numbers": numbers, "plus": plus} for numbers, plus in calls]
    results = await behind_a_running_call(gate, model(gate, size=5), *params)
    assert results == [[1, 2], [103], [4], [5, 6, 8], [107], []]
    assert gate.batches == [[0], [1, 2, 4], [3, 7], [5, 6, 8], []]


async def test_only_the_calls_at_fault_fail(autojump_clock):
    gate = Gate()
    params = [{"numbers": [number]} for number in range(11, 17)]
    results = await behind_a_running_call(gate, model(gate, size=8), *params)
    assert [results[0], results[1], results[5]] == [[11], [12], [16]]
    assert "ValueError: unlucky" in str(results[2])
    assert "SystemExit(3)" in str(results[3])
    assert "expected a result for each of 1 items, got 0" in str(results[4])


async def test_a_batch_that_is_too_large_for_the_model_is_halved_and_logged(autojump_clock, caplog):
    gate = Gate()

    class Small(muster.Agent):
        @muster.action(read_only=True, batch=muster.Batch(4, wait_s=0.0))
        def times(self, numbers: list[int]) -> list[int]:
            gate.enter(numbers)
            if len(numbers) > 2:
                raise MemoryError("out of memory")
            return numbers

    params = [{"numbers": [number]} for number in range(4)]
    assert await behind_a_running_call(gate, Small, *params) == [[0], [1], [2], [3]]
    await until(lambda: caplog.text)  # the thread logs after the last caller has its result
    assert "4 calls at once, but not in smaller batches: MemoryError" in caplog.text


@pytest.mark.parametrize("seed", range(4))
async def test_each_caller_gets_its_own_results_and_no_batch_is_too_large(autojump_clock, seed):
    rng = random.Random(seed)
    gate = Gate()
    gate.is_open.set()
    size = rng.choice([2, 5, 32])

    async def call(agent, numbers, plus):
        if 13 in numbers:
            with pytest.raises(muster.Refused, match="unlucky"):
                await agent.call("times", numbers=numbers, plus=plus)
        else:
            expected = [number + plus for number in numbers]
            assert await agent.call("times", numbers=numbers, plus=plus) == expected

    kind = model(gate, size=size, threads=rng.choice([1, 3]))
    async with Cluster(kind) as cluster, trio.open_nursery() as nursery:
        for _ in range(80):
            count = rng.choice([0, 1, 1, 1, 3, 40])
            numbers = [rng.choice([13, *range(100, 200)]) for _ in range(count)]
            nursery.start_soon(call, cluster.agent("model"), numbers, rng.choice([0, 1000]))
    assert max(map(len, gate.batches)) == size


async def test_arrays_are_joined_only_with_those_of_the_same_shape(autojump_clock):
    gate = Gate()
    buffer = np.zeros(8)

    class Sums(muster.Agent):
        @muster.action(read_only=True, batch=muster.Batch(4, wait_s=0.0))
        def total(self, rows: NDArray[np.float64]) -> NDArray[np.float64]:
            gate.enter(rows.shape)
            return np.sum(rows, axis=1, out=buffer[: len(rows)])  # each batch overwrites it

    shapes = [(1, 1), (2, 3), (1, 5), (1, 3), (9, 2)]
    async with Cluster(Sums) as cluster:
        async with trio.open_nursery() as nursery:
            calls = Calls(nursery, cluster, cluster.agent("sums"))
            for shape in shapes:
                await calls.start(shape, Sums.total, rows=np.ones(shape))
                await until(lambda: gate.batches)
            gate.is_open.set()
        with pytest.raises(muster.UsageError, match="at least one dimension"):
            await cluster.agent("sums").call(Sums.total, np.array(1.0))
    assert gate.batches == [(1, 1), (3, 3), (1, 5), (4, 2), (4, 2), (1, 2)]
    for rows, columns in shapes:
        assert calls.results[rows, columns].tolist() == [columns] * rows


async def test_keys_share_the_thread_and_each_sees_its_own_newest_state(autojump_clock):
    gate = Gate()
    async with Cluster(model(gate, is_keyed=True)) as cluster, trio.open_nursery() as nursery:
        anna, bob = cluster.agent("model", "anna"), cluster.agent("model", "bob")
        await bob.call("scale", factor=100)
        calls = Calls(nursery, cluster, anna)
        await calls.start("first", "times", numbers=[0])
        await until(lambda: gate.batches)
        await calls.start("before", "times", numbers=[1])
        await calls.start("bob", "times", agent=bob, numbers=[2])
        nursery.start_soon(lambda: anna.call("scale", factor=10))
        await until(lambda: cluster.state("model", "anna").factor == 10)
        await calls.start("after", "times", numbers=[3])
        assert gate.batches == [[0]]
        gate.is_open.set()
    assert gate.batches == [[0], [1, 3], [2]]
    assert (calls.results["bob"], calls.results["after"]) == ([200], [30])


async def test_threads_run_side_by_side_and_take_no_slot_of_async_actions(autojump_clock):
    barrier = threading.Barrier(4, timeout=60)

    class Wide(muster.Agent):
        async_actions_max = 1

        @muster.action(read_only=True, threads=3)
        def meet(self) -> str:
            barrier.wait()
            return threading.current_thread().name

        @muster.action
        async def join(self) -> None:
            barrier.wait()

    async with Cluster(Wide) as cluster, trio.open_nursery() as nursery:
        calls = Calls(nursery, cluster, cluster.agent("wide"))
        for number in range(3):
            await calls.start(number, "meet")
        await cluster.agent("wide").call("join")
    assert set(calls.results.values()) == {"muster-meet"}


async def test_the_timeout_begins_with_the_method_whose_thread_is_never_shared(autojump_clock):
    gate = Gate()
    async with Cluster(model(gate, timeout_s=20)) as cluster, trio.open_nursery() as nursery:
        calls = Calls(nursery, cluster, cluster.agent("model"))
        await calls.start("slow", "times", numbers=[1])
        await until(lambda: gate.batches)
        await calls.start("next", "times", numbers=[2])
        await trio.testing.wait_all_tasks_blocked()
        autojump_clock.jump(25)
        await until(lambda: working(cluster) == 1)
        assert gate.batches == [[1]]
        assert cluster._agents.ports.slots.stuck(trio.current_time() + 60) == {"model": "times"}
        gate.is_open.set()
    assert "took longer than 20 s" in str(calls.results["slow"])
    assert calls.results["next"] == [2]


async def test_a_call_whose_caller_has_left_does_not_reach_the_model(autojump_clock):
    gate = Gate()
    async with Cluster(model(gate)) as cluster, trio.open_nursery() as nursery:
        calls = Calls(nursery, cluster, cluster.agent("model"))
        await calls.start("first", "times", numbers=[1])
        await until(lambda: gate.batches)
        async with trio.open_nursery() as leaving:
            await Calls(leaving, cluster, cluster.agent("model")).start(
                "gone", "times", numbers=[2]
            )
            await calls.start("last", "times", numbers=[3])
            leaving.cancel_scope.cancel()
            nursery.start_soon(open_when, gate, lambda: working(cluster) == 2)
    assert gate.batches == [[1], [3]]


async def open_when(gate, condition):
    await until(condition)
    gate.is_open.set()


async def test_an_idle_thread_waits_for_a_full_batch(autojump_clock):
    gate = Gate()
    gate.is_open.set()

    class Patient(muster.Agent):
        @muster.action(read_only=True, batch=muster.Batch(3, wait_s=10))
        def same(self, numbers: list[int]):
            gate.enter(numbers)
            return numbers

    async with AgentHarness(Patient()) as harness, trio.open_nursery() as nursery:
        for number in range(3):
            nursery.start_soon(lambda number=number: harness.call("same", numbers=[number]))
    assert [sorted(batch) for batch in gate.batches] == [[0, 1, 2]]


class Mistakes(muster.Agent):
    @muster.action(read_only=True, batch=muster.Batch(2))
    def pairs(self, queries: list[str], documents: list[str]) -> list[str]:
        return [query + document for query, document in zip(queries, documents, strict=False)]

    @muster.action(read_only=True, batch=muster.Batch(2))
    def classify(self, texts: list[str], how: str):
        labels_and_scores = texts, [1.0] * len(texts)
        padded = np.zeros((len(texts), max(map(len, texts))))
        return {"tuple": labels_and_scores, "padded": padded, "squeezed": np.array(1.0)}[how]


async def test_a_call_with_a_value_for_each_item_in_another_argument_is_not_split(autojump_clock):
    async with Cluster(Mistakes) as cluster:
        pairs = await cluster.agent("mistakes").call(Mistakes.pairs, [*"abcde"], [*"12345"])
    assert pairs == ["a1", "b2", "c3", "d4", "e5"]


@pytest.mark.parametrize(
    ("how", "message"),
    [("tuple", "got a tuple"), ("padded", "different shapes"), ("squeezed", "without dimensions")],
)
async def test_results_that_cannot_be_divided_or_joined_fail(autojump_clock, how, message):
    async with Cluster(Mistakes) as cluster:
        with pytest.raises(muster.Refused, match=message):
            await cluster.agent("mistakes").call(Mistakes.classify, ["a", "b", "cc", "dd"], how)


async def test_a_change_of_the_state_fails_the_call(autojump_clock):
    class Careless(muster.Agent):
        state: Scale

        @muster.action(read_only=True, threads=1)
        def change(self) -> None:
            self.state.factor += 1

    async with Cluster(Careless) as cluster:
        with pytest.raises(muster.Refused, match="read_only, so it cannot change the state"):
            await cluster.agent("careless").call("change")


async def test_a_rerun_gets_the_arguments_as_their_callers_have_sent_them(autojump_clock):
    gate = Gate()

    class InPlace(muster.Agent):
        @muster.action(read_only=True, batch=muster.Batch(4, wait_s=0.0))
        def invert(self, rows: list[list[float]], options: dict[str, float]) -> list[list[float]]:
            gate.enter(len(rows))
            numerator = options.pop("numerator", 1.0)
            for row in rows:
                row[0] = numerator / row[0]
            return rows

    async with Cluster(model=InPlace) as cluster, trio.open_nursery() as nursery:
        calls = Calls(nursery, cluster, cluster.agent("model"))
        for number in (1.0, 2.0, 0.0, 4.0):
            await calls.start(number, "invert", rows=[[number]], options={"numerator": 8.0})
            await until(lambda: gate.batches)
        gate.is_open.set()
    assert "ZeroDivisionError" in str(calls.results.pop(0.0))
    assert calls.results == {1.0: [[8.0]], 2.0: [[4.0]], 4.0: [[2.0]]}


@pytest.mark.parametrize("batch", [None, muster.Batch(2, wait_s=0.0)])
async def test_the_next_run_does_not_overwrite_a_result(autojump_clock, monkeypatch, batch):
    monkeypatch.setattr(SharedSlots, "has_slot", lambda *_: True)  # as for a planned action
    gate = Gate()
    buffer = np.zeros((1, 1))
    has_overwritten = threading.Event()

    class Reusing(muster.Agent):
        keyed = True

        @muster.action(read_only=True, threads=1, batch=batch)
        def same(self, numbers: list[float]) -> list[NDArray[np.float64]]:
            gate.enter(numbers)
            buffer[0] = numbers
            if numbers == [2.0]:
                has_overwritten.set()
            return list(buffer)

    async with Cluster(model=Reusing) as cluster, trio.open_nursery() as nursery:
        calls = Calls(nursery, cluster, None)
        for key, number in (("anna", 1.0), ("bob", 2.0)):
            await calls.start(
                key, Reusing.same, agent=cluster.agent("model", key), numbers=[number]
            )
        gate.is_open.set()
        assert has_overwritten.wait(60)  # meanwhile, the event loop sends no reply
    assert {key: rows[0][0] for key, rows in calls.results.items()} == {"anna": 1.0, "bob": 2.0}


async def test_the_entries_do_not_change_while_the_method_reads_them(autojump_clock):
    gate = Gate()
    replaced = []

    class Index(muster.Agent):
        @muster.action
        def replace(self, key: str) -> None:
            self.entries.clear()
            self.entries[key] = key.upper()
            replaced.append(key)

        @muster.action(read_only=True, threads=2)
        def search(self) -> list[str]:
            keys = list(self.entries)
            gate.enter(keys)
            return [self.entries[key] for key in keys]

    async with Cluster(Index) as cluster, trio.open_nursery() as nursery:
        calls = Calls(nursery, cluster, cluster.agent("index"))
        for count, key in enumerate("ab", 1):
            nursery.start_soon(lambda key=key: cluster.agent("index").call("replace", key=key))
            await until(lambda key=key: key in replaced)
            await calls.start(key, "search")
            await until(lambda count=count: len(gate.batches) == count)
        gate.is_open.set()
    assert calls.results == {"a": ["A"], "b": ["B"]}


async def test_calls_with_many_items_wait_where_they_can_be_deferred(autojump_clock):
    """A call that has a slot uses up its timeout, so only four batches have slots."""
    gate = Gate()
    results = []

    async def call(agent):
        results.append(await agent.call("times", numbers=[1] * 8))

    async with Cluster(model(gate, size=8)) as cluster, trio.open_nursery() as nursery:
        for _ in range(10):
            nursery.start_soon(call, cluster.agent("model"))
        await until(lambda: gate.batches)
        await trio.testing.wait_all_tasks_blocked()
        with_slots = working(cluster)
        gate.is_open.set()
    assert with_slots == 4
    assert results == [[1] * 8] * 10


async def test_an_error_without_a_text_does_not_end_the_thread(autojump_clock):
    gate = Gate()

    class Unprintable(Exception):
        def __str__(self):
            return self.never_set

    class Small(muster.Agent):
        @muster.action(read_only=True, batch=muster.Batch(4, wait_s=0.0))
        def times(self, numbers: list[int]) -> list[int]:
            gate.enter(numbers)
            if len(numbers) > 1:
                raise Unprintable
            return numbers

    params = [{"numbers": [number]} for number in range(2)]
    assert await behind_a_running_call(gate, Small, *params) == [[0], [1]]


def many(self, texts: list[str]) -> list[str]: ...
def one(self, text: str) -> list[str]: ...
def count(self, texts: list[str]) -> int: ...
async def awaits(self, texts: list[str]) -> list[str]: ...


@pytest.mark.parametrize(
    ("method", "options", "message"),
    [
        (many, {"threads": 1, "read_only": False}, "for methods with read_only=True"),
        (many, {"threads": 1, "name": "Many"}, "for methods with read_only=True"),
        (awaits, {"threads": 1}, "for a plain def"),
        (many, {"threads": 0}, "threads is a whole number from 1"),
        (many, {"threads": True}, "threads is a whole number from 1"),
        (many, {"batch": 32}, r"write batch=muster.Batch\(32\)"),
        (one, {"batch": muster.Batch(2)}, "the first parameter is a list or array"),
        (count, {"batch": muster.Batch(2)}, "one result for each item"),
    ],
)
def test_options_without_an_effect_are_refused(method, options, message):
    with pytest.raises(muster.UsageError, match=message):
        type(
            "Bad", (muster.Agent,), {"act": muster.action(**{"read_only": True, **options})(method)}
        )


@pytest.mark.parametrize("arguments", [(1,), (2.0,), (8, -1), (8, float("nan")), (8, "5ms")])
def test_a_senseless_batch_is_refused(arguments):
    with pytest.raises(muster.UsageError, match="of a batch is a"):
        muster.Batch(*arguments)
