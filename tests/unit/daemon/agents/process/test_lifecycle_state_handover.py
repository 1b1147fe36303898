"""An agent that may overlap, on both sides of a partition."""

from __future__ import annotations

import functools
import itertools
import random
from collections.abc import Awaitable, Callable
from typing import Any

import msgspec
import pytest
import trio
from trio.testing import MockClock

from muster.agents.process.lifecycle import AgentRun, Ports, TakenOver
from muster.base.world import TrioClock
from muster.runtime.actions import ActionContext, action
from muster.runtime.agent import Agent
from muster.runtime.variable import Variable
from muster_protocol.agents import journal, search
from muster_protocol.agents.entries import CHANGES_MAX
from muster_protocol.agents.link import (
    OUTCOMES,
    AgentCall,
    AgentOpened,
    CallReply,
    Ending,
    Message,
    OfStep,
    OpenAgent,
    SaveState,
    StateSaved,
)
from muster_protocol.agents.ownership import ALONE_AFTER_S
from muster_protocol.agents.process_control import StartAgent
from muster_protocol.agents.state import APARTS, SAVED_STATES, Apart, SaveSessions
from muster_protocol.base import features
from muster_protocol.base.wire.framing import encode
from muster_protocol.errors import first_of
from muster_protocol.programs.records import APART, STATES
from muster_protocol.store.commands import Command, Done, Get, Rejected
from muster_protocol.store.registry import Registry


class Total(msgspec.Struct, frozen=True):
    sum: int = 0


class Amount(msgspec.Struct, frozen=True):
    amount: int


class Sides(msgspec.Struct, frozen=True):
    other: Total
    before: Total


@action(name="Add", params=Amount)
def add(state: Total, params: Amount, context: ActionContext) -> Any:
    after = Total(state.sum + params.amount)
    return after, (context.reply(after.sum),)


@action(name="Merge", params=Sides)
def merge(state: Total, params: Sides, _: ActionContext) -> Any:
    return Total(state.sum + params.other.sum - params.before.sum), ()


class Counter(Agent):
    state_schema = Total
    actions = (add,)


class Merging(Counter):
    actions = (add, merge)


class VirtualClock(TrioClock):
    def wall(self) -> float:
        return 1e9 + trio.current_time()


class Cluster:
    """A store, and the hosts with their instances of one agent."""

    def __init__(self, nursery: trio.Nursery, kind: type[Agent]) -> None:
        self.store = Registry()
        self.why: dict[int, str] = {}
        """Why each instance has ended."""
        self.runs: dict[int, AgentRun] = {}
        self.is_full = False
        self.is_answer_lost = False
        """Whether the next save of a host that is cut off was committed just before."""
        self._nursery = nursery
        self._kind = kind
        self._cut: set[int] = set()
        self._waiting: list[Callable[[], None]] = []
        self._numbers = itertools.count(1)
        self._saves: dict[int, SaveSessions] = {}

    async def start(self, epoch: int) -> None:
        """Start a instance of the agent, and wait until it takes calls."""
        is_running = trio.Event()
        start = StartAgent("counter", epoch, "a", may_overlap=True)
        send = functools.partial(self._take, epoch)
        ports = Ports(send, self._newest, VirtualClock(), node=f"n{epoch}", saves_in_bulk=True)
        run = AgentRun(start, self._kind(), ports)
        self.runs[epoch] = run
        self._saves[epoch] = SaveSessions(lambda: f"s{next(self._numbers)}")
        self._nursery.start_soon(self._live, epoch, run, is_running)
        await is_running.wait()

    async def _live(self, epoch: int, run: AgentRun, is_running: trio.Event) -> None:
        try:
            await run.run(on_running=is_running.set)
            self.why[epoch] = ""
        except* TakenOver as group:
            self.why[epoch] = str(first_of(group))

    async def call(self, epoch: int, action: str, **params: Any) -> Any:
        """Call this instance. None if it has ended, or ends before it answers."""
        answer = await self._ask(
            epoch, AgentCall(0, "counter", action, encode(params), f"c{next(self._numbers)}", 1)
        )
        return OUTCOMES.decode(answer.outcome).value if isinstance(answer, CallReply) else None

    async def add_in_step(self, epoch: int, number: int) -> Any:
        """Make the call with this number of another agent's saved step."""
        id_ = f"step{number}"
        call = AgentCall(0, "counter", "Add", encode({"amount": 1}), id_, 1)
        call = msgspec.structs.replace(call, request_id=id_, id_is_optional=True, step=OfStep(id_))
        answer = await self._ask(epoch, call)
        assert isinstance(answer, CallReply)
        return OUTCOMES.decode(answer.outcome).value

    async def _ask(self, epoch: int, call: AgentCall) -> Ending:
        endings: list[Ending] = []
        has_ended = trio.Event()
        self.runs[epoch].receive_call(
            call, lambda ending: (endings.append(ending), has_ended.set())
        )
        await has_ended.wait()
        return endings[0]

    def _newest(self, call: AgentCall) -> Awaitable[Ending]:
        """Carry a call to the instance that the cluster knows."""
        assert call.agent == "counter/0", "any other instance has another state"
        return self._ask(max(self.runs), msgspec.structs.replace(call, agent="counter"))

    def cut(self, epoch: int) -> None:
        """Isolate the host of this instance."""
        self._cut.add(epoch)

    def is_cut(self, epoch: int) -> bool:
        return epoch in self._cut

    def heal(self) -> None:
        self._cut.clear()
        waiting = self._waiting
        self._waiting = []
        for act in waiting:
            act()

    def _take(self, epoch: int, message: Message) -> None:
        """A instance has sent something to its daemon."""
        if isinstance(message, SaveState):
            command = self._saves[epoch].begin(message, wall=0.0)
            if epoch in self._cut and epoch == max(self.runs) and self.is_answer_lost:
                self.is_answer_lost = False
                self.store.apply(command)
            self._save(epoch, command)
        elif epoch in self._cut:
            self._waiting.append(functools.partial(self._take, epoch, message))
        elif isinstance(message, OpenAgent):
            entry = self._read(STATES)
            revision, value = (entry.revision, entry.value) if entry is not None else (0, None)
            self._deliver(epoch, AgentOpened("counter", epoch, revision, value))

    def _save(self, epoch: int, command: Command) -> None:
        """The daemon repeats a save until its outcome is certain."""
        if epoch in self._cut:
            self._waiting.append(functools.partial(self._save, epoch, command))
        else:
            result = Rejected(0, "it is full") if self.is_full else self.store.apply(command)
            self._deliver(epoch, *self._saves[epoch].ended(command, result))

    def _deliver(self, epoch: int, message: AgentOpened | StateSaved) -> None:
        trio.lowlevel.current_trio_token().run_sync_soon(self.runs[epoch].receive, message)

    def _read(self, prefix: str) -> Any:
        found = self.store.read(Get(f"{prefix}counter"))
        return found.entry if isinstance(found, Done) else None

    def saved(self) -> Any:
        return msgspec.msgpack.decode(SAVED_STATES.decode(self._read(STATES).value).state)

    def apart(self) -> Apart | None:
        """What is left of a instance that was alone."""
        entry = self._read(APART)
        return None if entry is None else APARTS.decode(entry.value)


@pytest.mark.parametrize("kind", [Merging, Counter])
async def test_both_sides_count_and_the_newer_holder_merges_the_other(
    kind: type[Agent], autojump_clock: MockClock
) -> None:
    async with trio.open_nursery() as nursery:
        cluster = Cluster(nursery, kind)
        await cluster.start(1)
        assert await cluster.call(1, "Add", amount=5) == 5
        cluster.cut(1)
        began = trio.current_time()
        assert await cluster.call(1, "Add", amount=1) == 6
        assert trio.current_time() - began >= ALONE_AFTER_S
        began = trio.current_time()
        assert await cluster.call(1, "Add", amount=1) == 7
        assert trio.current_time() == began, "alone, it waits no more"
        await cluster.start(2)
        assert await cluster.call(2, "Add", amount=10) == 15
        cluster.heal()
        await trio.sleep(3.0)
        assert 1 in cluster.why
        is_merged = kind is Merging
        assert await cluster.call(2, "Add", amount=0) == (17 if is_merged else 15)
        apart = cluster.apart()
        assert apart is not None
        assert msgspec.msgpack.decode(apart.saved.state) == {"sum": 7}
        assert (apart.node, apart.is_merged) == ("n1", is_merged)
        assert is_merged or "no action 'Merge'" in apart.why_not
        cluster.runs[2].stop()


@pytest.mark.parametrize("is_alone_first", [False, True])
async def test_receipts_never_stall_an_agent_that_is_alone(
    autojump_clock: MockClock, is_alone_first: bool
) -> None:
    """It cannot save, so writing or deleting them would fill its next save."""
    async with trio.open_nursery() as nursery:
        cluster = Cluster(nursery, Counter)
        cluster.store.version = features.DURABLE_TURNS.cluster_version
        await cluster.start(1)
        with trio.fail_after(600):
            for number in range(count := 2 * CHANGES_MAX):
                if is_alone_first and number == 1:
                    cluster.cut(1)
                await cluster.add_in_step(1, number)
            cluster.cut(1)
            await cluster.call(1, "Add", amount=1)
            assert await cluster.add_in_step(1, 0) == 1
        autojump_clock.jump(2 * journal.STEP_CALL_RETENTION_S)
        await trio.sleep(5)
        with trio.fail_after(5):
            assert await cluster.call(1, "Add", amount=1) == count + 2
        cluster.heal()
        await trio.sleep(5)
        assert cluster.saved() == {"sum": count + 2}
        cluster.runs[1].stop()


class Level(Variable):
    values = search.Number(1, 9)


async def test_a_variable_learns_from_both_sides(autojump_clock: MockClock) -> None:
    async with trio.open_nursery() as nursery:
        cluster = Cluster(nursery, Level)
        await cluster.start(1)
        await cluster.call(1, "Feedback", value=5, result=0.5)
        cluster.cut(1)
        await cluster.call(1, "Feedback", value=7, result=0.7)
        await cluster.start(2)
        await cluster.call(2, "Feedback", value=3, result=0.3)
        cluster.heal()
        await trio.sleep(3.0)
        rows = await cluster.call(2, "Tried")
        assert [(row["value"], row["results"]) for row in rows] == [(7, 1), (5, 1), (3, 1)]
        assert (apart := cluster.apart()) is not None
        assert apart.is_merged
        cluster.runs[2].stop()


async def test_nothing_is_handed_over_if_the_newer_holder_has_it_all(
    autojump_clock: MockClock,
) -> None:
    async with trio.open_nursery() as nursery:
        cluster = Cluster(nursery, Merging)
        await cluster.start(1)
        assert await cluster.call(1, "Add", amount=5) == 5
        cluster.cut(1)
        cluster.is_answer_lost = True
        assert await cluster.call(1, "Add", amount=1) == 6
        await cluster.start(2)
        cluster.heal()
        await trio.sleep(3.0)
        assert cluster.why[1] == "another host has taken it over"
        assert cluster.apart() is None
        assert await cluster.call(2, "Add", amount=0) == 6
        cluster.runs[2].stop()


@pytest.mark.parametrize("is_full", [False, True])
async def test_nothing_is_lost_if_nobody_has_taken_the_agent_over(
    is_full: bool, autojump_clock: MockClock
) -> None:
    async with trio.open_nursery() as nursery:
        cluster = Cluster(nursery, Merging)
        await cluster.start(1)
        assert await cluster.call(1, "Add", amount=5) == 5
        cluster.cut(1)
        assert await cluster.call(1, "Add", amount=1) == 6
        assert await cluster.call(1, "Add", amount=1) == 7
        cluster.is_full = is_full
        cluster.heal()
        await trio.sleep(3.0)
        cluster.is_full = False
        await trio.sleep(3.0)
        assert cluster.saved() == {"sum": 7}
        assert cluster.apart() is None
        assert await cluster.call(1, "Add", amount=1) == 8
        assert cluster.saved() == {"sum": 8}, "its answers wait again"
        cluster.runs[1].stop()


@pytest.mark.parametrize("seed", range(10))
async def test_every_answered_call_counts_once_after_any_partitions(
    seed: int, autojump_clock: MockClock
) -> None:
    rng = random.Random(seed)
    answered = 0
    newest = 1
    async with trio.open_nursery() as nursery:
        cluster = Cluster(nursery, Merging)
        await cluster.start(newest)

        async def call(epoch: int) -> None:
            nonlocal answered
            answer = await cluster.call(epoch, "Add", amount=1)
            answered += answer is not None

        for _ in range(40):
            step = rng.choice(("call", "call", "call", "cut", "replace", "heal", "wait"))
            if step == "call":
                nursery.start_soon(call, rng.choice([*cluster.runs.keys() - cluster.why.keys()]))
            elif step == "cut":
                cluster.cut(newest)
                cluster.is_answer_lost = rng.random() < 0.5
            elif step == "replace" and cluster.is_cut(newest):
                newest += 1
                await cluster.start(newest)
            elif step == "heal":
                cluster.heal()
            await trio.sleep(rng.choice((0.0, 0.0, 1.0, 8.0)))
        cluster.heal()
        await trio.sleep(30.0)
        for epoch in cluster.runs.keys() - cluster.why.keys() - {newest}:
            cluster.runs[epoch].stop()  # the cluster does so
        await trio.sleep(30.0)
        assert await cluster.call(newest, "Add", amount=0) == answered
        cluster.runs[newest].stop()
