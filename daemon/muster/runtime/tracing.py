"""The trace (`agents.traces`) to which the running code of an agent belongs.

Between events, the id travels in their `Cause`, and so in signals, too. The trace of a signal has
32 digits, of which the id is the second half.
"""

from __future__ import annotations

import contextvars
from typing import Final

from muster.runtime.directives import Cause
from muster_protocol.agents.traces import ID_CHARS, trace_id

TRACE: Final[contextvars.ContextVar[str]] = contextvars.ContextVar("TRACE", default="")
"""The id for the present event or `async` action; "" outside of them."""


def as_cause(id_: str, context: str = "") -> Cause:
    """The cause of an event that belongs to this trace. `context`: as in `agents.trace_context`."""
    return Cause("", id_.zfill(2 * ID_CHARS), context)


def id_of(cause: Cause | None) -> str:
    """The trace id of an event with this cause."""
    return trace_id(cause.trace[-ID_CHARS:], cause.trace or cause.signal) if cause else ""
