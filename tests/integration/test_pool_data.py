"""Large values in a real pool. It runs on n2 and n3, and its clients are on n1."""

from __future__ import annotations

import inspect
import os
import signal
import subprocess
import sys
import threading
import time
from concurrent.futures import CancelledError, wait

import numpy as np
import psutil
import pytest

import muster as library
from integration.conftest import fresh_network
from integration.test_executor import gated, pid_at
from muster.client.batches import flow
from muster.node.commands.local_cluster import LocalCluster, wait_for
from muster_protocol.agents.batches import ABANDONED_AFTER_S
from muster_protocol.limits import BLOB_RESERVE_BYTES
from testkit import object_graphs
from testkit.blobs import server_of, transient_bytes
from testkit.daemons import IN_TIME_S, muster, with_workers

pytestmark = [pytest.mark.integration, pytest.mark.xdist_group("pool-data")]

MB = 10**6

LIBRARIES = """
import os, time
import dask, dask.array, dask.bag, joblib, numpy as np, pandas as pd, pytest
from sklearn.datasets import load_iris
from sklearn.ensemble import RandomForestClassifier
from sklearn.model_selection import GridSearchCV
from sklearn.naive_bayes import GaussianNB
import muster.joblib

pool = muster.Client().executor("pool")
X = np.random.default_rng(0).random((25_000, 100))
frame = pd.DataFrame(X[:1_000, :10])
assert pool.submit(abs, frame).result().equals(frame)
iris = load_iris(return_X_y=True)
assert pool.submit(RandomForestClassifier().fit, *iris).result().score(*iris) > 0.9
a = dask.array.from_array(X, chunks=(5_000, 100))
assert np.isclose((a - a.mean()).std().compute(scheduler=pool), X.std())
with dask.config.set(num_workers=1):
    assert dask.base.get_scheduler(scheduler=pool).args[1] == 2
bag = dask.bag.range(20, npartitions=2)
with pytest.raises(muster.UsageError, match="shuffle.method"):
    bag.groupby(bool).compute(scheduler=pool)
with dask.config.set({"dataframe.shuffle.method": "tasks"}):
    assert len(dict(bag.groupby(bool).compute(scheduler=pool))[True]) == 19

def scores():
    search = GridSearchCV(GaussianNB(), {"var_smoothing": [1e-9, 1, 9]}, cv=2)
    return search.fit(X, X[:, 0] > 0.3).cv_results_["mean_test_score"].tolist()

expected = scores()
with joblib.parallel_config(backend="muster", pool="pool"):
    other = joblib.Parallel(return_as="generator")(map(joblib.delayed(time.sleep), [0.1] * 40))
    with pytest.raises(ZeroDivisionError):
        joblib.Parallel()(joblib.delayed(divmod)(1, n - 9) for n in range(99))
    with pytest.raises(TypeError, match="cannot pickle"):
        joblib.Parallel()(map(joblib.delayed(id), [*range(99), (n for n in "")]))
    assert len([*other]) == 40
    assert scores() == expected
    assert joblib.Parallel()([joblib.delayed(os.getenv)("MUSTER_POOL")]) == ["pool"]
"""

JOBLIB = """
import joblib, numpy as np, muster.joblib
X, texts = np.ones(5 * 10**6, np.uint8), [f"{n:1000}" for n in range(5_000)]
with joblib.parallel_config(backend="muster", pool="pool"):
    calls = (joblib.delayed(lambda a, b: len(a[0]) + len(b))([X], b=texts) for _ in range(20))
    assert joblib.Parallel(batch_size=1)(calls) == [5_005_000] * 20
"""

GRAPHS = """
import os, joblib, muster.joblib

def results(**backend):
    with joblib.parallel_config(**backend):
        parallel = joblib.Parallel(2, initializer=lambda: os.environ.update(MODE="strict"))
        return parallel([*map(random_call, range(200)), joblib.delayed(os.getenv)("MODE")])

pairs = zip(results(backend="muster", pool="pool"), results(), strict=True)
assert not (seeds := [seed for seed, (ours, theirs) in enumerate(pairs) if ours != theirs]), seeds
"""

KILLED = """
import os, muster
pool = muster.Client().executor("pool")
data = pool.put(bytes(10**6))
assert [*pool.map(len, [data] * 9)] == [10**6] * 9
pool.submit(len, data).add_done_callback(lambda _: os.kill(os.getpid(), 9))
"""
"""The callback runs before the executor confirms the last result, so its job stays queued."""

AGENT = """
import asyncio, signal, msgspec, muster

class Base(msgspec.Struct, kw_only=True, tag=True):
    notes: list[str] = []

class Batch(Base):
    data: bytes
    parent: "Batch | None" = None

    def __post_init__(self):
        self.notes = self.notes or [Batch.__name__]

def doubled(batch):
    assert batch == Batch(batch.data) and msgspec.to_builtins(batch)["type"] == "Batch"
    return Batch(batch.data * 2)

class Trainer(muster.Agent):
    @muster.action
    async def train(self, name: str) -> int:
        with self.cluster.executor(name) as pool:
            batch = await asyncio.wrap_future(pool.submit(doubled, Batch(bytes(10**6))))
        assert type(batch) is Batch
        return len(batch.data)

    @muster.action(timeout_s=1, retries=0)
    async def hang(self) -> None:
        with self.cluster.executor("pool") as pool:
            await asyncio.gather(*(asyncio.wrap_future(pool.submit(signal.pause)) for _ in "12"))
"""


@pytest.fixture(autouse=True)
def pickle_hits() -> None:
    """Replaces the watch of `conftest`: a pool and its clients do load pickles."""


@pytest.fixture(scope="module")
def nodes(tmp_path_factory):
    project = str(tmp_path_factory.mktemp("project"))
    directory = tmp_path_factory.mktemp("pool")
    with LocalCluster(directory, 3, network=fresh_network(), has_api=True) as cluster:
        options = "--name pool --processes 1 --on n2,n3 --may use:nothing --stop-after 60s"
        muster(with_workers(cluster), "run", "--pool", project, *options.split())
        yield cluster.nodes
        # If the daemons stopped with it, the pool would not learn that its last result was fetched.
        muster(cluster.nodes[0], "stop", "pool")


@pytest.fixture
def pool(nodes):
    with nodes[0].client(IN_TIME_S) as client, client.executor("pool") as executor:
        yield executor
        executor.cancel_all()


def run_script(node, script):
    environ = {**os.environ, "MUSTER_SOCKET": str(node.socket)}
    return subprocess.run([sys.executable, "-c", script], env=environ, check=False).returncode


def written(nodes):
    """The bytes that each blob server has written to its disk."""
    return np.array([s.io_counters().write_bytes if s else 0 for s in map(server_of, nodes)])


def wait_until_empty(nodes, timeout_s=ABANDONED_AFTER_S + IN_TIME_S):
    """By default, this also outlasts a result whose last confirmation has timed out."""
    wait_for(lambda: not transient_bytes(*nodes), timeout_s, "blobs are left")


def test_functions_arguments_results_and_exceptions_may_be_large(nodes, pool):
    array = np.arange(2_500_000)

    def fail():
        raise ValueError(array)

    result = pool.submit(lambda other: np.add(other, array, out=other), array).result()
    assert np.array_equal(result, 2 * array)
    assert result.flags.writeable
    assert np.array_equal(pool.submit(fail).exception().args[0], array)
    assert [*pool.map(bytes.upper, [b"a" * 99_000] * 40)] == [b"A" * 99_000] * 40
    wait_until_empty(nodes)


def test_a_put_value_reaches_each_host_once_and_goes_with_its_handle(nodes, pool):
    before = written(nodes)
    handle = pool.put(np.zeros(20 * MB, np.uint8))
    for _ in range(10):
        changed = pool.map(lambda row: np.add(row["x"], 1, out=row["x"])[9], [{"x": handle}] * 2)
        assert [*changed] == [1, 1]
    assert max(written(nodes) - before) < 30 * MB
    assert transient_bytes(*nodes) in (40 * MB, 60 * MB)
    pool.submit(lambda cycle: cycle.append(cycle), [handle]).result()
    del handle
    wait_until_empty(nodes)


def test_joblib_sends_its_data_to_each_host_once(nodes):
    before = written(nodes)
    assert run_script(nodes[0], JOBLIB) == 0
    assert max(written(nodes) - before) < 14 * MB


@pytest.mark.thorough
def test_joblib_gives_the_results_of_its_default_backend_for_random_graphs(nodes):
    assert run_script(nodes[0], inspect.getsource(object_graphs) + GRAPHS) == 0


@pytest.mark.thorough
def test_pandas_scikit_learn_and_dask_work_unchanged(nodes):
    assert run_script(nodes[0], LIBRARIES) == 0


def test_a_long_map_reads_its_inputs_as_its_results_are_read(pool, monkeypatch):
    monkeypatch.setattr(flow, "HELD_BYTES_MAX", 4 * MB)
    made = []

    def inputs():
        for number in range(40):
            made.append(number)
            yield np.full(3 * MB, number, np.uint8)
        raise LookupError("the last input")

    results = pool.map(np.copy, inputs())
    for number in range(20):
        assert next(results)[0] == pool.submit(abs, number).result()
        assert len(made) <= number + 10
    pool.shutdown()
    assert [next(results)[0] for _ in range(20)] == [*range(20, 40)]
    with pytest.raises(LookupError, match="the last input"):
        next(results)


def test_an_error_in_the_block_ends_an_endless_map(pool, monkeypatch):
    monkeypatch.setattr(flow, "HELD_BYTES_MAX", MB)
    results = pool.map(len, iter(lambda: os.urandom(MB), None))
    with pytest.raises(LookupError), pool:
        raise LookupError
    with pytest.raises(CancelledError):
        list(results)


def test_a_pool_that_stops_delivers_the_result_of_its_last_call(nodes, pool, tmp_path):
    gate = gated(tmp_path)
    future = pool.submit(lambda: gate() and bytes(50 * MB))
    pid_at(tmp_path)
    with nodes[0].client(IN_TIME_S) as client:
        client.programs.stop("pool")
    try:
        wait_for(lambda: "stop" in muster(nodes[0], "ps"), IN_TIME_S, "it does not stop")
        (tmp_path / "open").touch()
        assert len(future.result(IN_TIME_S)) == 50 * MB
    finally:
        muster(nodes[0], "start", "pool")


def test_cancel_all_frees_the_pool_and_spares_other_executors(nodes, pool, tmp_path):
    futures = [pool.submit(gated(tmp_path)) for _ in range(20)]
    pid = pid_at(tmp_path)
    with nodes[0].client(IN_TIME_S) as client, client.executor("pool") as other:
        spared = other.submit(abs, -2)
        pool.cancel_all()
    assert not wait(futures, 0).not_done
    for future in futures:
        with pytest.raises(CancelledError):
            future.result()
    assert pool.submit(abs, -2).result() == spared.result() == 2
    wait_for(lambda: not psutil.pid_exists(pid), IN_TIME_S, "the call runs on")


def test_an_agent_uses_a_pool_within_its_rights(nodes, tmp_path):
    (file := tmp_path / "trainer.py").write_text(AGENT)
    muster(nodes[0], "run", str(file), "--on", "n1", "--may", "use:pool*")
    with nodes[0].client(IN_TIME_S) as client:
        trainer = client.agent("trainer")
        with pytest.raises(library.MusterError, match="longer than"):
            trainer.call("hang")
        assert trainer.call("train", name="pool") == 2 * MB
        for name, reason in [("pool2", "there is no pool pool2"), ("other", "other.queue")]:
            with pytest.raises(library.MusterError, match=reason):
                trainer.call("train", name=name)


@pytest.mark.thorough
def test_a_killed_client_leaves_no_file(nodes):
    wait_until_empty(nodes)
    assert run_script(nodes[0], KILLED) == -signal.SIGKILL
    wait_until_empty(nodes, 2 * IN_TIME_S)  # before the queue drops the job


def job_states(node, without=()):
    with node.client(IN_TIME_S) as client:
        jobs = client.queue("pool.queue").view().jobs
    return {job.id: job.state for job in jobs if job.id not in without}


def test_lost_inputs_are_sent_again_and_lost_results_computed_again(nodes, pool, tmp_path):
    earlier = job_states(nodes[0])  # a killed client leaves some
    handle = pool.put(bytes(MB))
    is_stalled, may_go_on = threading.Event(), threading.Event()
    first = pool.submit(gated(tmp_path))
    first.add_done_callback(lambda _: is_stalled.set() or may_go_on.wait(IN_TIME_S))
    (tmp_path / "open").touch()
    assert is_stalled.wait(IN_TIME_S)  # so the executor fetches no result

    def doubled(data):
        (tmp_path / f"{os.urandom(8).hex()}.run").touch()
        return data * 2

    future = pool.submit(doubled, handle)
    wait_for(lambda: [*job_states(nodes[0], earlier).values()] == ["done"] * 2, IN_TIME_S, "open")
    for server in filter(None, map(server_of, nodes)):
        server.kill()
    may_go_on.set()
    assert future.result(2 * IN_TIME_S) == bytes(2 * MB)
    assert len([*tmp_path.glob("*.run")]) == 2


@pytest.mark.thorough
def test_a_remote_client_with_a_limited_token_outlives_its_host(nodes):
    with nodes[0].client(IN_TIME_S) as admin:
        token = admin.admin.create_token("laptop", "use", only=["pool*"]).token
    for node in nodes:
        node.wait_for_api()
    addresses = ",".join(node.api_url for node in nodes)
    with library.Client(addresses, token=token) as client, client.executor("pool") as pool:
        handle = pool.put(np.ones(MB // 8))
        results = pool.map(np.add, [handle] * 40, (np.full(MB // 8, n) for n in range(40)))
        assert next(results)[0] == 1
        nodes[0].kill_host()
        assert [each[0] for each in results] == [*range(2, 41)]
    with_workers(nodes[0].cluster)


@pytest.mark.root
@pytest.mark.skipif(os.geteuid() != 0, reason="mounts a small file system")
def test_with_a_full_disk_only_the_value_that_exceeds_the_memory_fails(nodes, pool):
    directory = nodes[0].directory / "state" / "blobs"
    assert pool.submit(len, bytes(MB)).result() == MB
    options = f"size={BLOB_RESERVE_BYTES}"
    subprocess.run(["mount", "-t", "tmpfs", "-o", options, "tmpfs", directory], check=True)
    try:
        for future in (pool.submit(len, bytes(70 * 2**20)), pool.submit(bytes, 70 * 2**20)):
            with pytest.raises(library.MusterError, match=r"70(\.0)? MiB, and n1 has 0 bytes"):
                future.result()
        values = [os.urandom(20 * MB) for _ in range(6)]  # they would fill the memory
        # Each call sleeps, so that the arguments fill the memory before the first result needs it.
        futures = [pool.submit(lambda x: time.sleep(0.5) or x, value) for value in values]
        assert all(each.result() == value for each, value in zip(futures, values, strict=True))
        assert pool.submit(bytes, 3 * MB).result() == bytes(3 * MB)
    finally:
        subprocess.run(["umount", "--lazy", directory], check=True)
