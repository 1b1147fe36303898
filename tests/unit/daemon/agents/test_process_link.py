"""How a node saves the states of agents."""

from __future__ import annotations

import functools
from collections.abc import Callable
from types import SimpleNamespace
from typing import Any

import pytest
import trio
import trio.testing

import muster
import muster.testing
from muster.agents.process_link import AgentProcessLink, ProcessServices, _MeasuredLine
from muster.agents.store_client import StoreClient
from muster.base.world import TrioClock
from muster.runtime._frame_batcher import FrameBatcher
from muster.runtime.bus import Bus
from muster_protocol.agents.journal import RECEIPTS
from muster_protocol.agents.link import (
    FRAMES,
    OUTCOMES,
    AgentCall,
    AgentOpened,
    Begin,
    CallOutcome,
    CallReply,
    EntriesOpened,
    NotHere,
    OpenAgent,
    OpenShard,
    SaveState,
    StateSaved,
)
from muster_protocol.agents.recent_calls import RecentCalls
from muster_protocol.agents.state import SavedState
from muster_protocol.base.wire.framing import encode
from muster_protocol.limits import CONTROL_FRAME_BYTES_MAX
from muster_protocol.programs.records import STATES, entries_of
from muster_protocol.store.commands import Command, Done, KeyValue, List, NotFound, Put
from muster_protocol.store.registry import Registry


async def test_calls_are_measured_until_their_answer_or_the_end_of_their_agent(
    autojump_clock: Any,
) -> None:
    async def nowhere(data: bytes) -> None:
        del data

    recent: dict[str, RecentCalls] = {}
    line = _MeasuredLine(FrameBatcher(nowhere), TrioClock(), recent)
    for _ in range(4):
        line.begin(AgentCall(0, "cart", "Add", b"\x80", "s", 1), lambda ending: None)
    await trio.sleep(0.05)
    line.answered(CallReply(1, encode(CallOutcome({"total": 3}))))
    line.answered(CallReply(2, encode(CallOutcome(refusal="failed", why="ValueError: no"))))
    line.answered(NotHere(3))  # nothing has happened, and its caller tries again
    line.end()
    figures = recent["cart"].figures(trio.current_time())
    assert figures is not None
    assert (figures.calls, figures.errors) == (3, 2)
    assert 0.047 < figures.median_s < 0.053


class Chest(muster.Agent):
    @muster.action
    def take(self) -> None:
        """It has the name of a queue's action."""


async def test_the_waits_for_jobs_and_results_are_no_latency(autojump_clock: Any) -> None:
    async with muster.testing.Cluster(Chest, mails=muster.Queue) as cluster:
        mails = cluster.agent("mails")
        job = await mails.call("put", data="anna", in_s=60.0)
        for _ in range(3):
            await mails.call("take", within_s=3.0)
            await mails.call("result", id=job, within_s=3.0)
        with pytest.raises(muster.Refused):
            await mails.call("result", id="unknown")
        await cluster.agent("chest").call("take")
        now = cluster.clock.now()
        figures = {name: calls.figures(now) for name, calls in cluster._caller.recent.items()}
    assert (figures["mails"].calls, figures["mails"].errors, figures["chest"].calls) == (2, 1, 1)
    assert figures["mails"].median_s < 0.1
    assert cluster._caller.call_seconds.sum_s < 0.1


async def test_a_deferred_call_counts_once_and_with_its_whole_wait(autojump_clock: Any) -> None:
    recent: dict[str, RecentCalls] = {}
    line = _MeasuredLine(FrameBatcher(None), TrioClock(), recent)
    deferral = CallOutcome(7, "busy", "all threads are busy", is_forgotten=True)
    for waited_s, outcome in enumerate([deferral] * 4 + [CallOutcome()]):
        call = AgentCall(0, "model", "predict", b"\x80", "s", 1, waited_s=waited_s)
        number = line.begin(call, lambda ending: None)
        await trio.sleep(1.0)
        line.answered(CallReply(number, encode(outcome)))
    figures = recent["model"].figures(trio.current_time())
    assert (figures.calls, figures.errors) == (1, 0)
    assert figures.median_s == pytest.approx(5.0, rel=0.1)


ANNA = "cart/17/anna"
SHARD_EPOCH = 7


class Cluster:
    """A store, and the replica of a node that may lag behind it."""

    def __init__(self) -> None:
        self.all, self.applied = Registry(), Registry()
        self.log: list[Command] = []
        self.asked = 0
        self.heard = 0

    def put(self, value: bytes) -> int:
        session = f"{len(self.log):032x}"
        self.log.append(Command(session, 1, self.all.revision, 0.0, Put(STATES + ANNA, value)))
        return self.all.apply(self.log[-1]).revision

    def catch_up(self) -> None:
        for command in self.log[self.applied.applied :]:
            self.applied.apply(command)

    def revision(self) -> int:
        return max(self.heard, self.applied.revision)

    async def submit(self, operation: Any) -> Any:
        self.asked += 1
        found = self.all.read(operation)
        self.heard = found.revision
        return found


def as_node(cluster: Cluster) -> Any:
    return SimpleNamespace(
        clock=TrioClock(), bus=Bus(), store=lambda: cluster, cluster_version=lambda: 0
    )


def link_of(node: Any, writer: Any, submit: Any, sender: Any, nursery: Any) -> AgentProcessLink:
    store: Any = SimpleNamespace(
        submit=submit, current=node.store, has_version=StoreClient(node).has_version
    )
    no_calls: Any = None
    services = ProcessServices(store, writer, no_calls, here={}, recent={})
    return AgentProcessLink(node, services, sender, nursery)


async def test_a_shard_reads_the_replica_of_its_host_once_that_has_all_its_saves() -> None:
    """The first state is read through the quorum, and so is each one that the replica may lack."""
    cluster, shown, saved = Cluster(), list[AgentOpened](), list[Callable[[StateSaved], object]]()

    async def send(frame: bytes) -> None:
        shown.extend(each for each in FRAMES.decode(frame) if isinstance(each, AgentOpened))

    async with trio.open_nursery() as nursery:
        sender: Any = FrameBatcher(send)
        nursery.start_soon(sender.run)
        writer: Any = SimpleNamespace(
            write=lambda writes, on_saved, *_: saved.append(functools.partial(on_saved, *writes))
        )
        process = link_of(as_node(cluster), writer, cluster.submit, sender, nursery)

        async def read() -> tuple[bytes | None, int]:
            """The state that the shard gets, and how often the quorum was asked until then."""
            process.receive((OpenAgent(ANNA, SHARD_EPOCH),))
            await trio.testing.wait_all_tasks_blocked()
            return shown[-1].value, cluster.asked

        def save(value: bytes) -> None:
            process.receive((SaveState(ANNA, SHARD_EPOCH, 0, value),))
            saved[-1](StateSaved(ANNA, SHARD_EPOCH, 0, cluster.put(value)))

        cluster.put(b"by an earlier holder")
        assert await read() == (b"by an earlier holder", 1)
        assert await read() == (b"by an earlier holder", 2)
        cluster.catch_up()
        assert await read() == (b"by an earlier holder", 2)
        save(b"mine")
        assert await read() == (b"mine", 3)
        cluster.catch_up()
        assert await read() == (b"mine", 3)
        cluster.put(b"by somebody else")
        saved[-1](StateSaved(ANNA, SHARD_EPOCH, 0, 0))
        assert await read() == (b"by somebody else", 4)
        nursery.cancel_scope.cancel()


@pytest.mark.parametrize("catches_up", [True, False])
async def test_an_agent_on_the_disk_needs_only_the_saves_before_it_woke(autojump_clock, catches_up):
    cluster, shown, saved = Cluster(), [], []

    def save(state):
        process.receive((state,))
        saved[-1](StateSaved(state.agent, SHARD_EPOCH, 0, cluster.put(b"new")))

    async def read_applied(work, *, revision):
        assert revision == cluster.all.revision
        cluster.applied.paged.cache.admit(on_disk)
        if catches_up:
            cluster.catch_up()
        save(SaveState("cart/17/ben", SHARD_EPOCH, 0, b"new"))
        return work(cluster.applied)

    async def send(frame):
        shown.extend(each.value for each in FRAMES.decode(frame) if isinstance(each, AgentOpened))

    cluster.read_applied = read_applied
    cluster.applied.paged.open_bytes_max = 0
    cluster.put(b"old")
    cluster.catch_up()
    on_disk = cluster.applied.paged.cache.next_to_write(2**20)
    cluster.applied.paged.cache.written(on_disk)
    cluster.applied.paged.cache.trim(0)
    async with trio.open_nursery() as nursery:
        sender = FrameBatcher(send)
        nursery.start_soon(sender.run)
        writer = SimpleNamespace(
            write=lambda writes, on_saved, *_: saved.append(functools.partial(on_saved, *writes))
        )
        process = link_of(as_node(cluster), writer, cluster.submit, sender, nursery)
        for _ in range(2):
            process.receive((OpenAgent(ANNA, SHARD_EPOCH),))
            await trio.sleep(0.5)
            save(SaveState(ANNA, SHARD_EPOCH, 0, b"new"))
        nursery.cancel_scope.cancel()
    assert shown == [b"old", b"new"]
    assert cluster.asked == (1 if catches_up else 2)


async def test_entries_come_with_the_state_to_which_they_belong() -> None:
    """A late save comes while they are read, page by page."""
    cluster, shown = Cluster(), list[Any]()
    session = (f"{number:032x}" for number in range(10_000))

    def save(**entries: bytes) -> None:
        for key, value in {STATES + ANNA: b"state", **entries}.items():
            change = Put(key if key.startswith("\0") else entries_of(ANNA) + key, value)
            cluster.all.apply(Command(next(session), 1, cluster.all.revision, 0.0, change))

    async def submit(operation: Any) -> Any:
        found = await cluster.submit(operation)
        if isinstance(operation, List) and operation.after and cluster.asked == 2:
            save(k0001=b"late")
        return found

    async def send(frame: bytes) -> None:
        shown.extend(FRAMES.decode(frame))

    save(**{f"k{number:04}": b"1" for number in range(1_500)})
    async with trio.open_nursery() as nursery:
        sender: Any = FrameBatcher(send)
        nursery.start_soon(sender.run)
        process = link_of(as_node(cluster), None, submit, sender, nursery)
        process.receive((OpenAgent(ANNA, SHARD_EPOCH, with_entries=True),))
        await trio.testing.wait_all_tasks_blocked()
        nursery.cancel_scope.cancel()
    assert isinstance(shown[-1], AgentOpened)
    parts = [each for each in shown if isinstance(each, EntriesOpened)]
    assert [part.is_first for part in parts] == [True, False, True, False]
    entries = parts[-2].entries | parts[-1].entries
    assert (len(entries), entries["k0001"]) == (1_500, b"late")


async def test_entries_wait_for_the_cluster_version() -> None:
    """An older release would run the agent without them."""
    shown, written = list[Any](), list[SaveState]()

    async def send(frame: bytes) -> None:
        shown.extend(FRAMES.decode(frame))

    async with trio.open_nursery() as nursery:
        sender: Any = FrameBatcher(send)
        nursery.start_soon(sender.run)
        writer: Any = SimpleNamespace(write=lambda writes, *_: written.extend(writes))
        node = as_node(Cluster())
        process = link_of(node, writer, None, sender, nursery)
        save = SaveState("shop", 5, 3, b"x", entries={"a": b"1"})
        for node.cluster_version in (lambda: 2, lambda: 3):
            process.receive((save,))
            await trio.testing.wait_all_tasks_blocked()
        nursery.cancel_scope.cancel()
    why = "saving entries needs cluster version 3, but the cluster uses 2"
    assert shown == [StateSaved("shop", 5, 3, 0, why)]
    assert written == [save]


@pytest.mark.parametrize("revision", [9, 0])
async def test_the_daemon_sends_the_answers_of_a_save_only_if_it_is_committed(revision):
    shown, endings, outcomes = [], [], []

    async def send(frame):
        shown.extend(FRAMES.decode(frame))

    async with trio.open_nursery() as nursery:
        sender = FrameBatcher(send)
        nursery.start_soon(sender.run)
        writer = SimpleNamespace(write=lambda _writes, on_saved, *_: outcomes.append(on_saved))
        process = link_of(as_node(Cluster()), writer, None, sender, nursery)
        number = process._line.begin(AgentCall(0, "shop", "buy", b"", "s", 1), endings.append)
        answer = CallReply(number, encode(CallOutcome("bought")))
        save = SaveState("shop", 5, 3, b"x", answers=(answer,))
        process.receive((save,))
        assert not endings
        outcomes[0](save, StateSaved("shop", 5, 3, revision))
        await trio.testing.wait_all_tasks_blocked()
        nursery.cancel_scope.cancel()
    assert (endings, shown[-1].answered) == (([answer], (number,)) if revision else ([], ()))


async def test_the_due_times_of_a_large_shard_come_in_several_frames() -> None:
    state = encode(SavedState(1, "", b""))
    keys = [f"{STATES}cart/17/{number:0200}" for number in range(6_000)]
    sent = list[Any]()

    async def submit(operation: Any) -> Any:
        if not isinstance(operation, List):
            return NotFound(1)
        later = [KeyValue(key, state, 1, 1, 1, 0.0) for key in keys if key > operation.after]
        return Done(1, entries=tuple(later[:1_000]), more=len(later) > 1_000)

    async with trio.open_nursery() as nursery:
        sender = SimpleNamespace(add=sent.append, is_full=False)
        process = link_of(as_node(Cluster()), None, submit, sender, nursery)
        process.receive((OpenShard("cart/17", SHARD_EPOCH, (), True),))
    assert max(len(encode(each)) for each in sent) < CONTROL_FRAME_BYTES_MAX
    assert sum(len(each.due) for each in sent) == len(keys)
    assert [each for each in sent if not each.more] == sent[-1:]


async def test_many_large_agents_are_read_no_faster_than_their_process_takes_them(
    autojump_clock: Any,
) -> None:
    sent = list[Any]()
    sender = SimpleNamespace(add=sent.append, is_full=False)

    async def submit(operation: Any) -> Any:
        """Each agent has three pages."""
        await trio.sleep(1.0)
        if not isinstance(operation, List):
            return NotFound(1)
        key = (operation.after or operation.prefix) + "x"
        return Done(1, entries=(KeyValue(key, b"", 1, 1, 1, 0.0),), more=not key.endswith("xxx"))

    async with trio.open_nursery() as nursery:
        process = link_of(as_node(Cluster()), None, submit, sender, nursery)
        process.receive(
            [OpenAgent(f"{ANNA}{n}", SHARD_EPOCH, with_entries=True) for n in range(100)]
        )
        await trio.sleep(0.5)
        sender.is_full = True
        await trio.sleep(2.0)
        assert len(sent) <= 64
        sender.is_full = False
    opened = [at for at, each in enumerate(sent) if isinstance(each, AgentOpened)]
    assert len(opened) == 100
    assert opened[0] < 150, "the first ones can run and sleep again before the last are loaded"


@pytest.mark.parametrize("is_current", [False, True])
async def test_a_process_of_an_earlier_release_gets_no_request_id(is_current: bool) -> None:
    sent, replies = list[Any](), list[Any]()
    async with trio.open_nursery() as nursery:
        sender = SimpleNamespace(add=sent.append)
        process = link_of(as_node(Cluster()), None, None, sender, nursery)
        process.receive((Begin(saves_turns=is_current),))
        for is_optional in (False, True):
            call = AgentCall(
                0, ANNA, "pay", b"", "s", 1, request_id="a", id_is_optional=is_optional
            )
            process._line.begin(call, replies.append)
    assert [call.id_is_optional for call in sent] == ([False, True] if is_current else [True])
    refusals = [OUTCOMES.decode(reply.outcome).refusal for reply in replies]
    assert refusals == ([] if is_current else ["unsupported"])


@pytest.mark.parametrize("is_current", [False, True])
async def test_a_process_of_an_earlier_release_gets_no_receipts(is_current: bool) -> None:
    cluster, sent, keys = Cluster(), list[Any](), [RECEIPTS + "call-1", "a"]
    for number, key in enumerate(keys):
        cluster.all.apply(Command("0" * 32, number + 1, 0, 0.0, Put(entries_of(ANNA) + key, b"1")))
    async with trio.open_nursery() as nursery:
        sender = SimpleNamespace(add=sent.append, is_full=False)
        process = link_of(as_node(cluster), None, cluster.submit, sender, nursery)
        process.receive((Begin(saves_turns=is_current), OpenAgent(ANNA, 7, with_entries=True)))
    assert [*sent[0].entries] == (keys if is_current else ["a"])
