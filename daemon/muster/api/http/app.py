"""Assembles the ASGI application. It holds no secret, and the daemon decides about all rights."""

from __future__ import annotations

from collections.abc import AsyncGenerator, Awaitable, Callable
from contextlib import asynccontextmanager
from functools import partial

import msgspec
import trio
from starlette import routing
from starlette.applications import Starlette
from starlette.middleware import Middleware
from starlette.requests import Request
from starlette.responses import Response
from starlette.types import ASGIApp, Receive, Scope, Send

from muster.api.http import openapi
from muster.api.http.catalog import ROUTES
from muster.api.http.clients import Clients
from muster.api.http.endpoint import Endpoint
from muster.api.http.errors import ApiError, error_response
from muster.api.http.page import status_page
from muster.base.world import TrioClock


def create_app(socket_path: str, *, authority_pem: str) -> Starlette:
    """The API for a server on trio. `socket_path`: the daemon's socket for tokens.
    `authority_pem`: the cluster's CA certificate. The server must run the application's lifespan,
    which closes idle connections to the daemon."""
    clients = Clients(socket_path, TrioClock())
    description = msgspec.json.encode(openapi.document())
    routes = [
        routing.Route("/", partial(status_page, clients)),
        routing.Route("/v1/ca.pem", _public(authority_pem.encode(), "application/x-pem-file")),
        routing.Route("/v1/openapi.json", _public(description, "application/json")),
    ]
    for group in ROUTES.values():
        for route in group:
            served = routing.Route(route.path, Endpoint(route, clients), methods=[route.method])
            if route.is_stream:
                served.methods = {route.method}  # a HEAD would never end
            routes.append(served)

    @asynccontextmanager
    async def lifespan(_app: Starlette) -> AsyncGenerator[None]:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(clients.close_idle)
            yield
            nursery.cancel_scope.cancel()

    app = Starlette(
        routes=routes,
        middleware=[Middleware(_RawPaths)],
        exception_handlers={404: _no_route, 405: partial(_wrong_method, routes), 500: _bug},
        lifespan=lifespan,
    )
    app.router.redirect_slashes = False
    return app


class _RawPaths:
    """Lets the routes match the path as it was sent. In the decoded path, a slash or a line break
    in a name would count as the end of that name. `reading.params_of` decodes the names."""

    def __init__(self, app: ASGIApp) -> None:
        self._app = app

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        if scope["type"] == "http":
            scope["path"] = scope["raw_path"].decode("latin-1")
        await self._app(scope, receive, send)


def _public(content: bytes, media_type: str) -> Callable[[Request], Awaitable[Response]]:
    """An endpoint that needs no token."""

    async def get(_request: Request) -> Response:
        return Response(content, media_type=media_type)

    return get


async def _no_route(request: Request, _error: Exception) -> Response:
    reason = f"there is no route {request.scope['path']}"
    return error_response(ApiError("not-found", reason, "/v1/openapi.json lists the routes"))


async def _wrong_method(
    routes: list[routing.Route], request: Request, _error: Exception
) -> Response:
    path = request.scope["path"]
    matching = (route for route in routes if route.path_regex.match(path))
    allowed = ", ".join(sorted({method for route in matching for method in route.methods or ()}))
    response = error_response(ApiError("method-not-allowed", f"{path} takes only {allowed}"))
    response.headers["Allow"] = allowed
    return response


async def _bug(_request: Request, _error: Exception) -> Response:
    """The server logs the exception."""
    hint = "the log of muster-api has the details. The request may have taken effect"
    return error_response(ApiError("internal", "this is a bug in muster", hint))
