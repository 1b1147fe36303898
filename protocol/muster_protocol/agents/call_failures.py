"""Tells an action's own refusal from the failure of a call that it has made.

Both are a `Refused`. A refusal is an answer, which ends a planned action. A call that has failed
must not end it in silence: its queue may only be full, or its agent away, and the work is not done.
"""

from __future__ import annotations

from typing import Final

from muster_protocol.errors import Refused, UsageError

REASONS: Final = frozenset(
    ("failed", "timed-out", "overload", "stopped", "not-loaded", "not-quorate", "not-saved")
) | {"gave-up", "steps-changed"}
"""With these, muster ends a call that the agent has not answered."""


class CallFailed(Refused):
    """An action has called an agent or a queue, and that has failed."""


class Unsavable(Refused):
    """muster refuses an entry or an item that an action has made."""


class BrokenTurn(Refused):
    """No further attempt of a durable turn can succeed, and the turn has not chosen this end."""


def error_of_call(reason: str, message: str) -> Refused:
    """The error that the calling action gets."""
    return (CallFailed if reason in REASONS else Refused)(reason, message)


def is_answer(error: Exception) -> bool:
    """Whether another try would end in the same way."""
    return isinstance(error, Refused | UsageError) and not isinstance(error, CallFailed)
