"""Cancels each public asynchronous operation at each of its checkpoints, against a real daemon.

A scenario prepares one operation, has `cancel` run it, and checks that its object still works.
After each, the daemon must hold no lock, lease, job, vote or connection for it.
"""

from __future__ import annotations

import contextlib
import functools
import gc
import inspect
import itertools
import os
import threading
from collections.abc import AsyncIterator

import anyio
import psutil
import pytest

import muster
from integration.conftest import fresh_network
from muster.node.commands.local_cluster import wait_for
from muster_protocol.store.leases import LEASES
from testkit.cancelling import Canceller
from testkit.daemons import IN_TIME_S
from testkit.holding import node_with_agents

pytestmark = [pytest.mark.integration, pytest.mark.slow, pytest.mark.xdist_group("cancellation")]

SEED = int(os.environ.get("CANCELLATION_SEED", "1"))
BRIEF_S = 0.1
"""Ends a wait for something that never comes."""


async def enter(block):
    async with block:
        await anyio.lowlevel.checkpoint()


async def awaited(awaitable):
    return await awaitable


async def connecting(cluster, cancel, _name):
    await cancel(enter(muster.connect(cluster.path)))


async def lock(cluster, cancel, name):
    await cancel(enter(cluster.lock(name)))
    await enter(cluster.lock(name, timeout_s=0.0))


async def taken_lock(cluster, cancel, name):
    async with cluster.lock(name):
        with contextlib.suppress(muster.TimedOut):
            await cancel(enter(cluster.lock(name, timeout_s=BRIEF_S)))
        [row] = await cluster.locks(name)
        assert len(row.claims) == 1


async def lease(cluster, cancel, name):
    async def use():
        async with cluster.lease() as lease, lease.lock(name):
            await lease.put(name, b"")

    await cancel(use())
    assert await cluster.kv.get(name) is None


async def lock_of_a_lease(cluster, cancel, name):
    async with cluster.lease() as lease:
        await cancel(enter(lease.lock(name)))
        await enter(cluster.lock(name, timeout_s=0.0))
        assert await cluster.locks() == []
        await enter(lease.lock(name, timeout_s=0.0))


async def taken_lock_of_a_lease(cluster, cancel, name):
    async with cluster.lease() as lease:
        async with cluster.lock(name):
            with contextlib.suppress(muster.TimedOut):
                await cancel(enter(lease.lock(name, timeout_s=BRIEF_S)))
        await enter(cluster.lock(name, timeout_s=0.0))


async def watch(cluster, cancel, name):
    changes = cluster.kv.watch(name, after=(await cluster.kv.list(name)).revision)
    seen = []

    async def read(count):
        while len(seen) < count:
            seen.append((await anext(changes)).entry.value)

    await cluster.kv.put(name, b"1")
    await cancel(read(1))
    await cluster.kv.put(name, b"2")
    await cancel(read(2))
    await cluster.kv.put(name, b"3")
    await read(3)
    assert seen == [b"1", b"2", b"3"]


async def shared_watch(cluster, cancel, name):
    counter = cluster.shared.counter(name)
    values = counter.watch()
    for number in (1, 2):
        await counter.add()
        await cancel(anext(values))
        await counter.add(10)
        while await anext(values) != 11 * number:
            pass


async def listening(cluster, cancel, name):
    signals = cluster.signals.listen(f"test.{name}.sent")

    async def send():
        while True:
            await cluster.signals.send(f"test.{name}.sent")

    async with anyio.create_task_group() as group:
        group.start_soon(send)
        await cancel(anext(signals))
        assert (await anext(signals)).type == f"test.{name}.sent"
        group.cancel_scope.cancel()


async def raw_stream(cluster, cancel, name):
    async def read():
        async with cluster.stream("kv.watch", prefix=name) as items:
            await anext(items)

    await cancel(read())


async def stream_of_an_agent(cluster, cancel, _name):
    """It goes on or raises an error, but never ends as if it were complete."""
    numbers = cluster.agent("talker").stream("count", to=3)
    seen = []

    async def read():
        async for number in numbers:
            seen.append(number)

    await cancel(read())
    with contextlib.suppress(muster.OutcomeUnknown):
        await read()
        assert seen == [0, 1, 2]


async def large_call(cluster, cancel, _name):
    data = os.urandom(3 << 20)
    await cancel(cluster.agent("talker").call("echo", data=data))
    assert await cluster.agent("talker").call("echo", data=data) == data


async def many_calls(cluster, cancel, _name):
    await cancel(cluster.agent("talker").call_all("echo"))


async def finishes(jobs, name, ids):
    """Each job that is not done must come again, long before its lease expires."""

    async def consume():
        await jobs.consume(lambda _: None, name)

    async with anyio.create_task_group() as group:
        group.start_soon(consume)
        for id_ in ids:
            await jobs.result(id_, timeout_s=IN_TIME_S)
        group.cancel_scope.cancel()


async def loop_over_jobs(cluster, cancel, name):
    jobs = cluster.queue("jobs")
    ids = await jobs.put_all(range(4), kind=name)

    async def work():
        async for job in (loop := jobs.work(name)):
            async with job:
                await anyio.lowlevel.checkpoint()
            if job.data == 3:
                loop.stop()

    await cancel(work())
    await finishes(jobs, name, ids)


async def handler_of_jobs(cluster, cancel, name):
    jobs = cluster.queue("jobs")
    ids = await jobs.put_all(range(4), kind=name)
    seen = []
    await cancel(jobs.consume(lambda job: seen.append(job) or 1, name, until=lambda: seen[3:]))
    await finishes(jobs, name, ids)


async def next_job(cluster, cancel, name):
    jobs = cluster.queue("jobs")
    ids = [await jobs.put(kind=name)]
    work = jobs.work(name)
    taken = []

    async def take():
        taken.append(await anext(work))

    await cancel(take())
    if not taken:
        await take()
    [job] = taken
    assert [job.id] == ids
    await job.done()


async def end_of_a_job(cluster, cancel, name, *, method, arguments):
    jobs = cluster.queue("jobs")
    ids = [await jobs.put(kind=name)]

    async def end():
        async with await anext(jobs.work(name)) as job:
            await getattr(job, method)(*arguments)

    await cancel(end())
    await finishes(jobs, name, ids)


async def put_and_result(cluster, cancel, name):
    jobs = cluster.queue("jobs")
    await cancel(jobs.put(kind=name, id=name))
    await finishes(jobs, name, [await jobs.put(kind=name, id=name)])
    await cancel(jobs.result(name))


async def trial(cluster, cancel, _name):
    async def measure():
        await (await cluster.variable("knobs").ask()).tell(1.0)

    await cancel(measure())
    await measure()


async def vote(cluster, cancel, name):
    """The question is not busy for the rest of that hour."""
    await cancel(cluster.vote(name, within_s=3600.0))
    while any(each.accepted is None for each in (await cluster.admin.votes()).votes):
        pass


async def call_of_a_pool(cluster, cancel, _name):
    with cluster.executor("pool") as pool:
        await cancel(anyio.to_thread.run_sync(pool.submit(abs, -1).result, abandon_on_cancel=True))
        assert await anyio.to_thread.run_sync(pool.submit(abs, -2).result) == 2


SCENARIOS = {
    scenario.__name__: scenario
    for scenario in (
        connecting, lock, taken_lock, lease, lock_of_a_lease, taken_lock_of_a_lease, watch,
        shared_watch, listening, raw_stream, stream_of_an_agent, large_call, many_calls,
        loop_over_jobs, handler_of_jobs, next_job, put_and_result, trial, vote, call_of_a_pool,
    )
} | {
    f"job_{method}": functools.partial(end_of_a_job, method=method, arguments=arguments)
    for method, arguments in {"done": [1], "failed": ["no"], "requeue": []}.items()
}  # fmt: skip

HANDLES = {
    "cluster": lambda cluster: cluster,
    "kv": lambda cluster: cluster.kv,
    "shared": lambda cluster: cluster.shared,
    "set": lambda cluster: cluster.shared.set("set"),
    "counter": lambda cluster: cluster.shared.counter("counter"),
    "value": lambda cluster: cluster.shared.value("value"),
    "map": lambda cluster: cluster.shared.map("map"),
    "programs": lambda cluster: cluster.programs,
    "states": lambda cluster: cluster.states,
    "signals": lambda cluster: cluster.signals,
    "queue": lambda cluster: cluster.queue("jobs"),
    "variable": lambda cluster: cluster.variable("knobs"),
    "admin": lambda cluster: cluster.admin,
}
"""Each public method of these is found by inspection, so a new one is tested, too."""

LEFT_OUT = {
    "cluster": {"call", "stream", "lock", "lease"},  # they have scenarios, or each method uses them
    "queue": {"consume", "work"},
    # Each is one request, and would end or stop the cluster of this test.
    "admin": {"leave", "upgrade", "finish_upgrade", "reset_bootstrap", "pause_failover"},
}

ARGUMENTS = {
    "str": "nobody", "T": "x", "bytes": b"", "int": 1, "bool": False, "float": 1.0,
    "SupportsFloat": 1.0, "dict": {}, "Mapping": {"x": "x"}, "Sequence": [], "Iterable": ["\n"],
    "Literal": "view", "Program": muster.Program(task=muster.Task(command=("/bin/true",))),
}  # fmt: skip
"""By type. Many requests fail with these, but only after all their checkpoints."""


def call_with_arguments(method):
    positional, keywords = [], {}
    for each in inspect.signature(method).parameters.values():
        if each.default is each.empty and each.kind is not each.VAR_KEYWORD:
            argument = ARGUMENTS[each.annotation.partition("[")[0]]
            if each.kind is each.KEYWORD_ONLY:
                keywords[each.name] = argument
            else:
                positional.append(argument)
    return method(*positional, **keywords)


def methods_of(handle):
    for name, method in inspect.getmembers_static(type(handle), inspect.isfunction):
        is_iterator = str(inspect.signature(method).return_annotation).startswith("AsyncIterator")
        if not name.startswith("_") and (inspect.iscoroutinefunction(method) or is_iterator):
            yield name


def scenario_of(kind, name):
    async def use(method):
        with contextlib.suppress(muster.MusterError):
            if isinstance(called := call_with_arguments(method), AsyncIterator):
                with anyio.move_on_after(BRIEF_S / 4):
                    await anext(called, None)
            else:
                await called

    async def scenario(cluster, cancel, _name):
        await cancel(use(getattr(HANDLES[kind](cluster), name)))

    return scenario


@pytest.fixture(autouse=True)
def pickle_hits():
    """Replaces the watch of `conftest`: a pool and its clients do load pickles."""


@pytest.fixture(scope="module")
def node(tmp_path_factory):
    with node_with_agents(tmp_path_factory.mktemp("cancel"), fresh_network()) as node:
        yield node


async def cancel_everywhere(node, canceller, scenario):
    """Returns the number of checkpoints."""
    for checkpoint in itertools.count(1):
        hits = []

        async def cancel(operation, checkpoint=checkpoint, hits=hits):
            hits.append(await canceller.cancel_at(checkpoint, awaited(operation)))

        async with muster.connect(str(node.socket), timeout_s=IN_TIME_S) as cluster:
            name = "n" + os.urandom(8).hex()
            with anyio.fail_after(IN_TIME_S):
                await scenario(cluster, cancel, name)
            await cluster.kv.put("alive", name.encode())
            assert (await cluster.kv.get("alive")).value == name.encode()
            assert await cluster.locks() == []
        if not any(hits):
            return checkpoint - 1
    raise AssertionError


@contextlib.contextmanager
def nothing_stays(node):
    def connections():
        sockets = psutil.Process(node.process.pid).net_connections("unix")
        return sum(each.laddr == str(node.socket) for each in sockets)

    def is_ending_leases():
        return any(thread.name == "muster _end" for thread in threading.enumerate())

    before = connections()
    yield
    gc.collect()  # tracebacks refer to iterators, which close their connections when they go
    wait_for(lambda: not is_ending_leases(), IN_TIME_S, "a thread still ends a lease")
    with node.client(IN_TIME_S) as cluster:
        assert cluster.kv.list(LEASES).entries == []  # without a wait, because they would expire
        jobs = cluster.queue("jobs")
        wait_for(lambda: not jobs.view("running").jobs, IN_TIME_S, "a job is still held")
    wait_for(lambda: connections() <= before, IN_TIME_S, "a connection is still open")


@pytest.mark.parametrize("how", Canceller.WAYS)
@pytest.mark.parametrize("name", SCENARIOS)
def test_a_cancelled_object_holds_nothing_and_still_works(node, name, how):
    canceller = Canceller(how, SEED)

    async def main():
        assert await cancel_everywhere(node, canceller, SCENARIOS[name]) > 0

    with nothing_stays(node):
        canceller.run(main)


@pytest.mark.parametrize("how", Canceller.WAYS)
@pytest.mark.parametrize("kind", HANDLES)
def test_a_cancelled_request_holds_nothing_and_the_client_still_works(node, kind, how):
    canceller = Canceller(how, SEED)

    async def main():
        async with muster.connect(str(node.socket)) as cluster:
            names = [*methods_of(HANDLES[kind](cluster))]
        for name in names:
            if name not in LEFT_OUT.get(kind, ()):
                assert await cancel_everywhere(node, canceller, scenario_of(kind, name)) > 0, name

    with nothing_stays(node):
        canceller.run(main)
