"""The users of a recorded cluster: what they leave in its store, and how a release reads that.

`write_state.py` lets them use a release. `test_state.py` then looks for all that they had.
"""

from __future__ import annotations

import functools
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping
from contextlib import asynccontextmanager
from typing import Any

import msgspec
import trio

import muster
from muster.agents.process.lifecycle import AgentRun, Ports
from muster.base.files import Files
from muster.store.disaster_recovery import read_voter
from muster_protocol.access.table import ACCESS, TABLES
from muster_protocol.agents import link
from muster_protocol.agents.process_control import StartAgent
from muster_protocol.agents.state import APARTS, SAVED_STATES, Apart, SavedState
from muster_protocol.base.crypto.keyring import Keyring
from muster_protocol.base.wire.framing import Decoder, encode
from muster_protocol.health import problems
from muster_protocol.programs import ingress
from muster_protocol.programs import records as r
from muster_protocol.programs.history import DECLARATIONS
from muster_protocol.programs.rollouts import ROLLOUT_RECORDS
from muster_protocol.scheduler.secret_files import unseal
from muster_protocol.store.leases import CLAIMS, LOCKS
from muster_protocol.types import Severity
from simulation.test_programs import Site
from testkit.control import ask
from testkit.node_cluster import SimNode

LEASE = "1" * 32

Call = Callable[..., Awaitable[Any]]

# --- their agents ---------------------------------------------------------------------------------


class Items(msgspec.Struct, frozen=True):
    items: int = 0


@muster.action(name="Add", params=Items)
def add(state: Items, params: Items, context: muster.ActionContext) -> Any:
    total = state.items + params.items
    return Items(total), (context.reply(total),)


@muster.action(name="Order", params=Items)
def order(state: Items, params: Items, context: muster.ActionContext) -> Any:
    """They come after half a minute."""
    return state, (muster.Schedule(muster.Invoke("Add", {"items": params.items}), 30.0),)


class Shop(muster.Agent):
    state_schema = Items
    actions = (add, order)


class Threads(muster.Variable):
    values = muster.Number(1, 64)


AGENTS: Mapping[str, type[muster.Agent]] = {"shop": Shop, "threads": Threads}


class Process:
    """Runs an agent beside a simulated daemon, which has no processes of agents."""

    is_full = False

    def __init__(self, sim: SimNode, start: StartAgent, nursery: trio.Nursery) -> None:
        self._nursery = nursery
        self._outgoing: list[link.Message] = []
        self.daemon = sim.components.calling._make_process(self, nursery)
        clock = sim.running.world.clock  # planned actions are due by the wall clock
        ports = Ports(self._send, self._ask, clock, sim.name)
        self.agent_run = AgentRun(start, AGENTS[start.agent](), ports)

    def add(self, message: link.Message) -> None:
        """The daemon sends this."""
        if isinstance(message, link.AgentCall):
            self.agent_run.receive_call(message, functools.partial(self._answer, message.number))
        else:
            self.agent_run.receive(message)

    def _answer(self, number: int, ending: link.Ending) -> None:
        self._send(msgspec.structs.replace(ending, number=number))

    def _send(self, message: link.Message) -> None:
        """A real process cannot answer while the daemon still applies a log entry."""
        self._outgoing.append(message)
        self._nursery.start_soon(self._deliver)

    async def _deliver(self) -> None:
        self.daemon.receive((self._outgoing.pop(0),))

    async def _ask(self, call: link.AgentCall) -> link.Ending:
        raise AssertionError(f"the agent calls {call.agent}")


def epochs(here: Site, name: str) -> list[int]:
    """Of the instances that run."""
    return [each.epoch for _, each in here.workers.running() if each.copy[0] == name]


@asynccontextmanager
async def running(here: Site, name: str) -> AsyncIterator[Call]:
    """Let an agent live on its host. Gives a function that calls it."""
    await here.cluster.until(lambda: here.on(name))
    (sim,) = here.on(name)
    (epoch,) = epochs(here, name)
    (row,) = (await here.ask(sim, "programs.list", name=name)).programs

    async def call(action: str, **params: Any) -> Any:
        world = sim.running.world
        session = world.entropy.token_bytes(16).hex()
        asked = link.AgentCall(0, name, action, encode(params), session, 1)
        outcome = await sim.components.calling.call(asked, deadline=world.clock.now() + 10.0)
        assert not outcome.refusal, outcome.why
        return outcome.value

    async with trio.open_nursery() as nursery:
        process = Process(sim, StartAgent(name, epoch, row.program.task.agent.identity), nursery)
        is_running = trio.Event()
        nursery.start_soon(functools.partial(process.agent_run.run, on_running=is_running.set))
        await is_running.wait()
        yield call
        process.agent_run.stop()
    process.daemon.end()


# --- what they do ---------------------------------------------------------------------------------


async def use(here: Site, sim: SimNode) -> None:
    """Leave something of each kind, except locks."""
    put = functools.partial(here.ask, sim, "programs.put")
    health = {"target": "127.0.0.1:80", "every_s": 5.0}
    web = {"command": ("serve", "80"), "environment": {"A": "b"}, "health": health}
    await put(name="web", program={"task": web, "prefer": ("n3",)}, secrets={"key": b"secret"})
    await put(name="idle", program={"task": {"command": ("serve",)}})
    await here.cluster.until(lambda: here.on("idle"))
    await here.ask(sim, "programs.stop", name="idle")
    await put(
        name="report",
        program={"task": {"command": ("report",)}, "cron": "0 3 * * *", "zone": "Europe/Berlin"},
    )
    await use_agents(here, put)
    await use_versions(here, put)
    await use_routes(here, sim, put)
    await ask(sim, "access.grant", name="anna", role="deploy", only=["wiki*"])
    await ask(sim, "tokens.create", name="ci", role="deploy", only=["wiki*"])
    await here.ask(sim, "hosts.drain", node="n2")
    await here.ask(sim, "programs.resume")
    await ask(sim, "alerts.silence", what="memory", for_s=1e7, reason="a test")
    await store_rare_records(here, sim)


async def use_agents(here: Site, put: Callable[..., Awaitable[Any]]) -> None:
    """The shop gets another version, so that there is something to roll back."""
    shop = {"task": {"agent": {"module": "shop"}}}
    await put(name="shop", program=shop, code=b"first")
    async with running(here, "shop") as call:
        assert await call("Add", items=2) == 2
        await call("Order", items=5)
    before = epochs(here, "shop")
    await put(name="shop", program=shop, code=b"second", replace=True)
    await here.cluster.until(lambda: epochs(here, "shop") > before)
    async with running(here, "shop") as call:
        assert await call("Add", items=1) == 3
    await put(name="threads", program={"task": {"agent": {"module": "threads"}}})
    async with running(here, "threads") as call:
        for result in (1.0, 4.0, 3.0):
            await call("Feedback", result=result)


async def use_versions(here: Site, put: Callable[..., Awaitable[Any]]) -> None:
    """A container with grants has two healthy versions, each with its own secret."""
    for tag in (1, 2):
        task = {"container": {"image": f"registry.example.org/wiki:{tag}"}, "may": ("use:pages",)}
        program = {"task": task, "on_failure": "rollback"}
        await put(name="wiki", program=program, secrets={"key": b"%d" % tag}, replace=True)
        await trio.sleep(12.0)
        assert here.on("wiki")


async def use_routes(here: Site, sim: SimNode, put: Callable[..., Awaitable[Any]]) -> None:
    """A site has a certificate, and a volume on btrfs."""
    task = {"command": ("serve",), "data": "/srv/photos", "data_engine": "btrfs"}
    data = {"size_bytes": 1 << 30, "keep": (24, 7)}
    routes = [{"name": "photos.example.org", "port": 8000}]
    await put(name="photos", program={"task": task, "data": data, "routes": routes})
    wall = sim.running.world.clock.wall()
    names = {"photos.example.org": ingress.NameReport(issued=wall, expires=wall + 90 * 86_400)}
    await here.cluster.put(sim, ingress.REPORT, encode(ingress.IngressReport(names=names)))


async def store_rare_records(here: Site, sim: SimNode) -> None:
    """What only a split, or a broken host, would bring."""
    wall = sim.running.world.clock.wall()
    saved = SavedState(1, "first", encode(Items(7)))
    apart = Apart(node="n3", since_wall=wall - 60.0, until_wall=wall, saved=saved, why_not="busy")
    await here.cluster.put(sim, r.APART + "shop", encode(apart))
    problem = problems.Problem("disk:/", "n3", Severity.WARNING, "the disk is full", "delete", wall)
    known = {"email": problems.LastMessage("began", wall, Severity.WARNING)}
    record = problems.ProblemRecord(problem, (wall,), last_messages=known)
    await here.cluster.put(sim, problems.problem_key("disk:/", "n3"), encode(record))


async def lock(sim: SimNode) -> None:
    """Take a lock. It ends ten seconds later, because nobody renews the lease."""
    await ask(sim, "leases.open", lease=LEASE, who="a user")
    await ask(sim, "locks.take", lease=LEASE, name="it", who="a user", value="n1:80")
    await ask(sim, "leases.put", lease=LEASE, key="attached", value=b"to the lease")


# --- what is read ---------------------------------------------------------------------------------

DECODERS: Mapping[str, Decoder[Any]] = {
    **r.DECODERS,
    r.STATES: SAVED_STATES,
    r.BEFORE: SAVED_STATES,
    r.UNDO: r.DECODERS[r.PROGRAMS],
    r.APART: APARTS,
    r.HISTORY: DECLARATIONS,
    r.ROLLOUTS: ROLLOUT_RECORDS,
    ingress.REPORT: ingress.REPORTS,
    ACCESS: TABLES,
    LOCKS: CLAIMS,
    problems.PROBLEMS: problems.PROBLEM_RECORDS,
    problems.SILENCES: problems.SILENCE_RECORDS,
}


def records(files: Files, keys: Keyring) -> dict[str, Any]:
    """All records that muster itself keeps in a node's store, as it reads them."""
    voter = read_voter(files)
    assert voter is not None
    found = {}
    for item in filter(lambda each: each.key < "\1", voter.registry.capture().all_entries()):
        decoder = next((each for to, each in DECODERS.items() if item.key.startswith(to)), None)
        value: Any = item.value if decoder is None else decoder.decode(item.value)
        if item.key.startswith(r.SECRETS):
            value = unseal(keys, item.key, item.value)
        found[item.key.replace("\0", "?")] = plain(value)
    return found


def plain(value: Any) -> Any:
    """As JSON. Fields have their stored names, and none where only their order is stored."""
    if isinstance(value, msgspec.Struct):
        fields = zip(value.__struct_encode_fields__, value.__struct_fields__, strict=True)
        named = {stored: plain(getattr(value, name)) for stored, name in fields}
        return list(named.values()) if value.__struct_config__.array_like else named
    if isinstance(value, dict):
        return {str(name): plain(each) for name, each in value.items()}
    if isinstance(value, list | tuple):
        return [plain(each) for each in value]
    return value.decode("latin-1") if isinstance(value, bytes) else value
