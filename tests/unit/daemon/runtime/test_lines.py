"""Calls between the processes of one host."""

from __future__ import annotations

import msgspec
import pytest
import trio
from trio.testing import MockClock, memory_stream_pair, wait_all_tasks_blocked

from muster.runtime._frame_batcher import FrameBatcher
from muster.runtime.lines import Frames, Line
from muster_protocol.agents.link import FRAMES, AgentCall, CallLost, CancelCall, Ending, Message
from muster_protocol.base.wire.framing import frame
from muster_protocol.errors import RemoteError
from muster_protocol.limits import HELLO_FRAME_BYTES_MAX

CALL = AgentCall(0, "cart/17/anna", "Add", b"\x80", "s", 3)


class End:
    """The other end of a line."""

    def __init__(self, *, supports_cancel: bool) -> None:
        self.received: list[Message] = []
        self.line = Line(FrameBatcher(self._take))
        self.line.supports_cancel = supports_cancel

    async def _take(self, frame: bytes) -> None:
        self.received += FRAMES.decode(frame)


@pytest.mark.parametrize("supports_cancel", [True, False])
async def test_a_cancelled_call_is_reported_to_those_who_know_the_message(
    nursery: trio.Nursery, autojump_clock: MockClock, *, supports_cancel: bool
) -> None:
    end = End(supports_cancel=supports_cancel)
    nursery.start_soon(end.line.sender.run)
    with trio.move_on_after(1):
        await end.line.ask(CALL)
    late: list[Ending] = []
    end.line.begin(CALL, late.append, deadline=5.0)
    end.line.expire(5.0)
    await wait_all_tasks_blocked()
    assert late == [CallLost(2)]
    over = [CancelCall(CALL.agent, "s", 3)] if supports_cancel else []
    first, second = (msgspec.structs.replace(CALL, number=number) for number in (1, 2))
    assert end.received == [first, *over, second, *over]


async def test_a_call_with_an_answer_is_not_reported_as_cancelled(nursery: trio.Nursery) -> None:
    end = End(supports_cancel=True)
    nursery.start_soon(end.line.sender.run)
    answers: list[Ending] = []
    number = end.line.begin(CALL, answers.append)
    end.line.answered(CallLost(number))
    end.line.leave(number)
    await wait_all_tasks_blocked()
    assert len(answers) == len(end.received) == 1


async def test_only_the_first_frame_has_to_be_short() -> None:
    long = bytes(HELLO_FRAME_BYTES_MAX + 1)
    ours, theirs = map(Frames, memory_stream_pair())
    await ours.send(b"hello")
    await ours.send(long)
    assert [await theirs.receive(), await theirs.receive()] == [b"hello", long]
    await theirs.send(long)
    with pytest.raises(RemoteError, match="at most"):
        await ours.receive()


@pytest.mark.parametrize("sent_bytes", [0, 1, 6])
async def test_a_stream_that_ends_has_no_next_frame(sent_bytes: int) -> None:
    ours, theirs = memory_stream_pair()
    await ours.send_all(frame(b"hello", bytes_max=5)[:sent_bytes])
    await ours.aclose()
    assert await Frames(theirs).receive() is None
