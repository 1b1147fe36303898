"""Agents with keys: when they wake and sleep, and what they leave in the store."""

# ruff: noqa: RUF012 (what an agent declares is only read)

import contextlib
import functools
import logging

import msgspec
import pytest
import trio
import trio.testing

import muster
from muster.agents.process.lifecycle import KEY, Ports
from muster.agents.process.loading import CannotLoad
from muster.agents.process.process import Process
from muster.agents.process.running import RunningAgents
from muster.agents.process.shard import ShardRun
from muster.base.world import TrioClock
from muster.client.agents import CallRefused
from muster.testing import Cluster
from muster_protocol.agents.link import (
    AgentCall,
    AgentOpened,
    CallLost,
    CallReply,
    NotHere,
    OpenAgent,
    SaveState,
    StateSaved,
)
from muster_protocol.agents.planned import plan
from muster_protocol.agents.process_control import CheckAgent, StartAgent
from muster_protocol.agents.state import SAVED_STATES, SavedState
from muster_protocol.base.wire.framing import encode
from muster_protocol.errors import UsageError
from muster_protocol.programs.agent_names import holder_of, shard_of
from muster_protocol.programs.records import STATES, AgentCode
from muster_protocol.store.commands import Get, List

# These agents record their calls outside their state, so that the record outlives a host.
pytestmark = pytest.mark.filterwarnings("ignore::muster.testing.UnsavedDataWarning")

HOUR = 3_600.0

woken = []
"""The keys of agents, whenever one wakes."""


class Items(msgspec.Struct):
    items: list[str] = []


class Item(msgspec.Struct):
    item: str = ""
    key: str = ""
    after_s: float = HOUR


@muster.action(name="Add", params=Item)
def add(state, params, context):
    state.items.append(params.item)
    return state, (context.reply(len(state.items)),)


@muster.action(name="Count")
def count(state, params, context):
    return state, (context.reply(len(state.items)),)


@muster.action(name="AddLater", params=Item)
def add_later(state, params, context):
    return state, (muster.Schedule(muster.Invoke("Add", {"item": params.item}), params.after_s),)


@muster.action(name="Leave")
def leave(state, params, context):
    return state, (context.reply("bye"), context.forget())


@muster.action(name="Exit")
def leave_python(state, params, context):
    raise SystemExit(1)


@muster.action(name="Name")
async def name(state, params, context):
    return context.key


class Cart(muster.Agent):
    keyed = True
    state_schema = Items
    actions = (add, count, add_later, leave, leave_python, name)
    routes = {"item.price.changed": add}

    def mount(self, *, now):
        woken.append(self.key)
        return super().mount(now=now)


@pytest.fixture(autouse=True)
def nobody_is_awake():
    woken.clear()


def keys(cluster):
    """The keys of all agents that have a saved state."""
    entries = cluster._store.applied.read(List(STATES)).entries
    return [entry.key.removeprefix(STATES).split("/", 2)[2] for entry in entries]


async def test_an_agent_begins_at_its_first_call_and_is_saved_when_it_changes(autojump_clock):
    async with Cluster(Cart) as cluster:
        assert woken == []
        assert await cluster.agent("cart", "anna").call("Count") == 0
        assert (woken, keys(cluster)) == (["anna"], [])
        assert await cluster.agent("cart", "anna").call("Add", item="tea") == 1
        assert (woken, keys(cluster)) == (["anna"], ["anna"])


async def test_an_agent_that_calls_exit_ends_alone(autojump_clock):
    async with Cluster(Cart) as cluster:
        ben = next(name for name in map(str, range(999)) if shard_of(name) == shard_of("anna"))
        await cluster.agent("cart", ben).call("Add", item="tea")
        with pytest.raises(muster.OutcomeUnknown):
            await cluster.agent("cart", "anna").call("Exit")
        assert await cluster.agent("cart", ben).call("Count") == 1
        assert woken.count(ben) == 1
        assert await cluster.agent("cart", "anna").call("Count") == 0


async def test_an_async_action_knows_its_key(autojump_clock):
    async with Cluster(Cart) as cluster:
        assert await cluster.agent("cart", "anna").call("Name") == "anna"


async def test_an_agent_sleeps_after_a_minute_of_quiet_and_keeps_its_state(autojump_clock):
    async with Cluster(Cart) as cluster:
        anna = cluster.agent("cart", "anna")
        await anna.call("Add", item="tea")
        await cluster.advance(59.0)
        await anna.call("Add", item="milk")
        await cluster.advance(59.0)
        assert await anna.call("Count") == 2
        assert woken == ["anna"]
        await cluster.advance(61.0)
        assert await anna.call("Count") == 2
        assert woken == ["anna", "anna"]


@pytest.mark.parametrize("dies", [False, True])
async def test_a_sleeping_agent_wakes_for_what_it_has_planned(dies, autojump_clock):
    async with Cluster(Cart) as cluster:
        await cluster.agent("cart", "anna").call("AddLater", item="tea")
        await cluster.advance(HOUR / 2)
        if dies:
            await cluster.kill_host()
        await cluster.advance(HOUR / 2 - 1.0)
        assert (woken, cluster.state("cart", "anna").items) == (["anna"], [])
        await cluster.advance(1.0)
        assert (woken, cluster.state("cart", "anna").items) == (["anna"] * 2, ["tea"])


async def test_an_agent_sleeps_in_time_although_its_shard_waited_for_a_later_plan(autojump_clock):
    async with Cluster(Cart) as cluster:
        anna = cluster.agent("cart", "anna")
        await anna.call("AddLater", item="tea")
        await cluster.advance(61.0)
        await anna.call("Leave")
        await cluster.advance(61.0)
        assert await anna.call("Count") == 0
        assert woken == ["anna"] * 3


@pytest.mark.slow
async def test_what_was_due_while_no_host_ran_it_is_done_at_once(autojump_clock):
    async with Cluster(Cart) as cluster:
        for number in range(100):
            await cluster.agent("cart", f"customer-{number}").call("AddLater", item="tea")
        await cluster.advance(HOUR - 5.0)
        await cluster.kill_host()
        await cluster.advance(11.0)
        assert all(cluster.state("cart", f"customer-{n}").items == ["tea"] for n in range(100))


async def test_an_agent_that_forgets_leaves_the_store_an_hour_later(autojump_clock):
    async with Cluster(Cart) as cluster:
        anna = cluster.agent("cart", "anna")
        await anna.call("Add", item="tea")
        await anna.call("AddLater", item="milk")
        assert await anna.call("Leave") == "bye"
        assert cluster.state("cart", "anna").items == []
        await cluster.advance(HOUR - 10.0)
        assert keys(cluster) == ["anna"]
        await cluster.advance(100.0)
        assert keys(cluster) == []
        assert await anna.call("Add", item="tea") == 1


async def test_a_clock_that_was_set_deletes_no_agent(autojump_clock):
    """Its callers may still repeat their calls."""
    async with Cluster(Cart) as cluster:
        await cluster.agent("cart", "anna").call("Add", item="tea")
        await cluster.agent("cart", "anna").call("Leave")
        cluster.clock._origin -= 2 * HOUR
        await cluster.advance(HOUR - 100.0)
        assert keys(cluster) == ["anna"]
        await cluster.advance(300.0)
        assert keys(cluster) == []


class Order(msgspec.Struct):
    names: list[str] = []


@muster.action(name="Names")
def names(state, params, context):
    return state, (context.reply(state.names),)


@muster.action(name="Name", params=Item)
def name(state, params, context):
    state.names.append(params.item)
    return state, ()


class NewCart(muster.Agent):
    keyed = True
    state_schema = Order
    actions = (names, name)

    def migrate(self, old):
        if "stone" in old["items"]:
            raise ValueError("nobody buys a stone")
        return {"names": old["items"]}


async def test_a_new_version_does_not_keep_an_agent_that_has_ended(autojump_clock):
    async with Cluster(Cart) as cluster:
        await cluster.agent("cart", "anna").call("Add", item="tea")
        await cluster.agent("cart", "anna").call("Leave")
        await cluster.replace(cart=NewCart)
        await cluster.advance(HOUR + 100.0)
        assert keys(cluster) == []


async def test_an_agent_whose_state_does_not_fit_refuses_calls_until_its_reset(
    autojump_clock,
):
    async with Cluster(Cart) as cluster:
        anna = cluster.agent("cart", "anna")
        ben = cluster.agent("cart", "ben")
        await anna.call("Add", item="stone")
        await ben.call("Add", item="tea")
        await cluster.replace(cart=NewCart)
        for _ in range(2):
            with pytest.raises(CallRefused, match="nobody buys a stone"):
                await anna.call("Names")
            assert await ben.call("Names") == ["tea"]
        await cluster.advance(2 * HOUR)
        await anna.call("muster.reset")
        assert await anna.call("Names") == []
        await anna.call("Name", item="milk")
        await cluster.advance(HOUR)
        assert await anna.call("Names") == ["milk"]


async def test_an_agent_is_saved_once_in_the_form_of_a_new_version(autojump_clock):
    async with Cluster(Cart) as cluster:
        anna = cluster.agent("cart", "anna")
        await anna.call("Add", item="tea")
        await cluster.replace(cart=NewCart)
        saves = cluster._store.saves
        for _ in range(2):
            assert await anna.call("Names") == ["tea"]
            await cluster.advance(HOUR)
        entry = cluster._store.applied.read(Get(f"{STATES}cart/{shard_of('anna')}/anna")).entry
        assert SAVED_STATES.decode(entry.value).state == encode(Order(["tea"]))
        assert cluster._store.saves == saves + 1


@pytest.mark.parametrize("runs_already", [False, True])
async def test_a_new_version_is_tried_with_one_agent_of_each_shard(runs_already):
    """Later, one unfit agent must not keep all others from their next host."""
    states = dict.fromkeys((f"cart/{slot}/" for slot in range(63)), Items(["tea"]))
    states["cart/63/"] = Items(["stone"])

    async def ask(opening, name):
        code = "new" if runs_already and name == "cart/5/" else "old"
        saved = SavedState(1, code, encode(states.pop(name)))
        return AgentOpened(name, opening.epoch, 1, encode(saved), full_name=f"{name}ben")

    process = Process(None, None)
    process._make_agent = NewCart
    process._agents.ask = ask
    process._code = AgentCode(module="cart", digest="new")
    refused = pytest.raises(CannotLoad, match=r"migrate of cart/ben: .*nobody buys a stone")
    with contextlib.nullcontext() if runs_already else refused:
        await process._check_state(CheckAgent("cart", 2))
    assert states == {}


@pytest.mark.parametrize("is_replacement", [False, True])
async def test_a_class_that_seems_to_rename_an_argument_is_refused_only_as_a_new_version(
    is_replacement,
):
    """Release 0.6.0 has accepted this code, and its agents have slept since."""

    class Reminder(muster.Agent):
        keyed = True

        @muster.action
        def remind(self, channel: str = "mail") -> None: ...

    async def ask(opening, name):
        timer = plan(name, "remind", {"note": "x"}, 60.0, ()).saved()
        saved = SavedState(1, "old", b"", (timer,))
        return AgentOpened(name, opening.epoch, 1, encode(saved), full_name=f"{name}ben")

    process = Process(None, None)
    process._make_agent = Reminder
    process._agents.ask = ask
    process._code = AgentCode(module="cart", digest="new")
    refused = pytest.raises(UsageError, match="drop its argument 'note'")
    with refused if is_replacement else contextlib.nullcontext():
        await process._check_state(CheckAgent("cart", 2, is_replacement))


async def test_a_state_that_somebody_has_changed_ends_that_agent_alone(autojump_clock):
    same = next(f"{n}" for n in range(1_000) if shard_of(f"{n}") == shard_of("anna"))
    async with Cluster(Cart) as cluster:
        anna = cluster.agent("cart", "anna")
        other = cluster.agent("cart", same)
        await anna.call("Add", item="tea")
        await other.call("Add", item="tea")
        key = f"{STATES}cart/{shard_of('anna')}/anna"
        entry = cluster._store.applied.read(Get(key)).entry
        saved = msgspec.structs.replace(
            SAVED_STATES.decode(entry.value), state=encode(Items(["a", "b", "c"]))
        )
        cluster._store.put(key, saved)
        assert await anna.call("Add", item="milk") == 4
        assert await other.call("Add", item="milk") == 2
        assert woken == ["anna", same, "anna"]


class Fragile(Cart):
    is_broken = False

    def __init__(self, **options):
        super().__init__(**options)
        if self.is_broken:
            raise OSError("no prices")


async def test_an_error_in_the_constructor_concerns_one_agent(autojump_clock, monkeypatch):
    same = next(f"{n}" for n in range(1_000) if shard_of(f"{n}") == shard_of("anna"))
    async with Cluster(cart=Fragile) as cluster:
        anna = cluster.agent("cart", "anna")
        other = cluster.agent("cart", same)
        await anna.call("Add", item="tea")
        monkeypatch.setattr(Fragile, "is_broken", True)
        with pytest.raises(CallRefused, match="no prices"):
            await other.call("Add", item="tea")
        assert await anna.call("Add", item="milk") == 2
        assert woken == ["anna"]


class Migrating(Fragile):
    """It fails only once its state has come."""

    class State(msgspec.Struct, rename={"items": "names"}):
        items: list[str] = []

    state_schema = State
    __init__ = Cart.__init__

    def migrate(self, old):
        if self.is_broken:
            raise OSError("no prices")
        return {"names": old["items"]}


@pytest.mark.parametrize("kind", [Fragile, Migrating])
@pytest.mark.parametrize("trigger", ["call", "signal", "timer"])
async def test_an_agent_that_could_not_wake_is_tried_again(
    kind, trigger, autojump_clock, monkeypatch
):
    async with Cluster(Cart) as cluster:
        anna = cluster.agent("cart", "anna")
        await anna.call("Add", item="tea")
        await anna.call("AddLater", item="milk", after_s=HOUR if trigger == "timer" else 9 * HOUR)
        await cluster.replace(cart=kind)
        monkeypatch.setattr(Fragile, "is_broken", True)
        with pytest.raises(CallRefused, match="no prices"):
            await anna.call("Count")
        await cluster.advance(2 * HOUR)
        assert "anna: OSError: no prices" in cluster._agents.problems().values()
        monkeypatch.setattr(Fragile, "is_broken", False)
        if trigger == "call":
            await anna.call("Add", item="milk")
        elif trigger == "signal":
            await cluster.send(muster.Emit("item.price.changed", {"key": "anna", "item": "milk"}))
        else:
            await cluster.advance(61.0)
        assert cluster.state("cart", "anna").items == ["tea", "milk"]
        assert not any(cluster._agents.problems().values())


async def test_a_new_connection_to_the_daemon_needs_no_constructor(autojump_clock, monkeypatch):
    sent = []
    shard = ShardRun(StartAgent("cart/17", 7, "a"), Fragile, Ports(sent.append, None))
    shard.connected()
    monkeypatch.setattr(Fragile, "is_broken", True)
    shard.connected()
    assert sent[1] == sent[0]


async def test_a_signal_reaches_the_agent_that_it_names(autojump_clock):
    async with Cluster(Cart) as cluster:
        await cluster.agent("cart", "ben").call("Count")
        await cluster.send(muster.Emit("item.price.changed", {"item": "tea", "key": "anna"}))
        await cluster.send(muster.Emit("item.price.changed", {"item": "tea"}))
        assert (keys(cluster), cluster.state("cart", "anna").items) == (["anna"], ["tea"])


@pytest.mark.parametrize("key", [7.5, True, "", "anna\n", "a" * 257])
async def test_a_signal_for_an_impossible_key_disturbs_nobody(key, autojump_clock):
    async with Cluster(Cart) as cluster:
        await cluster.send(muster.Emit("item.price.changed", {"item": "tea", "key": key}))
        assert await cluster.agent("cart", "anna").call("Add", item="tea") == 1
        assert woken == ["anna"]


async def test_a_repeated_call_gets_its_first_answer_after_sleep(autojump_clock):
    """The network may keep an attempt for so long."""
    async with Cluster(Cart) as cluster:
        since = cluster._store.applied.revision
        call = AgentCall(0, "cart/anna", "Add", encode({"item": "tea"}), "a", 1)
        first = await cluster.call(call)
        await cluster.advance(70.0)
        assert await cluster.agent("cart", "anna").call("Count") == 1
        again = msgspec.structs.replace(call, since=since)
        assert await cluster.call(again) == first
        assert cluster.state("cart", "anna").items == ["tea"]
        assert woken == ["anna"] * 2


@muster.action(name="Work", params=Item)
async def work(state, params, context):
    await trio.sleep_forever()


class Worker(muster.Agent):
    keyed = True
    state_schema = Items
    actions = (add, work)


async def test_a_shard_ends_when_its_last_save_is_done_although_an_action_runs(autojump_clock):
    """Its process has to end soon after. That would interrupt all other agents there."""
    sent = []
    endings = []
    agent = "worker/17/anna"
    shard = ShardRun(StartAgent("worker/17", 7, "a"), Worker, Ports(sent.append, None))
    with trio.fail_after(60.0):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(functools.partial(shard.run, on_running=lambda: None))
            await trio.testing.wait_all_tasks_blocked()
            for request, action in enumerate(("Work", "Add"), start=1):
                call = AgentCall(request, agent, action, encode({}), action, request)
                shard.receive_call(call, endings.append)
            await trio.testing.wait_all_tasks_blocked()
            shard.receive(AgentOpened(agent, 7, 0, None))
            await trio.testing.wait_all_tasks_blocked()
            shard.receive(StateSaved(agent, 7, 0, 1))
            await trio.testing.wait_all_tasks_blocked()
            shard.stop()
            await trio.sleep(10.0)
            shard.receive(StateSaved(agent, 7, 1, 2))
    assert [type(ending) for ending in endings] == [CallReply, CallLost]


@muster.action(name="Think", timeout_s=HOUR)
async def think(state, params, context):
    logging.getLogger("chat").warning("thinking")
    await trio.sleep(60.0)
    return "done"


@muster.action(name="ThinkLater")
def think_later(state, params, context):
    return state, (muster.Schedule(muster.Invoke("Think"), 30.0),)


class Thinker(muster.Agent):
    actions = (think, think_later)


class KeyedThinker(Thinker):
    keyed = True


@pytest.mark.parametrize(("stop_within_s", "ending"), [(5.0, CallLost), (120.0, CallReply)])
@pytest.mark.parametrize(("kind", "agent"), [(Thinker, "chat"), (KeyedThinker, "chat/17/anna")])
async def test_running_actions_have_the_time_of_stop_after_and_no_other_begins(
    autojump_clock, caplog, monkeypatch, kind, agent, stop_within_s, ending
):
    endings = []
    agents = RunningAgents(TrioClock())
    keys = []
    monkeypatch.setattr(caplog.handler, "emit", lambda _: keys.append(KEY.get()))

    def daemon(message):
        if isinstance(message, OpenAgent):
            nursery.start_soon(answer, AgentOpened(agent, 7, 0, None))
        elif isinstance(message, SaveState):
            nursery.start_soon(answer, StateSaved(agent, 7, message.expected, message.expected + 1))

    async def answer(message):
        agents.runs[7].receive(message)

    agents.ports.send = daemon
    start = StartAgent(holder_of(agent), 7, "a", stop_within_s=stop_within_s)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(functools.partial(agents.run, start, kind, on_running=lambda _: None))
        await trio.sleep(1.0)
        for action in ("ThinkLater", "Think"):
            call = AgentCall(1, agent, action, encode({}), action, 1)
            agents.runs[7].receive_call(call, endings.append)
        await trio.sleep(1.0)
        agents.runs[7].stop()
    assert [type(each) for each in endings] == [CallReply, ending]
    assert trio.current_time() < min(2.0 + stop_within_s, 62.0)
    assert keys == ["anna" * kind.keyed]


async def test_a_shard_that_ends_rejects_all_waiting_calls(autojump_clock):
    endings = []
    shard = ShardRun(StartAgent("worker/17", 7, "a"), Worker, Ports(lambda _: None, None))
    async with trio.open_nursery() as nursery:
        nursery.start_soon(functools.partial(shard.run, on_running=lambda: None))
        await trio.testing.wait_all_tasks_blocked()
        for number in range(200):
            call = AgentCall(number, f"worker/17/{number}", "Add", encode({}), f"{number}", 1)
            shard.receive_call(call, endings.append)
        shard.stop()
    assert endings == [NotHere(0)] * 200
