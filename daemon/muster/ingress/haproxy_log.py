"""Explains the requests that HAProxy has failed. Its log has no URL and no header, because these
may hold a visitor's credentials."""

from __future__ import annotations

import collections
import re
from collections.abc import Callable
from typing import Final

from muster.ingress.haproxy_config import HEADER_BYTES_MAX, HEADERS_MAX

FLUSH_INTERVAL_S: Final = 10.0
"""Repeats of an error are only counted for so long, so that visitors cannot flood the log."""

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
"""By the termination state, which HAProxy's manual explains."""

OVERLOAD: Final = "the site has too many open requests"

NO_ERRORS: Final = ("-", "L", "C", "c")
"""The states of a response of the backend, of a configured one, and of a client that has left."""


class ErrorLog:
    """Turns lines in `haproxy.LOG_FORMAT` into notes."""

    def __init__(self, name_of: Callable[[str], str], note: Callable[[str], None]) -> None:
        """`name_of` returns the host name that has a slot; "" if none has."""
        self._name_of = name_of
        self._note = note
        self._counts: collections.Counter[str] = collections.Counter()

    def read(self, line: str) -> None:
        """Note an error at once, unless it repeats a recent one."""
        text = f"HAProxy: {line}"
        if found := re.fullmatch(r"slot=(\S*) status=(\S+) state=(\S\S)", line):
            slot, status, state = found.groups()
            if state.startswith(NO_ERRORS):
                return
            reason = REASONS.get(state, "HAProxy has ended the request")
            if (state, status) == ("PR", "503"):
                reason = OVERLOAD
            site = self._name_of(slot) or "a site"
            text = f"status {status} for {site}: {reason} (HAProxy's state {state})"
        self._counts[text] += 1
        if self._counts[text] == 1:
            self._note(text)

    def flush(self) -> None:
        """Note how often each error has occurred since the last call."""
        for text, count in self._counts.items():
            if count > 1:
                self._note(f"{count} times in all: {text}")
        self._counts.clear()
