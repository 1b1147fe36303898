"""The control method that calls a user's agent."""

from __future__ import annotations

import contextlib
from types import SimpleNamespace
from typing import Any
from unittest.mock import ANY

from muster.agents.handlers.calls import AgentHandlers
from muster_protocol.access.rights import ADMIN
from muster_protocol.control.programs import AgentCallParams, CallResult
from muster_protocol.errors import OutcomeUnknown
from testkit.fake_node import FakeNode


async def test_a_call_without_an_answer_in_time_ends_for_its_client_too() -> None:
    """A failure with an unknown outcome would make the client repeat the call, and wait again."""

    async def no_answer() -> Any:
        raise OutcomeUnknown("it has not answered in time")

    answers: list[Any] = []
    calling = SimpleNamespace(begin=lambda call, answer, *, deadline: answer(no_answer))
    calling.steps = contextlib.nullcontext()
    calling.has_version = lambda version: True
    node = FakeNode(clock=SimpleNamespace(now=lambda: 0.0))
    node.caller = lambda: calling
    params = AgentCallParams(name="it", action="Slow", session="5" * 32, request=1, within_s=1.0)
    ask: Any = SimpleNamespace(
        caller=SimpleNamespace(rights=ADMIN), params=params, answer=answers.append
    )
    AgentHandlers(node, Any).programs_call([ask])
    result = await answers[0]()
    assert result == CallResult(
        trace_id=ANY, refusal="unknown-outcome", why="it has not answered in time"
    )
