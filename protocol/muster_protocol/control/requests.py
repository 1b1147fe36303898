"""The control method that searches the access logs of the ingress. See `methods`."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Annotated, Final

import msgspec

from muster_protocol.control.bases import Method, Params, Result, Right
from muster_protocol.programs.access_log import Request, Status
from muster_protocol.programs.records import Wall


class RequestsParams(Params, frozen=True, kw_only=True):
    """The requests that ended from the wall time `since` to `until`, or without an end if that is
    0. `site`, `path`, `statuses`: as in `Selection`. `follow`: go on with new ones."""

    site: Annotated[str, msgspec.Meta(max_length=253)] = ""
    path: Annotated[str, msgspec.Meta(max_length=1_024)] = ""
    statuses: Annotated[tuple[Status, ...], msgspec.Meta(max_length=32)] = ()
    since: Wall = 0.0
    until: Wall = 0.0
    follow: bool = False


class Gap(Result, frozen=True, kw_only=True):
    """Why requests of this host are missing, at about this time."""

    wall: float
    node: str
    text: str


class RequestsItem(Result, frozen=True, kw_only=True):
    """The next requests in the order of time, as far as the caller may read their programs' logs.
    An empty item shows that the search goes on."""

    requests: list[Request] = []
    gaps: list[Gap] = []


REQUEST_METHODS: Final[Mapping[str, Method]] = {
    "routes.requests": Method(
        "items",
        Right("deploy", "any"),
        RequestsParams,
        RequestsItem,
        "Iterate over the access logs of all hosts in batches, as `muster requests` does.",
        typed="requests",
    ),
}
