"""Checks what an event of an agent has produced, and turns its errors into answers and log
lines."""

from __future__ import annotations

from typing import Final

import msgspec

from muster.agents.process.open_calls import OpenCalls
from muster.client._own_files import with_own_files
from muster.runtime.actions import (
    ERRORS_OF_THE_WORLD,
    REFUSALS,
    PureActionInvalid,
    SerializationError,
)
from muster.runtime.directives import ActionSucceeded, Caused, Fail, Reply
from muster_protocol.agents import payloads, traces
from muster_protocol.agents.link import failure, is_reserved_signal
from muster_protocol.base.wire.framing import CannotEncode
from muster_protocol.effects import Effect, Emit, Notify
from muster_protocol.errors import LocalError, OutcomeUnknown, Refused, UsageError
from muster_protocol.signals import signal as signals
from muster_protocol.types import Severity

EXPECTED_ERRORS: Final = (*ERRORS_OF_THE_WORLD, *REFUSALS)
"""Errors of an action that are no bugs."""

LONGEST_TEXT: Final = "-" * 128
"""The longest text that the executor may add to a signal, as in its id."""


def checked(effect: Effect, calls: OpenCalls) -> Caused:
    """Check an effect before it waits for a save. Its values are encoded here, while an error can
    still undo the event. Errors: any."""
    if not isinstance(effect, Caused):
        raise UsageError("an agent's state is saved by itself, without Persist")
    bare = effect.effect
    if isinstance(bare, Reply):
        return Caused(encoded_reply(bare, calls), effect.cause)
    if isinstance(bare, Emit):
        if is_reserved_signal(bare.type):
            raise UsageError(f"{bare.type}: only muster itself sends signals of this name")
        signals.check_readable(
            signals.build(
                bare,
                id=LONGEST_TEXT,
                source=LONGEST_TEXT,
                time=0.0,
                causation=LONGEST_TEXT,
                trace=LONGEST_TEXT,
            )
        )
    return effect


def encoded_reply(reply: Reply, calls: OpenCalls) -> Reply:
    """Errors: CannotEncode, Refused."""
    value = payloads.encoded(reply.value, "the answer")
    bytes_max = calls.reply_bytes_max(reply.request)
    if len(value) > bytes_max:
        reason = f"the answer would have {len(value)} bytes, and {bytes_max} fit"
        raise Refused("too-large", reason)
    return Reply(
        reply.request, msgspec.Raw(value) if isinstance(value, bytes) else value, reply.is_kept
    )


def in_action(error: Exception, action: str) -> Exception:
    """Name the action whose values cannot be encoded. This is its mistake, not that of a caller."""
    if not isinstance(error, CannotEncode):
        return error
    return SerializationError(f"action {action}: {error}" if action else str(error))


def traceback_notice(error: Exception) -> Notify:
    """The log line for a bug. Its traceback begins in the agent's code, if that is part of it."""
    text = with_own_files(traces.format_error(error)[0])
    return Notify("agent.failed", Severity.ERROR, {"error": text})


def after_error(error: Exception, number: int | None) -> tuple[Effect, ...]:
    """The effects after an error: a reply to the caller, if there is one, and a line in the log.
    A refusal is not logged. An error of muster's own checks has no traceback, which would show only
    muster's code."""
    is_refusal = isinstance(error, Refused | UsageError)
    plain_notice = Notify("agent.failed", Severity.ERROR, {"error": str(error)})
    notice = plain_notice if isinstance(error, Refused | LocalError) else traceback_notice(error)
    if number is None:
        return (notice,)
    reply = Fail(number, error)
    return (reply,) if is_refusal else (notice, reply)


def after_success(event: ActionSucceeded, error: Exception) -> tuple[Effect, ...]:
    """The effects after an `async` action was done, and the agent could not take its result."""
    notices = after_error(error, None)
    if event.request is None:
        return notices
    reason = str(error) if isinstance(error, PureActionInvalid) else failure(error).why
    reason = f"{event.action} was done, and then: {reason}"
    return (*notices, Fail(event.request, OutcomeUnknown(reason)))


def check_not_refused(effects: tuple[Effect, ...]) -> None:
    """Errors: Refused if an action of `outcomes` or `failures` has refused."""
    for effect in effects:
        bare = effect.effect if isinstance(effect, Caused) else effect
        if isinstance(bare, Notify) and bare.event == "agent.action.refused":
            raise Refused("refused", "{action} refuses: {error}".format_map(bare.fields))
