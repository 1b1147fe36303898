"""Serves the status page, with what the caller's token may see."""

from __future__ import annotations

from typing import Any, Final

from starlette.requests import Request
from starlette.responses import Response

from muster.api.http.clients import Clients, DaemonClient
from muster.api.http.errors import error_response
from muster.api.http.reading import peer_of, token_of
from muster.client.errors import Forbidden
from muster.health.page.collect import DAY_EVENTS, EVENTS_READ
from muster_protocol.control.bases import Params
from muster_protocol.control.methods import EventItem
from muster_protocol.control.programs import ProgramLogItem
from muster_protocol.errors import MusterError

OUTPUT_LINES: Final = 50

CHALLENGE: Final = 'Basic realm="muster: any user name, and a token as the password"'


async def status_page(clients: Clients, request: Request) -> Response:
    """The page, or an error that makes a browser ask for the token."""
    try:
        client = await clients.get(token_of(request, allows_basic=True), peer_of(request))
        await client.call("status")  # also for a cached page: the token may be revoked
        query = request.scope["query_string"].decode("latin-1")
        page = await client.pages.get(_TokenSource(client), query)
        headers = {"Content-Security-Policy": page.policy, "Cache-Control": "no-store"}
        return Response(page.body, page.status, headers, page.content_type)
    except MusterError as error:
        response = error_response(error)
    if "WWW-Authenticate" in response.headers:
        response.headers["WWW-Authenticate"] = CHALLENGE
    return response


class _TokenSource:
    """A `Source` that asks with the viewer's token, so that the daemon decides what it sees."""

    def __init__(self, client: DaemonClient) -> None:
        self._client = client

    async def ask(self, method: str, params: Params) -> Any:
        return await self._client.call(method, params)

    async def events(self, *, losses_since: float) -> list[EventItem]:
        found = await self._items("events", limit=EVENTS_READ)
        for kind in DAY_EVENTS:
            found += await self._items(
                "events", limit=EVENTS_READ, pattern=kind, since=losses_since
            )
        return found

    async def output(self, name: str) -> list[ProgramLogItem] | str:
        try:
            return await self._items("programs.logs", name=name, last=OUTPUT_LINES)
        except Forbidden:
            return f"To read the output, a token needs the role deploy for {name}."

    async def _items(self, method: str, **fields: object) -> list[Any]:
        async with self._client.stream(method, None, **fields) as items:
            return [item async for item in items]
