"""Shows the items of a stream, or the same answer again, until Ctrl-C or until the daemon ends. Or
runs a command for each change."""

from __future__ import annotations

import os
import subprocess
import time
from collections.abc import Callable, Mapping
from contextlib import closing
from typing import TYPE_CHECKING, Any, NoReturn

from muster.client.errors import TimedOut, Unreachable
from muster.control.cli.context import Context, View
from muster_protocol.errors import LocalError

if TYPE_CHECKING:
    from collections.abc import Generator


def follow(context: Context, items: Generator[Any, None, None], view: View) -> NoReturn:
    """Show each item with a view. Errors: as `follow_with`."""
    follow_with(context, items, lambda item: context.show_item(item, view))


def follow_with(
    context: Context, items: Generator[Any, None, None], show: Callable[[Any], None]
) -> NoReturn:
    """Show each item. A daemon ends its streams before it stops, so the end of the stream means
    that the daemon has ended.

    Errors: Unreachable when the daemon ends, with a message for the user; as `Client.stream`.
    """
    has_items = False
    with closing(items), context.terminal.spooling():
        try:
            for item in items:
                has_items = True
                show(item)
        except Unreachable as error:
            if not has_items:  # there was no daemon from the beginning
                raise
            raise _daemon_ended() from error
    raise _daemon_ended()


def _daemon_ended() -> Unreachable:
    return Unreachable(
        "the daemon has ended",
        "its log has the reason; after a restart, muster events shows it too",
    )


# --- watch ----------------------------------------------------------------------------------------
# The option `--watch`: show the reply again every two seconds, until Ctrl-C.

POLL_INTERVAL_S = 2.0
"""Time between two requests: about as fast as a person reads, and no load for a daemon."""


def watch(
    context: Context,
    ask: Callable[[], Any],
    view: View,
    *,
    pause: Callable[[float], None] = time.sleep,
) -> None:
    """Ask and show the reply, again and again; never returns. If the daemon stops answering, print
    the error and ask again. If it does not answer the first request, raise the error."""
    result = ask()
    while True:
        if result is None:
            pass  # the daemon did not answer: leave the last answer on the screen
        elif context.as_json:
            context.show_item(result, view)
        else:
            context.terminal.redraw(view(result))
        pause(POLL_INTERVAL_S)
        try:
            result = ask()
        except (Unreachable, TimedOut) as error:
            result = None
            context.terminal.note(str(error))


# --- a command ------------------------------------------------------------------------------------
# `muster kv watch` and `muster shared watch` can run a command for each change.


def await_daemon(context: Context) -> None:
    """Wait up to `--timeout`: a unit with such a command may start before the daemon. If it failed
    at once, systemd would soon start it no more."""
    context.client.was_reached = True  # as if the daemon restarted
    context.client.version()


def run_for(
    command: list[str], key: str, value: bytes, variables: Mapping[str, str], context: Context
) -> int:
    """Run a command with the new value as its standard input. Returns its exit code. Errors:
    LocalError if it cannot start."""
    try:
        done = subprocess.run(  # noqa: S603 (the user wants this command)
            command,
            input=value,
            env={**os.environ, "MUSTER_KEY": key, **variables},
            check=False,
        )
    except OSError as error:
        raise LocalError(f"cannot run {command[0]}: {error.strerror}") from error
    if done.returncode:
        context.terminal.note(f"{key}: {command[0]} failed with {done.returncode}")
    return done.returncode
