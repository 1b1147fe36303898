"""Serves the status page, with what the caller's token may see."""

from __future__ import annotations

from typing import Final

from starlette.requests import Request
from starlette.responses import Response

from muster.api.http.clients import Clients, DaemonClient
from muster.api.http.errors import error_response
from muster.api.http.reading import peer_of, token_of
from muster.health.page.collect import CACHE_TTL_S, EVENTS_READ, collect_view
from muster.health.page.document import POLICY, document
from muster_protocol.errors import MusterError

HEADERS: Final = {"Content-Security-Policy": POLICY, "Cache-Control": "no-store"}

CHALLENGE: Final = 'Basic realm="muster: any user name, and a token as the password"'


async def status_page(clients: Clients, request: Request) -> Response:
    """The page, or an error that makes a browser ask for the token."""
    try:
        client = await clients.get(token_of(request, allows_basic=True), peer_of(request))
        return Response(await _page(client), 200, HEADERS, "text/html")
    except MusterError as error:
        response = error_response(error)
    if "WWW-Authenticate" in response.headers:
        response.headers["WWW-Authenticate"] = CHALLENGE
    return response


async def _page(client: DaemonClient) -> bytes:
    clock = client.clock
    status = await client.call("status")  # also for a cached page: the token may be revoked
    if client.page is None or clock.now() >= client.page[1]:
        async with client.stream("events", limit=EVENTS_READ) as items:
            events = [item async for item in items]
        view = await collect_view(
            client.call, clock.move_on_after, wall=clock.wall(), status=status, events=events[::-1]
        )
        client.page = document(view).encode(errors="replace"), clock.now() + CACHE_TTL_S
    return client.page[0]
