"""The state of one call over several connections: whether to retry it, and what its outcome is.

The blocking and the async client share these decisions. They depend on the kind of the request
(`muster_protocol.control.bases.RequestKind`):

* **Reads**, and all other idempotent requests: the client retries them
  until the timeout.
* **Changes of the store** carry the client's session and a request number. By these the store
deduplicates a change, and repeats its first answer. So the client retries
  them too, also after a lost connection or an unknown outcome. A retry carries the revision from
  the daemon's hello before the first attempt.
* **Commands** (join, leave, forget ...) are sent once. If the connection is lost before the reply,
  the outcome is unknown.

The reply to an attempt is not always the reply to the change. Suppose that the reply to the
first attempt is lost, and the second attempt is refused because the node has lost its quorum: the
first may still be committed. So once an attempt is in doubt, only a reply from the store itself
(committed, conflict, not found) is definitive. If none comes in time, the client reports an
unknown outcome.
"""

from __future__ import annotations

import collections
import functools
import hashlib
import heapq
import itertools
import os
import socket
import stat
from typing import Any, Final

import msgspec
from msgspec import NODEFAULT

from muster.client._decoding import analysed
from muster.client.errors import (
    Forbidden,
    Incompatible,
    RequestError,
    SocketForbidden,
    TimedOut,
    TurnedAway,
    Unknown,
    Unreachable,
    error_of,
)
from muster_protocol.backoff import ExponentialBackoff
from muster_protocol.base.wire.framing import encode, encoded, frame
from muster_protocol.control.connection import (
    FORGOTTEN,
    PROTOCOL_MAJOR,
    PROTOCOL_MINOR,
    ClientHello,
    ClientSession,
    Code,
    Failure,
    FromServer,
    RawRequest,
    Reply,
    Request,
    ServerHello,
    to_bytes,
)
from muster_protocol.control.large_writes import is_large_write
from muster_protocol.control.methods import METHODS, ChangeParams, Params, Result
from muster_protocol.control.store import KvGetParams, KvListParams
from muster_protocol.errors import MusterError, RemoteError, UsageError
from muster_protocol.limits import CONTROL_FRAME_BYTES_MAX

TIMEOUT_S: Final = 15.0
"""The timeout of a whole call with its retries. A daemon waits up to 10 s for the quorum, and its
reply then says more than a timeout here."""

TIDY_S: Final = 2.0
"""The timeout of a call that releases a lock or a lease, which would expire soon anyway."""

RETRY_MIN_S: Final = 0.05
RETRY_MAX_S: Final = 1.0
"""The bounds of the exponential backoff between attempts that cost the daemon work."""

AWAY_S: Final = 0.1
"""The retry interval while the daemon restarts. The kernel's refusal costs only 20 us,
and a longer wait would add to the half second without a daemon."""

CROWDED_S: Final = 0.01
"""The retry interval while the daemon's listen backlog is full, with a thousand clients. It accepts
dozens in each turn of its event loop."""

DEFERRED_S: Final = 0.5
"""The longest backoff of a thread whose call an agent has deferred without letting it wait. It has
jitter, so that the threads do not retry together."""

FAILOVER_RETRIES: Final = 6
"""A client with several addresses retries so often if its host has no quorum. The backoffs add up
to 2.5 s, in which `_remote.hosts` finds a better host."""

RECEIVE_BYTES: Final = 64 * 1024

READS: Final = frozenset(
    name for name, row in METHODS.items() if row.kind in ("read", "idempotent", "wait")
)
"""The idempotent requests."""

WRITES: Final = frozenset({"shared.put", "shared.remove", "volumes.piece"})
"""Those of them whose change lasts, unlike a lease. Once one was sent, it may have been made."""

INSTANCES_MAX: Final = 64
"""The instances of an agent whose progress a caller can follow: two on each of 32 hosts."""

ADDED: Final = {
    "seen": 1,
    "vote": 1,
    "may_defer": 2,
    "prefer": 4,
    "takes_chunks": 4,
    "is_json": 5,
    "takes_blobs": 6,
    "waited_s": 6,
    "trace_context": 6,
    "list_receipt": 7,
    "restart_check": 8,
    "unused_extension": 8,
    "whole": 8,
}
"""Parameters that a daemon can do without, each with the first minor version that knows it. An
older daemon would refuse them."""

_DEFINITIVE: Final = (Code.CONFLICT, Code.NOT_FOUND)
_REQUESTS: Final = msgspec.msgpack.Decoder(RawRequest)
_FIELDS: Final = msgspec.msgpack.Decoder(dict[str, msgspec.Raw])
_NOT_MUSTER: Final = "is this the control socket of a muster daemon?"

_RETRY_BYTES: Final = 32
"""By so much a request can grow: with a long id, and the `since` of a retry."""


class Lost(Exception):
    """The connection ended or broke."""


class Identity:
    """A client's identity for the store: a random session that numbers its changes.

    The store remembers only the newest change of a session, so a session must make its changes one
    after the other. Two processes cannot ensure that, so a forked process gets a session of its
    own.
    """

    def __init__(self) -> None:
        self._begin()

    def __reduce__(self) -> tuple[type[Identity], tuple[()]]:
        """A copy of a client gets a session of its own, too."""
        return Identity, ()

    def _begin(self) -> None:
        self._pid = os.getpid()
        self.session = os.urandom(16).hex()
        self._request = 0

    def numbered(self, params: Params) -> Params:
        """Add our session and the next number to a change that has no session."""
        if not isinstance(params, ChangeParams) or params.session is not None:
            return params
        if self._pid != os.getpid():
            self._begin()
        self._request += 1
        return msgspec.structs.replace(params, session=self.session, request=self._request)


class Lanes:
    """The sessions for calls of agents. Threads may share it.

    Each save of an agent rewrites its newest answer to each recent session. So an agent should meet
    only as many sessions of a client as it gets calls from it at a time. A call takes a lane that
    is free for its agent's name, and the session follows from both. Two names of one agent thus
    never share a session.

    The numbers rise over all lanes. So no `call_id` comes twice, and a cancelled call cannot be
    taken for the next one in its lane.
    """

    def __init__(self) -> None:
        self._begin()

    def __reduce__(self) -> tuple[type[Lanes], tuple[()]]:
        """A copy has other sessions, or agents would take its calls for retries."""
        return Lanes, ()

    def _begin(self) -> None:
        self._secret = os.urandom(16)
        self._requests = itertools.count(1)
        self._taken: dict[tuple[str, int], object] = {}
        self._pid = os.getpid()

    def take(self, agent: str) -> tuple[int, str, int]:
        """Returns a lane, which must be released, with the session and the number of a call."""
        if self._pid != os.getpid():
            self._begin()
        lane = 0
        claim = object()
        taken = self._taken
        while (agent, lane) in taken or taken.setdefault((agent, lane), claim) is not claim:
            lane += 1
        text = self._secret + f"{lane}/{agent}".encode(errors="backslashreplace")
        return lane, hashlib.blake2b(text, digest_size=16).hexdigest(), next(self._requests)

    def release(self, agent: str, lane: int) -> None:
        """The call in this lane has ended."""
        self._taken.pop((agent, lane), None)  # after a fork, it is gone


class Progress:
    """Recognises progress in the deferrals of an agent (`CallOutcome.progress`). Each instance has
    a counter of its own, so a number that only differs from the last one shows none."""

    def __init__(self) -> None:
        self._seen = collections.deque[int](maxlen=INSTANCES_MAX)

    def is_new(self, progress: int) -> bool:
        """Whether the agent has made progress since an earlier deferral."""
        if progress in self._seen:
            return False
        self._seen.append(progress)
        return len(self._seen) > 1


class Seen:
    """The newest revision of the store that a client has seen in any answer. Threads may share
    it."""

    def __init__(self) -> None:
        self._newest = [0]

    @property
    def revision(self) -> int:
        return self._newest[0]

    def heard(self, revision: int, *, known: int = 0) -> None:
        """Note the revision of a reply. `known`: the lowest that it can have. If it has less, the
        store was restored from a backup, and its revisions count from there."""
        if revision < known <= self.revision:
            self._newest[0] = revision
        else:  # this keeps the higher one, in one step for all threads
            heapq.heappushpop(self._newest, revision)


class Call:
    """The state of one call. `request` is the message to send. The methods return errors instead of
    raising them; None means that the client should try again."""

    def __init__(
        self,
        method: str,
        params: Params,
        *,
        was_reached: bool = False,
        seen: Seen | None = None,
    ) -> None:
        """`was_reached`: whether a daemon has answered this client before. `seen`: the client's.

        Errors: UsageError for an unknown method or a request that no frame can hold.
        """
        self.request, self._encoded = _encoded_request(method, params, 1)
        self.size = len(self._encoded) + _RETRY_BYTES
        """The most bytes that an attempt has."""
        self.is_large = is_large_write(method, self.size)
        """Whether it is a large write, which a busy daemon lets wait."""
        self._result = METHODS[method].result
        self._params = params
        self._is_read = method in READS
        self._in_flight = False
        self._is_first = True
        """No attempt was sent before the present one."""
        self._in_doubt = False
        self._may_have_written = False
        """An attempt of one of `WRITES` got no reply."""
        self._since = params.since if isinstance(params, ChangeParams) else None
        self._wait_s = RETRY_MIN_S
        self._was_reached = was_reached
        """If it cannot be reached now, it is restarting."""
        self._unreachable: Unreachable | None = None
        """Why the last attempt did not reach a daemon."""
        self.awaits_failover = False
        """Whether another host may serve a request that this one refuses for lack of a quorum."""
        self._refusals: list[MusterError] = []
        self._seen = seen or Seen()
        self._min_revision = _min_revision(params, self._seen)

    @property
    def may_repeat(self) -> bool:
        """Whether the request may be retried; False for commands."""
        return self._is_read or isinstance(self._params, ChangeParams)

    @property
    def _is_writing(self) -> bool:
        return self._in_flight and self.request.method in WRITES

    def sending(self, request_id: int, *, revision: int, minor: int = PROTOCOL_MINOR) -> bytes:
        """The message for the next attempt. From here on the daemon may have seen this attempt.
        `revision`, `minor`: from the hello of this connection."""
        self._in_flight = True
        self._unreachable = None
        # The caller may have changed its values since, so only their encoded form counts.
        params = _REQUESTS.decode(self._encoded).params
        changes: dict[str, Any] = {}
        self._is_first = self._since is None
        if isinstance(self._params, ChangeParams):
            if self._since is None:
                self._since = revision
            else:
                changes["since"] = self._since
        if changes or minor < PROTOCOL_MINOR:
            given = _FIELDS.decode(params)
            known = {name: given[name] for name in given if ADDED.get(name, 0) <= minor}
            params = msgspec.Raw(encode(known | changes))
        payload = encode(RawRequest(request_id, self.request.method, params))
        return frame(payload, bytes_max=CONTROL_FRAME_BYTES_MAX + _RETRY_BYTES)

    def not_sent(self) -> None:
        """The connection was closed before it took all of this attempt."""
        self._in_flight = False
        if self._is_first:
            self._since = None

    def replied(self, reply: Reply) -> Any:
        """The result. Errors: RemoteError if it does not fit the method."""
        self._in_flight = False
        result = typed(reply.result, self._result)
        if (revision := getattr(result, "revision", None)) is not None:
            self._seen.heard(revision, known=self._min_revision)
        return result

    def failed(self, failure: Failure) -> MusterError | None:
        """The daemon refused this attempt."""
        self._in_flight = False
        if (revision := failure.details.get("revision")) is not None:  # of a key that is not there
            self._seen.heard(revision, known=self._min_revision)
        if failure.code is Code.UNKNOWN_OUTCOME:
            if not self.may_repeat or failure.details.get(FORGOTTEN):
                return error_of(failure)
            self._in_doubt = not self._is_read
            self._was_reached = True
            return None
        if self._may_have_written and failure.code is Code.TIMED_OUT:
            return None
        if self._in_doubt and failure.code not in _DEFINITIVE:
            return None
        if self.awaits_failover and failure.code is Code.NOT_QUORATE:
            self._refusals.append(error_of(failure))
            if len(self._refusals) <= FAILOVER_RETRIES:
                return None
        return error_of(failure)

    def lost(self) -> MusterError | None:
        """The connection broke, before or after the request was sent."""
        self._was_reached = True
        self._may_have_written |= self._is_writing
        if self._in_flight and not self._is_read:
            self._in_doubt = True
            if not self.may_repeat:
                return self._unknown("the connection to the daemon was lost before it answered")
        self._in_flight = False
        return None

    def away(self, error: Unreachable) -> Unreachable | None:
        """No daemon can be reached, because of `error`. If an overloaded daemon turned the client
        away, the wait is as long as after a reply, since each attempt costs that daemon work."""
        if not self._was_reached:
            return error
        if not isinstance(error, TurnedAway):
            self._wait_s = AWAY_S
        self._unreachable = error
        return None

    def not_admitted(self, error: RequestError) -> MusterError | None:
        """The daemon has refused the hello. That says nothing about an earlier attempt."""
        if not (self._in_doubt or self._may_have_written):
            return error
        return self._unknown(str(error)) if isinstance(error, Forbidden) else None

    def next_wait_s(self) -> float:
        """The backoff before the next attempt."""
        wait_s = self._wait_s
        self._wait_s = ExponentialBackoff(RETRY_MIN_S, RETRY_MAX_S).after(wait_s)
        return wait_s

    def out_of_time(self, timeout_s: float) -> MusterError:
        """The error if there is no time for another attempt, or to finish this one."""
        if self._may_have_written or self._is_writing:
            reason = f"no answer within {timeout_s:g} s: the write may or may not have been made"
            return Unknown(reason, "it is safe to repeat")
        if self._in_doubt or (self._in_flight and not self._is_read):
            return self._unknown(f"no final answer within {timeout_s:g} s")
        if self._refusals and not self._in_flight:
            return self._unreachable or self._refusals[-1]
        return self._unreachable or no_answer(timeout_s)

    def _unknown(self, what: str) -> Unknown:
        message = f"{what}: the change may or may not have taken effect"
        if isinstance(self._params, ChangeParams):
            session = self._params.session or ""
            request = self._params.request
            return Unknown(
                message,
                "read the key to find out",
                session=session,
                request=request,
                since=self._since or 0,
            )
        return Unknown(message, "check with: muster status")


# --- shared by calls and streams ----------------------------------------------------------------


def parameters(method: str, params: Params | None, fields: dict[str, Any]) -> Params:
    """The parameters of a method, given as a struct or as keywords. Errors: UsageError."""
    if method not in METHODS:
        raise UsageError(f"there is no method {method!r}")
    if params is not None:
        assert not fields, "give parameters either as one object or as keywords"
        return params
    try:
        return METHODS[method].params(**fields)
    except TypeError as error:
        raise UsageError(f"{method}: {error}") from error


def build_request(method: str, params: Params, *, request_id: int = 1) -> Request:
    """Build a request without parameters that have their default value, so that an older daemon
    does not see parameters it does not know. Errors: UsageError if the request exceeds a frame, is
    not UTF-8, or has a number of more than 64 bits."""
    return _encoded_request(method, params, request_id)[0]


def for_minor(request: Request, minor: int) -> Request:
    """The request without the `ADDED` parameters that this daemon would refuse."""
    known = {name: value for name, value in request.params.items() if ADDED.get(name, 0) <= minor}
    return msgspec.structs.replace(request, params=known)


def _encoded_request(method: str, params: Params, request_id: int) -> tuple[Request, bytes]:
    defaults = _defaults(type(params))
    given = {
        name: value
        for name, value in msgspec.structs.asdict(params).items()
        if name not in defaults or defaults[name] != value
    }
    request = Request(request_id, method, given)
    data = encoded(request, "the request", around=3)
    if len(data) > CONTROL_FRAME_BYTES_MAX:
        raise UsageError(
            f"the request has {len(data)} bytes, but the limit is {CONTROL_FRAME_BYTES_MAX}"
        )
    return request, data


def _min_revision(params: Params, seen: Seen) -> int:
    """The revision that the reply to a new request has at least; 0 if it may have any. The reply
    to a repeated change is as old as the change."""
    if isinstance(params, ChangeParams):
        return seen.revision if params.since is None else 0
    if isinstance(params, KvGetParams | KvListParams) and not params.stale:
        return seen.revision if params.seen is None else params.seen
    return 0


def typed(value: Any, kind: type[Result]) -> Any:
    """Convert a result to its type. Errors: RemoteError."""
    try:
        return msgspec.convert(value, analysed(kind))
    except msgspec.ValidationError as error:
        raise RemoteError("garbage", f"the daemon's answer is not valid: {error}") from error


def is_endless(method: str, params: Params) -> bool:
    """Whether this stream ends only with the daemon."""
    return METHODS[method].kind == "feed" or bool(getattr(params, "follow", False))


def stopped(path: str) -> Unreachable:
    """The error if an endless stream has ended."""
    return Unreachable(f"the daemon at {path} has stopped", "its log has the reason")


def hello(name: str, *, token: str = "", peer: str = "") -> bytes:
    """The client's first message."""
    return to_bytes(ClientHello(PROTOCOL_MAJOR, PROTOCOL_MINOR, name[:100], token, peer[:100]))


def messages(session: ClientSession, data: bytes) -> list[FromServer]:
    """Errors: Incompatible if the data does not follow our protocol."""
    try:
        return session.receive(data)
    except RemoteError as error:
        raise Incompatible(f"the daemon's answer is not valid: {error}", _NOT_MUSTER) from error


def greeted(message: FromServer) -> ServerHello:
    """Check the daemon's first message. Errors: Incompatible, or the daemon's refusal."""
    if isinstance(message, Failure):
        if message.code is Code.UNSUPPORTED:
            raise Incompatible(message.message, message.hint)
        raise error_of(message)
    assert isinstance(message, ServerHello)  # `ClientSession` ensures this
    if message.major != PROTOCOL_MAJOR:
        raise Incompatible(
            f"the daemon ({message.build}) speaks control protocol {message.major}, "
            f"this client {PROTOCOL_MAJOR}",
            "install the same version of both",
        )
    return message


def dial(path: str) -> socket.socket | None:
    """A non-blocking socket that is connected to the daemon; None if its listen backlog is full. An
    event loop would take that for success. Errors: Unreachable."""
    if not hasattr(socket, "AF_UNIX"):
        raise Unreachable("no daemon runs on this system", "name a cluster with muster login")
    try:
        sock = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
    except OSError as error:
        raise no_socket(path, error) from error
    sock.setblocking(False)
    try:
        sock.connect(path)
    except BlockingIOError:
        sock.close()
        return None
    except OSError as error:
        sock.close()
        raise unreachable(path, error) from error
    return sock


def no_socket(path: str, error: OSError) -> Unreachable:
    """The error if this process cannot make a socket, as with too many open files."""
    return Unreachable(f"this process cannot connect to {path}: {error.strerror}")


def unreachable(path: str, error: OSError) -> Unreachable:
    """The error if connecting to `path` failed, with its reason and a hint."""
    if isinstance(error, PermissionError):
        return SocketForbidden(
            f"{path}: this user has no permission to use the daemon's control socket",
            "use root, or join the group that [control] group names",
        )
    if isinstance(error, ConnectionRefusedError) and not _is_socket(path):
        return Unreachable(
            f"{path} is not a socket", "name the daemon's socket with --socket or MUSTER_SOCKET"
        )
    reason = {
        FileNotFoundError: "the socket does not exist",
        ConnectionRefusedError: "nobody listens on the socket",
    }.get(type(error), os.strerror(error.errno) if error.errno else str(error))
    return Unreachable(
        f"no daemon at {path}: {reason}",
        f"{_how_to_start(path)}. For another socket, use --socket or MUSTER_SOCKET",
    )


def _how_to_start(path: str) -> str:
    """How to get a daemon for this socket, or to reach the user's test cluster."""
    from muster.base import dev_clusters

    service = "does the daemon run? See systemctl status musterd"
    if not (advice := dev_clusters.how_to_reach(path, os.environ)):
        return service
    may_be_service = dev_clusters.has_other_source(os.environ) and not dev_clusters.host_of(path)
    return f"{service}; {advice}" if may_be_service else advice


def _is_socket(path: str) -> bool:
    """Whether `path` is a socket, or does not exist any more. The kernel refuses a connection to a
    directory with the same error as one to a dead socket."""
    try:
        return stat.S_ISSOCK(os.stat(path).st_mode)  # noqa: PTH116 (the CLI starts without pathlib)
    except OSError:
        return True


def turned_away(path: str) -> TurnedAway:
    """The error if the daemon accepted the connection but sent no hello."""
    return TurnedAway(
        f"the daemon at {path} closed the connection immediately: it is stopping, or has "
        "too many clients",
        "try again; ss -xp shows which processes keep connections open",
    )


def no_answer(timeout_s: float) -> TimedOut:
    """The error if no reply came and nothing can have changed."""
    return TimedOut(
        f"no answer within {timeout_s:g} s", "the daemon may be busy: use --timeout to wait longer"
    )


def not_begun(agent: str, timeout_s: float) -> TimedOut:
    """The error of a call that was queued until its timeout."""
    return TimedOut(
        f"{agent} has finished no call for {timeout_s:g} s, so this one has not begun",
        f"it is away, or its actions take longer: muster ps {agent.partition('/')[0]}",
    )


@functools.cache
def _defaults(kind: type[Params]) -> dict[str, Any]:
    """Field -> default, for fields with one."""
    defaults = {
        each.name: each.default if each.default_factory is NODEFAULT else each.default_factory()
        for each in msgspec.structs.fields(kind)
    }
    return {name: value for name, value in defaults.items() if value is not NODEFAULT}
