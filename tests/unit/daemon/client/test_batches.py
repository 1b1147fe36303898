"""The parts of an executor and of its pool that need no processes."""

from __future__ import annotations

import functools
import os
import random
import re
import sys
import threading
from collections.abc import Callable
from concurrent.futures import Future
from pathlib import Path

import numpy as np
import pytest

from muster.agents.pool.cores import usable_cores, with_thread_limits
from muster.agents.pool.queue import SWEEP_INTERVAL_S, PoolQueue
from muster.client.batches import pickling
from muster.client.batches.backlog import CHUNK_CALLS_MAX, Backlog, Call, Function, chunk_of
from muster.client.batches.futures import resolve
from muster.client.batches.pickling import pickled, run_chunk, unpickled
from muster.testing import Cluster, simulate
from muster.testing.executor import InlineExecutor, MemoryBlobs
from muster_protocol.agents.batches import (
    ABANDONED_AFTER_S,
    PICKLE_BYTES_MAX,
    Chunk,
    ChunkResult,
    Collected,
    Returned,
)
from muster_protocol.agents.queue import JOB_BYTES_MAX, KINDS_MAX
from muster_protocol.base.wire.framing import encode
from muster_protocol.errors import Refused, UsageError


def new_chunks(backlog: Backlog) -> dict[str, Chunk]:
    jobs = backlog.new_jobs().items()
    return {id_: chunk_of(calls, "", MemoryBlobs().write, takes_blobs=True) for id_, calls in jobs}


def random_news(rng: random.Random, id_: str, chunk: Chunk) -> Collected:
    """A call returns its function and its arguments, or crashes if these are b"kills"."""
    if rng.random() < 0.1:
        return Collected(missing=[id_])
    if rng.random() < 0.02 and len(chunk.calls) > 1:
        return Collected(failed={id_: "hosts have died"})
    returned = list[Returned]()
    for index, arguments in chunk.calls[: rng.randint(1, 2 * len(chunk.calls))]:
        if arguments == b"kills":
            return Collected({id_: ChunkResult(returned, crash="here")})
        returned.append(Returned(chunk.functions[index][:1] + arguments[:8]))
    return Collected({id_: ChunkResult(returned, rng.random() ** 9)}, processes=rng.randrange(5))


@pytest.mark.parametrize("seed", range(20))
def test_each_call_ends_once_with_its_own_result(seed: int) -> None:
    rng = random.Random(seed)
    functions = [Function("f", b"f"), Function("g", b"g" * 9_000, calls_max=50)]
    sizes = rng.choices([8, 100, PICKLE_BYTES_MAX - 9_000], [50, 50, 1], k=1_000)
    inputs = [b"kills" if rng.random() < 0.01 else rng.randbytes(size) for size in sizes]
    calls = [Call(Future(), rng.choice(functions), each) for each in inputs]
    backlog = Backlog("e")
    backlog.waiting.extend(calls)
    jobs = dict[str, Chunk]()
    ends = []
    while jobs := jobs | new_chunks(backlog):
        rng.choice(calls).future.cancel()
        chunk = jobs.pop(id_ := rng.choice([*jobs]))
        assert len(encode(chunk)) <= JOB_BYTES_MAX
        for _ in range(rng.randint(1, 2)):  # a job may run again
            ends += backlog.receive(random_news(rng, id_, chunk))
    wanted = [id(call) for call in calls if not call.future.cancelled()]
    assert sorted(id(call) for call, _ in ends) == sorted(wanted)
    for call, end in ends:
        if call.arguments == b"kills":
            assert "died 3 times" in str(end)
        else:
            assert end == Returned(call.function.data[:1] + call.arguments[:8])


@pytest.mark.parametrize(("seconds", "size"), [(1.0, 1), (0.03, 3), (1e-6, CHUNK_CALLS_MAX)])
def test_the_first_result_decides_the_size_of_chunks(seconds: float, size: int) -> None:
    backlog = Backlog("e")
    backlog.waiting.extend(Call(Future(), Function("f", b"f"), b"") for _ in range(1_000))
    assert [len(chunk.calls) for chunk in new_chunks(backlog).values()] == [1, 1]
    backlog.receive(Collected({"e-1": ChunkResult([Returned(b"")], seconds)}))
    assert [len(chunk.calls) for chunk in new_chunks(backlog).values()] == [size]


def test_the_queue_drops_only_the_jobs_of_a_silent_executor() -> None:
    async def scenario() -> None:
        async with Cluster(queue=PoolQueue) as cluster:
            queue = cluster.agent("queue")
            for first in (0, 50, 100):
                await queue.call("add", jobs={f"dead-{first + n}": n for n in range(50)})
            await queue.call("add", jobs={"alive-1": 0})
            await cluster.kill_host()
            for _ in range(int(ABANDONED_AFTER_S / SWEEP_INTERVAL_S) + 2):
                await queue.call("collect", executor="alive", fetched=[], within_s=SWEEP_INTERVAL_S)
            assert [job.id for job in (await cluster.queue("queue").view()).jobs] == ["alive-1"]
            await cluster.clock.sleep(2 * ABANDONED_AFTER_S)
            news = await queue.call("collect", executor="alive", fetched=[], expected=["alive-1"])
            assert news["missing"] == ["alive-1"]

    simulate(scenario)


def test_a_queue_takes_the_nested_jobs_of_any_number_of_processes() -> None:
    async def scenario() -> None:
        async with Cluster(queue=PoolQueue) as cluster:
            queue = cluster.agent("queue")
            for number in range(KINDS_MAX + 1):
                await queue.call("add", jobs={f"p{number}.e-1": 0})
            taken = await queue.call("take", kinds=[f"p{KINDS_MAX}"])
            assert [job["id"] for job in taken] == [f"p{KINDS_MAX}.e-1"]

    simulate(scenario)


class SmallQueue(PoolQueue):
    jobs_max = 2


def test_a_queue_takes_as_many_jobs_as_fit() -> None:
    async def scenario() -> None:
        async with Cluster(queue=SmallQueue) as cluster:
            queue = cluster.agent("queue")
            assert await queue.call("add", jobs={"e-1": 1, "e-2": 2, "e-3": 3}) == ["e-1", "e-2"]
            with pytest.raises(Refused, match="is full"):
                await queue.call("add", jobs={"e-3": 3})

    simulate(scenario)


def test_a_simulated_cluster_has_an_executor_with_the_real_limits() -> None:
    async def scenario() -> None:
        async with Cluster() as cluster:
            with cluster.executor("pool") as pool:
                assert list(pool.map(lambda x: -x, [1, 2])) == [-1, -2]
                assert pool.submit(len, bytes(99_000)).result() == 99_000
                too_large = pool.submit(len, np.empty(3 * 10**9, np.uint8)).exception()
                assert re.search(r"len has 3000000\d+ bytes .* 21\d{8} fit", str(too_large))
                assert "cannot pickle" in str(pool.submit(id, threading.Lock()).exception())
                assert "cannot pickle" in str(pool.submit(threading.Lock).exception())
                assert "is async" in str(pool.submit(scenario).exception())
                assert type(pool.submit(sys.exit, 1).exception()) is SystemExit

    simulate(scenario)


def test_a_result_leaves_the_clients_class_alone() -> None:
    scale = 1

    class Point:
        def scale(self) -> int:
            return scale

    point = InlineExecutor().submit(Point).result()
    scale = 2
    assert point.scale() == Point().scale() == 2


DATASET = bytes(900_000)


def test_a_function_that_is_too_large_names_its_data(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(pickling, "BLOB_BYTES_MAX", PICKLE_BYTES_MAX)

    def score() -> int:
        return sum(DATASET[index] for index in range(3))

    rows = bytes(60_000)
    why = str(InlineExecutor().submit(lambda: -score()).exception())
    assert "`DATASET` travels with each call. Load it inside score" in why
    assert "`rows` travels" in str(InlineExecutor().submit(lambda: len(rows)).exception())


def test_an_exit_in_a_result_or_a_callback_leaves_no_future_open() -> None:
    class Exits:
        def __reduce__(self) -> tuple[object, ...]:
            return sys.exit, ()

    calls = [Call(Future(), Function("f", b""), b"") for _ in range(3)]
    calls[0].future.add_done_callback(lambda _: sys.exit())
    with pytest.raises(SystemExit):
        resolve(zip(calls, [Returned(pickled(each, "")) for each in (0, Exits(), 2)], strict=True))
    assert type(calls[1].future.exception(0)) is SystemExit
    assert calls[2].future.result(0) == 2


class Worded(Exception):
    def __init__(self, code: int, held: object = None) -> None:
        super().__init__(f"code {code}")
        self.held = held


@pytest.mark.parametrize(
    "make",
    [
        lambda: FileNotFoundError(2, "gone", "a\udcff"),
        lambda: Worded(4),
        lambda: Worded(4, threading.Lock()),
        lambda: ValueError("ä" * 100_000),
    ],
)
def test_an_awkward_exception_keeps_its_type_and_message(make: Callable[[], Exception]) -> None:
    def fail() -> None:
        raise make()

    error = InlineExecutor().submit(fail).exception()
    assert type(error) is type(make())
    assert str(error)[:100] == str(make())[:100]
    assert "raise make()" in str(error.__cause__)


def test_another_version_of_python_may_send_names_but_no_bytecode() -> None:
    def run(function: object) -> tuple[object, BaseException | None]:
        chunk = Chunk("", "3.99", [pickled(function, "")], [(0, pickled(((-1,), {}), ""))])
        return unpickled(next(run_chunk(chunk, "n1")))

    assert run(abs) == (1, None)
    assert isinstance(run(lambda x: x)[1], UsageError)


@pytest.mark.parametrize(
    ("line", "files", "cores"),
    [
        ("0::/a/b", {"a/b/cpu.max": "max 100"}, 8),
        ("0::/a/b", {"a/b/cpu.max": "600 100", "a/cpu.max": "250 100"}, 3),
        ("3:cpu:/a", {"cpu/cpu.cfs_quota_us": "50", "cpu/cpu.cfs_period_us": "100"}, 1),
    ],
)
def test_the_lowest_quota_limits_the_cores(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, line: str, files: dict[str, str], cores: int
) -> None:
    monkeypatch.setattr(os, "sched_getaffinity", lambda _: set(range(8)))
    texts = {f"sys/fs/cgroup/{name}": text for name, text in files.items()}
    for name, text in {"proc/self/cgroup": line, **texts}.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(text)
    assert usable_cores(tmp_path) == cores


def test_the_users_thread_limit_applies_to_all_libraries() -> None:
    assert with_thread_limits({}, 2)["OPENBLAS_NUM_THREADS"] == "2"
    assert with_thread_limits({"OMP_NUM_THREADS": "4"}, 2)["OPENBLAS_NUM_THREADS"] == "4"


class DiskFull(OSError):
    def __init__(self, path: str) -> None:
        super().__init__(28, "the disk is full", path)
        self.lock = threading.Lock()
        self.free = 0


class Several(ExceptionGroup):
    def __new__(cls, errors: list[Exception]) -> Several:
        return super().__new__(cls, "several", errors)


def raised_in_a_pool(make: Callable[[], BaseException]) -> BaseException | None:
    def fail() -> None:
        raise make()

    return InlineExecutor().submit(fail).exception()


def random_error(rng: random.Random, depth: int = 3) -> Exception:
    if not depth or rng.random() < 0.3:
        return rng.choice([DiskFull("/a"), Worded(4, held=5), KeyError(1), OSError(2, "gone")])
    members = [random_error(rng, depth - 1) for _ in range(rng.randint(1, 3))]
    return rng.choice([Several(members), ExceptionGroup("plain", members)])


def described(error: object) -> object:
    attributes = [getattr(error, name, None) for name in ("errno", "filename", "free", "held")]
    return type(error), str(error), attributes, [*map(described, getattr(error, "exceptions", ()))]


@pytest.mark.parametrize("seed", range(30))
def test_exceptions_with_own_constructors_arrive_whole_also_in_groups(seed: int) -> None:
    def make() -> Exception:
        return random_error(random.Random(seed))

    assert described(raised_in_a_pool(make)) == described(make())


def test_a_group_that_is_too_large_keeps_its_first_members(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(pickling, "BLOB_BYTES_MAX", PICKLE_BYTES_MAX)
    error = raised_in_a_pool(lambda: Several([ValueError(f"{n}" * 9_000) for n in range(100)]))
    assert type(error) is Several
    assert [type(each) for each in error.exceptions] == [ValueError] * 16
    assert "16 of its 100" in error.__notes__[0]


def test_only_calls_of_the_same_code_share_an_estimate() -> None:
    backlog = Backlog("e")
    pool = InlineExecutor()
    pool._add = backlog.waiting.append

    def chunk_size(submit: Callable[[int], object]) -> int:
        for number in range(10):
            submit(number)
        id_, chunk = next(iter(new_chunks(backlog).items()))
        backlog.receive(Collected({id_: ChunkResult([Returned(b"")] * len(chunk.calls), 1e-6)}))
        backlog.clear()
        return len(chunk.calls)

    for submit in (
        lambda number: pool.submit(lambda: number),
        lambda number: pool.submit(lambda: -number),
        lambda _: pool.submit(functools.partial(map, described)),
        lambda _: pool.submit(functools.partial(map, random_error)),
        lambda _: pool.submit(map, described),
        lambda _: pool.submit(map, random_error),
    ):
        assert [chunk_size(submit), chunk_size(submit)] == [1, 10]


def test_the_functions_of_a_library_draw_new_numbers(caplog: pytest.LogCaptureFixture) -> None:
    pool = InlineExecutor()
    for draw in (random.random, random.gauss, np.random.normal, random.SystemRandom().random):
        assert len({*pool.map(lambda _, draw=draw: draw(), range(20))}) == 20
        assert pool.submit(draw).result() != pool.submit(draw).result()
    assert not caplog.messages


def test_a_generator_of_a_closure_advances_with_a_warning(caplog: pytest.LogCaptureFixture) -> None:
    rng = np.random.default_rng(1)
    pool = InlineExecutor()
    numbers = [pool.submit(lambda: -rng.random()).result() for _ in range(5)]
    assert numbers == [-rng.random() for _ in range(5)]
    [warning] = caplog.messages
    assert "<lambda> uses a random generator" in warning


class Simulation:
    def __init__(self) -> None:
        self.rng = np.random.default_rng()

    def draw(self, _: object = None) -> float:
        return self.rng.random()


@pytest.mark.parametrize(
    ("run", "distinct"),
    [
        (lambda pool, model: pool.map(model.draw, range(9)), 1),
        (lambda pool, model: pool.map(functools.partial(Simulation.draw, model), range(9)), 1),
        (lambda pool, model: pool.map(Simulation.draw, [model] * 9), 1),
        (lambda pool, model: (pool.submit(model.draw).result() for _ in range(9)), 1),
        (lambda pool, model: pool.map(lambda rng: rng.random(), model.rng.spawn(9)), 9),
        (lambda pool, _: (pool.submit(Simulation().draw).result() for _ in range(9)), 9),
    ],
)
def test_only_calls_that_share_a_generator_get_a_warning(run, distinct, caplog) -> None:
    assert len({*run(InlineExecutor(), Simulation())}) == distinct
    assert caplog.text.count("the same random generator") == (1 if distinct == 1 else 0)


def test_a_cached_function_of_the_script_travels_with_its_code() -> None:
    script = {"__name__": "__main__", "functools": functools}
    code = "@functools.lru_cache(7)\ndef fib(n): return n if n < 2 else fib(n - 1) + fib(n - 2)"
    exec(code, script)
    copy = pickling._loads(pickled(script["fib"], "it"))
    assert (copy(60), copy.cache_info().maxsize) == (1_548_008_755_920, 7)
    assert pickling._loads(pickled(pickling._kept_generator, "it")) is pickling._kept_generator
