"""`muster.testing` and real nodes behave alike, with the blocking and the asynchronous client.

A case is an `async` function with `@contract`, and its agents are in `testkit.contract_agents`. The
real nodes serve all cases, so each case gets an agent with a key of its own.
"""

import contextlib
import functools
import inspect
import os
import shutil
from pathlib import Path
from typing import Any, NamedTuple

import anyio
import pytest

import muster
from integration.conftest import fresh_network
from muster.node.commands.local_cluster import LocalCluster, wait_for
from muster.testing import Cluster
from testkit import contract_agents, daemons
from testkit.contract_agents import Single, State
from testkit.contract_clusters import AGENTS, HANDLES, real, simulated

ON_NODES = [pytest.mark.integration, pytest.mark.xdist_group("contract")]


@pytest.fixture(scope="module")
def nodes(tmp_path_factory):
    directory = tmp_path_factory.mktemp("contract")
    (directory / "code").mkdir()
    file = shutil.copy(contract_agents.__file__, directory / "code")
    with LocalCluster(directory / "c", 3, network=fresh_network()) as cluster:
        first = daemons.with_workers(cluster)
        for kind in AGENTS:
            options = ("--module", f"contract_agents:{kind.__name__}", "--on", "n2,n3")
            daemons.muster(first, "run", file, "--name", kind.__name__.lower(), *options)
        yield cluster


@pytest.fixture(
    params=[
        "simulated-trio",
        "simulated-asyncio",
        "simulated-blocking",
        pytest.param("real-asyncio", marks=ON_NODES),
        pytest.param("real-blocking", marks=ON_NODES),
    ]
)
def run(request):
    kind, style = request.param.split("-")
    if kind == "simulated":
        return functools.partial(simulated, style)
    return functools.partial(real, request.getfixturevalue("nodes"), style)


class Case(NamedTuple):
    cluster: Any
    key: str
    agent: Any
    gate: str
    """A file for which an action waits."""

    async def reached(self):
        """Wait in a thread, so that no simulated time passes."""
        exists = Path(f"{self.gate}.reached").exists
        await anyio.to_thread.run_sync(wait_for, exists, daemons.IN_TIME_S, "it has not begun")

    def open(self):
        Path(self.gate).touch()


def contract(function):
    def test(run, tmp_path):
        key = os.urandom(8).hex()
        gate = str(tmp_path / "gate")

        def case(cluster):
            return function(Case(cluster, key, cluster.agent("keyed", key, timeout_s=120), gate))

        run(case)

    return test


@contract
async def test_a_call_returns_the_type_of_its_method_or_plain_values(case):
    assert await case.agent.call(Single.add, 2) == State(2)
    assert await case.agent.call("add", amount=3) == {"total": 5, "text": ""}
    large = os.urandom(3_000_000)
    assert await case.agent.call(Single.echo, large) == large


@contract
async def test_errors_have_their_types_and_change_nothing(case):
    for amount, reason in ((-1, "negative"), (0, "failed")):
        with pytest.raises(muster.Refused) as raised:
            await case.agent.call(Single.add, amount)
        assert raised.value.reason == reason
    for action, params in (("nope", {}), ("add", {"amount": "x"}), ("add", {"timeout_s": -1})):
        with pytest.raises(muster.UsageError):
            await case.agent.call(action, **params)
    with pytest.raises(muster.NotFound):
        await case.cluster.agent("nobody").call("add")
    assert await case.agent.call(Single.total) == 0


@contract
async def test_call_all_has_the_reply_or_the_error_of_each_instance(case):
    single = case.cluster.agent("single")
    assert await single.call_all(Single.echo, b"a", timeout_s=60) == {"0": b"a"}
    (error,) = (await single.call_all(Single.add, -1)).values()
    assert error.reason == "negative"
    with pytest.raises(muster.NotFound):
        await case.cluster.agent("nobody").call_all("add")


@contract
async def test_an_action_fails_at_its_timeout(case):
    try:
        for gate in ("", case.gate):
            with pytest.raises(muster.Refused, match=r"ActionTimedOut.*took longer than 0\.2 s"):
                await case.agent.call(Single.oversleep, gate)
    finally:
        case.open()


@contract
async def test_an_inference_action_fails_at_its_timeout(case):
    try:
        with pytest.raises(muster.Refused, match=r"ActionTimedOut.*took longer than 0\.2 s"):
            await case.agent.call(Single.overthink, case.gate)
    finally:
        case.open()
    with contextlib.suppress(muster.Refused):  # the next call gets the thread, so it has ended
        await case.agent.call(Single.overthink, case.gate)


@contract
async def test_each_caller_of_a_batched_action_gets_its_own_result_or_error(case):
    async def call(numbers):
        if 0 in numbers:
            with pytest.raises(muster.Refused, match="ZeroDivisionError"):
                await case.agent.call(Single.invert, numbers)
        else:
            assert await case.agent.call(Single.invert, numbers) == [1 / each for each in numbers]

    async with anyio.create_task_group() as tasks:
        for numbers in ([1], [2, 3], [0], range(1, 30), [], [4], [5, 0], [6]):
            tasks.start_soon(call, list(numbers))


@contract
async def test_a_call_ends_at_its_timeout_and_the_turn_goes_on(case):
    await case.agent.call(Single.total)
    impatient = case.cluster.agent("keyed", case.key, timeout_s=case.cluster.arrival_s)
    with pytest.raises(muster.OutcomeUnknown):
        await impatient.call(Single.turn, case.gate)
    await case.reached()
    case.open()
    assert await case.agent.call(Single.add) == State(2)


@contract
async def test_a_reader_sees_the_state_from_before_an_open_turn(case):
    async with anyio.create_task_group() as tasks:
        tasks.start_soon(case.agent.call, Single.turn, case.gate)
        await case.reached()
        assert await case.agent.call(Single.total) == 0
        case.open()
    assert await case.agent.call(Single.total) == 1


@contract
async def test_a_planned_action_runs(case):
    await case.agent.call(Single.add_later, 0.2)
    while not await case.agent.call(Single.total):
        await case.cluster.advance(0.1)


@contract
async def test_a_stream_delivers_items_while_its_turn_keeps_two_large_tool_results(case):
    items = case.agent.stream(Single.talk, case.gate, [70_000, 70_000])
    assert await anext(items) == "begun"
    case.open()
    assert [item async for item in items] == ["kept 0", "kept 1"]
    assert await case.agent.call(Single.keys) == ["tool 0", "tool 1"]


@contract
async def test_a_stream_ends_at_the_assignment_that_exceeds_a_limit(case):
    case.open()
    items = case.agent.stream(Single.talk, case.gate, [200_000] * 4)
    assert [await anext(items) for _ in range(3)] == ["begun", "kept 0", "kept 1"]
    with pytest.raises(muster.Refused, match="524288 fit one action") as raised:
        await anext(items)
    assert raised.value.reason == "too-large"
    assert await case.agent.call(Single.keys) == []


@contract
async def test_an_action_catches_a_limit_and_saves_all_that_fits(case):
    assert await case.agent.call(Single.keep_what_fits, [300_000, 260_000, 260_000, 9000, 9]) == [
        "too-large: the entry tool 0 would have 300005 bytes, and 262144 fit",
        "too-large: the changed entries would have 529031 bytes, and 524288 fit one action",
    ]
    assert await case.agent.call(Single.keys) == ["tool 1", "tool 2", "tool 4"]


@contract
async def test_a_dead_host_leaves_the_compacted_history_and_nothing_of_its_open_turn(case):
    for first in range(0, 12_000, 1000):
        assert await case.agent.call(Single.fill, first, 1000) == first + 1000
    with pytest.raises(muster.Refused):
        await case.agent.call(Single.compact, None, fails=True)
    await case.agent.call(Single.compact, "011998")
    items = case.agent.stream(Single.talk, case.gate, [1])
    assert await anext(items) == "begun"
    await case.cluster.kill_host_of(case.agent)
    with pytest.raises(muster.OutcomeUnknown):
        await anext(items)
    assert await case.agent.call(Single.total) == 11_998
    assert await case.agent.call(Single.keys) == ["000000", "011998", "011999"]
    await case.agent.call(Single.compact, None)
    assert await case.agent.call(Single.keys) == ["000000"]


@contract
async def test_a_job_goes_from_its_producer_to_a_consumer_and_back(case):
    mails = case.cluster.queue("mails")
    job_id = await mails.put({"to": "anna"}, kind=case.key)
    jobs = mails.work(case.key)
    job = await anext(jobs)
    assert (job.id, job.data, job.tries) == (job_id, {"to": "anna"}, 1)
    with pytest.raises(muster.TimedOut):
        await mails.result(job_id, timeout_s=0.1)
    await job.done("sent")
    assert await mails.result(job_id) == "sent"


@contract
async def test_a_variable_learns_from_clients_and_agents(case):
    knobs = case.cluster.variable("knobs")
    assert knobs.value in ("bad", "good")
    trial = await knobs.ask()
    assert await knobs.tell(trial.id, trial.value == "good")
    assert not await trial.tell(True)
    for _ in range(30):
        assert await case.agent.call(Single.try_knobs)
    assert await knobs.best() == "good"


# --- signatures -----------------------------------------------------------------------------------


def shape(function):
    parameters = inspect.signature(function).parameters.values()
    kinds = inspect.iscoroutinefunction(function), inspect.isasyncgenfunction(function)
    return [(each.name, each.kind, each.default) for each in parameters], kinds


def assert_alike(client, simulation):
    for method in HANDLES:
        assert shape(getattr(simulation, method)) == shape(getattr(client, method)), method
    for method in ("agent", "queue", "variable"):
        wanted, found = (type(getattr(each, method)("x")) for each in (client, simulation))
        names = [name for name in dir(wanted) if name[0] != "_" and name != "looked"]
        assert names
        for name in names:
            member = getattr(wanted, name)
            if callable(member):
                assert shape(getattr(found, name)) == shape(member), f"{method}.{name}"
            else:
                assert type(getattr(found, name)) is type(member), f"{method}.{name}"


def test_the_blocking_simulation_has_the_signatures_of_the_blocking_client():
    with Cluster() as cluster:
        assert_alike(muster.Client("/no/socket"), cluster)


async def test_the_asynchronous_simulation_has_those_of_the_asynchronous_client(autojump_clock):
    async with Cluster() as cluster:
        assert_alike(muster.AsyncClient("/no/socket", 1.0, "test", cluster.clock), cluster)
