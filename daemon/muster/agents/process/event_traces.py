"""Gives each event of an agent its trace, and each failed call its tracebacks."""

from __future__ import annotations

import sys
from collections.abc import Callable
from typing import Any, Final

from msgspec.structs import replace

from muster.runtime.agent import Tick
from muster.runtime.directives import Cause, Caused
from muster.runtime.tracing import TRACE, as_cause, id_of
from muster_protocol.agents import traces
from muster_protocol.agents.link import OUTCOMES
from muster_protocol.agents.planned import PlannedAction
from muster_protocol.base.wire.framing import encode
from muster_protocol.effects import Effect, Notify
from muster_protocol.errors import MusterError

_Run = Callable[[Any, Cause | None, float], tuple[Effect, ...]]
_REMOTE_MAX: Final = traces.TRACEBACKS_MAX - 1


def run_traced(
    run: _Run, agent: str, event: Any, cause: Cause | None, now: float
) -> tuple[Effect, ...]:
    """Run an event within its trace. Each run of a schedule begins a new one."""
    if isinstance(event, Tick):
        cause = as_cause(traces.trace_id("", f"{agent}/{event.index}/{now}"))
    elif isinstance(event, PlannedAction) and cause is None:
        cause = as_cause(traces.trace_id(event.timer.trace_id, event.id))
    token = TRACE.set(id_of(cause))
    try:
        effects = run(event, cause, now)
    finally:
        TRACE.reset(token)
    return tuple([Caused(each, cause) if isinstance(each, Notify) else each for each in effects])


def with_tracebacks(outcome: bytes, agent: str, error: Exception) -> bytes:
    """The encoded outcome of a failed call as it is sent. It is saved without tracebacks, which
    would push out other answers. A refusal has none, unless another agent's failure led to it."""
    is_refusal = isinstance(error, MusterError)
    if is_refusal and error.__cause__ is None and error.__context__ is None:
        return outcome
    text, remote = traces.format_error(error)
    if is_refusal and not (remote or isinstance(error.__cause__, traces.RemoteTraceback)):
        return outcome
    own = agent, traces.shortened(text, traces.TRACEBACK_BYTES_MAX)
    return encode(replace(OUTCOMES.decode(outcome), tracebacks=(*remote[:_REMOTE_MAX], own)))


def log_notice(key: str, notice: Notify, cause: Cause | None) -> None:
    """Write a notice to the program's log. Its field `call` names another trace than its cause."""
    fields = dict(notice.fields)
    token = TRACE.set(fields.pop("call", "") or id_of(cause))
    try:
        details = " ".join(f"{name}={value}" for name, value in fields.items())
        lines = f"{notice.severity}: {notice.event} {details}".split("\n")
        # `muster.testing` leaves the output of its process as it is.
        label = "" if hasattr(sys.stderr, "adds_labels") else traces.label(key, TRACE.get())
        sys.stderr.write("".join(f"{label}{line}\n" for line in lines))
    finally:
        TRACE.reset(token)
