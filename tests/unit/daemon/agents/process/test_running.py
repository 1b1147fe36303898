"""A process of agents as its daemon sees it, over a real socket."""

from __future__ import annotations

import contextlib
import decimal
import functools
import time

import msgspec
import pytest
import trio
import trio.testing

import muster
from muster.agents.process.running import RunningAgents
from muster.base.net.frames import FrameStream
from muster.base.net.tcp import THIS_HOST, SocketStream
from muster.base.world import TrioClock
from muster.runtime.inline import INLINE_S
from muster_protocol.agents import link
from muster_protocol.agents.linger import LINGER_S_MAX
from muster_protocol.agents.process_control import StartAgent
from muster_protocol.base.wire.framing import encode, frame
from muster_protocol.limits import FRAME_BYTES_MAX
from muster_protocol.programs.agent_names import holder_of

EPOCH = 7


class Total(msgspec.Struct):
    total: int = 0


class Counter(muster.Agent):
    state: Total

    def mount(self, *, now):
        decimal.setcontext(decimal.Context(prec=3))  # a context variable
        return super().mount(now=now)

    @muster.action
    def add(self, padding: int = 0) -> tuple[int, bytes]:
        self.state.total += 1
        return self.state.total, bytes(padding)

    @muster.action
    def announce(self) -> None:
        self.state.total += 1
        self.do(muster.Emit("counter.total.raised", {}))

    @muster.action
    def fill(self) -> None:
        self.entries["large"] = bytes(100_000)

    @muster.action
    def third(self) -> str:
        return str(decimal.Decimal(1) / 3)

    @muster.action
    def work(self) -> None:
        time.sleep(INLINE_S * 1.1)  # it stands for a computation


class KeyedCounter(Counter):
    keyed = True


class Steps(trio.abc.Instrument):
    def __init__(self):
        self.tasks = []

    def before_task_step(self, task):
        self.tasks.append(task)


class Daemon:
    def __init__(self, agents, nursery, agent):
        self.agent = agent
        self.revision = 0
        self.agents = agents
        self._nursery = nursery
        self._number = 0

    def connect(self):
        ours, theirs = (SocketStream(each, THIS_HOST) for each in trio.socket.socketpair())
        self.stream = ours
        self.frames = FrameStream(ours, bytes_max=FRAME_BYTES_MAX)
        self._nursery.start_soon(self.agents.serve, theirs)

    def call(self, action="add", **params):
        number = self._number = self._number + 1
        return link.AgentCall(number, self.agent, action, encode(params), f"s{number}", 1)

    def saved(self, save, **fields):
        self.revision += 1
        return link.StateSaved(self.agent, EPOCH, save.expected, self.revision, **fields)

    async def exchange(self, *messages):
        """Send one frame, and return all that the process sends until it is idle."""
        await self.frames.send(encode(messages))
        received = []
        while True:
            with trio.move_on_after(0.01) as waiting:
                received += link.messages_in(await self.frames.receive_all())
            if waiting.cancelled_caught:
                await trio.testing.wait_all_tasks_blocked()
                return received


@contextlib.asynccontextmanager
async def running(kind):
    """An agent that has answered one call."""
    agents = RunningAgents(TrioClock())
    agent = "counter/17/anna" if kind.keyed else "counter"
    async with trio.open_nursery() as nursery:
        daemon = Daemon(agents, nursery, agent)
        daemon.connect()
        start = StartAgent(holder_of(agent), EPOCH, "a")
        nursery.start_soon(functools.partial(agents.run, start, kind, on_running=lambda _: None))
        await daemon.exchange()
        if kind.keyed:
            await daemon.exchange(daemon.call("third"))
        for save in await daemon.exchange(
            link.AgentOpened(agent, EPOCH, 0, None, supports_entries=True)
        ):
            if isinstance(save, link.SaveState):
                await daemon.exchange(daemon.saved(save))
        yield daemon
        await daemon.stream.aclose()
        await trio.testing.wait_all_tasks_blocked()
        nursery.cancel_scope.cancel()


@pytest.fixture(autouse=True)
def _no_load_reports(monkeypatch):
    monkeypatch.setattr("muster.agents.process.running.LOAD_REPORT_INTERVAL_S", 1e9)


each_kind = pytest.mark.parametrize("kind", [Counter, KeyedCounter])


def value(answer):
    return link.OUTCOMES.decode(answer.outcome).value


@each_kind
async def test_an_answer_travels_with_its_save_and_is_not_sent_again(autojump_clock, kind):
    async with running(kind) as daemon:
        call = daemon.call()
        (save,) = await daemon.exchange(call)
        assert [(each.number, value(each)) for each in save.answers] == [(call.number, [1, b""])]
        assert await daemon.exchange(daemon.saved(save, answered=(call.number,))) == []


@each_kind
async def test_the_process_answers_if_an_earlier_daemon_has_not(autojump_clock, kind):
    async with running(kind) as daemon:
        (save,) = await daemon.exchange(daemon.call())
        assert await daemon.exchange(daemon.saved(save)) == [*save.answers]


@each_kind
async def test_an_answer_does_not_overtake_a_signal(autojump_clock, kind):
    async with running(kind) as daemon:
        (save,) = await daemon.exchange(daemon.call("announce"))
        assert not save.answers
        sent = await daemon.exchange(daemon.saved(save))
        assert [type(each) for each in sent] == [link.PublishSignal, link.CallReply]


async def test_large_answers_follow_their_save(autojump_clock):
    async with running(Counter) as daemon:
        calls = [daemon.call(), *(daemon.call(padding=100_000) for _ in range(4))]
        (first,) = await daemon.exchange(*calls)
        (second,) = await daemon.exchange(daemon.saved(first, answered=(calls[0].number,)))
        early = tuple(each.number for each in second.answers)
        late = await daemon.exchange(daemon.saved(second, answered=early))
        assert [value(each)[0] for each in second.answers] == [2, 3]
        assert [value(each)[0] for each in late] == [4, 5]


async def test_no_answer_names_a_call_of_an_earlier_connection(autojump_clock):
    """Its number may be that of another call on the new one."""
    async with running(Counter) as daemon:
        (first,) = await daemon.exchange(daemon.call(), daemon.call())
        await daemon.stream.aclose()
        await trio.testing.wait_all_tasks_blocked()
        daemon.connect()
        daemon.revision += 1
        opened = link.AgentOpened(daemon.agent, EPOCH, daemon.revision, first.value)
        sent = await daemon.exchange(opened)
        assert [each.answers for each in sent if isinstance(each, link.SaveState)] == [()]


@each_kind
async def test_a_call_wakes_only_the_reader_and_keeps_the_context_of_its_agent(
    autojump_clock, kind
):
    async with running(kind) as daemon:
        trio.lowlevel.add_instrument(steps := Steps())
        await daemon.frames.send(encode([daemon.call("third")]))
        (answer,) = link.messages_in(await daemon.frames.receive_all())
        assert value(answer) == "0.333"
        others = [task.name for task in steps.tasks if task is not trio.lowlevel.current_task()]
        assert [name.rpartition(".")[2] for name in others] == ["serve"]


async def test_slow_actions_in_many_frames_do_not_keep_the_event_loop(autojump_clock):
    async with running(Counter) as daemon:
        autojump_clock.rate = 1
        calls = [daemon.call("work") for _ in range(4)]
        frames = (frame(encode([call]), bytes_max=FRAME_BYTES_MAX) for call in calls)
        await daemon.stream.send_all(b"".join(frames))
        assert len(link.messages_in(await daemon.frames.receive_all())) < len(calls)


async def eager_callers(daemon, count):
    """Each save takes 10 ms, and its callers are back at once. Returns the save in flight."""
    waiting = await daemon.exchange(*(daemon.call() for _ in range(count)))
    for _ in range(8):
        save = waiting.pop()
        numbers = tuple(each.number for each in save.answers)
        await daemon.frames.send(encode([daemon.saved(save, answered=numbers)]))
        await trio.sleep(0.001)
        waiting = await daemon.exchange(*(daemon.call() for _ in numbers))
    return waiting.pop()


@each_kind
async def test_callers_that_come_back_at_once_share_one_save(autojump_clock, kind):
    async with running(kind) as daemon:
        assert len((await eager_callers(daemon, 8)).answers) == 8


@each_kind
@pytest.mark.parametrize("is_stopping", [False, True])
async def test_a_save_does_not_wait_for_callers_that_have_left(autojump_clock, kind, is_stopping):
    async with running(kind) as daemon:
        save = await eager_callers(daemon, 8)
        await daemon.frames.send(encode([daemon.saved(save), daemon.call()]))
        await trio.sleep(0.001)
        if is_stopping:
            daemon.agents.runs[EPOCH].stop()
        await trio.sleep(LINGER_S_MAX)
        saves = [each for each in await daemon.exchange() if isinstance(each, link.SaveState)]
        assert [len(each.answers) for each in saves] == [1]


async def test_the_jobs_of_one_save_go_to_one_consumer_as_a_batch(autojump_clock):
    async with running(type("Mails", (muster.Queue,), {})) as daemon:
        takes = [daemon.call("take", within_s=60.0, prefetch=30) for _ in range(4)]
        (first,) = await daemon.exchange(*takes, *(daemon.call("put") for _ in range(6)))
        numbers = tuple(each.number for each in first.answers)
        (second,) = await daemon.exchange(daemon.saved(first, answered=numbers))
        answers = [value(each) for save in (first, second) for each in save.answers]
        assert [len(each) for each in answers if isinstance(each, list)] == [1, 5]


async def test_the_end_of_a_job_shares_the_save_of_the_next_put(autojump_clock):
    async with running(type("Mails", (muster.Queue,), {})) as daemon:
        (save,) = await daemon.exchange(daemon.call("take", within_s=60.0), daemon.call("put"))
        (job,) = value(save.answers[-1])
        take = daemon.call("take", within_s=60.0, ended=[{"id": job["id"], "tries": 1}])
        numbers = tuple(each.number for each in save.answers)
        await daemon.frames.send(encode([daemon.saved(save, answered=numbers), take]))
        await trio.sleep(LINGER_S_MAX / 2)
        (save,) = await daemon.exchange(daemon.call("put"))
        assert (len(save.entries), len(save.answers)) == (2, 2)


@each_kind
async def test_a_call_behind_slow_actions_is_deferred_if_its_caller_allows(autojump_clock, kind):
    async with running(kind) as daemon:
        autojump_clock.rate = 1
        late = msgspec.structs.replace(daemon.call("third"), defer_after_s=INLINE_S)
        await daemon.frames.send(encode([daemon.call("work"), late, daemon.call("third")]))
        answers = []
        while len(answers) < 3:
            answers += link.messages_in(await daemon.frames.receive_all())
        outcomes = [link.OUTCOMES.decode(each.outcome) for each in answers]
        assert [each.progress is not None for each in outcomes] == [False, True, False]


async def test_replies_and_small_saves_pass_a_backlog_of_large_saves(autojump_clock):
    async with running(KeyedCounter) as daemon:
        sent = []
        for key in range(30):
            agent = f"counter/17/{key}"
            await daemon.exchange(msgspec.structs.replace(daemon.call("fill"), agent=agent))
            opened = link.AgentOpened(agent, EPOCH, 0, None, supports_entries=True)
            sent += await daemon.exchange(opened)
        assert len(sent) == 21
        passed = await daemon.exchange(daemon.call("third")) + await daemon.exchange(daemon.call())
        assert [type(each) for each in passed] == [link.CallReply, link.SaveState]
        later = await daemon.exchange(*(link.StateSaved(save.agent, EPOCH, 0, 9) for save in sent))
        assert sum(isinstance(each, link.SaveState) for each in later) == 9
