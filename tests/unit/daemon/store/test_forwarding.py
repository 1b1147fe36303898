"""Nodes forward requests to the leader, and get its answers."""

from __future__ import annotations

import functools
import math
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import asynccontextmanager
from types import SimpleNamespace
from typing import Any

import pytest
import trio
import trio.testing

from muster.base.net.frames import FrameStream
from muster.base.world import TrioClock
from muster.store.forward_server import (
    IDLE_TIMEOUT_S,
    REQUESTS_IN_FLIGHT_MAX,
    SEND_TIMEOUT_S,
    TIMEOUT_MAX_S,
    ForwardServer,
)
from muster.store.forward_stream import REPLY_TIMEOUT_S, ForwardCall, ForwardChannel
from muster.store.forwarding import Forwarder
from muster.store.proposals import PendingChange, ResultOrError
from muster_protocol.base.wire.framing import encode
from muster_protocol.base.wire.raft import Configuration, SeatRequest
from muster_protocol.errors import OutcomeUnknown, Refused, RemoteError, UsageError
from muster_protocol.store.commands import (
    AskConfiguration,
    ChangeSeats,
    Command,
    Committed,
    Declined,
    Done,
    Forward,
    ForwardMessage,
    Get,
    NotConfirmed,
    NotFound,
    NotLeader,
    Operation,
    Put,
    SeatsChanged,
    StoreResult,
    decode_forward,
    encode_forward,
    frames_of,
)
from muster_protocol.types import NodeId
from testkit.voter_ports import voter_ports

COMMAND = Command("a" * 32, 1, 0, 0.0, Put("k", b"v"))
RESULT = NotFound(7)


class StuckStream:
    """Takes no data while it is stuck."""

    is_stuck = True
    sent = 0

    async def send_all(self, data: bytes) -> None:
        if self.is_stuck:
            await trio.sleep_forever()
        self.sent += 1

    async def receive_some(self, bytes_max: int | None = None) -> bytes:
        await trio.sleep_forever()
        raise AssertionError

    async def aclose(self) -> None:
        await trio.lowlevel.checkpoint()


class Busy:
    """A connection that takes nothing at once."""

    has_unsent = False

    def send_nowait(self, data: bytes) -> bool:
        return False


class StuckConnection(Busy):
    def __init__(self) -> None:
        self.stream = StuckStream()
        self._frames = FrameStream(self.stream, bytes_max=1000)

    @property
    def is_cut(self) -> bool:
        return self._frames.is_cut

    async def send(self, data: bytes) -> None:
        await self._frames.send(data)

    async def receive(self) -> bytes | None:
        return await self._frames.receive()

    async def aclose(self) -> None:
        await self.stream.aclose()


async def test_a_channel_whose_frames_are_not_read_ends_and_notifies_all(
    autojump_clock: object,
) -> None:
    connection = StuckConnection()
    channel = ForwardChannel(connection, TrioClock())
    outcomes: list[ForwardMessage | None] = []
    ask = ForwardCall(outcomes.append, math.inf, ends_with_leader=False)
    channel.call(lambda number: encode(AskConfiguration(number)), ask)
    started = trio.current_time()
    await channel.run()
    assert (channel.is_open, outcomes) == (False, [None])
    assert trio.current_time() == started + REPLY_TIMEOUT_S


async def test_who_gives_up_leaves_the_channel_as_it_is(autojump_clock: object) -> None:
    connection = StuckConnection()
    channel = ForwardChannel(connection, TrioClock())
    outcomes: list[ForwardMessage | None] = []
    now = trio.current_time()
    for deadline in (now + 0.1, math.inf):
        ask = ForwardCall(outcomes.append, deadline, ends_with_leader=False)
        channel.call(lambda number: encode(AskConfiguration(number)), ask)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(channel.run)
        await trio.sleep(0.2)
        assert channel.end_overdue(trio.current_time(), is_outdated=False) == math.inf
        assert outcomes == [None]
        assert channel.is_open
        nursery.cancel_scope.cancel()


class Line(Busy):
    """A voter that answers every request with `make_reply(number)`; dialling takes `dial_s`."""

    def __init__(self, make_reply: Callable[[int], ForwardMessage], *, dial_s: float = 0.0) -> None:
        self._make_reply = make_reply
        self._dial_s = dial_s
        self._send, self._receive = trio.open_memory_channel[bytes](math.inf)
        self.asked: list[ForwardMessage] = []
        self.is_cut = False

    async def dial(self, *_: object) -> Line:
        await trio.sleep(self._dial_s)
        return self

    async def send(self, data: bytes) -> None:
        await trio.lowlevel.checkpoint()
        for message in decode_forward(data):
            self.asked.append(message)
            self._send.send_nowait(encode(self._make_reply(message.number)))

    async def receive(self) -> bytes:
        return await self._receive.receive()

    async def aclose(self) -> None:
        await trio.lowlevel.checkpoint()


@asynccontextmanager
async def forwarding_over(line: Line) -> AsyncIterator[Forwarder]:
    ports = voter_ports(NodeId("0" * 32), streams=line)
    forwarder = Forwarder(ports, leader=lambda: NodeId("1" * 32), on_leader_hint=lambda _: None)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(forwarder.run)
        await trio.testing.wait_all_tasks_blocked()
        yield forwarder
        nursery.cancel_scope.cancel()


async def test_what_was_committed_is_the_result(autojump_clock: object) -> None:
    async with forwarding_over(Line(lambda number: Committed(number, RESULT))) as forwarder:
        assert await forwarder.attempt(COMMAND, deadline=trio.current_time() + 1) == RESULT


async def test_a_time_out_before_the_request_was_sent_is_no_doubt(autojump_clock: object) -> None:
    line = Line(lambda number: Committed(number, RESULT), dial_s=5.0)
    async with forwarding_over(line) as forwarder:
        assert await forwarder.attempt(COMMAND, deadline=trio.current_time() + 0.5) is None
    assert not line.asked


async def test_what_is_declined_is_refused_with_its_reason(autojump_clock: object) -> None:
    async with forwarding_over(Line(lambda n: Declined(n, "overload", "busy"))) as forwarder:
        with pytest.raises(Refused, match="busy"):
            await forwarder.attempt(COMMAND, deadline=trio.current_time() + 1)


async def test_a_result_that_does_not_fit_the_request_says_nothing(autojump_clock: object) -> None:
    async with forwarding_over(Line(lambda n: Committed(n, Done(7)))) as forwarder:
        with pytest.raises(OutcomeUnknown):
            await forwarder.attempt(COMMAND, deadline=trio.current_time() + 1)


async def test_a_forwarder_that_has_ended_takes_nothing(autojump_clock: object) -> None:
    line = Line(lambda number: Committed(number, RESULT))
    async with forwarding_over(line) as forwarder:
        pass
    assert await forwarder.attempt(COMMAND, deadline=trio.current_time() + 1) is None
    assert not line.asked


class SilentLines:
    """Dials a new line each time; the first one leads nowhere, and nobody says so."""

    def __init__(self) -> None:
        self.dialled: list[Line] = []

    async def dial(self, *_: object) -> Line:
        line = Line(lambda number: Committed(number, RESULT))
        if not self.dialled:
            line.send = self._swallow
        self.dialled.append(line)
        return line

    async def _swallow(self, data: bytes) -> None:
        await trio.lowlevel.checkpoint()


async def test_what_is_asked_after_a_long_silence_goes_over_a_new_stream(
    autojump_clock: object,
) -> None:
    lines: Any = SilentLines()
    async with forwarding_over(lines) as forwarder:
        for _ in range(2):
            with pytest.raises(OutcomeUnknown):
                await forwarder.attempt(COMMAND, deadline=trio.current_time() + REPLY_TIMEOUT_S / 2)
        assert len(lines.dialled) == 1
        assert await forwarder.attempt(COMMAND, deadline=trio.current_time() + 1) == RESULT
        assert len(lines.dialled) == 2


async def test_call_that_waits_on_an_unresponsive_stream_may_still_be_answered(
    autojump_clock: object,
) -> None:
    lines: Any = SilentLines()
    results: list[StoreResult | None] = []
    async with forwarding_over(lines) as forwarder, trio.open_nursery() as nursery:

        async def ask_early() -> None:
            results.append(await forwarder.attempt(COMMAND, deadline=trio.current_time() + 60))

        nursery.start_soon(ask_early)
        await trio.sleep(REPLY_TIMEOUT_S)
        assert await forwarder.attempt(COMMAND, deadline=trio.current_time() + 1) == RESULT
        lines.dialled[0]._send.send_nowait(encode(Committed(1, RESULT)))
        await trio.sleep(1)
    assert results == [RESULT]


class Silent(Line):
    """A voter that answers nothing."""

    async def send(self, data: bytes) -> None:
        await trio.lowlevel.checkpoint()
        self.asked += decode_forward(data)


async def test_too_many_requests_that_wait_for_the_leader_are_refused(
    autojump_clock: object, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("muster.store.forwarding.WAITING_COMMANDS_MAX", 2)
    async with forwarding_over(Silent(NotConfirmed)) as forwarder, trio.open_nursery() as nursery:
        deadline = trio.current_time() + 1.0

        async def waits() -> None:
            with pytest.raises(OutcomeUnknown):
                await forwarder.attempt(COMMAND, deadline=deadline)

        for _ in range(2):
            nursery.start_soon(waits)
        await trio.sleep(0.1)
        with pytest.raises(Refused, match="answer from the leader"):
            await forwarder.attempt(COMMAND, deadline=deadline)
        await trio.sleep(1.0)
        assert (forwarder.waiting, forwarder.waiting_bytes) == (0, 0)


async def test_changes_of_one_iteration_leave_in_one_frame_and_each_is_notified(
    autojump_clock: object,
) -> None:
    line = Line(lambda number: Committed(number, RESULT))
    sent = 0

    async def send(data: bytes) -> None:
        nonlocal sent
        sent += 1
        await Line.send(line, data)

    line.send = send
    outcomes: list[ResultOrError | None] = []

    def complete(change: PendingChange, outcome: object) -> None:
        raise AssertionError("the attempt is reported first")

    async with forwarding_over(line) as forwarder:
        deadline = trio.current_time() + 5.0
        changes = [PendingChange(COMMAND, deadline, complete) for _ in range(3)]
        too_early = forwarder.forward(changes, lambda change, outcome: outcomes.append(outcome))
        assert too_early == changes  # there is no stream yet
        assert await forwarder.attempt(COMMAND, deadline=deadline) == RESULT
        assert not forwarder.forward(changes, lambda change, outcome: outcomes.append(outcome))
        await trio.sleep(0.1)
        assert (outcomes, sent) == ([RESULT] * 3, 2)
        assert (forwarder.waiting, forwarder.waiting_bytes) == (0, 0)


async def test_requests_that_were_given_up_keep_nobody_waiting(autojump_clock: object) -> None:
    """Each would dial the dead leader for a second, one after the other."""
    line = Line(lambda number: Committed(number, RESULT), dial_s=math.inf)
    async with forwarding_over(line) as forwarder:
        async with trio.open_nursery() as clients:
            for _ in range(20):
                clients.start_soon(functools.partial(forwarder.attempt, COMMAND, deadline=math.inf))
            await trio.sleep(0.1)
            assert forwarder.waiting == 20
            clients.cancel_scope.cancel()
        assert (forwarder.waiting, forwarder.waiting_bytes) == (0, 0)
        line._dial_s = 0.0
        started = trio.current_time()
        assert await forwarder.attempt(COMMAND, deadline=started + 60.0) == RESULT
        assert trio.current_time() == started


async def test_changes_that_wait_when_the_forwarder_ends_are_notified(
    autojump_clock: object,
) -> None:
    outcomes: list[ResultOrError | None] = []
    change = PendingChange(COMMAND, trio.current_time() + 5.0, lambda change, outcome: None)
    line = Line(lambda number: Committed(number, RESULT))
    async with forwarding_over(line) as forwarder:
        assert await forwarder.attempt(COMMAND, deadline=trio.current_time() + 5.0) == RESULT
        line._make_reply = lambda number: Committed(10_000 + number, RESULT)  # to nobody
        forwarder.forward([change], lambda change, outcome: outcomes.append(outcome))
        await trio.sleep(0.1)
    (outcome,) = outcomes
    assert isinstance(outcome, OutcomeUnknown)


class Requests(Busy):
    """A connection that brings these frames and then nothing."""

    def __init__(self, *frames: bytes) -> None:
        self._frames = list(frames)
        self.sent: list[bytes] = []

    async def receive(self) -> bytes:
        await trio.lowlevel.checkpoint()
        if not self._frames:
            await trio.sleep_forever()
        return self._frames.pop(0)

    async def send(self, data: bytes) -> None:
        await trio.lowlevel.checkpoint()
        self.sent.append(data)


async def never_asked(operation: Operation, *, deadline: float) -> StoreResult:
    raise AssertionError("there are no reads")


async def serve(
    connection: Requests, outcome: ResultOrError = RESULT, read: Any = never_asked
) -> list[float]:
    """`outcome` is what becomes of every change. Returns the deadlines of the changes."""
    deadlines = []

    def propose(changes: Sequence[PendingChange]) -> None:
        for change in changes:
            deadlines.append(change.deadline)
            change.complete(change, outcome)

    async def change_seats(request: SeatRequest, *, deadline: float) -> None:
        del request
        deadlines.append(deadline)
        if isinstance(outcome, Exception):
            raise outcome

    manager: Any = SimpleNamespace(
        leader=lambda: None,
        read_forwarded=read,
        propose_forwarded=propose,
        change_seats_here=change_seats,
    )
    voter: Any = SimpleNamespace(committed_configuration=Configuration(()))
    server = ForwardServer(manager, voter, TrioClock())
    await server.serve(connection)
    return deadlines


def heard(sent: Sequence[bytes]) -> list[ForwardMessage]:
    return [message for frame in sent for message in decode_forward(frame)]


@pytest.mark.parametrize(
    ("within_s", "waits_s"),
    [(math.nan, 0.0), (-math.inf, 0.0), (-1.0, 0.0), (2.0, 2.0), (math.inf, TIMEOUT_MAX_S)],
)
async def test_a_request_waits_for_a_limited_time_whatever_its_sender_asks_for(
    autojump_clock: object, within_s: float, waits_s: float
) -> None:
    seats = ChangeSeats(2, within_s, SeatRequest("stop", NodeId("b" * 32)))
    connection = Requests(encode(Forward(1, within_s, COMMAND)), encode(seats))
    started = trio.current_time()
    assert await serve(connection) == [started + waits_s] * 2
    assert heard(connection.sent) == [Committed(1, RESULT), SeatsChanged(2)]


async def test_requests_of_one_number_are_each_answered(autojump_clock: object) -> None:
    request = encode(Forward(1, 1.0, COMMAND))
    connection = Requests(request, request)
    with trio.move_on_after(10):
        await serve(connection)
    assert heard(connection.sent) == [Committed(1, RESULT)] * 2


async def test_what_came_in_one_frame_is_answered_in_one(autojump_clock: object) -> None:
    requests = [encode_forward(number, 1.0, encode(COMMAND)) for number in range(1, 6)]
    (frame,) = frames_of(requests)
    connection = Requests(frame)
    with trio.move_on_after(10):
        await serve(connection)
    (reply,) = connection.sent
    assert decode_forward(reply) == tuple(Committed(number, RESULT) for number in range(1, 6))


class Quick(Requests):
    """Takes each frame at once. With `keeps_a_rest`, a part of it waits for `flush`."""

    keeps_a_rest = False

    def send_nowait(self, data: bytes) -> bool:
        self.sent.append(data)
        self.has_unsent = self.keeps_a_rest
        return True

    async def send(self, data: bytes) -> None:
        raise AssertionError("a task has sent it")

    async def flush(self) -> None:
        await trio.lowlevel.checkpoint()
        self.has_unsent = False

    async def aclose(self) -> None:
        await trio.lowlevel.checkpoint()


@pytest.mark.parametrize("keeps_a_rest", [False, True])
async def test_the_last_reply_takes_all_along_without_a_task(
    autojump_clock: object, keeps_a_rest: bool
) -> None:
    (frame,) = frames_of([encode_forward(number, 1.0, encode(COMMAND)) for number in (1, 2)])
    connection = Quick(frame)
    connection.keeps_a_rest = keeps_a_rest
    with trio.move_on_after(10):
        await serve(connection)
    assert list(map(decode_forward, connection.sent)) == [
        (Committed(1, RESULT), Committed(2, RESULT))
    ]
    assert not connection.has_unsent


@pytest.mark.parametrize("keeps_a_rest", [False, True])
async def test_a_request_leaves_at_once_unless_others_are_under_way(
    autojump_clock: object, nursery: trio.Nursery, keeps_a_rest: bool
) -> None:
    connection = Quick()
    connection.keeps_a_rest = keeps_a_rest
    channel = ForwardChannel(connection, TrioClock())
    nursery.start_soon(channel.run)
    for _ in range(2):
        await trio.sleep(0.1)
        assert not connection.has_unsent
        ask = ForwardCall(lambda _: None, math.inf, ends_with_leader=False)
        channel.call(lambda number: encode(AskConfiguration(number)), ask)
        channel.send()
        assert heard(connection.sent) == [AskConfiguration(1)]
    await trio.sleep(0.1)
    assert heard(connection.sent) == [AskConfiguration(1), AskConfiguration(2)]
    assert not connection.has_unsent


async def test_reads_are_answered_beside_changes(autojump_clock: object) -> None:
    async def reads(operation: Operation, *, deadline: float) -> StoreResult:
        await trio.sleep(0.1)
        return Done(8)

    read = Command("a" * 32, 0, 0, 0.0, Get("k"))
    connection = Requests(encode(Forward(1, 1.0, read)), encode(Forward(2, 1.0, COMMAND)))
    with trio.move_on_after(10):
        await serve(connection, read=reads)
    assert heard(connection.sent) == [Committed(2, RESULT), Committed(1, Done(8))]


@pytest.mark.parametrize(
    ("error", "reply"),
    [
        (Refused("not-leader", "no"), NotLeader(1, "")),
        (Refused("overload", "busy"), Declined(1, "overload", "busy")),
        (UsageError("odd"), Declined(1, "usage", "odd")),
        (OutcomeUnknown("?"), NotConfirmed(1)),
    ],
    ids=["not-leader", "overload", "usage", "unknown"],
)
async def test_why_a_request_failed_is_answered(
    autojump_clock: object, error: Exception, reply: ForwardMessage
) -> None:
    connection = Requests(encode(Forward(1, 1.0, COMMAND)))
    with trio.move_on_after(10):
        await serve(connection, error)
    assert heard(connection.sent) == [reply]


async def test_who_does_not_read_its_replies_is_served_no_more(autojump_clock: object) -> None:
    class NeverRead(Requests):
        taken = 0

        async def receive(self) -> bytes:
            await trio.lowlevel.checkpoint()
            self.taken += 1
            return encode(Forward(self.taken, 1.0, COMMAND))

        async def send(self, data: bytes) -> None:
            await trio.sleep_forever()

    connection = NeverRead()
    started = trio.current_time()
    with pytest.RaisesGroup(RemoteError, flatten_subgroups=True):
        await serve(connection)
    assert connection.taken <= REQUESTS_IN_FLIGHT_MAX + 1
    assert trio.current_time() - started < SEND_TIMEOUT_S + 1.0


async def test_a_stream_on_which_nobody_asks_any_more_is_closed(autojump_clock: object) -> None:
    """A host that lost its power never says so."""
    connection = Requests(encode(Forward(1, 1.0, COMMAND)))
    with trio.fail_after(3 * IDLE_TIMEOUT_S):
        await serve(connection)
    assert heard(connection.sent) == [Committed(1, RESULT)]
