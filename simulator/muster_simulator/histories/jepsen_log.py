"""Read Jepsen's log of an etcd register: one key with read, write and compare-and-set by value.

    INFO  jepsen.util - 2	:invoke	:cas	[3 0]

The lines are in the order of time but contain no times, so the line number serves as the time. A
failed cas means that the register had another value. Any other `:fail` means that the operation had
no effect, and `:info` that its outcome is unknown. Lines of other parts of Jepsen, and of its
nemesis, are skipped.
"""

from __future__ import annotations

import re
from collections.abc import Iterable
from typing import Final

from muster_protocol.errors import UsageError
from muster_simulator.checkers.history import (
    ClientHistory,
    HistoryRecorder,
    HistoryReply,
    HistoryRequest,
    ReplyOutcome,
)

KEY: Final = "register"
FIRST: Final = re.compile(r"(INFO|WARN|ERROR|DEBUG)\s+jepsen\.")

_OTHERS = re.compile(r"(INFO|WARN|ERROR|DEBUG)\s+(?!jepsen\.util )\S+ - |INFO\s+jepsen\.util - :")
_EVENT = re.compile(
    r"INFO\s+jepsen\.util - (\d+)\s+:(invoke|ok|fail|info)\s+:(read|write|cas)\s+(.*\S)\s*"
)
_VALUES = {
    "read": re.compile(r"nil|(\d+)"),
    "write": re.compile(r"(\d+)"),
    "cas": re.compile(r"\[(\d+) (\d+)\]"),
}


def parse(lines: Iterable[str], name: str) -> ClientHistory:
    """Errors: UsageError, one line with `name` and the line's number."""
    recorder = HistoryRecorder()
    running: dict[str, tuple[int, HistoryRequest]] = {}
    for place, line in enumerate(lines, start=1):
        event = _EVENT.fullmatch(line)
        if event is None:
            if line.strip() and not _OTHERS.match(line):
                raise UsageError(f"{name}:{place}: this is no event of a register")
            continue
        try:
            _replay(recorder, running, event.groups(), float(place))
        except UsageError as error:
            raise UsageError(f"{name}:{place}: {error}") from error
    return ClientHistory("register", recorder.operations())


def _replay(
    recorder: HistoryRecorder,
    running: dict[str, tuple[int, HistoryRequest]],
    event: tuple[str, ...],
    now: float,
) -> None:
    """`running`: the open request of each process."""
    process, kind, action, text = event
    if kind == "invoke":
        if process in running:
            raise UsageError(f"process {process} has not ended what it does")
        request = _request(action, text)
        running[process] = (recorder.invoke(process, request, now), request)
        return
    if process not in running:
        raise UsageError(f"process {process} does nothing that could end")
    number, request = running.pop(process)
    if kind == "info":
        recorder.unknown(number, now)
    elif kind == "ok":
        reply = _request(action, text)
        if action != "read" and reply != request:
            raise UsageError(f"process {process} was answered for something else")
        recorder.ok(number, HistoryReply(value=reply.value if action == "read" else None), now)
    elif action == "cas" and _VALUES["cas"].fullmatch(text):
        recorder.ok(number, HistoryReply(ReplyOutcome.CONFLICT), now)
    else:
        recorder.fail(number, now)


def _request(action: str, text: str) -> HistoryRequest:
    match = _VALUES[action].fullmatch(text)
    if match is None:
        raise UsageError(f"{text!r} is nothing to {action}")
    if action == "cas":
        return HistoryRequest("cas", KEY, match[2], match[1])
    return HistoryRequest({"read": "get", "write": "put"}[action], KEY, match[1])
