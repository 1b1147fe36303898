"""Agents that call agents."""

from __future__ import annotations

import numpy as np
import pytest
import trio
from trio.testing import MockClock

from muster.agents.process.agent_client import (
    AGENT_CALL_TIMEOUT_S,
    CIRCLES_MAX,
    MARGIN_S,
    AgentClient,
)
from muster_protocol.agents.link import AgentCall, CallLost, CallOutcome, CallReply
from muster_protocol.base.wire.framing import encode
from muster_protocol.errors import OutcomeUnknown, Refused, UsageError


async def test_a_call_ends_after_its_time_out(autojump_clock: MockClock) -> None:
    calls: list[AgentCall] = []

    async def never(call: AgentCall) -> CallReply:
        calls.append(call)
        await trio.sleep_forever()

    with pytest.raises(OutcomeUnknown, match="jobs has not answered in time"):
        await AgentClient(never, "id").agent("jobs").call("Take", kind="x", timeout_s=1)
    assert trio.current_time() == pytest.approx(AGENT_CALL_TIMEOUT_S + MARGIN_S)
    assert calls[0].within_s == pytest.approx(
        AGENT_CALL_TIMEOUT_S
    )  # usually, the daemon ends it then
    assert calls[0].params == encode({"kind": "x", "timeout_s": 1})  # a parameter like any other


async def test_a_handle_may_wait_longer(autojump_clock: MockClock) -> None:
    async def slow(call: AgentCall) -> CallReply:
        await trio.sleep(200)
        return CallReply(0, encode(CallOutcome(call.within_s)))

    others = AgentClient(slow, "id")
    assert await others.agent("writer", timeout_s=300).call("write") == 300
    with pytest.raises(UsageError, match="at most 3600"):
        others.agent("writer", timeout_s=4000)


async def test_a_call_goes_on_after_the_daemon_has_restarted() -> None:
    calls: list[AgentCall] = []

    async def ask(call: AgentCall) -> CallReply | CallLost:
        calls.append(call)
        return CallLost(0) if len(calls) == 1 else CallReply(0, encode(CallOutcome(5)))

    assert await AgentClient(ask, "id").call("jobs", "Take", {}) == 5
    first, second = calls
    assert (first.session, first.request) == (second.session, second.request)
    assert (first.since, second.since) == (None, 0)


async def test_a_further_try_repeats_the_calls_that_it_makes_again() -> None:
    calls: dict[tuple[str, bytes], list[str]] = {}

    async def ask(call: AgentCall) -> CallReply:
        calls.setdefault((call.agent, call.params), []).append(call.session)
        return CallReply(0, encode(CallOutcome()))

    others = AgentClient(ask, "id")
    for items in (["tea", "tea", "milk"], ["rice", "milk", "tea"]):
        for item in items:
            await others.agent("stock").call("Reserve", item=item)
        others.begin_again()
    tea, milk, rice = (calls["stock", encode({"item": item})] for item in ("tea", "milk", "rice"))
    assert tea[0] == tea[2] != tea[1], "two equal calls of one try are two"
    assert milk[0] == milk[1]
    assert rice[0] not in {*tea, *milk}


async def test_parameters_that_no_message_can_carry_are_refused() -> None:
    """Otherwise, they would end the process with all its agents."""

    async def ask(call: AgentCall) -> CallReply:
        raise AssertionError("it is sent")

    with pytest.raises(UsageError, match="its parameters have 3000"):
        await AgentClient(ask, "id").call("jobs", "Add", {"rows": [np.zeros(10**7, "uint8")] * 300})


async def test_agents_that_call_in_a_circle_are_stopped_soon() -> None:
    """Otherwise, each of them would do so until it runs no more actions."""
    calls: list[AgentCall] = []

    async def passed_on(call: AgentCall) -> CallReply:
        """The agent calls itself."""
        calls.append(call)
        await AgentClient(passed_on, "id", call.above).call("ring", "Pass", {"on": 1})
        raise AssertionError("it ends")

    with pytest.raises(Refused, match="ring Pass waits for itself"):
        await AgentClient(passed_on, "id").call("ring", "Pass", {"on": 1})
    assert len(calls) == CIRCLES_MAX
