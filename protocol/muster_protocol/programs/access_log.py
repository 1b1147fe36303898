"""The access log of the ingress: its limits, its requests, and how a reader selects them.

HAProxy sends a line of JSON for each request to the worker of its host, which keeps the lines in
files. `muster requests` searches those of all hosts.
"""

from __future__ import annotations

from typing import Annotated, Final
from urllib.parse import unquote

import msgspec

from muster_protocol.programs.records import Record
from muster_protocol.programs.routes import wildcard_for

SOCKET_VARIABLE: Final = "MUSTER_INGRESS_ACCESS_LOG"
"""The worker sets it to the socket on which it takes the lines."""

KEEP_MIN_S: Final = 3_600.0
"""A file has the requests of an hour, and is deleted as a whole."""

KEEP_MAX_S: Final = 366 * 86_400.0
BYTES_MIN: Final = 2**20

LEFT_EARLY: Final = ("CR", "CQ", "CC", "CH")
"""The termination states of a client that has left before the response."""

STATUS: Final = r"^(0|[1-5](xx|[0-9][0-9]))\Z"
Status = Annotated[str, msgspec.Meta(pattern=STATUS)]
"""A status such as 404, a class such as 5xx, or 0."""


class Limits(Record, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """How much of the log each host keeps. A million requests take about 230 MB."""

    keep_s: Annotated[float, msgspec.Meta(ge=KEEP_MIN_S, le=KEEP_MAX_S)] = 7 * 86_400.0
    bytes_max: Annotated[int, msgspec.Meta(ge=BYTES_MIN)] = 2 * 2**30


class Request(msgspec.Struct, frozen=True, gc=False):
    """One request. `client`, `host`, `method` and `path` come from the visitor."""

    wall: float
    """When its response ended."""
    node: str
    """The host whose ingress took it."""
    client: str
    host: str
    method: str
    path: str
    status: int
    """0 if there was no response, or if HAProxy has not read that to a broken upload."""
    size_bytes: int
    """Of the response, with its headers."""
    duration_s: float
    program: str
    """"" if the ingress has answered by itself, as with a redirect or an unknown name."""
    backend: str
    """The address of the instance; "" if there was none."""
    termination: str
    """HAProxy's termination state; "--" for an ordinary end."""


def status_sent(status: int, termination: str) -> int:
    """HAProxy notes a status of its own for a client that has left before the response."""
    return 0 if status < 0 or termination in LEFT_EARLY else status


class Selection(msgspec.Struct, frozen=True, array_like=True):
    """`site`: a host name, a wildcard or a program; "" for all. `path`: only this one, and those
    below it. `statuses`: only these, unless there are none."""

    site: str = ""
    path: str = ""
    statuses: tuple[Status, ...] = ()

    def has_status(self, status: int) -> bool:
        return (
            not self.statuses
            or str(status) in self.statuses
            or f"{status // 100}xx" in self.statuses
        )

    def has_site(self, host: str, program: str, path: str) -> bool:
        site = self.site
        if site not in ("", host, program) and site.lower() not in (host, wildcard_for(host)):
            return False
        return not self.path or unquote(f"{path}/").startswith(unquote(f"{self.path}/"))
