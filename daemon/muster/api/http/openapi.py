"""Makes the OpenAPI document from the declarations of the routes."""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Any, Final

import msgspec

from muster.api.http.catalog import ROUTES
from muster.api.http.declarations import TRACE_ID, Route
from muster.api.http.errors import Error
from muster.api.http.reading import BODY_BYTES_MAX, HEADERS, TRACE_HEADERS
from muster.api.http.streams import JsonLines, ServerSentEvents, StreamError
from muster.api.http.terms import renamed_schema
from muster.version import __version__
from muster_protocol.control.methods import METHODS

Json = dict[str, Any]

ERRORS: Final = {
    400: "The request is not valid.",
    401: "The token is missing, wrong, expired or revoked.",
    403: "The token lacks a right, which `needs` names.",
    404: "There is no such thing.",
    408: "The body did not arrive in time.",
    409: "The request contradicts the present state, and has changed nothing.",
    412: "The key is not as `If-Match` or `If-None-Match` says.",
    413: f"The body is too large. JSON may have {BODY_BYTES_MAX} bytes.",
    422: "The agent or the daemon has refused the request.",
    429: "This address has too many failed logins, or too many requests at a time.",
    501: "A host of an earlier release cannot do this.",
    503: "No quorum, no daemon, or no capacity. This request has changed nothing.",
    504: "The outcome is unknown: the change may have been made, or may still be.",
}
COMMON_ERRORS: Final = (400, 401, 403, 408, 413, 422, 429, 501, 503, 504)
ERROR_HEADERS: Final = {401: "WWW-Authenticate", 429: "Retry-After", 503: "Retry-After"}

STREAM: Final = (
    "Lines of JSON, each with this schema. An empty line is a heartbeat. If the stream fails, its "
    "last line has the field `error`. With `Accept: text/event-stream`, each item is the data of a "
    "Server-Sent Event. A comment is a heartbeat, and the last event is named `end` or `error`."
)

TRACED: Final = "programs.call"
"""The routes with this request pass W3C trace context on."""

_TRACE_ID: Final = {"description": "The id for `muster logs --call`.", "schema": {"type": "string"}}

_RAW: Final = {"application/octet-stream": {"schema": {"type": "string", "format": "binary"}}}

_AUTHORITY: Final = {
    "operationId": "getAuthority",
    "tags": ["cluster"],
    "summary": "The cluster's CA certificate",
    "description": "The last part of a token is the first half of this certificate's SHA-256.",
    "security": [],
    "responses": {
        "200": {
            "description": "The certificate in PEM.",
            "content": {"application/x-pem-file": {"schema": {"type": "string"}}},
        },
        "429": {"$ref": "#/components/responses/Error429"},
    },
}


def document() -> Json:
    """The whole document, in OpenAPI 3.1."""
    routes = [route for group in ROUTES.values() for route in group]
    used = [kind for route in routes for kind in (route.body, route.result_type)]
    kinds = [
        kind for kind in dict.fromkeys([Error, StreamError, *used]) if kind not in (None, bytes)
    ]
    refs, named = msgspec.json.schema_components(kinds, ref_template="#/components/schemas/{name}")
    schemas = dict(zip(kinds, refs, strict=True))
    paths: dict[str, Json] = {"/v1/ca.pem": {"get": _AUTHORITY}}
    for tag, group in ROUTES.items():
        for route in group:
            operations = paths.setdefault(route.path.replace(":path", ""), {})
            operations[route.method.lower()] = _operation(route, tag, schemas)
    whole: Json = _portable(
        {
            "openapi": "3.1.0",
            "info": {
                "title": "muster",
                "version": __version__,
                "description": "Programs, agents, queues, keys and locks of a muster cluster.",
            },
            "tags": [{"name": tag} for tag in ROUTES],
            "security": [{"token": []}],
            "paths": paths,
            "components": {
                "schemas": {name: renamed_schema(name, each) for name, each in named.items()},
                "responses": {f"Error{each}": _error(each, schemas[Error]) for each in ERRORS},
                "securitySchemes": {"token": {"type": "http", "scheme": "bearer"}},
            },
        }
    )
    return whole


def _operation(route: Route, tag: str, schemas: Mapping[Any, Json]) -> Json:
    result: Json = {"description": route.summary, "content": _content(route.result_type, schemas)}
    if route.is_stream:
        line = {"anyOf": [schemas[route.result_type], schemas[StreamError]]}
        content = {
            JsonLines.media_type: {"schema": line},
            ServerSentEvents.media_type: {"schema": {"type": "string"}},
        }
        result = {"description": STREAM, "content": content}
    elif route.request == TRACED:
        result["headers"] = {TRACE_ID: _TRACE_ID}
    errors = {
        str(status): {"$ref": f"#/components/responses/Error{status}"}
        for status in sorted((*COMMON_ERRORS, *route.errors))
    }
    operation = {
        "operationId": route.id,
        "tags": [tag],
        "summary": route.summary,
        "description": f"{route.description} {_right(route)}".strip(),
        "parameters": _parameters(route),
        "responses": {str(route.status): result, **errors},
    }
    if route.body is not None:
        fields = (
            msgspec.structs.fields(route.body) if hasattr(route.body, "__struct_fields__") else ()
        )
        operation["requestBody"] = {
            "required": route.body is bytes or any(field.required for field in fields),
            "content": _content(route.body, schemas),
        }
    return operation


def _content(kind: Any, schemas: Mapping[Any, Json]) -> Json:
    return _RAW if kind is bytes else {"application/json": {"schema": schemas[kind]}}


def _right(route: Route) -> str:
    right = METHODS[route.request].right
    if right.role is None:
        return "Each token may ask."
    return f"Needs the role `{right.role}`{' for all names' if right.scope == 'all' else ''}."


def _parameters(route: Route) -> list[Json]:
    """Those of the path come first, in its order: generators make positional arguments of them."""
    _, named = msgspec.json.schema_components([route.params])
    properties = named[route.params.__name__]["properties"]
    in_path = re.findall(r"{(\w+)", route.path)
    parameters = []
    for name in dict.fromkeys([*in_path, *properties]):
        schema = properties[name]
        is_in_path = name in in_path
        parameter = {"name": name, "in": "path" if is_in_path else "query", "schema": schema}
        if "description" in schema:
            parameter["description"] = schema.pop("description")
        parameters.append(parameter | {"required": is_in_path})
    for name in route.headers:
        pattern, meaning = HEADERS[name]
        schema = {"type": "string", "pattern": pattern}
        parameters.append({"name": name, "in": "header", "description": meaning, "schema": schema})
    for name in TRACE_HEADERS if route.request == TRACED else ():
        meaning = "as in W3C Trace Context. A malformed one is ignored"
        schema = {"type": "string"}
        parameters.append({"name": name, "in": "header", "description": meaning, "schema": schema})
    return parameters


def _error(status: int, schema: Json) -> Json:
    response = {"description": ERRORS[status], "content": {"application/json": {"schema": schema}}}
    if status not in ERROR_HEADERS:
        return response
    header = {"required": True, "schema": {"type": "string"}}
    return response | {"headers": {ERROR_HEADERS[status]: header}}


def _portable(value: Any) -> Any:
    """Rewrite Python's regular expressions in the dialect of JSON Schema, and mark free-form
    objects as such: generators would else take them for empty ones. An empty text in an enum gets
    a name, from which they can make an identifier."""
    if isinstance(value, list):
        return [*map(_portable, value)]
    if not isinstance(value, dict):
        return value
    rewritten = {key: _portable(item) for key, item in value.items()}
    if isinstance(pattern := value.get("pattern"), str):
        rewritten["pattern"] = pattern.replace(r"\Z", "$").replace(r"\0", r"\x00")
    if value.get("type") == "object" and "properties" not in value:
        rewritten.setdefault("additionalProperties", True)
    if "" in value.get("enum", ()):
        rewritten["x-enum-varnames"] = [
            (each or "unset").upper().replace("-", "_") for each in value["enum"]
        ]
    return rewritten
