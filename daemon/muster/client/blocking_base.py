"""The transport of the blocking client: connections, retries and streams.

The client opens a connection when it needs one, and keeps it. Threads may share a client: each call
in flight has a connection and a session of its own. If a call times out, the client closes the
connection, because a late reply would belong to no call. A forked process opens its own connection,
and is a different session for the store.
"""

from __future__ import annotations

import contextlib
import functools
import os
import time
from collections.abc import Generator
from types import TracebackType
from typing import TYPE_CHECKING, Any, Final, Self, cast

import msgspec

from muster.client import calls
from muster.client.agents import AgentOf
from muster.client.calls import TIDY_S, TIMEOUT_S, Call, Identity, Lanes, Lost, Seen
from muster.client.errors import RequestError, Unreachable, error_of
from muster.client.portable import NO_SIGPIPE, READABLE, WRITABLE, new_poll
from muster.client.settings import target_of
from muster.client.target import Target
from muster_protocol.agents.link import CALL_S
from muster_protocol.backoff import ExponentialBackoff
from muster_protocol.control.connection import (
    ClientSession,
    End,
    Failure,
    FromServer,
    Item,
    Reply,
    ServerHello,
    to_bytes,
)
from muster_protocol.control.methods import METHODS, Params
from muster_protocol.errors import MusterError
from muster_protocol.programs.agent_names import with_key

if TYPE_CHECKING:
    from muster.client._blobs import Blobs
    from muster_protocol.control.programs import AgentCallParams, CallResult

POLL_S_MAX: Final = 86_400.0
"""The longest single wait for a socket. The system call takes no more than 24 days."""


class _DeadlinePassed(Exception):
    """The deadline passed while the client waited."""


class BaseClient:
    """A blocking client without typed methods. The library's own threads use it as it is."""

    def __init__(
        self,
        path: str | Target | None = None,
        *,
        timeout_s: float = TIMEOUT_S,
        name: str = "muster",
        token: str | None = None,
        peer: str = "",
    ) -> None:
        """The parameters are those of `muster.Client`."""
        self._target = target_of(path, os.environ, token=token, peer=peer)
        self.path = self._target.path
        """The path of the daemon's socket, or the addresses of remote hosts."""
        self._seen = Seen()
        self._timeout_s = timeout_s
        self._name = name
        self._idle: list[_Channel] = []
        """The connections that no call uses now."""
        self._lanes = Lanes()
        self.was_reached = False
        """A daemon has answered. Then the calls of all threads wait for it while it restarts."""

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        self.close()

    def close(self) -> None:
        """Close the idle connections. The client stays usable: the next request reconnects."""
        for channel in self._idle:
            channel.close()
        if "_blobs" in vars(self):
            self._blobs.close()

    @functools.cached_property
    def _blobs(self) -> Blobs:
        from muster.client._blobs import Blobs  # most commands start faster without it

        return Blobs(self._target)

    def call(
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
        keywords, or as one struct. `timeout_s` overrides the client's timeout.

        Errors: UsageError for an unknown method or parameter, and those of any request.
        """
        params = calls.parameters(method, params, fields)
        timeout_s = self._timeout_s if timeout_s is None else timeout_s
        if method == "programs.call" and getattr(params, "session", "") is None:
            return self._call_agent(cast("AgentCallParams", params), timeout_s)
        return self._request(method, params, timeout_s)

    def _call_agent(self, params: AgentCallParams, timeout_s: float) -> CallResult:
        """Call an agent, and again while it defers the call. The timeout restarts whenever the
        agent makes progress, as in `bursts`."""
        progress = calls.Progress()
        first_sent_at = sent_at = progress_at = time.monotonic()
        wait_s = calls.RETRY_MIN_S
        while True:
            lane, session, request = self._lanes.take(params.name)
            if params.session is not None:  # a large call keeps its id
                session = params.session
                request = params.request
            try:
                numbered = msgspec.structs.replace(
                    params,
                    session=session,
                    request=request,
                    may_defer=lane > 0,
                    waited_s=sent_at - first_sent_at,
                )
                result: CallResult = self._request("programs.call", numbered, timeout_s)
            finally:
                self._lanes.release(params.name, lane)
            if result.progress is None:
                return result
            if progress.is_new(result.progress):
                progress_at = time.monotonic()
            limit_s = min(params.within_s, timeout_s)
            if (left_s := progress_at + limit_s - time.monotonic()) <= 0:
                raise calls.not_begun(params.name, limit_s)
            if time.monotonic() < sent_at + calls.RETRY_MIN_S:  # it has not waited in the agent
                self._pause(min(left_s, wait_s * os.urandom(1)[0] / 255))
                wait_s = ExponentialBackoff(calls.RETRY_MIN_S, calls.DEFERRED_S).after(wait_s)
            sent_at = time.monotonic()

    def _request(self, method: str, params: Params, timeout_s: float) -> Any:
        try:
            channel = self._idle.pop()
        except IndexError:
            channel = _Channel(self._target, self._name)
        try:
            params = channel.identity.numbered(params)
            call = Call(method, params, was_reached=self.was_reached, seen=self._seen)
            call.awaits_failover = self._target.has_failover
            return self._call(channel, call, timeout_s)
        finally:
            self._idle.append(channel)

    def _call(self, channel: _Channel, call: Call, timeout_s: float) -> Any:
        deadline = time.monotonic() + timeout_s
        while True:
            try:
                reply = channel.attempt(call, deadline)
            except _DeadlinePassed:
                channel.close()
                raise call.out_of_time(timeout_s) from None
            except Lost:
                self.was_reached = True
                channel.close()
                error = call.lost()
            except Unreachable as unreachable:
                error = call.away(unreachable)
            except RequestError as refusal:
                error = call.not_admitted(refusal)
            except BaseException:
                channel.close()
                raise
            else:
                self.was_reached = True
                if isinstance(reply, Reply):
                    return call.replied(reply)
                error = call.failed(reply)
            if error is not None:
                raise error
            wait_s = call.next_wait_s()
            if time.monotonic() + wait_s >= deadline:
                raise call.out_of_time(timeout_s)
            self._pause(wait_s)

    def agent(self, name: str, key: str = "", *, timeout_s: float = CALL_S) -> AgentOf:
        """Return a handle to the agent `name`, on whichever host it runs. This sends no request.

        - `key`: selects one agent of a keyed class, or one instance of an agent that has several.
        - `timeout_s`: seconds that each call may take, including a failover.

        Then call its actions:

            cluster.agent("cart", "anna").call("add", item="tea")

        Errors: UsageError if the key is longer than 256 bytes, or not printable.
        """
        return AgentOf(self, with_key(name, key), timeout_s)

    def stream(
        self,
        method: str,
        params: Params | None = None,
        /,
        *,
        item_timeout_s: float | None = None,
        **fields: Any,
    ) -> Generator[Any, None, None]:
        """Send a raw streaming request, and yield its items. Prefer the typed methods, such as
        `kv.watch` and `events`.

        The stream has its own connection, which closes with the iterator. The client's timeout
        covers only the handshake. `item_timeout_s` limits the wait for each item, in seconds; None
        waits forever.

        Errors: those of `call`; Unreachable if the connection is lost.
        """
        params = calls.parameters(method, params, fields)
        request = calls.build_request(method, params)
        deadline = time.monotonic() + self._timeout_s
        connection = None
        try:
            connection = _Connection(self._target, self._name, deadline)
            self.was_reached = True
            connection.send(to_bytes(calls.for_minor(request, connection.server.minor)), deadline)
            while True:
                until = None if item_timeout_s is None else time.monotonic() + item_timeout_s
                message = connection.receive(until)
                if isinstance(message, End):
                    return
                if isinstance(message, Failure):
                    raise error_of(message)
                if isinstance(message, Item):
                    yield calls.typed(message.value, METHODS[method].result)
        except Lost:
            raise Unreachable(f"the daemon at {self.path} closed the connection") from None
        except _DeadlinePassed:
            raise calls.no_answer(item_timeout_s or self._timeout_s) from None
        finally:
            if connection is not None:
                connection.close()

    def _change(self, method: str, /, **fields: Any) -> Any:
        """Send a write of a typed method, which `aio` treats differently."""
        return self.call(method, **fields)

    def _items(
        self, method: str, params: Params | None = None, /, **fields: Any
    ) -> Generator[Any, None, None]:
        """Yield a stream's items. The end of an endless stream raises Unreachable."""
        params = calls.parameters(method, params, fields)
        yield from self.stream(method, params)
        if calls.is_endless(method, params):
            raise calls.stopped(self.path)

    def _tidy(self, method: str, /, *, timeout_s: float = TIDY_S, **fields: Any) -> None:
        """Release a lock or a lease at the end of a block. If the daemon does not answer, the lease
        expires. A signal handler or gevent's timeout may interrupt this, so it tries once more."""
        try:
            self.call(method, timeout_s=timeout_s, **fields)
        except MusterError:
            pass
        except BaseException:
            with contextlib.suppress(MusterError):
                self.call(method, timeout_s=TIDY_S, **fields)
            raise

    def _pause(self, seconds: float) -> None:
        """Sleep."""
        time.sleep(seconds)  # this client may block; `aio` does not

    @property
    def server(self) -> ServerHello | None:
        """The handshake of the connected daemon, with its versions; None if not connected."""
        return next(
            (channel.connection.server for channel in self._idle if channel.connection), None
        )


class _Channel:
    """A connection with its session of the store. Only one call uses it at a time."""

    def __init__(self, target: Target, name: str) -> None:
        self.identity = Identity()
        self.connection: _Connection | None = None
        self._target = target
        self._name = name

    def __reduce__(self) -> tuple[type[_Channel], tuple[Target, str]]:
        """A copy of a client opens its own connection."""
        return _Channel, (self._target, self._name)

    def close(self) -> None:
        if self.connection is not None:
            self.connection.close()
            self.connection = None

    def attempt(self, call: Call, deadline: float) -> Reply | Failure:
        """Send a request once, and wait for its reply. Errors: Lost, _TimeUp, Unreachable,
        Incompatible, RequestError."""
        if self.connection is not None and self.connection.pid != os.getpid():
            self.close()  # this process was forked, and the connection is its parent's
        if self._target.is_remote and self.connection is not None and self.connection.is_old:
            self.close()  # a retry on another host needs a recent revision: see `pool`
        if self.connection is None:
            self.connection = _Connection(self._target, self._name, deadline)
        elif not call.may_repeat and self.connection.has_ended:
            raise Lost  # the request was not sent yet, so it can be repeated
        connection = self.connection
        connection.request_id += 1
        request_id = connection.request_id
        server = connection.server
        data = call.sending(request_id, revision=server.revision, minor=server.minor)
        if not connection.send(data, deadline):
            call.not_sent()
            raise Lost
        while True:
            message = connection.receive(deadline)
            if isinstance(message, Failure) and message.id == 0:
                raise Lost  # the daemon closed the connection, for no fault of this request
            if isinstance(message, Reply | Failure) and message.id == request_id:
                return message


class _Connection:
    """One connection after the exchange of hellos. Its socket does not block: a timeout on it would
    cost two more system calls for each use."""

    def __init__(self, target: Target, name: str, deadline: float) -> None:
        """Errors: Unreachable, Incompatible, RequestError, Lost, _TimeUp."""
        self._session = ClientSession()
        self._received: list[FromServer] = []
        self.request_id = 0
        self.pid = os.getpid()
        self._fresh_until = time.monotonic() + target.fresh_s
        while (sock := target.dial(name)) is None:
            time.sleep(min(calls.CROWDED_S, _left_s(deadline)))  # too many clients are connecting
        self._socket = sock
        self._poll = new_poll()
        self._poll.register(sock, READABLE)
        try:
            self.send(target.hello(name), deadline)
            self.server = target.greeted(self.receive(deadline))
        except Lost:
            self.close()
            raise target.turned_away() from None
        except BaseException:
            self.close()
            raise

    @property
    def is_old(self) -> bool:
        return time.monotonic() >= self._fresh_until

    @property
    def has_ended(self) -> bool:
        """Whether the daemon closed the connection since the last answer, for example to restart.
        Between two calls the daemon sends nothing else, so any data means the same."""
        return bool(self._poll.poll(0))

    def send(self, data: bytes, deadline: float) -> bool:
        """False if the daemon has closed the connection. Its reason may be there to read."""
        left = memoryview(data)
        while left:
            left_s = _left_s(deadline)
            try:
                left = left[self._socket.send(left, NO_SIGPIPE) :]
            except BlockingIOError:
                writable = new_poll()
                writable.register(self._socket, WRITABLE)
                writable.poll(1000 * min(left_s, POLL_S_MAX))
            except OSError:
                return False
        return True

    def receive(self, deadline: float | None) -> FromServer:
        """The next message. Without a deadline, wait forever."""
        while not self._received:
            left_s = POLL_S_MAX if deadline is None else _left_s(deadline)
            if not self._poll.poll(1000 * min(left_s, POLL_S_MAX)):
                continue
            try:
                data = self._socket.recv(calls.RECEIVE_BYTES)
            except OSError:
                raise Lost from None
            if not data:
                raise Lost
            self._received.extend(calls.messages(self._session, data))
        return self._received.pop(0)

    def close(self) -> None:
        self._socket.close()


def _left_s(deadline: float) -> float:
    """Seconds until the deadline. Errors: _TimeUp."""
    left = deadline - time.monotonic()
    if left <= 0:
        raise _DeadlinePassed
    return left
