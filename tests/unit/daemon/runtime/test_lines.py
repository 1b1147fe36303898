"""Calls between the processes of one host."""

from __future__ import annotations

import msgspec
import pytest
import trio
from trio.testing import MockClock, wait_all_tasks_blocked

from muster.runtime._frame_batcher import FrameBatcher
from muster.runtime.lines import Line
from muster_protocol.agents.link import FRAMES, AgentCall, CallLost, CancelCall, Ending, Message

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
