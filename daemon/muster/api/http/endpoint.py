"""Answers the HTTP requests of one route."""

from __future__ import annotations

from typing import Any, Final

import trio
from starlette.requests import ClientDisconnect, Request
from starlette.responses import Response
from starlette.types import Receive, Scope, Send

from muster.api.http import reading
from muster.api.http.clients import Clients
from muster.api.http.declarations import Incoming, Route
from muster.api.http.errors import error_response
from muster.api.http.streams import format_for, send_stream
from muster.api.http.values import to_json
from muster.client._spans import Span
from muster_protocol.errors import MusterError

NO_STORE: Final = {"Cache-Control": "no-store"}


class Endpoint:
    """The ASGI application of a route."""

    def __init__(self, route: Route, clients: Clients) -> None:
        self._route = route
        self._clients = clients

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        request = Request(scope, receive)
        try:
            incoming = await self._read(request)
        except ClientDisconnect:
            return
        except MusterError as error:
            await error_response(error)(scope, receive, send)
            return
        response = None
        # A request that waits must end with its client: it could take a job for nobody.
        async with trio.open_nursery() as nursery:
            nursery.start_soon(_cancel_on_disconnect, receive, nursery.cancel_scope)
            try:
                with Span(reading.context_of(request)).as_parent():
                    response = await self._answer(incoming, request, send)
            except MusterError as error:
                response = error_response(error)
            nursery.cancel_scope.cancel()
        if response is not None:
            await response(scope, receive, send)

    async def _read(self, request: Request) -> Incoming[Any, Any]:
        """The token comes first, so that a stranger's body is never read."""
        route = self._route
        token = reading.token_of(request)
        client = await self._clients.get(token, reading.peer_of(request))
        params = reading.params_of(request, route)
        headers = reading.headers_of(request, route)
        body = await reading.body_of(request, route)
        return Incoming(client, params, body, headers, (token, route.id))

    async def _answer(
        self, incoming: Incoming[Any, Any], request: Request, send: Send
    ) -> Response | None:
        """The response; None for a stream, which has been sent."""
        route = self._route
        if route.is_stream:
            duration_s = incoming.params.duration_s
            framing = format_for(",".join(request.headers.getlist("Accept")))
            await send_stream(route.run(incoming), framing, duration_s, send, incoming.client)
            return None
        result = await route.run(incoming)
        if isinstance(result, Response):
            result.headers.update(NO_STORE)
            return result
        headers = NO_STORE | incoming.reply_headers
        return Response(to_json(result), route.status, headers, "application/json")


async def _cancel_on_disconnect(receive: Receive, scope: trio.CancelScope) -> None:
    while (await receive())["type"] != "http.disconnect":
        pass
    scope.cancel()
