"""The API's errors: one JSON shape, and HTTP's status for each error of the client library."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

import msgspec
from starlette.responses import Response

from muster.client.errors import NotFound, RequestError, Unreachable
from muster_protocol.access.tokens import without_tokens
from muster_protocol.control.connection import TEMPORARY, UNAUTHENTICATED, Code
from muster_protocol.errors import MusterError, Refused, UsageError

MESSAGE_CHARACTERS_MAX: Final = 2_000
"""A message may quote the request."""

RETRY_AFTER_S: Final = 1
"""A daemon restarts in half a second, and an election takes a few."""

STATUSES: Final[Mapping[str, int]] = {
    "usage": 400,
    "unauthenticated": 401,
    "permission": 403,
    "not-found": 404,
    "method-not-allowed": 405,
    "conflict": 409,
    "compacted": 410,
    "precondition-failed": 412,
    "too-large": 413,
    "refused": 422,
    "failed": 422,
    "internal": 500,
    "unsupported": 501,
    "not-quorate": 503,
    "timed-out": 503,
    "unavailable": 503,
    "unknown-outcome": 504,
}
"""The status of each code. After a 503 nothing has changed, and after a 504 nobody knows."""

_HEADERS: Final[Mapping[int, Mapping[str, str]]] = {
    401: {"WWW-Authenticate": 'Bearer realm="muster"'},
    503: {"Retry-After": str(RETRY_AFTER_S)},
}


class Error(msgspec.Struct, frozen=True):
    """The body of each error. `code` is stable. `message` is one line for users, and `hint` says
    what to do, if that is known. `needs`: the missing right, such as `deploy:shop`. `reason`: the
    word with which an agent has refused a call; `failed` if it has raised an exception. `trace_id`:
    of that call, for `muster logs --call`. `traceback`: of the agents whose logs you may read.
    `w3c_trace_id`: of that call, if the request has a valid `traceparent`. `temporary`: the same
    request may succeed soon."""

    code: str
    message: str
    hint: str
    needs: str | msgspec.UnsetType = msgspec.UNSET
    reason: str | msgspec.UnsetType = msgspec.UNSET
    trace_id: str | msgspec.UnsetType = msgspec.UNSET
    traceback: str | msgspec.UnsetType = msgspec.UNSET
    w3c_trace_id: str | msgspec.UnsetType = msgspec.UNSET
    temporary: bool | msgspec.UnsetType = msgspec.UNSET


class ApiError(MusterError):
    """An error that the API finds itself. `code`: one of `STATUSES`."""

    def __init__(self, code: str, message: str, hint: str = "") -> None:
        super().__init__(message)
        self.code = code
        self.hint = hint


def describe(error: MusterError) -> Error:
    """An error as the client gets it."""
    text = without_tokens(str(error))[:MESSAGE_CHARACTERS_MAX]
    message = text.encode(errors="backslashreplace").decode()
    if isinstance(error, Unreachable):  # its own text is about sockets that the client never sees
        return Error("unavailable", "musterd does not answer on this host", "ask another host")
    details = getattr(error, "details", {})
    return Error(
        code=_code(error),
        message=message,
        hint=getattr(error, "hint", ""),
        needs=details.get("needs", msgspec.UNSET),
        reason=error.reason if isinstance(error, Refused) else msgspec.UNSET,
        trace_id=error.trace_id or msgspec.UNSET,
        traceback=without_tokens(error.remote_traceback) or msgspec.UNSET,
        w3c_trace_id=error.w3c_trace_id or msgspec.UNSET,
        temporary=details.get(TEMPORARY, msgspec.UNSET),
    )


def _code(error: MusterError) -> str:
    if isinstance(error, ApiError):
        return error.code
    if isinstance(error, Refused):
        return NotFound.code.value if error.reason == Code.NOT_FOUND else "refused"
    if isinstance(error, RequestError):
        return "unauthenticated" if error.details.get(UNAUTHENTICATED) else error.code.value
    return "usage" if isinstance(error, UsageError) else "unavailable"


def error_response(error: MusterError) -> Response:
    """The HTTP response for an error."""
    body = describe(error)
    status = STATUSES[body.code]
    headers = {"Cache-Control": "no-store", **_HEADERS.get(status, {})}
    return Response(msgspec.json.encode(body), status, headers, "application/json")
