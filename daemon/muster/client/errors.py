"""The errors of a client, one class per cause.

If the daemon refuses a request, the client raises a `RequestError` with the daemon's `code`,
message and hint. The request then had no effect, except perhaps after `Unknown`. A traceback shows
the hint, too.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, ClassVar

from muster_protocol import errors
from muster_protocol.control.connection import UNAUTHENTICATED, Code, Failure
from muster_protocol.errors import LocalError, MusterError, RemoteError, UsageError


def _show(error: Exception, hint: str) -> None:
    if hint:
        error.add_note(f"hint: {hint}")


class Unreachable(LocalError):
    """No daemon answers at the socket. The request did not change the store. Streams such as
    `signals.listen` also raise this when the daemon stops.

    Check that `musterd` runs, that `$MUSTER_SOCKET` is right, and that this user may use the
    socket. `hint` says which applies.
    """

    def __init__(self, message: str, hint: str = "") -> None:
        super().__init__(message)
        self.hint = hint
        _show(self, hint)


class SocketForbidden(Unreachable):
    """The socket exists, but this user may not use it."""


class TurnedAway(Unreachable):
    """The daemon closed the connection without a hello: it is stopping, or has too many clients."""


class Incompatible(RemoteError):
    """The daemon speaks another major version or another protocol."""

    def __init__(self, message: str, hint: str = "") -> None:
        super().__init__("version", message)
        self.hint = hint
        _show(self, hint)


class RequestError(MusterError):
    """The daemon refused the request. `details` depend on the method."""

    code: ClassVar[Code] = Code.FAILED

    def __init__(
        self, message: str, hint: str = "", details: Mapping[str, Any] | None = None
    ) -> None:
        super().__init__(message)
        self.hint = hint
        _show(self, hint)
        self.details: Mapping[str, Any] = details or {}


class Failed(RequestError):
    """The daemon could not carry out the request."""


class BadRequest(RequestError, UsageError):
    """The request is invalid."""

    code = Code.USAGE


class NotQuorate(RequestError):
    """This host cannot reach a majority of the voters, so the request was refused and changed
    nothing.

    Retry later; `muster status` shows which hosts are missing. Shared data and reads with
    `stale=True` still work.
    """

    code = Code.NOT_QUORATE


class NotFound(RequestError):
    """The program, agent or member that the request names does not exist. Check the name with
    `muster ps` or `muster members`.

    A missing key does not raise this: `kv.get` returns None, and `kv.delete` returns False.
    """

    code = Code.NOT_FOUND


class Forbidden(RequestError):
    """This user or token may not do that. `details["needs"]` is the missing right, such as
    "deploy:shop". `details["unauthenticated"]` is set instead if the token is wrong, expired or
    revoked. `muster whoami` shows the rights that you have.
    """

    code = Code.PERMISSION


class TimedOut(RequestError):
    """The time ran out while waiting for the daemon, a lock, an agent or a job's result. Retry, or
    raise `timeout_s`.

    The request changed nothing: otherwise you get `OutcomeUnknown`.
    """

    code = Code.TIMED_OUT


class Conflict(RequestError):
    """The request contradicts the current state, and changed nothing.

    Usually a key does not have the `expected` revision: read it again, and retry with the new one.
    `programs.put` also raises it for an existing program without `replace=True`.

    `details["temporary"]` is set if the same request may succeed soon, such as a drain while a
    database's standby returns, or a move to a host that is starting.
    """

    code = Code.CONFLICT


class ChangesForgotten(RequestError):
    """A watch has fallen behind the store's compacted history, and would miss changes.

    The daemons keep the last 16 MiB of changes, until they restart. List the keys again, and start
    a new watch after the `revision` of that list.
    """

    def __init__(self, revision: int) -> None:
        super().__init__(
            "the store has forgotten changes that this watch has not seen",
            "read the keys again, and begin another watch",
        )
        self.revision = revision


class LeaseLost(RequestError):
    """This process did not renew its lease in time, so others may now have its locks or its job.

    Stop the work that the lease protected. For a lock, wait a moment and take it again. For a job,
    go on to the next one: the queue retries this one.
    """

    def __init__(
        self,
        message: str = "the cluster did not answer in time, so others may have what this process "
        "had",
        hint: str = "muster status says whether this host reaches the cluster",
    ) -> None:
        super().__init__(message, hint)


class Unsupported(RequestError):
    """The daemon does not know this method or this parameter."""

    code = Code.UNSUPPORTED


class OutcomeUnknown(RequestError, errors.OutcomeUnknown):
    """A change may or may not have taken effect. A retry with the same `session`, `request` (its
    sequence number) and `since` (the revision before the first attempt) is deduplicated."""

    code = Code.UNKNOWN_OUTCOME

    def __init__(
        self,
        message: str,
        hint: str = "",
        details: Mapping[str, Any] | None = None,
        *,
        session: str = "",
        request: int = 0,
        since: int = 0,
    ) -> None:
        super().__init__(message, hint, details)
        self.session = session
        self.request = request
        self.since = since


class AnswerLost(OutcomeUnknown):
    """The action was done, but its large reply could not be fetched. Such a reply is only in the
    memory of the agent's process, so it is lost with its host.

    Do not repeat the call unless it is idempotent. The library itself repeats a `read_only` action.
    """


Unknown = OutcomeUnknown
"""The name for imports. A traceback shows the one under which programs catch it."""

_CLASSES: dict[Code, type[RequestError]] = {
    kind.code: kind
    for kind in (
        Failed,
        BadRequest,
        NotQuorate,
        NotFound,
        Forbidden,
        TimedOut,
        Conflict,
        Unsupported,
        Unknown,
    )
}


def malformed_token() -> Forbidden:
    """The daemon's refusal, for a token that the client cannot even send."""
    message = "this is not a token of muster, or only a part of one"
    return Forbidden(message, details={UNAUTHENTICATED: True})


def error_of(failure: Failure) -> RequestError:
    """Convert the daemon's refusal to an exception."""
    return _CLASSES[failure.code](failure.message, failure.hint, failure.details)
