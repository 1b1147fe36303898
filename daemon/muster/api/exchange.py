"""One HTTP request on its way to the routes: the limits for its client, its token and its time."""

from __future__ import annotations

import math
from typing import Final

import msgspec
import trio
from starlette.requests import Request
from starlette.responses import Response
from starlette.types import ASGIApp, Message, Receive, Scope, Send

from muster.api.connections import ClientConnection, ClientConnections, TooMany
from muster.api.http.errors import ApiError, Error
from muster.api.http.reading import token_of
from muster.api.logins import REQUEST_BYTES, Login, Logins
from muster.base.world import Clock

BODY_TIMEOUT_S: Final = 30.0
"""For a request's whole body. The largest needs 400 kbit/s then."""

LINGER_S: Final = 2.0
"""How long to read and drop the rest of a body after an early response. Many clients read only
after they have sent everything, and would else see a reset in place of the refusal."""


class Exchange:
    """A request and its response. `refusal` says why a limit or the token has failed it."""

    def __init__(self, receive: Receive, send: Send, logins: Logins, clock: Clock) -> None:
        self.refusal = ""
        self._receive = receive
        self._send = send
        self._logins = logins
        self._clock = clock
        self._login: Login | None = None
        self._body_deadline = clock.now() + BODY_TIMEOUT_S
        self._has_body = False
        self.status = 0
        self._is_complete = False
        self._handling = trio.CancelScope()

    async def run(
        self,
        app: ASGIApp,
        scope: Scope,
        connection: ClientConnection,
        connections: ClientConnections,
    ) -> None:
        connection.set_idle()  # the whole time of a request without a valid token
        token = _token_of(scope)
        try:
            login = await self._logins.check(token, connection) if token else None
            if isinstance(login, Login):
                connections.authenticate(connection)
                connection.set_busy()
                await self._logins.pace(login, requests=1)
                self._login = login
        except TooMany as error:
            app = self._refuse(429, Error("too-many", str(error), error.hint))
            app.headers["Retry-After"] = str(error.retry_after_s)
        try:
            await self._call(app, scope)
        finally:
            connection.set_idle()  # before the response ends, since the next request may begin then
            if token and self.status == 401:
                self.refusal = "the token is not valid"
                self._logins.forget(token)
        if self._handling.cancelled_caught and not self.status:
            reason = f"the body did not arrive within {BODY_TIMEOUT_S:.0f} s"
            late = self._refuse(408, Error("too-slow", reason, ""))
            await late(scope, self._receive, self._send)
        elif self._is_complete:
            await self._finish()

    async def _call(self, app: ASGIApp, scope: Scope) -> None:
        login = self._login or Login(0.0)
        login.open_requests += 1
        try:
            with self._handling:
                await app(scope, self._paced_receive, self._paced_send)
        finally:
            login.open_requests -= 1

    async def _paced_receive(self) -> Message:
        if self._has_body:
            return await self._receive()
        self._handling.deadline = self._body_deadline
        message = await self._receive()
        self._handling.deadline = math.inf
        self._has_body = not message.get("more_body")
        await self._pace(message)
        return message

    async def _paced_send(self, message: Message) -> None:
        """Leaves the response open for `_finish`."""
        if message["type"] == "http.response.start":
            self.status = message["status"]
        else:
            self._is_complete = not message.get("more_body")
            message = {**message, "more_body": True}
            await self._pace(message)
        await self._send(message)

    async def _pace(self, message: Message) -> None:
        if self._login is not None and len(body := message.get("body", b"")) >= REQUEST_BYTES:
            await self._logins.pace(self._login, size_bytes=len(body))

    async def _finish(self) -> None:
        with self._clock.move_on_after(LINGER_S):
            while not self._has_body:
                self._has_body = not (await self._receive()).get("more_body")
        await self._send({"type": "http.response.body"})

    def _refuse(self, status: int, error: Error) -> Response:
        self.status = status
        self.refusal = error.message
        return Response(msgspec.json.encode(error), status, media_type="application/json")


def _token_of(scope: Scope) -> str:
    """The request's token, or "": the routes then refuse it without the daemon."""
    try:
        return token_of(Request(scope), allows_basic=True)
    except ApiError:
        return ""
