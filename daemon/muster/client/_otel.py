"""Makes spans with `opentelemetry-api`. `_spans` imports it once the user's code has."""

from __future__ import annotations

import functools
from collections.abc import Callable, Mapping
from contextlib import AbstractContextManager
from typing import Final

from opentelemetry import trace

from muster.version import __version__
from muster_protocol.agents import trace_context
from muster_protocol.errors import Refused

Attributes = Mapping[str, str | int]
End = Callable[[BaseException | str | None], None]
Activate = Callable[[], AbstractContextManager[object]]

_NO_PROVIDERS: Final = (trace.ProxyTracerProvider, trace.NoOpTracerProvider)


class OpenTelemetry:
    """Converts between spans and the contexts of `agents.trace_context`."""

    def __init__(self) -> None:
        self._tracer = trace.get_tracer("muster", __version__)  # it follows a later provider

    def is_set_up(self) -> bool:
        """Whether the user has set a tracer provider."""
        return type(trace.get_tracer_provider()) not in _NO_PROVIDERS

    def current(self) -> str:
        """The context of the current span; "" if there is none."""
        span = trace.get_current_span()
        return "" if span is trace.INVALID_SPAN else _context_of(span)

    def start(
        self, name: str, kind: str, parent: str, attributes: Attributes
    ) -> tuple[str, End, Activate]:
        """Begin a span. Returns the arguments of `_spans.Span`."""
        is_local = (
            parent == self.current()
        )  # samplers and backends treat a remote parent differently
        within = None if is_local else trace.set_span_in_context(_remote_span(parent))
        span = self._tracer.start_span(name, within, trace.SpanKind[kind], attributes)
        context = _context_of(span) or parent  # a disabled SDK may drop it
        return context, functools.partial(_end, span), functools.partial(_activate, span)

    def activate(self, context: str) -> AbstractContextManager[object]:
        """Make a span of another process the current one."""
        return _activate(_remote_span(context))

    def flush(self) -> None:
        """Export what has ended. The API does not have this method, but each SDK has."""
        if force_flush := getattr(trace.get_tracer_provider(), "force_flush", None):
            force_flush()


def _context_of(span: trace.Span) -> str:
    ids = span.get_span_context()
    traceparent = f"00-{ids.trace_id:032x}-{ids.span_id:016x}-{ids.trace_flags:02x}"
    return trace_context.from_headers(traceparent, ids.trace_state.to_header())


def _remote_span(context: str) -> trace.Span:
    if not context:
        return trace.INVALID_SPAN
    traceparent, tracestate = trace_context.headers(context)
    _, trace_id, span_id, flags = (int(field, 16) for field in traceparent.split("-"))
    state = trace.TraceState.from_header([tracestate])
    ids = trace.SpanContext(trace_id, span_id, True, trace.TraceFlags(flags), state)
    return trace.NonRecordingSpan(ids)


def _activate(span: trace.Span) -> AbstractContextManager[object]:
    """By default, it would record the message and the traceback of an exception."""
    return trace.use_span(span, record_exception=False, set_status_on_exception=False)


def _end(span: trace.Span, error: BaseException | str | None) -> None:
    if error is not None:
        span.set_status(trace.StatusCode.ERROR)
        span.set_attribute("error.type", error if isinstance(error, str) else type(error).__name__)
    if isinstance(error, Refused):
        span.set_attribute("muster.refusal", error.reason)
    span.end()
