"""A turn changes an agent as a whole or not at all, and nothing else changes it meanwhile."""

import contextlib
from typing import ClassVar

import msgspec
import pytest
import trio

import muster
from muster.runtime.asyncio_actions import in_trio
from muster.testing import AgentHarness, Cluster

# These agents record their calls outside their state, so that the record outlives a host.
pytestmark = pytest.mark.filterwarnings("ignore::muster.testing.UnsavedDataWarning")


async def pause(seconds):
    """Let simulated time pass in an action."""
    await in_trio(trio.sleep, seconds)


class Lines(msgspec.Struct):
    lines: list[str] = []


class Chat(muster.Agent):
    state: Lines
    tries: ClassVar[list[str]] = []

    async def _talk(self, text, for_s=1.0):
        self.tries.append(text)
        self.state.lines.append(f"{text}?")
        self.entries[text] = len(self.entries)
        self.emit("chat.line.said", {"text": text})
        await pause(for_s)
        self.state.lines.append(f"{text}!")
        return len(self.state.lines)

    @muster.action(exclusive=True, timeout_s=20)
    async def say(self, text: str, for_s: float = 1.0) -> int:
        return await self._talk(text, for_s)

    @muster.action(exclusive=True, retries=2)
    async def insist(self, text: str, failures: int = 0) -> int:
        count = await self._talk(text)
        if len(self.tries) <= failures:
            raise ConnectionError("no model")
        return count

    @muster.action(exclusive=True, ends_with_call=True)
    async def whisper(self, text: str) -> int:
        return await self._talk(text, 5.0)

    @muster.action(exclusive=True)
    async def spoil(self, how: str):
        await self._talk(how)
        self.plan(1.0, Chat.note, "planned")
        if how == "error":
            raise KeyError(how)
        if how == "entries":
            self.entries.update(dict.fromkeys(map(str, range(5_000)), 1))
        self.state.lines.append({"size": "x" * 10**6, "type": 1, "value": object()}.get(how, ""))
        return object() if how == "answer" else None

    @muster.action(exclusive=True)
    async def risk(self, size: int) -> None:
        await self._talk("risk")
        self.state.lines.append("x" * size)

    @muster.action
    def regret(self, may_be_done: bool) -> None:
        self.state.lines.append(f"regret {may_be_done}")

    @muster.action(exclusive=True)
    async def ask_back(self, action: str):
        self.state.lines.append("asked")
        return await self.cluster.agent("mirror").call("back", name=self.name, what=action)

    @muster.action(exclusive=True)
    async def leave(self) -> None:
        await self._talk("bye")
        self.forget()

    @muster.action(exclusive=True)
    async def erase(self, text: str) -> list[str]:
        del self.entries[text]
        self.entries["draft"] = 0
        del self.entries["draft"]
        self.plan(5.0, Chat.note, "erased")
        return list(self.entries)

    @muster.action
    def note(self, text: str = "note") -> None:
        self.state.lines.append(text)

    @muster.action
    def weigh(self, data: bytes) -> None:
        self.note(str(len(data)))

    @muster.action
    def later(self, texts: list[str], delay_s: float = 0.5) -> None:
        for text in texts:
            self.plan(delay_s, Chat.say, text)

    @muster.action
    async def fetch(self) -> str:
        await pause(0.5)
        return "fetched"

    @muster.action(read_only=True)
    def show(self) -> tuple[list[str], list[str]]:
        return self.state.lines, list(self.entries)

    @muster.action(read_only=True)
    async def show_after(self, for_s: float) -> tuple[list[str], list[str]]:
        await pause(for_s)
        return self.show()

    outcomes: ClassVar = {fetch: note}
    failures: ClassVar = {risk: regret}
    routes: ClassVar = {"door.opened": note, "bell.rung": (say, insist)}


class KeyedChat(Chat):
    keyed = True


class Mirror(muster.Agent):
    @muster.action
    async def back(self, name: str, what: str):
        return await self.cluster.agent(*name.split("/")).call(what)


class Scene:
    """One chat, and calls to it in the background."""

    def __init__(self, world, chat, nursery):
        self.world = world
        self.call = chat.call
        self.results = []
        self._nursery = nursery

    async def begin(self, action, **params):
        async def call():
            try:
                self.results.append(await self.call(action, **params))
            except muster.MusterError as error:
                self.results.append(error)

        self._nursery.start_soon(call)
        await self.world.advance(0.1)

    async def lines(self):
        await self.world.advance(60.0)
        return (await self.call(Chat.show))[0]


@contextlib.asynccontextmanager
async def scene(kind):
    Chat.tries.clear()
    if kind == "harness":
        world = chat = AgentHarness(Chat())
    else:
        world = Cluster(Mirror, chat=KeyedChat if kind == "keyed" else Chat)
        chat = world.agent("chat", "anna" if kind == "keyed" else "")
    async with world, trio.open_nursery() as nursery:
        yield Scene(world, chat, nursery)


durable = pytest.mark.parametrize("kind", ["single", "keyed"])
everywhere = pytest.mark.parametrize("kind", ["single", "keyed", "harness"])


def said(*texts):
    return [text + end for text in texts for end in "?!"]


@everywhere
async def test_calls_signals_timers_and_outcomes_wait_for_a_turn_in_order(autojump_clock, kind):
    async with scene(kind) as chat:
        await chat.call(Chat.later, texts=["p", "q"], delay_s=0.9)
        await chat.begin(Chat.fetch)
        await chat.begin(Chat.say, text="a")
        await chat.begin(Chat.note)
        await chat.begin(Chat.say, text="b")
        await chat.world.send(muster.Emit("door.opened", {"key": "anna", "text": "door"}))
        expected = [*said("a"), "note", *said("b"), "door", "fetched", *said("p", "q")]
        assert await chat.lines() == expected


@everywhere
async def test_read_only_actions_run_beside_a_turn_and_see_what_was_before(autojump_clock, kind):
    async with scene(kind) as chat:
        await chat.call(Chat.say, text="a")
        await chat.begin(Chat.say, text="b")
        before = said("a"), ["a"]
        assert await chat.call(Chat.show) == before
        assert await chat.call(Chat.show_after, for_s=0.1) == before
        assert (chat.results, len(chat.world.emitted)) == ([], 1)
        assert await chat.call(Chat.show_after, for_s=5.0) == before
        assert await chat.call(Chat.show) == (said("a", "b"), ["a", "b"])


@everywhere
async def test_a_turn_deletes_entries_plans_and_forgets(autojump_clock, kind):
    async with scene(kind) as chat:
        await chat.call(Chat.say, text="a")
        await chat.call(Chat.say, text="b")
        assert await chat.call(Chat.erase, text="a") == ["b"]
        await chat.world.advance(6.0)
        assert await chat.call(Chat.show) == ([*said("a", "b"), "erased"], ["b"])
        await chat.begin(Chat.leave)
        await chat.call(Chat.note)
        assert await chat.call(Chat.show) == (["note"], [])


@everywhere
async def test_two_turns_of_one_signal_follow_each_other(autojump_clock, kind):
    async with scene(kind) as chat:
        await chat.world.send(muster.Emit("bell.rung", {"key": "anna", "text": "a"}))
        assert await chat.lines() == said("a", "a")


@everywhere
async def test_each_try_of_a_turn_begins_with_the_saved_state(autojump_clock, kind):
    async with scene(kind) as chat:
        assert await chat.call(Chat.insist, text="a", failures=2) == 2
        assert (len(Chat.tries), len(chat.world.emitted)) == (3, 1)


@pytest.mark.parametrize(
    ("how", "reason"),
    [
        *[(how, "failed") for how in ("error", "type", "value", "answer")],
        *[(how, "too-large") for how in ("size", "entries")],
    ],
)
async def test_a_failed_turn_leaves_nothing(autojump_clock, how, reason):
    async with scene("single") as chat:
        await chat.begin(Chat.spoil, how=how)
        await chat.call(Chat.note)
        await chat.world.advance(10.0)
        assert await chat.call(Chat.show) == (["note"], [])
        assert (chat.results[0].reason, chat.world.emitted) == (reason, [])


async def test_a_turn_that_times_out_frees_the_agent(autojump_clock):
    async with scene("single") as chat:
        await chat.begin(Chat.say, text="a", for_s=100.0)
        assert await chat.call(Chat.say, text="b") == 2
        assert "took longer than 20" in str(chat.results[0])


@durable
async def test_the_action_of_failures_follows_a_turn_that_is_not_saved(autojump_clock, kind):
    async with scene(kind) as chat:
        with pytest.raises(muster.Refused, match="cannot be saved"):
            await chat.call(Chat.risk, size=10**6)
        await chat.begin(Chat.risk, size=1)
        await chat.world.kill_host()
        assert await chat.lines() == ["regret True", "regret True"]


@durable
async def test_a_dead_host_drops_the_turn_and_the_waiting_call_runs_on_the_next(
    autojump_clock, kind
):
    async with scene(kind) as chat:
        await chat.begin(Chat.say, text="a")
        await chat.begin(Chat.say, text="b")
        await chat.world.kill_host()
        assert await chat.lines() == said("b")
        assert isinstance(chat.results[0], muster.OutcomeUnknown)


@durable
async def test_a_test_can_kill_the_host_during_a_turn(autojump_clock, kind):
    async with scene(kind) as chat:
        chat.world.kill_host_during("say")
        with pytest.raises(muster.OutcomeUnknown):
            await chat.call(Chat.say, text="a")
        assert await chat.lines() == []


async def test_a_stream_that_changes_the_state_must_be_a_turn(autojump_clock):
    class Careless(muster.Agent):
        state: Lines

        @muster.action
        async def say(self):
            self.state.lines.append("a")
            yield "a"

    async with Cluster(Careless) as cluster:
        words = cluster.agent("careless").stream(Careless.say)
        assert await anext(words) == "a"
        with pytest.raises(muster.Refused, match="declare it with exclusive=True"):
            await anext(words)


@durable
@pytest.mark.parametrize("is_saved", [False, True])
async def test_a_turn_with_retries_counts_once_if_its_host_dies_in_the_save(
    autojump_clock, kind, is_saved
):
    async with scene(kind) as chat:
        await chat.begin(Chat.insist, text="a")
        chat.world.kill_host_at_save(is_saved=is_saved)
        assert (await chat.lines(), chat.results) == (said("a"), [2])
        assert len(Chat.tries) == (1 if is_saved else 2)


@durable
@pytest.mark.parametrize(("for_s", "first"), [(2.0, said("a")), (19.0, [])])
async def test_a_new_version_waits_for_the_turn_and_takes_the_waiting_calls(
    autojump_clock, kind, for_s, first
):
    class Loud(KeyedChat if kind == "keyed" else Chat):
        async def _talk(self, text, for_s=1.0):
            return await super()._talk(text.upper(), for_s)

    async with scene(kind) as chat:
        await chat.begin(Chat.say, text="a", for_s=for_s)
        await chat.begin(Chat.say, text="b")
        await chat.world.replace(chat=Loud)
        assert await chat.lines() == [*first, *said("B")]


@durable
async def test_a_caller_that_leaves_loses_its_place_but_not_its_turn(autojump_clock, kind):
    async with scene(kind) as chat:
        await chat.begin(Chat.say, text="a", for_s=5.0, timeout_s=1.0)
        await chat.begin(Chat.say, text="b", timeout_s=1.0)
        assert await chat.lines() == said("a")
        await chat.begin(Chat.whisper, text="c", timeout_s=1.0)
        assert (await chat.lines(), Chat.tries) == (said("a"), ["a", "c"])


@durable
async def test_a_cycle_is_refused_at_once_unless_it_only_reads(autojump_clock, kind):
    async with scene(kind) as chat:
        began = chat.world.clock.now()
        with pytest.raises(muster.Refused, match="note would wait for the turn ask_back") as error:
            await chat.call(Chat.ask_back, "note")
        assert error.value.reason == "circle"
        assert await chat.call(Chat.ask_back, "show") == [[], []]
        assert chat.world.clock.now() - began < 1.0
        assert await chat.lines() == ["asked"]


@durable
@pytest.mark.slow
async def test_a_burst_of_turns_outlasts_the_timeout_of_one_call(autojump_clock, kind):
    async with scene(kind) as chat:
        for number in range(50):
            await chat.begin(Chat.say, text=str(number))
        assert await chat.lines() == said(*Chat.tries)
        assert chat.results == list(range(2, 102, 2))


def test_exclusive_is_refused_where_it_has_no_meaning():
    async def waits(self): ...

    with pytest.raises(muster.UsageError, match="a plain action runs alone anyway"):
        muster.action(exclusive=True)(lambda _: None)
    with pytest.raises(muster.UsageError, match="either exclusive or read_only"):
        muster.action(exclusive=True, read_only=True)(waits)
    with pytest.raises(muster.UsageError, match="only a method"):
        muster.action(exclusive=True, name="Waits")(waits)

    class Chained(Chat):
        outcomes: ClassVar = {Chat.say: Chat.note}

    with pytest.raises(muster.UsageError, match="say is exclusive, so it can have no `outcomes`"):
        Chained()


@durable
async def test_large_arguments_keep_their_place_behind_a_long_turn(autojump_clock, kind):
    async with scene(kind) as chat:
        for text in "abcd":
            await chat.begin(Chat.say, text=text, for_s=19.0, timeout_s=200.0)
        await chat.begin(Chat.weigh, data=bytes(2_000_000), timeout_s=200.0)
        await chat.begin(Chat.note, timeout_s=200.0)
        await chat.world.advance(60.0)
        assert await chat.lines() == [*said(*"abcd"), "2000000", "note"]


@pytest.mark.parametrize("for_s", [4.0, 14.0, 19.0])
@pytest.mark.slow
async def test_a_burst_of_turns_outlasts_the_timeout_of_its_calls(autojump_clock, for_s):
    async with scene("keyed") as chat:
        for number in range(10):
            await chat.begin(Chat.say, text=str(number), for_s=for_s)
        await chat.world.advance(200.0)
        assert chat.results == [*range(2, 22, 2)]
