"""The routes about the whole cluster: its status, its members, its events, and the caller."""

from __future__ import annotations

from collections.abc import AsyncGenerator
from typing import Annotated, Any, Final

import msgspec

from muster.api.http.declarations import Incoming, Route
from muster.api.http.streams import Duration, following
from muster_protocol.control.bases import Params
from muster_protocol.control.methods import EventItem, EventsResult

Since = Annotated[
    float,
    msgspec.Meta(
        ge=0,
        le=1e11,
        description="Only those from this time on, in seconds since 1970 (Unix time).",
    ),
]
Last = Annotated[
    int, msgspec.Meta(ge=0, le=10_000, description="At most so many from the past, the newest.")
]


class EventsQuery(Params, frozen=True, kw_only=True):
    """Selects events."""

    type: Annotated[
        str,
        msgspec.Meta(description="Such as `program.*`. `*` matches one segment, `**` any number."),
    ] = "**"
    since: Since = 0.0
    last: Last = 50


class EventsStreamQuery(EventsQuery, frozen=True, kw_only=True):
    """Selects the events to follow."""

    duration_s: Duration = msgspec.UNSET


def _fields(query: EventsQuery) -> dict[str, Any]:
    return {"pattern": query.type, "since": query.since, "limit": query.last}


async def list_events(request: Incoming[EventsQuery, None]) -> EventsResult:
    async with request.client.stream("events", **_fields(request.params)) as items:
        return EventsResult(events=[item async for item in items])


def stream_events(request: Incoming[EventsStreamQuery, None]) -> AsyncGenerator[EventItem]:
    return following(request.client, "events", follow=True, **_fields(request.params))


ROUTES: Final = (
    Route(
        id="getStatus",
        call="GET /v1/status",
        summary="The health of the cluster, as this host sees it",
        description="It also answers without a quorum. `verdict` says how the cluster is.",
        request="status",
    ),
    Route(id="listMembers", call="GET /v1/members", summary="List the hosts", request="members"),
    Route(id="whoami", call="GET /v1/whoami", summary="The token's grants", request="whoami"),
    Route(
        id="listEvents",
        call="GET /v1/events",
        summary="List this host's newest events, the oldest first",
        request="events",
        handler=list_events,
        params=EventsQuery,
        result=EventsResult,
    ),
    Route(
        id="streamEvents",
        call="GET /v1/events/stream",
        summary="Follow the events",
        description="To resume, pass the `wall` of the last event as `since`, and a large `last`.",
        request="events",
        handler=stream_events,
        params=EventsStreamQuery,
        is_stream=True,
    ),
)
