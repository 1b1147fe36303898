"""The clusters on which tests/contract/test_agents.py runs, behind one asynchronous interface."""

import asyncio
import functools
import inspect

import anyio

import muster
from muster.node.commands.local_cluster import wait_for
from muster.testing import Cluster, simulate
from testkit.contract_agents import Keyed, Knobs, Mails, Single
from testkit.daemons import IN_TIME_S
from testkit.rolling import all_healthy

AGENTS = (Single, Keyed, Mails, Knobs)
HANDLES = ("agent", "queue", "variable", "executor")


class Awaited:
    """A blocking client or one of its handles, with methods that run in threads."""

    def __init__(self, blocking):
        self._blocking = blocking

    def __getattr__(self, name):
        member = getattr(self._blocking, name)
        if name == "executor" or not callable(member):
            return member
        if name in HANDLES:
            return lambda *args, **options: Awaited(member(*args, **options))
        return functools.partial(_items if name in ("stream", "work") else _in_thread, member)


async def _in_thread(method, *args, **options):
    return _wrapped(await asyncio.to_thread(method, *args, **options))


async def _items(method, *args, **options):
    items = iter(method(*args, **options))
    while (item := await asyncio.to_thread(next, items, StopIteration)) is not StopIteration:
        yield _wrapped(item)


def _wrapped(value):
    is_handle = inspect.ismethod(getattr(value, "tell", getattr(value, "done", None)))
    return Awaited(value) if is_handle else value


class RealCluster:
    """A client of real nodes, with the methods of the simulation that the contract uses."""

    arrival_s = 8.0
    """A call reaches its agent within this time, also on an overloaded host."""

    def __init__(self, client, nodes):
        self._client = client
        self._nodes = nodes
        self.killed = []

    def __getattr__(self, name):
        return getattr(self._client, name)

    async def advance(self, seconds):
        await anyio.sleep(seconds)

    async def kill_host_of(self, agent):
        name = await agent.call(Single.node)
        (node,) = [node for node in self._nodes.nodes if node.name == name]
        self.killed.append(node)
        await asyncio.to_thread(node.kill_host)


class SimulatedCluster:
    arrival_s = 0.5

    def __init__(self, cluster):
        self._cluster = cluster

    def __getattr__(self, name):
        return getattr(self._cluster, name)

    async def kill_host_of(self, _agent):
        await self._cluster.kill_host()


def simulated(style, case):
    async def scenario():
        async with Cluster(*AGENTS) as cluster:
            await case(SimulatedCluster(cluster))

    if style == "trio":
        simulate(scenario)
    elif style == "asyncio":
        asyncio.run(scenario())
    else:
        with Cluster(*AGENTS) as cluster:
            asyncio.run(case(SimulatedCluster(Awaited(cluster))))


def real(nodes, style, case):
    socket = str(nodes.nodes[0].socket)

    async def run(client):
        cluster = RealCluster(client, nodes)
        try:
            await case(cluster)
        finally:
            for node in cluster.killed:
                node.start_host()
                wait_for(lambda: all_healthy(nodes), IN_TIME_S, "the host is not back")

    async def connected():
        async with muster.connect(socket) as client:
            await run(client)

    if style == "asyncio":
        asyncio.run(connected())
    else:
        with muster.Client(socket) as client:
            asyncio.run(run(Awaited(client)))
