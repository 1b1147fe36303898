"""Explains HAProxy's termination states, which its manual lists."""

from __future__ import annotations

from typing import Final

from muster_protocol.programs.ingress import HEADER_BYTES_MAX, HEADERS_MAX

BAD_HEADERS: Final = (
    "is not valid HTTP, as with a space in a header's name, or has more than"
    f" {HEADERS_MAX} headers or {HEADER_BYTES_MAX // 1024} KiB of them"
)
REASONS: Final = {
    "PH": f"the backend's response {BAD_HEADERS}",
    "PR": f"the request {BAD_HEADERS}",
    "PD": "the chunked encoding of a body is not valid",
    "SC": "no backend has accepted the connection",
    "sC": "the connection to the backend has timed out",
    "SH": "the backend has closed the connection without a response",
    "sH": "the backend has not responded in time",
    "SD": "the backend has closed the connection during its response",
}

OVERLOAD: Final = "the site has too many open requests"

ORDINARY: Final = ("-", "L")
"""The beginnings of the states of a backend's response, and of a configured one."""

CLIENT_LEFT: Final = ("C", "c")


def explained(state: str, status: int) -> str:
    """Why a request has not ended in the ordinary way; "" if it has."""
    if state.startswith(ORDINARY):
        return ""
    if state.startswith(CLIENT_LEFT):
        return "the client has left"
    if (state, status) == ("PR", 503):
        return OVERLOAD
    if (state, status) == ("PR", 502):  # the third attempt of a read
        return REASONS["SH"]
    if (state, status) == ("SD", 0):  # HAProxy 2.6 passes such a response on without reading it
        return "status unknown: the backend has closed during the upload, perhaps after a 4xx"
    return REASONS.get(state, "HAProxy has ended the request")
