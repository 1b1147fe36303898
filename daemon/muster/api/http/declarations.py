"""How a route is declared. The server and the OpenAPI document are both made from this."""

from __future__ import annotations

import hashlib
import os
from collections.abc import Callable, Mapping
from typing import Annotated, Any, Final, Generic, Literal, TypeVar

import msgspec

from muster.api.http.clients import DaemonClient
from muster_protocol.control.bases import NoParams, Params
from muster_protocol.control.methods import METHODS
from muster_protocol.programs.records import ProgramName

IDEMPOTENCY_KEY: Final = "Idempotency-Key"
IF_MATCH: Final = "If-Match"
IF_NONE_MATCH: Final = "If-None-Match"
TRACE_ID: Final = "Muster-Trace-Id"

WAIT_S_MAX: Final = 300.0
"""The longest wait of one request. Proxies end a silent connection long before an hour."""

Wait = Annotated[float, msgspec.Meta(ge=0, le=WAIT_S_MAX, description="Seconds to wait at most.")]

P = TypeVar("P")
B = TypeVar("B")


class Named(Params, frozen=True, kw_only=True):
    """The parameters of a route whose path names a program, an agent or a queue."""

    name: ProgramName


class Incoming(msgspec.Struct, Generic[P, B], frozen=True):
    """A request whose input has been checked. `params`: from its path and its query. `headers`:
    those of its route's that it has. `scope`: its token and its route. `reply_headers`: the
    handler adds those of a successful response."""

    client: DaemonClient
    params: P
    body: B
    headers: Mapping[str, str]
    scope: tuple[str, str]
    reply_headers: dict[str, str] = {}

    def __repr__(self) -> str:
        return f"Incoming({self.scope[1]})"

    def idempotent_id(self, *content: object) -> str | None:
        """An id that each host derives alike from the token, the `Idempotency-Key`, the route and
        what the request asks for. None without that header.

        Agents do not compare a repeated call with the first one. So if `content` were left out,
        another call with the same key would be dropped, and get the first one's reply.
        """
        if (key := self.headers.get(IDEMPOTENCY_KEY)) is None:
            return None
        text = msgspec.json.encode((self.scope, key, content), order="deterministic")
        return hashlib.blake2b(text, digest_size=16).hexdigest()

    async def change(self, method: str, **fields: Any) -> Any:
        """Change the store, once for each `Idempotency-Key`."""
        session = self.idempotent_id(fields) or os.urandom(16).hex()
        params = METHODS[method].params(**fields | {"session": session, "request": 1})
        return await self.client.ask(method, params)


class Route(msgspec.Struct, frozen=True, kw_only=True):
    """One operation of the API.

    - `id`: its `operationId`. `call`: the method and the path, such as "GET /v1/keys/{key:path}".
    - `request`: the control request that it makes, which says what right it needs.
    - `handler`: gets an `Incoming`, and returns a `result`, or a whole `Response`. By default, the
      route sends its parameters and its body as the request, and returns the daemon's result.
    - `params`: has a field for each parameter of the path, and of the query.
    - `body`, `result`: types of JSON, or `bytes` for a raw value. With `is_stream`, the handler is
      a generator, and `result` the type of its items.
    - `errors`: the statuses that it has besides those of all routes.
    """

    id: str
    call: str
    summary: str
    request: str
    handler: Callable[[Any], Any] | None = None
    params: type[Params] = NoParams
    body: Any = None
    result: Any = None
    status: Literal[200, 201] = 200
    headers: tuple[str, ...] = ()
    errors: tuple[int, ...] = ()
    is_stream: bool = False
    description: str = ""

    @property
    def method(self) -> str:
        return self.call.partition(" ")[0]

    @property
    def path(self) -> str:
        return self.call.partition(" ")[2]

    @property
    def result_type(self) -> Any:
        """`result`, or else that of its request."""
        return self.result or METHODS[self.request].result

    def run(self, incoming: Incoming[Any, Any]) -> Any:
        """Returns an awaitable, or the generator of a stream."""
        if self.handler is not None:
            return self.handler(incoming)
        fields = msgspec.structs.asdict(incoming.params)
        if incoming.body is not None:
            fields |= msgspec.structs.asdict(incoming.body)
        return incoming.client.call(self.request, **fields)
