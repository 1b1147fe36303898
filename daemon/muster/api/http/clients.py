"""The API's clients of the daemon: one for each token and remote address.

The daemon checks the token of each connection, and closes those of a revoked one. So nothing here
decides about rights, and a client that is kept gives none.
"""

from __future__ import annotations

import math
from collections import OrderedDict
from typing import Any, Final

from msgspec.structs import replace

from muster.api.http.errors import ApiError
from muster.base.world import Clock
from muster.client.aio import AsyncClient, _LoopState
from muster.client.calls import TIMEOUT_S
from muster.client.target import Target
from muster.health.page.cache import PageCache
from muster_protocol.access.tokens import parse_token
from muster_protocol.agents import traces
from muster_protocol.control.bases import Params
from muster_protocol.control.programs import AgentCallParams

CLIENTS_MAX: Final = 256
"""Clients that are kept. Each has about one idle connection, of the 4,096 that a daemon takes."""

IDLE_TIMEOUT_S: Final = 5.0
"""A client is dropped after one to two such periods without a request."""


class DaemonClient(AsyncClient):
    """A client that many unrelated requests share."""

    def __init__(self, path: str, clock: Clock, *, token: str, peer: str) -> None:
        super().__init__(Target(path, token, peer), TIMEOUT_S, "muster-api", clock)
        self.clock = clock
        self._state = self._loop_state()
        self.used_at = clock.now()
        self.minor = 0
        """The version of the control protocol with which the daemon has greeted."""
        self.single_agents: dict[str, float] = {}
        """Agents that had only one instance, and until when that is believed."""
        self.pages = PageCache(clock)
        """The status page, as this token sees it."""

    async def ask(self, method: str, params: Params, *, timeout_s: float = TIMEOUT_S) -> Any:
        """Send a request at once. Unlike `call`, it never waits for other changes, so a change
        needs a session of its own."""
        return await self._call(self._state, method, params, timeout_s)

    async def call_agent(self, fields: dict[str, Any]) -> Any:
        """Call an agent with the library's sessions and flow control. `fields`: those of
        `AgentCallParams`. Returns a `CallResult`."""
        return await self._call_agent(fields)

    async def _call(self, state: _LoopState, method: str, params: Params, timeout_s: float) -> Any:
        # A client that knows its daemon waits for its return. Ours can ask another host.
        self.server = None
        if not isinstance(params, AgentCallParams):
            return await super()._call(state, method, params, timeout_s)
        result = await super()._call(state, method, replace(params, is_json=True), timeout_s)
        # The daemon names the trace only if the call has failed.
        return replace(result, trace_id=traces.of_request(params.session or "", params.request))

    def keep_connections(self) -> None:
        """Leave a connection open between requests, until `release`."""
        self._state.pool.keeps_idle = True

    def release(self) -> None:
        """Close each connection once it is idle. Requests in flight go on."""
        self._state.pool.release()
        self._blobs.close()


class Clients:
    """The clients whose tokens the daemon has accepted, the most recently used last."""

    def __init__(self, socket_path: str, clock: Clock) -> None:
        self._clock = clock
        self._path = socket_path
        self._clients = OrderedDict[tuple[str, str], DaemonClient]()

    async def get(self, token: str, peer: str) -> DaemonClient:
        """Errors: ApiError if this is no token; those of `AsyncClient.greet`."""
        key = token, peer
        if key not in self._clients:
            if parse_token(token) is None:
                hint = "`muster token create` prints one"
                raise ApiError("unauthenticated", "this is not a token of muster", hint)
            new = DaemonClient(self._path, self._clock, token=token, peer=peer)
            new.minor = (await new.greet()).minor
            self._clients.setdefault(key, new).keep_connections()
        client = self._clients[key]
        client.used_at = self._clock.now()
        self._clients.move_to_end(key)
        if len(self._clients) > CLIENTS_MAX:
            self._clients.popitem(last=False)[1].release()
        return client

    async def close_idle(self) -> None:
        """Drop the clients that nobody uses, and all of them when this task is cancelled."""
        try:
            while True:
                await self._clock.sleep(IDLE_TIMEOUT_S)
                self._drop(unused_since=self._clock.now() - IDLE_TIMEOUT_S)
        finally:
            self._drop(unused_since=math.inf)

    def _drop(self, *, unused_since: float) -> None:
        for key in [key for key, client in self._clients.items() if client.used_at <= unused_since]:
            self._clients.pop(key).release()
