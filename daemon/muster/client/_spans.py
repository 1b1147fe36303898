"""The spans of calls, actions and jobs (docs/python/traces.md).

muster uses OpenTelemetry only in a process whose own code has imported it, and makes spans only
once that code has set a tracer provider. Any other process passes on the context that it has got
(`agents.trace_context`). If it has got none, a call costs two checks.

No span has an argument, a result or an agent's key. So a failed one has the class of its error, but
not the message, which may quote them.
"""

from __future__ import annotations

import contextlib
import contextvars
import functools
import sys
from collections.abc import Callable, Iterator
from typing import TYPE_CHECKING, Any, Final, Literal, Self, TypeVar

from muster_protocol.agents import trace_context
from muster_protocol.errors import MusterError

if TYPE_CHECKING:
    from muster.client._otel import Attributes, OpenTelemetry

T = TypeVar("T")
Kind = Literal["CLIENT", "SERVER", "PRODUCER", "CONSUMER", "INTERNAL"]

CONTEXT: Final[contextvars.ContextVar[str]] = contextvars.ContextVar("CONTEXT", default="")
"""The context of the action, job or HTTP request that runs now."""

_CARRIED: Final[contextvars.ContextVar[str | None]] = contextvars.ContextVar(
    "_CARRIED", default=None
)

VARIABLES: Final = (CONTEXT, _CARRIED)

_API: Final = "opentelemetry.trace"


@functools.cache
def _otel() -> OpenTelemetry:
    from muster.client._otel import OpenTelemetry  # it is optional

    return OpenTelemetry()


class Span:
    """A span that has begun. The end of its `with` block ends it."""

    def __init__(
        self,
        context: str,
        end: Callable[[BaseException | str | None], None] | None = None,
        activate: Callable[[], contextlib.AbstractContextManager[object]] | None = None,
    ) -> None:
        """Without `end` and `activate`, it records nothing, and only stands for its parent."""
        self.context = context
        """The context for its children."""
        self._end = end
        self._activate = activate

    def __enter__(self) -> Self:
        return self

    def __exit__(self, _kind: object, error: BaseException | None, _trace: object) -> None:
        if self.context:  # a cancellation is no error, nor is a stream that its reader closes
            self.end(error if isinstance(error, Exception) else None)

    def end(self, error: BaseException | str | None = None) -> None:
        """End it, unless it has ended. `error`: an exception, or a stable word for a failure."""
        if isinstance(error, MusterError) and not error.w3c_trace_id:
            error.w3c_trace_id = trace_context.w3c_id(self.context)
        if (end := self._end) is not None:
            self._end = None
            end(error)

    @contextlib.contextmanager
    def as_parent(self) -> Iterator[None]:
        """Make it the parent of the block's calls and of the user's own spans."""
        before = CONTEXT.get()
        CONTEXT.set(self.context)
        try:
            if self._activate is None and not (self.context and _API in sys.modules):
                yield
            else:
                with self._activate() if self._activate else _otel().activate(self.context):
                    yield
        finally:
            CONTEXT.set(before)  # unlike `reset`, this works if a generator has changed its thread


NO_SPAN: Final = Span("")


def are_recorded() -> bool:
    """Whether this process has a tracer provider."""
    return _API in sys.modules and _otel().is_set_up()


def current() -> str:
    """The context of the running code. That of the user's own span comes first."""
    return (_API in sys.modules and _otel().current()) or CONTEXT.get()


def start(name: str, kind: Kind, parent: str, attributes: Attributes) -> Span:
    """Begin a span. If `parent` is "" or malformed, it begins a trace."""
    parent = trace_context.checked(parent)
    return Span(*_otel().start(name, kind, parent, attributes)) if are_recorded() else Span(parent)


def of_action(agent: str, action: str, kind: Kind, parent: str, more: Attributes) -> Span:
    """Begin the span of either end of a call. `agent` may have a key."""
    method = f"{agent.partition('/')[0]}/{action}"
    return start(method, kind, parent, {"rpc.system.name": "muster", "rpc.method": method, **more})


def of_call(agent: str, action: str) -> Span:
    """Begin the span of a caller."""
    if _API not in sys.modules and not CONTEXT.get():
        return NO_SPAN
    if (carried := _CARRIED.get()) is not None:
        return Span(carried)
    if not are_recorded():
        return Span(current())
    return of_action(agent, action, "CLIENT", current(), {})


def of_put(queue: str, count: int = 1) -> Span:
    """Begin the span of a producer that puts so many jobs."""
    if not are_recorded():
        return Span(current())
    batch = {} if count == 1 else {"messaging.batch.message_count": count}
    return start(f"send {queue}", "PRODUCER", current(), {**_messaging("send", queue), **batch})


def of_job(queue: str, parent: str, more: Attributes) -> Span:
    """Begin the span of a consumer or a pool."""
    return start(f"process {queue}", "CONSUMER", parent, {**_messaging("process", queue), **more})


def call_in_pool(
    pool: str, node: str, parent: str, function: Callable[..., T], /, *args: Any, **kwargs: Any
) -> T:
    """Call a function of a pool within its span."""
    inner = function.func if isinstance(function, functools.partial) else function
    name = getattr(inner, "__qualname__", type(inner).__qualname__)
    with (
        of_job(pool, parent, {"code.function.name": name, "muster.node": node}) as span,
        span.as_parent(),
    ):
        return function(*args, **kwargs)


def _messaging(operation: str, queue: str) -> Attributes:
    return {
        "messaging.system": "muster",
        "messaging.operation.name": operation,
        "messaging.operation.type": operation,
        "messaging.destination.name": queue.partition("/")[0],
    }


@contextlib.contextmanager
def calls_without_spans(context: str = "") -> Iterator[None]:
    """The calls in this block carry this context, and have no spans. They are a part of another
    span, or muster's own polls."""
    token = _CARRIED.set(context)
    try:
        yield
    finally:
        _CARRIED.reset(token)


def flush() -> None:
    """Export the spans that have ended. This blocks."""
    if are_recorded():
        _otel().flush()
