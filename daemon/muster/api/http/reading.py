"""Reads and checks the parts of an HTTP request."""

from __future__ import annotations

import base64
import codecs
import re
from contextlib import aclosing
from typing import Any, Final
from urllib.parse import parse_qsl, unquote_to_bytes

import msgspec
from starlette.requests import Request

from muster.api.http.declarations import IDEMPOTENCY_KEY, IF_MATCH, IF_NONE_MATCH, Route
from muster.api.http.errors import ApiError
from muster.api.http.values import from_json
from muster_protocol.agents import trace_context
from muster_protocol.errors import UsageError
from muster_protocol.limits import CONTROL_FRAME_BYTES_MAX, VALUE_BYTES_MAX

BODY_BYTES_MAX: Final = CONTROL_FRAME_BYTES_MAX
"""A body of JSON. The daemon takes no larger request."""

HEADERS: Final = {
    IDEMPOTENCY_KEY: (r"^[!-~]{1,255}$", "1 to 255 visible ASCII characters, such as a UUID"),
    IF_MATCH: (r'^"[1-9][0-9]{0,17}"$', 'the revision that the key must have, such as "12"'),
    IF_NONE_MATCH: (r"^\*$", "*, if the key must not exist yet"),
}
"""The headers that routes may take, each with its pattern and its meaning."""

TRACE_HEADERS: Final = ("traceparent", "tracestate")
"""Proxies add them to any request, so no route refuses them."""


def peer_of(request: Request) -> str:
    """The client's address. It is never empty, because the daemon would then take the token of a
    program, which is valid only on the cluster's hosts."""
    return (request.client.host if request.client is not None else "") or "unknown"


def token_of(request: Request, *, allows_basic: bool = False) -> str:
    """The token in the header `Authorization`. `allows_basic`: it may be the password of HTTP
    Basic. A browser adds that to requests of other sites, too, so only the page allows it.

    Errors: ApiError.
    """
    scheme, _, credentials = request.headers.get("Authorization", "").partition(" ")
    if scheme.lower() == "bearer":
        return credentials.strip()
    if scheme.lower() == "basic" and allows_basic:
        try:
            return base64.b64decode(credentials).decode().partition(":")[2].strip()
        except ValueError:
            raise ApiError("unauthenticated", "the credentials are not valid base64") from None
    hint = "send the header `Authorization: Bearer TOKEN`"
    raise ApiError("unauthenticated", "this request has no token", hint)


def params_of(request: Request, route: Route) -> Any:
    """The parameters of the path and of the query. Errors: UsageError."""
    try:
        fields = {
            name: unquote_to_bytes(text.encode("latin-1")).decode()
            for name, text in request.path_params.items()
        }
        query = request.scope["query_string"].decode()
        pairs = parse_qsl(query, keep_blank_values=True, errors="strict")
    except UnicodeDecodeError:
        raise UsageError("the path or the query is not UTF-8") from None
    for name, value in pairs:
        if name in fields:
            raise UsageError(f"the parameter {name!r} is given twice")
        if name not in route.params.__struct_fields__:
            raise UsageError(f"{route.id} has no parameter {name!r}")
        fields[name] = value
    try:
        return msgspec.convert(fields, route.params, strict=False)
    except msgspec.ValidationError as error:
        reason, _, name = str(error).removesuffix("`").rpartition(" - at `$.")
        if "regex" in reason:
            reason = "it is empty, too long, or has characters that are not allowed there"
        raise UsageError(f"the parameter {name} is not valid: {reason}") from error


def headers_of(request: Request, route: Route) -> dict[str, str]:
    """Those of `HEADERS` that the request has. Errors: UsageError, also for one without effect."""
    if route.method != "GET" and "Content-Range" in request.headers:  # RFC 9110, section 14.5
        raise UsageError("the header Content-Range is not supported: send the whole body at once")
    headers = {}
    for name, (pattern, meaning) in HEADERS.items():
        values = request.headers.getlist(name)
        is_of_cache = route.method == "GET" and name == IF_NONE_MATCH  # it may get a whole answer
        if not values or is_of_cache:
            continue
        if name not in route.headers:
            raise UsageError(f"the header {name} has no effect on {route.id}: leave it out")
        if len(values) > 1 or not re.fullmatch(pattern, values[0]):
            raise UsageError(f"the header {name} must be {meaning}")
        headers[name] = values[0]
    return headers


def context_of(request: Request) -> str:
    """The request's W3C trace context; "" if it has none, or a malformed one."""
    traceparent, tracestate = (",".join(request.headers.getlist(name)) for name in TRACE_HEADERS)
    return trace_context.from_headers(traceparent, tracestate)


def body_bytes_max(route: Route) -> int:
    """The size of the largest body of a route."""
    return VALUE_BYTES_MAX if route.body is bytes else BODY_BYTES_MAX


async def body_of(request: Request, route: Route) -> Any:
    """The body as the route's type, whatever its `Content-Type`: `curl -d` names a wrong one.

    Errors: ApiError if it is too large; UsageError; ClientDisconnect.
    """
    bytes_max = body_bytes_max(route)
    too_large = f"the body has more than {bytes_max} bytes"
    announced = request.headers.get("Content-Length", "")
    if announced.isdecimal() and float(announced) > bytes_max:
        raise ApiError("too-large", too_large)
    body = bytearray()
    async with aclosing(request.stream()) as chunks:
        async for chunk in chunks:
            body += chunk
            if len(body) > bytes_max:
                raise ApiError("too-large", too_large)
    if route.body is None:
        if bytes(body).removeprefix(codecs.BOM_UTF8).strip() not in (b"", b"{}"):
            raise UsageError(f"{route.id} takes no body")
        return None
    return bytes(body) if route.body is bytes else from_json(bytes(body), route.body)
