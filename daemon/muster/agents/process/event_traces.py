"""Gives each event its trace, each action its span, and each failed call its tracebacks."""

from __future__ import annotations

import sys
from collections.abc import Callable
from contextvars import ContextVar
from typing import Any, Final

from msgspec.structs import replace

from muster.agents.process.transactions import Transactions, action_name
from muster.client import _spans
from muster.client._own_files import with_own_files
from muster.client._spans import CONTEXT, Span
from muster.runtime.agent import Agent, Tick
from muster.runtime.directives import Asked, Cause, Caused, Fail
from muster.runtime.mailbox import is_refused
from muster.runtime.queue import POLLS, Queue
from muster.runtime.tracing import TRACE, as_cause, id_of
from muster_protocol.agents import trace_context, traces
from muster_protocol.agents.link import OUTCOMES
from muster_protocol.agents.planned import PlannedAction
from muster_protocol.base.wire.framing import encode
from muster_protocol.effects import Effect, Notify
from muster_protocol.errors import MusterError, UsageError
from muster_protocol.signals.signal import Signal

_Run = Callable[[Any, Cause | None, float], tuple[Effect, ...]]
_REMOTE_MAX: Final = traces.TRACEBACKS_MAX - 1

NOTICE_W3C_ID: Final[ContextVar[str]] = ContextVar("NOTICE_W3C_ID", default="")
"""The W3C trace id of the notice that is being logged."""


def run_traced(
    run: _Run, agent: str, event: Any, cause: Cause | None, now: float
) -> tuple[Effect, ...]:
    """Run an event within its trace. Each run of a schedule begins a new one."""
    if isinstance(event, Tick):
        cause = as_cause(traces.trace_id("", f"{agent}/{event.index}/{now}"))
    elif isinstance(event, PlannedAction):
        cause = cause or as_cause(traces.trace_id(event.timer.trace_id, event.id))
        cause = in_span(cause, event.timer.trace_context)
    token = TRACE.set(id_of(cause))
    context_token = CONTEXT.set(cause.context if cause else "")
    try:
        effects = run(event, cause, now)
        if context := CONTEXT.get():
            cause = in_span(cause, context)
    finally:
        TRACE.reset(token)
        CONTEXT.reset(context_token)
    return tuple([Caused(each, cause) if isinstance(each, Notify) else each for each in effects])


def in_span(cause: Cause | None, context: str) -> Cause | None:
    """The cause of what follows from the span with this context."""
    return Cause(cause.signal, cause.trace, context) if context and cause else cause


def span_of(agent: Agent, action: str, cause: Cause | None, request: int | None) -> Span | None:
    """Begin the span of an action; None if nothing is traced. `request`: of its caller, if any."""
    if not ((cause and cause.context) or _spans.are_recorded()):
        return None
    attributes = {"muster.trace_id": id_of(cause)}
    if agent.surroundings is not None:
        attributes["muster.node"] = agent.surroundings.node
    kind: _spans.Kind = "INTERNAL" if request is None else "SERVER"
    return _spans.of_action(agent.name, action, kind, cause.context if cause else "", attributes)


def run_in_span(
    transactions: Transactions,
    agent: Agent,
    event: Any,
    cause: Cause | None,
    now: float,
    planned: PlannedAction | None = None,
) -> tuple[tuple[Effect, ...], Exception | None]:
    """Run an event in its transaction, within `run_traced`. If the event runs a plain action, that
    gets a span. An `async` one gets its span from the agent's host."""
    is_traced = CONTEXT.get() or _spans.are_recorded()
    if not (is_traced and (action := _plain_action(agent, planned or event))):
        return transactions.run(event, cause, now, planned)
    request = event.request if isinstance(event, Asked) else None
    span = span_of(agent, action, cause, request) or _spans.NO_SPAN
    CONTEXT.set(span.context)  # for the rest of the event, such as the log line of its error
    with span, span.as_parent():
        effects, error = transactions.run(event, in_span(cause, span.context), now, planned)
        span.end(error or _refusal(effects, request))
    return effects, error


def _plain_action(agent: Agent, event: Any) -> str:
    """The name for the span of this event; "" if it gets none."""
    if isinstance(event, Signal):
        return "signal"
    if not isinstance(event, Asked | PlannedAction | Tick):
        return ""
    try:
        declared = agent.action(action_name(agent, event))
    except UsageError:  # the caller's span has this error
        return ""
    is_poll = isinstance(agent, Queue) and declared.name in POLLS
    return "" if declared.is_effectful or is_poll else declared.name


def _refusal(effects: tuple[Effect, ...], request: int | None) -> Exception | str | None:
    """The error of an action that has refused, which is no error of its transaction."""
    if not is_refused(effects, request):
        return None
    bare = (each.effect for each in effects if isinstance(each, Caused))
    return next((each.error for each in bare if isinstance(each, Fail)), "Refused")


def with_tracebacks(outcome: bytes, agent: str, error: Exception) -> bytes:
    """The encoded outcome of a failed call as it is sent. It is saved without tracebacks, which
    would push out other answers. A refusal has none, unless another agent's failure led to it."""
    is_refusal = isinstance(error, MusterError)
    if is_refusal and error.__cause__ is None and error.__context__ is None:
        return outcome
    text, remote = traces.format_error(error)
    if is_refusal and not (remote or isinstance(error.__cause__, traces.RemoteTraceback)):
        return outcome
    own = agent, traces.shortened(with_own_files(text), traces.TRACEBACK_BYTES_MAX)
    return encode(replace(OUTCOMES.decode(outcome), tracebacks=(*remote[:_REMOTE_MAX], own)))


def log_notice(key: str, notice: Notify, cause: Cause | None) -> None:
    """Write a notice to the program's log. Its fields `call` and `w3c_trace_id` name another
    trace than its cause."""
    fields = dict(notice.fields)
    token = TRACE.set(fields.pop("call", "") or id_of(cause))
    w3c_id = fields.pop("w3c_trace_id", trace_context.w3c_id(cause.context if cause else ""))
    w3c_token = NOTICE_W3C_ID.set(w3c_id)
    try:
        details = " ".join(f"{name}={value}" for name, value in fields.items())
        lines = f"{notice.severity}: {notice.event} {details}".split("\n")
        # `muster.testing` leaves the output of its process as it is.
        label = "" if hasattr(sys.stderr, "adds_labels") else traces.label(key, TRACE.get())
        sys.stderr.write("".join(f"{label}{line}\n" for line in lines))
    finally:
        NOTICE_W3C_ID.reset(w3c_token)
        TRACE.reset(token)
