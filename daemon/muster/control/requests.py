"""Requests on the control socket: their parameters, the limits for clients, and the audit trail."""

from __future__ import annotations

import functools
import inspect
import os
import re
import socket
import struct
import traceback
from collections.abc import AsyncGenerator, Awaitable, Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Final, Generic, Literal, NamedTuple, Protocol, TypeVar

import msgspec

from muster.base.notices import RateLimitedNotices
from muster_protocol.access.rights import ADMIN, Rights
from muster_protocol.control import permissions
from muster_protocol.control.bases import DoneResult
from muster_protocol.control.connection import (
    FORGOTTEN,
    PROTOCOL_MAJOR,
    PROTOCOL_MINOR,
    Code,
    Failure,
    RawRequest,
    ServerHello,
)
from muster_protocol.control.methods import METHODS, Params, Result
from muster_protocol.effects import Notify
from muster_protocol.errors import OutcomeForgotten, OutcomeUnknown, Refused, UsageError
from muster_protocol.types import Severity

if TYPE_CHECKING:
    from io import FileIO

    from muster.base.world import Clock
    from muster.context import NodeContext
    from muster_protocol.agents.link import AgentCall
    from muster_protocol.agents.process_rights import ProcessRights


# --- audit ----------------------------------------------------------------------------------------
# The audit trail: one line in the log for each change that somebody asked for.
#
# Commands of administration are always logged. The store may take tens of thousands of changes in a
# second, and a line takes longer than a change. So the log has the first change of each process in
# `AUDIT_INTERVAL_S` at once, and the last one at the end of the period, with the `count` since the
# first. At the level debug (`log.level`, or `muster monitor --level debug`) it has every change.

AUDIT_INTERVAL_S: Final = 10.0
"""Time between two lines about the same process. That is soon enough for an operator who wants to
know whether it still writes."""


class Audit:
    """The trail of one node. `run` it beside the control socket."""

    def __init__(
        self,
        *,
        clock: Clock,
        notify: Callable[[Notify], None],
        every_change: Callable[[], bool],
    ) -> None:
        """`every_change()`: whether the log or `muster monitor` wants the level debug now."""
        self._clock = clock
        self._notify = notify
        self._every_change = every_change
        self._changes = RateLimitedNotices(clock, notify, period_s=AUDIT_INTERVAL_S)

    def command(self, caller: Caller, command: str, fields: Mapping[str, Any]) -> None:
        """Log an operator's command."""
        self._notify(_notice(caller, command, fields))

    def change(self, caller: Caller, command: str, key: str, *, is_open: bool = False) -> None:
        """Log a change of the store. `is_open`: nobody knows yet whether it took effect. The log
        does not get the outcome later, because the client may be gone by then."""
        fields = {"key": key, "outcome": "open"} if is_open else {"key": key}
        if self._every_change() and caller in self._changes:
            self._notify(_notice(caller, command, fields, Severity.DEBUG))
        else:
            self._changes.report(caller, functools.partial(_notice, caller, command, fields))

    async def run(self) -> None:
        """Log the changes that were only counted, once in `AUDIT_INTERVAL_S` and at the end."""
        try:
            while True:
                await self._clock.sleep(AUDIT_INTERVAL_S)
                self._changes.flush()
        finally:
            self._changes.flush()


Context = TypeVar("Context", bound="NodeContext")


class Handlers(Generic[Context]):
    """Answers requests on one node: each function that has the name of a request. `Context` is the
    protocol that declares what these need of the node."""

    def __init__(self, node: Context, audit: Audit) -> None:
        self._node = node
        self._clock = node.clock
        self._audit = audit


def _notice(
    caller: Caller, command: str, fields: Mapping[str, Any], severity: Severity = Severity.INFO
) -> Notify:
    who: dict[str, Any] = {"uid": caller.uid, "pid": caller.pid}
    if caller.name:
        who["by"] = f"{caller.who} from {caller.peer}" if caller.peer else caller.who
    return Notify("control.command", severity, {"command": command, **fields, **who})


# --- cache ----------------------------------------------------------------------------------------
# A cache for replies that are expensive to make, such as a node's metrics.

COST_FRACTION: Final = 0.1
"""The fraction of the time that may go into making one answer, however often users ask for it. So
the cache keeps a reply for nine times as long as it took to make. Metrics take some 10 ms, in
which the node does nothing else, and any user of the host may ask for them."""

AGE_MAX_S: Final = 1.0
"""The cache keeps no reply for longer. Making it may have taken long only because the host was
suspended or stalled."""

T = TypeVar("T")


class CostLimitedCache(Generic[T]):
    """Keeps the latest result of `make()`."""

    def __init__(self, clock: Clock, make: Callable[[], T]) -> None:
        self._clock = clock
        self._make = make
        self._cached: tuple[T, float] | None = None
        """The result, and the time at which it expires."""

    def get(self) -> T:
        """The result, made anew if it has expired. Errors: those of `make`."""
        began = self._clock.now()
        if self._cached is not None and began < self._cached[1]:
            return self._cached[0]
        result = self._make()
        ended = self._clock.now()
        ttl_s = min((ended - began) * (1 / COST_FRACTION - 1), AGE_MAX_S)
        self._cached = result, ended + ttl_s
        return result


# --- requests -------------------------------------------------------------------------------------
# The types of functions that answer requests on the control socket.
#
# Most requests run as a task (`Handler`, `StreamHandler`). Changes of the store and calls to agents
# may come at thousands a second. So the server hands over all that came in one turn of the loop
# together (`TurnHandler`), and a call of `PendingRequest.answer` answers each.

Outcome = Result | Exception | Callable[[], Awaitable[Result]]
"""A result, an error, or a function to await for either."""

_UCRED: Final = struct.Struct("iII")


class Caller(msgspec.Struct, frozen=True):
    """The client's process, as the kernel reports it (SO_PEERCRED). `files`: those that it has
    passed with its hello. They are closed with its connection.

    `kind`, `name`: a user, a token or a program. An administrator of the control socket has no
    `name`, which would cost a lookup. `peer`: as in `ClientHello`. The defaults are for the
    daemon's own calls.
    """

    pid: int
    uid: int
    gid: int
    files: tuple[FileIO, ...] = ()
    rights: Rights = ADMIN
    kind: Literal["user", "token", "program"] = "user"
    name: str = ""
    peer: str = ""
    expires: float | None = None
    """The wall time at which its token ends."""
    is_unconfirmed: bool = False
    """This node has no quorum, and would not know if the token was revoked."""
    only_method: str = ""
    """If set, its rights count for no other request."""

    @property
    def usable(self) -> Rights:
        """The rights that count now."""
        return self.rights.at_most("view") if self.is_unconfirmed else self.rights

    @property
    def who(self) -> str:
        """Such as "token ci", for messages."""
        return f"{self.kind} {self.name or self.uid}"


class PendingRequest(msgspec.Struct, eq=False):
    """A pending request that a callback answers, without a task."""

    id: int
    method: str
    params: Any
    caller: Caller
    connection: RequestOrigin
    cancel: Callable[[], object] | None = None
    """Called if the client cancels the request, or is gone, before a reply has come."""

    def answer(self, outcome: Outcome) -> None:
        """Answer the request, once. Nothing happens if the client has cancelled it, or is gone."""
        self.connection.answer(self, outcome)


class RequestOrigin(Protocol):
    """The connection of an `PendingRequest`."""

    def awaits(self, ask: PendingRequest) -> bool:
        """Whether the client still waits for the reply."""

    def answer(self, ask: PendingRequest, outcome: Outcome) -> None:
        """Send the reply to this request."""


Handler = Callable[[Any, Caller], Awaitable[Result]]
Push = Callable[[msgspec.Raw], bool]
"""Sends an encoded item now. False: the client has not read everything yet, and should get no more
until it has."""

Live = Callable[[Push], Awaitable[None]]


class Takeover(msgspec.Struct, frozen=True):
    """The last item of a connection. After it, the daemon neither reads nor writes, and `serve`
    gets the socket. The connection ends when that returns, or when the client's rights change."""

    item: DoneResult
    serve: Callable[[socket.socket, Caller], Awaitable[None]]


StreamHandler = Callable[[Any, Caller], AsyncGenerator[Result | Live | Takeover]]
"""Yields items. It may also yield a function that sends items itself, and is awaited."""

TurnHandler = Callable[[Sequence[PendingRequest]], None]


class HandlerTable(NamedTuple):
    """The functions that answer requests, by the names of the requests."""

    single: dict[str, Handler]
    streams: dict[str, StreamHandler]
    turns: dict[str, TurnHandler]


def handler_of(method: str, groups: Iterable[object]) -> Any:
    """The function that answers a request: the one of its name, with `_` for `.` and `-`, in one of
    the objects `groups`."""
    name = method.replace(".", "_").replace("-", "_")
    matches = [getattr(group, name) for group in groups if hasattr(group, name)]
    assert len(matches) == 1, f"{len(matches)} classes answer {method!r}: see node/service.py"
    return matches[0]


def handlers(*groups: object) -> HandlerTable:
    """The functions that answer all requests."""
    table = HandlerTable({}, {}, {})
    for method, row in METHODS.items():
        handler = handler_of(method, groups)
        if row.kind in ("items", "feed"):
            table.streams[method] = handler
        elif inspect.iscoroutinefunction(handler):
            table.single[method] = handler
        else:
            table.turns[method] = handler
    return table


async def answer_agent(handlers: HandlerTable, call: AgentCall, process: ProcessRights) -> Any:
    """Answer a request of an agent, which came as a call. Errors: those of the handler."""
    params = _PARAMS[call.action].decode(call.params)
    if METHODS[call.action].kind == "command" and call.since is not None:
        raise OutcomeUnknown("the daemon has ended before it answered, and may have done this")
    caller = Caller(0, os.getuid(), os.getgid(), (), process.rights, "program", process.program)
    check_right(call.action, params, caller)
    if (stream := handlers.streams.get(call.action)) is not None:
        return [item async for item in stream(params, caller)]
    return await handlers.single[call.action](params, caller)


def caller_of(sock: socket.socket) -> Caller:
    """The process that connected."""
    data = sock.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, _UCRED.size)
    return Caller(*_UCRED.unpack(data))


def bug_notice(method: str, error: Exception) -> Notify:
    """The notice of an unexpected exception from a request."""
    fields = {"method": method, "traceback": traceback.format_exception(error)}
    return Notify("control.request.failed", Severity.ERROR, fields)


# --- messages -------------------------------------------------------------------------------------
# Turns the control socket's requests into typed parameters, and errors into failure messages.

_REFUSAL_CODES: Final[Mapping[str, Code]] = {
    "not-quorate": Code.NOT_QUORATE,
    "not-found": Code.NOT_FOUND,
    "conflict": Code.CONFLICT,
    "timed-out": Code.TIMED_OUT,
    "permission": Code.PERMISSION,
    "unsupported": Code.UNSUPPORTED,
}

_PARAMS: Final[Mapping[str, msgspec.msgpack.Decoder[Params]]] = {
    method: msgspec.msgpack.Decoder(row.params) for method, row in METHODS.items()
}

NOT_ALLOWED: Final = r"the \1 is empty, too long, or has characters that are not allowed there"


def unknown_method(method: str) -> Refused:
    """The error for a method that nothing here answers."""
    return Refused("unsupported", f"this daemon does not support the method {method!r}")


def params_of(request: RawRequest, caller: Caller) -> Params:
    """Typed parameters. Errors: UsageError naming the field; Refused for an unknown method, a
    missing right, or a parameter that only root may give."""
    decoder = _PARAMS.get(request.method)
    if decoder is None:
        raise unknown_method(request.method)
    try:
        params = decoder.decode(request.params)
    except (msgspec.MsgspecError, RecursionError, UnicodeDecodeError) as error:
        reason = re.sub(
            r"^Expected `str` matching regex .* - at `\$\.(.*)`", NOT_ALLOWED, str(error)
        )
        raise UsageError(f"{request.method}: {reason}") from error
    for name in METHODS[request.method].for_root:
        if getattr(params, name) and (caller.uid != 0 or caller.kind != "user"):
            raise Refused("permission", f"{request.method}: only root may give {name!r}")
    if caller.rights is not ADMIN:
        check_right(request.method, params, caller)
    return params


def check_right(method: str, params: Params, caller: Caller) -> None:
    """Errors: Refused if the caller may not make this request, or not without a quorum."""
    if caller.only_method not in ("", method):
        raise Refused("permission", f"this token is only for {caller.only_method}")
    permissions.check(method, params, caller.rights, who=caller.who)
    if caller.is_unconfirmed and METHODS[method].right.role not in (None, "view"):
        raise Refused("not-quorate", "not quorate: a token can only view on this host for now")


def failure_of(request_id: int, error: Exception) -> Failure:
    """The reply to a request that failed."""
    if isinstance(error, Refused):
        code = _REFUSAL_CODES.get(error.reason, Code.FAILED)
        hint = getattr(error, "hint", "")
        if code is Code.NOT_QUORATE:
            hint = hint or "muster status names the hosts that are missing"
        return Failure(request_id, code, str(error), hint, dict(error.details))
    if isinstance(error, OutcomeForgotten):
        hint = "read the current value first"
        details = {FORGOTTEN: True}
        return Failure(request_id, Code.UNKNOWN_OUTCOME, str(error), hint, details)
    if isinstance(error, OutcomeUnknown):
        return Failure(request_id, Code.UNKNOWN_OUTCOME, str(error))
    if isinstance(error, UsageError):
        return Failure(request_id, Code.USAGE, str(error))
    return Failure(request_id, Code.FAILED, str(error))


def greeting(*, node: str, name: str, build: str, revision: int) -> ServerHello:
    """The daemon's first message."""
    return ServerHello(PROTOCOL_MAJOR, PROTOCOL_MINOR, node, name, build, revision)


# --- limits ---------------------------------------------------------------------------------------
# Limits for the connections and the memory that clients of the control socket may use.
#
# They are mostly for accidents: a program that forgets its connections, or asks and never reads.
# They do not affect a client that reads its replies as they come.

CONNECTIONS_MAX: Final = 4_096
"""An idle connection costs about 5 KiB. The last slot is for root. If the process may open only
few descriptors, `muster.node.descriptors` lowers this limit."""

OPEN_SOCKETS_FRACTION: Final = 3 / 4
USER_FRACTION: Final = 1 / 2
"""Any user may connect to the sockets beside the control socket. These clients get only a part of
the connections, and those of one user less, so that administrators always get in."""

CLIENT_BYTES_MAX: Final = 256 * 1024
"""The limit for one client's unanswered requests, and for its unread replies. While a client has
more of either, the daemon reads none of its requests."""

HELD_BYTES_MAX: Final = 128 * 1024 * 1024
"""The limit for unfinished requests and unread replies of all clients together. It is an eighth of
the memory that the systemd unit allows the daemon."""

HELLO_TIMEOUT_S: Final = 30.0
"""Time for a client's first message. It is long because operators also connect by hand."""

UNREAD_TIMEOUT_S: Final = 10.0
"""The daemon closes a connection whose client has read nothing of its replies for so long."""


@dataclass(slots=True)
class ControlStatistics:
    """Counters of the control socket."""

    requests: int = 0
    not_quorate: int = 0
    """Requests that were refused for lack of a quorum."""
    rounds: int = 0
    """How often the server's reading task has woken its writing task to show that both still run.
    It does so once a second, and the watchdog checks this number."""


H = TypeVar("H")


class ByteBudget(Generic[H]):
    """Counts the bytes that clients hold. If they exceed `bytes_max`, it closes the client that has
    made no progress for the longest time. A client makes progress when it holds fewer bytes,
    because it has read a reply or completed a request."""

    def __init__(self, bytes_max: int, close: Callable[[H], None]) -> None:
        """`close(holder)` has to end with `record(holder, 0)`."""
        self._bytes_max = bytes_max
        self._close = close
        self._held: dict[H, int] = {}
        self._total = 0

    def record(self, holder: H, size: int) -> None:
        """Record that `holder` now holds `size` bytes."""
        before = self._held.get(holder, 0)
        if size < before:
            del self._held[holder]  # it goes to the end of the queue
        if size:
            self._held[holder] = size
        self._total += size - before
        while size > before and self._total > self._bytes_max:
            self._close(next(iter(self._held)))
