"""Lets a command go on with another host, if the client has several addresses. The client itself
retries calls. This is for streams, and for commands that it sends only once."""

from __future__ import annotations

import time
from collections.abc import Callable, Generator
from typing import TYPE_CHECKING, Any, Final, TypeVar

from muster.client.errors import NotQuorate, OutcomeUnknown, TimedOut, Unreachable
from muster_protocol.errors import LocalError, MusterError

if TYPE_CHECKING:
    from muster.control.cli.context import Context

Result = TypeVar("Result")

ATTEMPTS: Final = 3
"""A cluster of five survives the loss of two hosts."""

RETRY_INTERVAL_S: Final = 0.5

NO_QUORUM_S: Final = 2.5
"""The wait after a host has refused for lack of a quorum. The client leaves it meanwhile."""


class Interrupted(LocalError):
    """The daemon has stopped in the middle of a transfer."""


def repeated(context: Context, attempt: Callable[[], Result]) -> Result:
    """The result of `attempt`, which is repeated if its host fails. It must be safe to repeat."""
    for _ in range(ATTEMPTS - 1 if context.target.has_failover else 0):
        try:
            return attempt()
        except (Unreachable, NotQuorate, Interrupted, OutcomeUnknown) as error:
            _await_host(context, error, "trying again")
    return attempt()


def resumed(
    context: Context, items: Callable[[bool], Generator[Any, None, None]], gap: str = ""
) -> Generator[Any, None, None]:
    """The items of an endless stream, from one host after another. `items` opens it, and learns
    whether it has been open before. `gap`: what the user may miss at a failover."""
    is_resumed = False
    while context.target.has_failover:
        try:
            yield from items(is_resumed)
            cause: MusterError = Interrupted()
        except (Unreachable, NotQuorate) as error:
            cause = error
        _await_host(context, cause, f"going on; {gap}" if gap else "going on")
        is_resumed = True
    yield from items(False)


def _await_host(context: Context, cause: MusterError, next_step: str) -> None:
    """Wait until a host answers, and name it. Errors: `cause` if none does in time; Forbidden."""
    if not context.target.was_admitted:
        raise cause
    time.sleep(NO_QUORUM_S if isinstance(cause, NotQuorate) else RETRY_INTERVAL_S)
    context.client.was_reached = True  # so the request waits for a host
    try:
        node = context.client.admin.whoami().node
    except (Unreachable, NotQuorate, TimedOut):
        raise cause from None
    context.terminal.note(f"the host in use has failed, and {node} answers now: {next_step}")
