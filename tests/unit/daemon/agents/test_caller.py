"""How a node calls agents, and saves their states."""

from __future__ import annotations

import functools
from types import SimpleNamespace
from typing import Any

import msgspec
import pytest
import trio
import trio.testing

from muster.agents.caller import AgentCaller
from muster.base.world import SystemEntropy
from muster.runtime._frame_batcher import FrameBatcher
from muster.runtime.lines import Line
from muster_protocol.agents.link import NEW, AgentCall, CallOutcome, CallReply, OfStep
from muster_protocol.base.wire.framing import encode
from muster_protocol.base.wire.hello import Purpose
from muster_protocol.errors import OutcomeUnknown, Refused
from muster_protocol.programs.records import (
    PROGRAMS,
    AgentCode,
    Allocation,
    Program,
    Task,
    allocation_key,
    record_bytes,
)
from muster_protocol.store.commands import Command, Put
from muster_protocol.store.registry import Registry
from muster_protocol.types import Address, NodeId
from testkit.fake_node import FakeNode


class Store:
    """A replica on this node."""

    def __init__(self) -> None:
        self.applied = Registry()

    def put(self, key: str, value: bytes) -> None:
        self.applied.apply(Command(f"{self.revision():032x}", 1, 0, 0.0, Put(key, value)))

    def place(self, task: Task, node: str) -> None:
        """The only program runs on this node."""
        self.put(PROGRAMS + "it", record_bytes(Program(task=task)))
        self.put(
            allocation_key("it"), record_bytes(Allocation(node=node, session="5" * 32, version=1))
        )

    def revision(self) -> int:
        return self.applied.revision


class Streams:
    """All hosts are switched off. `dialled`: when a host was called first."""

    def __init__(self) -> None:
        self.handlers: dict[Any, Any] = {}
        self.dialled: dict[NodeId, float] = {}

    async def dial(self, peer: NodeId, to: Address, purpose: Purpose) -> Any:
        self.dialled.setdefault(peer, trio.current_time())
        await trio.sleep_forever()


@pytest.fixture
def streams() -> Streams:
    return Streams()


@pytest.fixture
def caller(store: Store, streams: Streams) -> AgentCaller:
    async def no_worker(_: str) -> Any:
        raise ConnectionRefusedError

    network = SimpleNamespace(dial_here=no_worker)
    others = [SimpleNamespace(id=node, address=Address("10.0.0.1", 7411)) for node in ("n2", "n3")]
    node = FakeNode(
        entropy=SystemEntropy(),
        dial_worker=lambda: network.dial_here(""),
        me="n1",
        streams=streams,
        store=lambda: store,
        others=lambda: others,
        names=lambda: {"n1": "one", "n2": "two"},
    )
    return AgentCaller(node)


@pytest.fixture
def store() -> Store:
    return Store()


CALL = AgentCall(0, "it", "Add", b"\x80", "s", 1)


async def test_a_call_of_an_ordinary_program_is_refused_at_once(
    caller: AgentCaller, store: Store, autojump_clock: trio.testing.MockClock
) -> None:
    store.place(Task(command=("serve",)), "n1")
    with pytest.raises(Refused, match="takes no calls"):
        await caller.call(CALL, deadline=trio.current_time() + 30)


async def test_many_calls_find_an_agent_soon_after_its_host_was_switched_off(
    caller: AgentCaller, store: Store, streams: Streams, autojump_clock: trio.testing.MockClock
) -> None:
    agent, start = Task(agent=AgentCode(module="counter")), trio.current_time()
    store.place(agent, "n2")
    async with trio.open_nursery() as nursery:
        nursery.start_soon(caller.serve)
        for _ in range(50):
            nursery.start_soon(functools.partial(caller.call, CALL, deadline=start + 30))
        await trio.sleep(12)
        store.place(agent, "n3")
        await trio.sleep(3)
        nursery.cancel_scope.cancel()
    assert NodeId("n3") in streams.dialled


async def test_a_call_that_its_agent_never_answers_ends_in_time(
    caller: AgentCaller, store: Store, autojump_clock: trio.testing.MockClock
) -> None:
    """The first attempt has no task, and so no time-out of its own."""
    store.place(Task(agent=AgentCode(module="counter")), "n1")
    caller.here["it"] = Line(FrameBatcher(_send_nowhere))
    answers: list[Any] = []
    async with trio.open_nursery() as nursery:
        nursery.start_soon(caller.serve)
        caller.begin(CALL, answers.append, deadline=trio.current_time() + 30)
        await trio.sleep(29.9)
        assert not answers
        await trio.sleep(0.2)
        with pytest.raises(OutcomeUnknown):
            await answers[0]()
        nursery.cancel_scope.cancel()


class Copy(FrameBatcher):
    """An instance of the agent. `known`: it has got the call before."""

    def __init__(self, caller: AgentCaller, name: str, *, known: bool) -> None:
        super().__init__(_send_nowhere)
        self.known = known
        self.done: list[str] = []
        self.line = caller.here[name] = Line(self)

    def add(self, message: Any) -> None:
        is_new = message.is_question and not self.known
        if not (message.is_question or self.known):
            self.done.append(message.agent)
        outcome = NEW if is_new else CallOutcome(message.agent)
        answer = CallReply(message.number, encode(outcome))
        trio.lowlevel.current_trio_token().run_sync_soon(self.line.answered, answer)


@pytest.mark.parametrize("knows", [0, 1, None])
@pytest.mark.parametrize("repeat", [{"since": 3}, {"step": OfStep("place", begun_wall=1.0)}])
async def test_a_repeated_call_is_done_by_one_instance(
    caller: AgentCaller,
    store: Store,
    autojump_clock: trio.testing.MockClock,
    knows: int | None,
    repeat: dict[str, Any],
) -> None:
    """A client or a step repeats it, and only the instance that did it remembers it."""
    task = Task(agent=AgentCode(module="counter"))
    store.put(PROGRAMS + "it", record_bytes(Program(task=task, replicas=2)))
    for slot in ("0", "1"):
        store.put(allocation_key("it", slot), record_bytes(Allocation(node="n1", session="5" * 32)))
    copies = [Copy(caller, name, known=knows == at) for at, name in enumerate(("it", "it/1"))]
    answers: list[Any] = []
    repeated = msgspec.structs.replace(CALL, **repeat)
    caller.begin(repeated, answers.append, deadline=trio.current_time() + 30)
    outcome = await answers[0]()
    assert outcome.value in {None: ("it", "it/1"), 0: ("it",), 1: ("it/1",)}[knows]
    assert [done for copy in copies for done in copy.done] == (
        [outcome.value] if knows is None else []
    )


async def test_a_stopping_daemon_refuses_no_call_that_may_be_done(
    caller: AgentCaller, store: Store, nursery: trio.Nursery, autojump_clock: trio.testing.MockClock
) -> None:
    """Its client would take the refusal for the end of the call."""
    store.place(Task(agent=AgentCode(module="counter")), "n1")
    line = caller.here["it"] = Line(FrameBatcher(_send_nowhere))
    outcomes: list[CallOutcome] = []

    async def call() -> None:
        outcomes.append(await caller.call(CALL, deadline=trio.current_time() + 30))

    nursery.start_soon(call)
    await trio.sleep(1.0)
    state, store.applied = store.applied, None  # so the leader is asked, and nobody answers
    store.revision = lambda: 0
    line.end()
    await trio.sleep(1.0)
    Copy(caller, "it", known=True)
    store.applied = state
    await trio.sleep(1.0)
    assert [outcome.value for outcome in outcomes] == ["it"]


def test_the_busiest_agent_of_a_host_is_reported_once(caller: AgentCaller) -> None:
    for name, percent in (("idle", 3), ("jobs", 97)):
        line = caller.here[name] = Line(FrameBatcher(_send_nowhere))
        line.answered(CallReply(1, b"", busy_percent=percent))
        line.answered(CallReply(2, b""))
    assert caller.busy() == ("jobs", 0.97)
    assert caller.busy()[1] == 0.0


async def _send_nowhere(_frame: bytes) -> None:
    """The process hangs."""


async def test_a_call_that_times_out_names_the_host_that_it_cannot_connect_to(
    caller: AgentCaller, store: Store, autojump_clock: trio.testing.MockClock
) -> None:
    store.place(Task(agent=AgentCode(module="counter")), "n2")
    with pytest.raises(Refused, match="it is on two, to which this host gets no connection"):
        await caller.call(CALL, deadline=trio.current_time() + 3)
