"""A receiver of OTLP over HTTP, on loopback."""

from __future__ import annotations

import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import NamedTuple

from opentelemetry.proto.collector.trace.v1.trace_service_pb2 import ExportTraceServiceRequest
from opentelemetry.proto.trace.v1.trace_pb2 import Span, Status

from muster.node.commands.local_cluster import wait_for
from testkit.daemons import IN_TIME_S


class Received(NamedTuple):
    service: str
    name: str
    kind: str
    trace: str
    id: str
    parent: str
    state: str
    has_failed: bool
    attributes: dict[str, str]


class Receiver(ThreadingHTTPServer):
    def __init__(self):
        super().__init__(("127.0.0.1", 0), _Handler)
        self.spans: list[Received] = []
        self.bodies: list[bytes] = []
        threading.Thread(target=self.serve_forever, daemon=True).start()

    def __exit__(self, *_):
        self.shutdown()
        self.server_close()

    def variables(self, service: str, *, delay_ms: int = 50) -> dict[str, str]:
        """The standard settings of an SDK that exports to this receiver."""
        return {
            "OTEL_SERVICE_NAME": service,
            "OTEL_TRACES_EXPORTER": "otlp",
            "OTEL_METRICS_EXPORTER": "none",
            "OTEL_LOGS_EXPORTER": "none",
            "OTEL_EXPORTER_OTLP_PROTOCOL": "http/protobuf",
            "OTEL_EXPORTER_OTLP_ENDPOINT": f"http://127.0.0.1:{self.server_port}",
            "OTEL_BSP_SCHEDULE_DELAY": str(delay_ms),
        }

    def path_to(self, name: str, trace: str) -> list[Received]:
        """Wait for a span and all its ancestors, and return them from the root on. The parent of a
        root may be `REMOTE_PARENT`."""

        def path():
            spans = {span.id: span for span in [*self.spans] if span.trace == trace}
            found = [span for span in spans.values() if span.name == name][:1]
            while found and found[0].parent not in ("", REMOTE_PARENT):
                if found[0].parent not in spans:
                    return None
                found.insert(0, spans[found[0].parent])
            return found

        return wait_for(path, IN_TIME_S, f"{name} or one of its ancestors is missing")


REMOTE_PARENT = "00f067aa0ba902b7"


class _Handler(BaseHTTPRequestHandler):
    def do_POST(self):
        body = self.rfile.read(int(self.headers["Content-Length"]))
        self.server.bodies.append(body)
        for resource in ExportTraceServiceRequest.FromString(body).resource_spans:
            service = _texts(resource.resource.attributes)["service.name"]
            for scope in resource.scope_spans:
                self.server.spans += [_received(service, span) for span in scope.spans]
        self.send_response(200)
        self.send_header("Content-Length", "0")
        self.end_headers()

    def log_message(self, *_):
        pass


def _received(service: str, span: Span) -> Received:
    return Received(
        service,
        span.name,
        Span.SpanKind.Name(span.kind).removeprefix("SPAN_KIND_"),
        span.trace_id.hex(),
        span.span_id.hex(),
        span.parent_span_id.hex(),
        span.trace_state,
        span.status.code == Status.STATUS_CODE_ERROR,
        _texts(span.attributes),
    )


def _texts(attributes) -> dict[str, str]:
    return {each.key: each.value.string_value for each in attributes}
