"""How a call is repeated, and what its caller learns."""

from __future__ import annotations

import asyncio

import pytest

from muster_protocol.agents.link import (
    AgentCall,
    CallAttempts,
    CallLost,
    CallOutcome,
    CallReply,
    NotHere,
    failure,
)
from muster_protocol.base.wire.framing import encode
from muster_protocol.errors import OutcomeUnknown, Refused

CALL = AgentCall(0, "counter", "Add", b"", "s", 1)


def refused(reason: str, *, is_forgotten: bool = False) -> CallReply:
    return CallReply(0, encode(CallOutcome(refusal=reason, is_forgotten=is_forgotten)))


def test_a_call_says_how_old_it_is_once_it_may_have_been_done() -> None:
    attempts = CallAttempts(CALL, revision=7)
    assert attempts.begin().since is None
    attempts.ended(NotHere(0))
    assert attempts.begin().since is None
    assert isinstance(attempts.given_up(), OutcomeUnknown)
    attempts.ended(CallLost(0))
    assert attempts.begin().since == 7
    attempts.ended(NotHere(0))
    assert attempts.begin().since == 7


def test_a_call_that_its_client_repeats_stays_as_old_as_it_is() -> None:
    attempts = CallAttempts(AgentCall(0, "counter", "Add", b"", "s", 1, since=5), revision=7)
    attempts.begin()
    attempts.ended(CallLost(0))
    assert attempts.begin().since == 5


def test_a_call_that_ends_its_agent_is_not_repeated_for_ever() -> None:
    attempts = CallAttempts(CALL, revision=7)
    attempts.begin()
    assert attempts.ended(CallLost(0)) is None
    attempts.begin()
    outcome = attempts.ended(CallLost(0))
    assert outcome is not None
    assert outcome.refusal == "unknown-outcome"


def test_a_call_that_never_arrived_is_refused() -> None:
    attempts = CallAttempts(CALL, revision=7)
    attempts.begin()
    attempts.ended(NotHere(0))
    assert isinstance(attempts.given_up(), Refused)


def test_a_refusal_that_is_forgotten_does_not_settle_a_repeated_call() -> None:
    full = refused("full", is_forgotten=True)
    outcome = CallOutcome(refusal="full", is_forgotten=True)
    attempts = CallAttempts(CALL, revision=7)
    attempts.begin()
    assert attempts.ended(full) == outcome
    attempts = CallAttempts(CALL, revision=7)
    attempts.begin()
    attempts.ended(CallLost(0))
    attempts.begin()
    assert attempts.ended(full) is None
    assert attempts.ended(refused("full")) == CallOutcome(refusal="full"), "the agent's own refusal"


def test_an_agent_that_waits_with_asyncio_learns_what_to_use() -> None:
    with pytest.raises(RuntimeError) as caught:
        asyncio.get_running_loop()
    assert "asyncio=True" in failure(caught.value).why


def test_an_error_with_a_lone_surrogate_can_be_sent() -> None:
    assert b"ValueError: \\ud800" in encode(failure(ValueError("\ud800")))
