"""Error classes that say which side is at fault.

`LocalError`: this node, its operator or its disk. It is shown to the operator, and ends the
component or the daemon if nothing else helps. `RemoteError`: the other side sent something invalid.
It is counted by its `cause`; the packet or connection is dropped, and the daemon continues. An
`assert` guards what can never happen.

Unless a class says otherwise, an operation that raises has changed no state.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, TypeVar


class MusterError(Exception):
    """The base class of all of muster's errors. Catch it to handle any failure of a request.

    Most errors of a client also have a `hint`, which says what to do and appears in the traceback.
    """

    trace_id: str = ""
    """For an error from an agent or a job: the id for `muster logs --call`."""
    w3c_trace_id: str = ""
    """The id of that call's or job's trace in OpenTelemetry, or "" if it has none."""
    remote_traceback: str = ""
    """The tracebacks of the agents that have failed, as far as you may read their logs."""


class LocalError(MusterError):
    """The base class of errors whose cause is on this host: your arguments, its settings, its disk,
    or a daemon that is not running. The message says what to fix."""


class RemoteError(MusterError):
    """The other side sent something invalid. In a client, this means that the socket is not
    muster's, or that the daemon's release is incompatible: install the same release of both.

    `cause` is a short, stable word for counters, such as "garbage", "oversized" or "version".
    """

    def __init__(self, cause: str, message: str) -> None:
        super().__init__(message)
        self.cause = cause


class UsageError(LocalError):
    """The request or declaration is invalid: an unknown action, a wrong argument, a key that is too
    long. The message says what is wrong. Fix the code, since a retry fails in the same way."""


class ConfigError(LocalError):
    """The configuration file is wrong. The message gives file, line and a hint."""


class IdentityError(LocalError):
    """The node identity or the cluster secret is missing, unreadable or too widely readable."""


class StorageError(LocalError):
    """The disk refused a read, write or sync. Data acknowledged before is still there."""


class DiskFull(StorageError):
    """The disk is full. Nothing was written, and the operation may be repeated."""


class StorageCorrupt(StorageError):
    """A complete record on disk is damaged. It was acknowledged, so it is never repaired by
    guessing."""


class SafetyViolation(LocalError):
    """The node saw something that the protocol rules out. The daemon exits, because it can no
    longer trust its state."""


class Refused(MusterError):
    """A request was rejected. Nothing is broken, but the current state does not allow it.

    Raise it in an action to reject a call. The agent's state stays unchanged, and the caller gets a
    `Refused` with the same `reason` and message:

        raise muster.Refused("sold-out", "there is no tea left")

    `reason` is a stable word for programs to test. muster itself uses "failed" if the action raised
    another exception (see `muster logs`), "too-large" for an oversized state or reply, and
    "busy" or "overload" if the agent has no capacity and the call cannot wait for it.
    """

    def __init__(self, reason: str, message: str, details: Mapping[str, Any] | None = None) -> None:
        """`reason` is for programs, and `message` for users. `details` stay in this process: the
        caller of an agent does not get them."""
        super().__init__(message)
        self.reason = reason
        self.details: Mapping[str, Any] = details or {}


class OutcomeUnknown(MusterError):
    """A write or a call was sent, but no final reply came. It may have taken effect, or may still
    do so.

    The client has already retried as far as is safe. Read the key or ask the agent before you
    repeat it, or make the operation idempotent: `kv.put` with `expected`, `queue.put` with `id`.
    """


class OutcomeForgotten(OutcomeUnknown):
    """Not even a retry can tell, because the cluster has forgotten the request."""


E = TypeVar("E", bound=BaseException)


def first_of(group: BaseExceptionGroup[E]) -> E:
    """The first exception in the group that `except*` gives, however deep it is nested."""
    error: E | BaseExceptionGroup[E] = group
    while isinstance(error, BaseExceptionGroup):
        error = error.exceptions[0]
    return error
