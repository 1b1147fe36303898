"""`muster check-history`: checks whether a store's history is linearizable. Asks no daemon.

The reply is the exit code, so this command has codes of its own. 0, 1 and 2 are verdicts. Errors
that prevent a verdict have codes from sysexits.h, like those of `musterd`. The command reads all
files before it checks the first, so that no verdict is followed by "no such file".
"""

from __future__ import annotations

import enum
from typing import TYPE_CHECKING, Any

import msgspec

from muster.control.cli.context import Command
from muster.control.cli.render import Block, Styled, Table
from muster_protocol.errors import UsageError

if TYPE_CHECKING:
    import argparse

    from muster.control.cli.context import Context
    from muster.control.cli.parser import Parser
    from muster_simulator.checkers.explanation import Explanation
    from muster_simulator.checkers.history import ClientHistory

EXAMPLES = """
muster check-history run.jsonl
muster check-history --timeout 60 histories/*.log
muster check-history run.jsonl --json | jq -r .verdict
"""

TIMEOUT_S = 15.0
"""The default of `--timeout`, for each file. Other commands have the same default for the daemon's
reply."""

HELP = """
The first line of a file determines its format: muster.history/1 (JSON lines), Jepsen's log of an
etcd register, or EDN maps of a store with get, put and append. --timeout applies to each file; a
file that takes longer is reported as unknown.

Exit codes: 0 all histories are linearizable, 1 one is not, 2 one is unknown and none is wrong,
64 wrong command line, 65 not a history, 66 unreadable file, 70 any other error.
"""


class HistoryExit(enum.IntEnum):
    """The exit codes of this command alone. See docs/reference/exit-codes.md."""

    LINEARIZABLE = 0
    NOT_LINEARIZABLE = 1
    UNKNOWN = 2
    USAGE = 64
    NO_HISTORY = 65
    UNREADABLE = 66
    FAILED = 70


class HistoryOperation(msgspec.Struct, frozen=True, kw_only=True):
    """One line of the timeline. `returned`: None if the operation was never answered."""

    client: str
    operation: str
    result: str
    called: float
    returned: float | None


class HistoryVerdict(msgspec.Struct, frozen=True, kw_only=True):
    """The verdict on one file. `operations` are those operations on `key` that contradict each
    other. If `is_smallest`, none of them can be left out, though another, smaller set may exist.
    `why` explains the verdict."""

    schema: str = "muster.check-history/1"
    file: str
    verdict: str
    checked: int
    """The number of operations that were checked."""
    key: str = ""
    why: str = ""
    is_smallest: bool = True
    operations: list[HistoryOperation] = []


def arguments(parser: Parser) -> None:
    parser.epilog = HELP
    parser.add_argument("files", nargs="+", metavar="FILE", help="a history")


def run(args: argparse.Namespace, context: Context) -> int:
    from muster_simulator.histories.reading import read_history

    worst = HistoryExit.LINEARIZABLE
    for path, history in [(path, read_history(path)) for path in args.files]:
        verdict = _check(path, history, args.timeout or TIMEOUT_S)
        context.show_item(verdict, _verdict_view)
        code = HistoryExit[verdict.verdict.upper().replace(" ", "_")]
        if code is HistoryExit.NOT_LINEARIZABLE or worst is HistoryExit.LINEARIZABLE:
            worst = code
    return worst


def exit_of(error: BaseException) -> HistoryExit:
    """The exit code for an error. It never means a verdict."""
    from muster.control.cli.parser import Misused

    by_class: tuple[tuple[type[BaseException], HistoryExit], ...] = (
        (Misused, HistoryExit.USAGE),
        (UsageError, HistoryExit.NO_HISTORY),
        (OSError, HistoryExit.UNREADABLE),
    )
    return next((code for kind, code in by_class if isinstance(error, kind)), HistoryExit.FAILED)


def _check(path: str, history: ClientHistory, timeout_s: float) -> HistoryVerdict:
    import time

    from muster_simulator.checkers.history import Budget
    from muster_simulator.checkers.verdict import check_history

    until = time.monotonic() + timeout_s
    result = check_history(history, budget=Budget(is_over=lambda: time.monotonic() > until))
    fields: dict[str, Any] = {"why": result.why_unknown}
    if result.explanation is not None:
        fields = _explained(result.explanation)
    checked = len(history.operations)
    return HistoryVerdict(file=path, verdict=result.verdict, checked=checked, **fields)


def _explained(explanation: Explanation) -> dict[str, Any]:
    import math

    from muster_simulator.checkers.explanation import reply_text, request_text

    operations = [
        HistoryOperation(
            client=operation.client,
            operation=request_text(operation),
            result=reply_text(operation),
            called=operation.call,
            returned=None if operation.ret == math.inf else operation.ret,
        )
        for operation in explanation.operations
    ]
    return {
        "key": explanation.key,
        "why": explanation.why,
        "is_smallest": explanation.is_smallest,
        "operations": operations,
    }


# --- output ---------------------------------------------------------------------------------------


def _verdict_view(result: HistoryVerdict) -> list[Block]:
    """The verdict on one history; if it is wrong, the operations that show it, and why."""
    styles = {"linearizable": "good", "not linearizable": "bad"}
    head = f"{result.file}: {result.verdict} ({result.checked} operations)"
    lines: list[Block] = [Styled(head, styles.get(result.verdict, "warn"))]
    if result.operations:
        rows = [
            [
                operation.client,
                operation.operation,
                operation.result,
                _instant(operation.called),
                _instant(operation.returned),
            ]
            for operation in result.operations
        ]
        headings = ["CLIENT", "OPERATION", "RESULT", "CALL", "RETURN"]
        lines.append(Table(headings, rows, right=["CALL", "RETURN"]))
    if not result.is_smallest:
        lines.append("a smaller set of operations may show the same")
    return [*lines, result.why] if result.why else lines


def _instant(value: float | None) -> str:
    """A point in a history: a time, or the number of a line."""
    return "never" if value is None else f"{value:.6f}".rstrip("0").rstrip(".")


CHECK_HISTORY = Command(run, EXAMPLES, arguments, exit_of=exit_of)
