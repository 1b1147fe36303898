"""Alert an operator to events of programs and to problems, by the command of `[alerts]`.

The command gets one event: as JSON on its standard input, and the most important parts in its
environment. If it fails, the last line of its standard error is reported as the reason.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Any, Final

import msgspec
import trio

from muster.base.operator_commands import run_command
from muster.control.cli.render import clean
from muster.health.alerts.declined import Declined
from muster.health.alerts.webhook import as_map
from muster_protocol.health.event_rules import of_signal

if TYPE_CHECKING:
    from muster.base.world import Clock
    from muster_protocol.health.problems import Message
    from muster_protocol.scheduler.changes import ClusterSignal

ALERTS: Final[Mapping[str, str]] = {
    "cluster.agent.moved": "moved",
    "cluster.agent.failed": "failed",
    "cluster.agent.parked": "gave-up",
    "cluster.agent.missed": "missed",
    "cluster.agent.doubled": "doubled",
    "cluster.host.fenced": "fenced",
}
"""The signals about programs that an operator wants to hear of, and their names for the command."""

COMMAND_TIMEOUT_S: Final = 30.0
"""A command that takes longer, such as a mail server that does not answer, is ended."""

SCHEMA: Final = "muster.alert/1"

CONCURRENT_MAX: Final = 4
"""Commands that run at one time. A host that dies may move hundreds of programs."""


class AlertCommand:
    """Runs the command of `[alerts]`, for a message or for one event of a program."""

    timeout_s = math.inf
    """Each run has `COMMAND_TIMEOUT_S`, but hundreds may wait."""

    def __init__(self, command: Sequence[str], *, clock: Clock) -> None:
        """`command`: the program with its arguments."""
        self._command = command
        self._clock = clock
        self._slots = trio.CapacityLimiter(CONCURRENT_MAX)

    async def send(self, message: Message) -> None:
        """Run the command. Errors: OSError if it fails."""
        nodes = {news.problem.node for news in message.news}
        fields = {"alert": "alarm", "name": "", "node": nodes.pop() if len(nodes) == 1 else ""}
        event: Mapping[str, Any] = message.event or {"schema": SCHEMA, **fields, **as_map(message)}
        variables = {
            "MUSTER_ALERT": event["alert"],
            "MUSTER_PROGRAM": event["name"],
            "MUSTER_NODE": event.get("node", ""),
            "MUSTER_TEXT": event["text"],
        }
        async with self._slots:
            with self._clock.move_on_after(COMMAND_TIMEOUT_S):
                text = msgspec.json.encode(event) + b"\n"
                try:
                    ended = await run_command(self._command, text=text, variables=variables)
                except OSError as error:
                    raise OSError(f"it cannot be run: {error.strerror or error}") from error
                stderr = f": {ended.errors}" if ended.errors else ""
                if ended.code:
                    raise Declined(f"it ended with exit code {ended.code}{stderr}")
                return
        raise OSError(f"it took longer than {COMMAND_TIMEOUT_S:.0f} s")


def event_of(signal: ClusterSignal) -> dict[str, Any]:
    """The event that the command gets for one of `ALERTS`."""
    draft = of_signal(signal.type, signal.data, str, origin="", me="")
    assert draft is not None, "there is a rule for each of `ALERTS`"
    text = clean(f"{draft.words}: {draft.cause}" if draft.cause else draft.words)
    return {"schema": SCHEMA, "alert": ALERTS[signal.type], "text": text, **signal.data}
