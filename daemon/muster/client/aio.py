"""The client for asynchronous programs, with trio or asyncio, whichever runs.

    async with muster.connect() as cluster:
        await cluster.kv.put("colour", b"blue")
        async for change in cluster.kv.watch("col"):
            ...

`calls` decides what may be retried and what the outcome is. Any number of tasks may share a client.
Their requests share a few connections (`pool`), and their calls of agents are throttled if they are
too many (`bursts`). Each stream has a connection of its own.
"""

from __future__ import annotations

import contextlib
import functools
import os
import weakref
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Generator
from contextlib import asynccontextmanager
from typing import TYPE_CHECKING, Any

import anyio
import anyio.from_thread
import anyio.lowlevel

from muster.client import calls
from muster.client._backends.base import Backend
from muster.client._blobs import Blobs
from muster.client._lease_clock import lease_lost
from muster.client._releasing import release
from muster.client._renewal import Renewal
from muster.client._streams import Connection, Items
from muster.client.agents import MARGIN_S, AsyncAgentOf
from muster.client.blocking import Client
from muster.client.bursts import Age, Bursts
from muster.client.calls import TIDY_S, TIMEOUT_S, Call, Identity, Lanes, Lost, Seen
from muster.client.errors import (
    LeaseLost,  # noqa: F401 (released programs import it from here)
    RequestError,
    Unreachable,
    error_of,  # noqa: F401 (released programs import it from here)
)
from muster.client.pool import Pool
from muster.client.settings import target_of
from muster.client.target import Target
from muster.client.typed.cluster import AsyncAdmin, AsyncCluster, AsyncSignals
from muster.client.typed.programs import AsyncPrograms
from muster.client.typed.shared import AsyncShared
from muster.client.typed.states import AsyncStates
from muster.client.typed.store import AsyncKv
from muster_protocol.agents.link import CALL_S
from muster_protocol.control.connection import (
    Reply,
    ServerHello,
    to_bytes,
)
from muster_protocol.control.methods import METHODS, ChangeParams, Params
from muster_protocol.control.programs import AgentCallParams, CallResult
from muster_protocol.errors import UsageError
from muster_protocol.programs.agent_names import with_key

if TYPE_CHECKING:
    from muster.base.world import Clock
    from muster.client.batches.futures import PicklingExecutor


class _LoopClock:
    """The clock of the event loop, as far as a client needs it."""

    def now(self) -> float:
        return anyio.current_time()

    async def sleep(self, seconds: float) -> None:
        await anyio.sleep(seconds)

    def move_on_after(self, seconds: float) -> anyio.CancelScope:
        return anyio.move_on_after(seconds)


@asynccontextmanager
async def connect(
    path: str | None = None,
    *,
    timeout_s: float = TIMEOUT_S,
    name: str = "python",
    clock: Clock | None = None,
    token: str | None = None,
    peer: str = "",
) -> AsyncGenerator[AsyncClient]:
    """Connect to a daemon, and yield an `AsyncClient`. It works with asyncio and trio.

        async with muster.connect() as cluster:
            await cluster.kv.put("colour", b"blue")

    - `path`: the daemon's Unix socket, or addresses such as "ssh://web1" or
      "https://web1,https://web2" (docs/operating/remote-access.md). By default `$MUSTER_SOCKET`,
      `$MUSTER_ADDRESS`, those of `muster login`, or else the standard socket.
    - `timeout_s`: seconds for each request, including retries while the daemon restarts or a leader
      is elected. Calls to agents have their own timeout.
    - `name`: identifies this program in the daemon's log.
    - `clock`: replaces the event loop's clock in simulations.
    - `token`: an access token, which then decides what the client may do. By default
      `$MUSTER_TOKEN`, or the content of `$MUSTER_TOKEN_FILE`. "" sends none.
    - `peer`: for a proxy, the address of its own client. The daemon logs it.

    Errors: Unreachable at once, if no daemon runs or this user may not use its socket; TimedOut if
    it does not answer; RemoteError if its release is incompatible; Forbidden if it refuses the
    token.
    """
    if not hasattr(anyio.lowlevel, "EventLoopToken"):  # `--deps` installs the version that fits
        raise UsageError("muster.connect() needs anyio>=4.11: upgrade it, or use muster.Client()")
    target = target_of(path, os.environ, token=token, peer=peer)
    client = AsyncClient(target, timeout_s, name, clock or _LoopClock())
    await client.greet()
    state = client._loop_state()
    state.pool.keeps_idle = True
    try:
        yield client
    finally:
        state.pool.release()
        client._blobs.close()


class _LoopState:
    """The part of a client that belongs to one event loop. It lasts while somebody uses it."""

    def __init__(self, pool: Pool) -> None:
        self.pool = pool
        self.bursts = Bursts(pool.backend)
        self.identity = Identity()
        self.write_lock = anyio.Lock()
        """Keeps the changes of `identity` in order. It could not wake a task of another loop."""


def _backend(loop: object, clock: Clock | None) -> Backend:
    """The backend for the running loop. A program loads only the library that it runs on."""
    if type(loop).__module__.partition(".")[0] == "trio":
        from muster.client._backends.for_trio import TrioBackend

        return TrioBackend(clock)
    from muster.client._backends.for_asyncio import AsyncioBackend

    return AsyncioBackend(clock)


class AsyncClient(AsyncCluster):
    """The asynchronous client. Get one from `muster.connect()`; any number of tasks may share it.

    - `kv` is the key-value store, and `lock` and `lease` coordinate processes.
    - `shared` has the data that stays writable without a quorum.
    - `agent`, `queue` and `variable` return handles to deployed agents.
    - `programs`, `signals` and `admin` do what the `muster` command does.

    Any request can raise `Unreachable`, `NotQuorate` or `TimedOut`, and any change
    `OutcomeUnknown`. A change that you cancel may still take effect.
    """

    def __init__(
        self, path: str | Target, timeout_s: float, name: str, clock: Clock | _LoopClock
    ) -> None:
        self._target = target_of(path, os.environ)
        self.path = self._target.path
        """The path of the daemon's socket, or the addresses of remote hosts."""
        self.server: ServerHello | None = None
        """The handshake of the daemon that answered last, with its versions."""
        self._seen = Seen()
        self._blobs = Blobs(self._target)
        self.kv = AsyncKv(self)
        """The linearizable key-value store: `get`, `put`, `list`, `watch`, `transact` and more."""
        self.shared = AsyncShared(self)
        """Sets, counters, values and maps (CRDTs) that stay writable without a quorum."""
        self.programs = AsyncPrograms(self)
        """Run, stop, move and inspect programs."""
        self.states = AsyncStates(self)
        """Sizes, export, import and migration of keyed agents."""
        self.signals = AsyncSignals(self)
        """Publish signals, and listen to them."""
        self.admin = AsyncAdmin(self)
        """Administer members, voters, alerts and backups."""
        self._timeout_s = timeout_s
        self._name = name
        self._clock = clock
        self._idle_identities: list[Identity] = []
        """Sessions of `change` that are not in use."""
        self._lanes = Lanes()
        self._loops = weakref.WeakValueDictionary[tuple[object, int], _LoopState]()
        """By event loop and process."""

    async def greet(self) -> ServerHello:
        """Check that the daemon answers, and return its handshake. `connect` does this for you.

        Errors: Unreachable, TimedOut; RemoteError if its release is incompatible.
        """
        with contextlib.closing(self._new_connection()) as connection:
            return await connection.greet()

    def executor(self, name: str) -> PicklingExecutor:
        """Return a `concurrent.futures.Executor` whose functions run on the pool `name`, which
        `muster run --pool` has started (docs/python/process-pools.md).

            with cluster.executor("pool") as pool:
                power = await asyncio.get_running_loop().run_in_executor(pool, pow, 2, 10)

        Neither this method nor `submit` waits for the cluster. So if the pool is missing or has
        other code, the first futures fail with `BrokenExecutor`, which gives the reason.
        """
        from muster.client.batches.executor import PoolExecutor  # most programs do without it
        from muster.client.batches.link import ClientLink

        return PoolExecutor(ClientLink(self._target), name)

    async def call(
        self,
        method: str,
        params: Params | None = None,
        /,
        *,
        timeout_s: float | None = None,
        **fields: Any,
    ) -> Any:
        """Send a raw request of the control protocol, and return its result. Prefer the typed
        methods; to call an agent, use `agent(...).call`.

        `method` is the name of the request, such as "kv.get". Give its parameters as
        keywords, or as one struct. `timeout_s` overrides the client's timeout. Changes of the store
        are sent one at a time, in the order of the calls.

        Errors: UsageError for an unknown method or parameter, and those of any request.
        """
        params = calls.parameters(method, params, fields)
        timeout_s = self._timeout_s if timeout_s is None else timeout_s
        state = self._loop_state()
        if METHODS[method].kind in ("read", "idempotent"):
            send = functools.partial(self._call, state, method, params)
            return await state.bursts.request(method, timeout_s, send)
        if not isinstance(params, ChangeParams):
            return await self._call(state, method, params, timeout_s)
        began = self._clock.now()
        with self._clock.move_on_after(timeout_s) as waiting:
            await state.write_lock.acquire()
        if waiting.cancelled_caught:
            raise calls.no_answer(timeout_s)  # the change was never sent
        try:
            left_s = max(0.0, began + timeout_s - self._clock.now())
            return await self._call(state, method, state.identity.numbered(params), left_s)
        finally:
            state.write_lock.release()

    async def _change(
        self, method: str, /, *, timeout_s: float | None = None, **fields: Any
    ) -> Any:
        """Send a change that need not wait for the changes of other tasks. Each change in flight
        has a session of its own."""
        if method == "programs.call":
            return await self._call_agent(fields)
        state = self._loop_state()
        params = calls.parameters(method, None, fields)

        async def send(left_s: float) -> Any:
            try:
                identity = self._idle_identities.pop()
            except IndexError:
                identity = Identity()
            try:
                return await self._call(state, method, identity.numbered(params), left_s)
            finally:
                self._idle_identities.append(identity)

        timeout_s = self._timeout_s if timeout_s is None else timeout_s
        return await state.bursts.request(method, timeout_s, send)

    async def _call_agent(self, fields: dict[str, Any]) -> CallResult:
        """Call an agent when it has capacity. `fields`: those of `AgentCallParams`."""
        state = self._loop_state()
        agent = fields["name"]
        age = Age()

        async def send(action: str, within_s: float, *, may_defer: bool) -> CallResult:
            lane, session, request = self._lanes.take(agent)
            try:
                overridden = fields | {
                    "action": action,
                    "within_s": within_s,
                    "may_defer": may_defer,
                    "waited_s": age.at(state.pool.backend.now()),
                }
                params = AgentCallParams(**{"session": session, "request": request, **overridden})
                timeout_s = within_s + MARGIN_S
                result: CallResult = await self._call(state, "programs.call", params, timeout_s)
                return result
            finally:
                self._lanes.release(agent, lane)

        return await state.bursts.call(agent, fields["action"], fields["within_s"], send)

    def agent(self, name: str, key: str = "", *, timeout_s: float = CALL_S) -> AsyncAgentOf:
        """Return a handle to the agent `name`, on whichever host it runs. This sends no request.

        - `key`: selects one agent of a keyed class, or one instance of an agent that has several.
        - `timeout_s`: seconds that each call may take, including a failover.

        Then call its actions:

            await cluster.agent("cart", "anna").call("add", item="tea")

        Errors: UsageError if the key is longer than 256 bytes, or not printable.
        """
        return AsyncAgentOf(self, with_key(name, key), timeout_s)

    @asynccontextmanager
    async def stream(
        self, method: str, params: Params | None = None, /, **fields: Any
    ) -> AsyncGenerator[AsyncIterator[Any]]:
        """Send a raw streaming request, and iterate over its items inside an `async with` block.
        Prefer the typed methods, such as `kv.watch` and `events`.

        The client's timeout covers only the handshake.

        Errors: those of `call`; Unreachable if the connection is lost.
        """
        params = calls.parameters(method, params, fields)
        with contextlib.closing(self._new_items(method, params, is_endless=False)) as items:
            await items.begin()
            yield items

    def _items(
        self, method: str, params: Params | None = None, /, **fields: Any
    ) -> AsyncIterator[Any]:
        """Stream without a `with` block: the client connects when the program asks for the first
        item, and closes the connection when the program drops the iterator. If the items of a
        method never end, the end of the daemon raises Unreachable."""
        params = calls.parameters(method, params, fields)
        return self._new_items(method, params, is_endless=calls.is_endless(method, params))

    async def _pause(self, seconds: float) -> None:
        """Sleep, by the client's clock."""
        await self._clock.sleep(seconds)

    async def _tidy(self, method: str, /, *, timeout_s: float = TIDY_S, **fields: Any) -> None:
        """Release a lock or a lease at the end of a block, even if the block is cancelled. If the
        daemon does not answer, the lease expires."""
        await release(lambda: self.call(method, timeout_s=timeout_s, **fields), timeout_s)

    @contextlib.contextmanager
    def _until_lost(self) -> Generator[Renewal]:
        """Cancel the block when the lease is lost. Errors: LeaseLost."""
        token = anyio.lowlevel.current_token()
        with contextlib.ExitStack() as stack:
            scope = stack.enter_context(anyio.CancelScope())
            renewal = Renewal(Client(self._target), on_lost=lambda: _run_soon(scope.cancel, token))
            try:
                yield renewal
            finally:
                if renewal.is_inherited:  # asyncio knows no task in a forked child
                    stack.pop_all()
        if renewal.is_lost:
            raise lease_lost(renewal.holding)

    def _loop_state(self) -> _LoopState:
        loop = anyio.lowlevel.current_token().native_token
        key = loop, os.getpid()
        if (state := self._loops.get(key)) is None:
            backend = _backend(loop, None if isinstance(self._clock, _LoopClock) else self._clock)
            pool = Pool(backend, self._target, self._name, self._on_hello)
            state = self._loops[key] = _LoopState(pool)
        return state

    def _on_hello(self, server: ServerHello) -> None:
        self.server = server

    async def _call(self, state: _LoopState, method: str, params: Params, timeout_s: float) -> Any:
        call = Call(method, params, was_reached=self.server is not None, seen=self._seen)
        call.awaits_failover = self._target.has_failover
        backend = state.pool.backend
        deadline = backend.now() + timeout_s
        while True:
            try:
                reply = await state.pool.ask(call, deadline)
            except Lost:
                error = call.lost()
            except Unreachable as unreachable:
                error = call.away(unreachable)
            except RequestError as refusal:
                error = call.not_admitted(refusal)
            else:
                if isinstance(reply, Reply):
                    return call.replied(reply)
                error = call.out_of_time(timeout_s) if reply is None else call.failed(reply)
            if error is not None:
                raise error
            await backend.waiter().wait(min(call.next_wait_s(), deadline - backend.now()))

    def _new_connection(self) -> Connection:
        return Connection(self._target, self._name, self._clock, self._timeout_s, self._on_hello)

    def _new_items(self, method: str, params: Params, *, is_endless: bool) -> Items:
        request = to_bytes(calls.build_request(method, params))
        return Items(self._new_connection(), self.path, METHODS[method].result, request, is_endless)


def _run_soon(call: Callable[[], None], token: anyio.lowlevel.EventLoopToken) -> None:
    """Run a function in the event loop, from another thread."""
    with contextlib.suppress(anyio.RunFinishedError):
        anyio.from_thread.run_sync(call, token=token)
