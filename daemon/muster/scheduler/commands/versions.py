"""The versions of a program: `muster history` and `muster rollback`."""

from __future__ import annotations

import time
from typing import TYPE_CHECKING, Final

from msgspec.structs import replace

from muster.control.cli import render
from muster.control.cli.context import Command, Exit
from muster.control.cli.parser import count
from muster.control.cli.render import Block, Styled, Table
from muster.scheduler.commands import program_views as views
from muster.scheduler.commands.differences import differences, option_of
from muster_protocol.errors import UsageError

if TYPE_CHECKING:
    import argparse

    from muster.control.cli.context import Context
    from muster.control.cli.parser import Parser
    from muster_protocol.control.rollouts import DeclarationRow, HistoryResult
    from muster_protocol.programs.records import Program

# --- muster history -------------------------------------------------------------------------------

HISTORY_EXAMPLES = """
muster history web         # its last five declarations
muster history web 7       # what version 7 has changed
"""

_RESULTS: Final = {"healthy": "good", "trial": "warn", "failed": "bad", "rolled-back": "bad"}


def _history_arguments(parser: Parser) -> None:
    parser.add_argument("name", metavar="NAME", help="a program")
    parser.add_argument(
        "number", nargs="?", type=count, metavar="N", help="show the changes of this version"
    )


def _history(args: argparse.Namespace, context: Context) -> int:
    history: HistoryResult = context.ask("programs.history", name=args.name)
    if args.number is None:
        context.show(history, _history_view)
        return Exit.OK
    _require(history, args.number)
    until_it = [each for each in history.declarations if each.number <= args.number]
    context.show(replace(history, declarations=until_it[-2:]), _declaration_view)
    return Exit.OK


def _require(history: HistoryResult, number: int) -> None:
    """Errors: NotFound if the history lacks this declaration."""
    from muster.client.errors import NotFound

    if number not in [each.number for each in history.declarations]:
        name = history.name
        raise NotFound(f"the history of {name} has no version {number}", f"muster history {name}")


def _history_view(history: HistoryResult) -> list[Block]:
    """One line for each declaration, the oldest first. Then the reasons of failures."""
    rows = [
        [
            str(each.number),
            _when(each.wall),
            _who(each),
            views.what(each.program),
            ", ".join(dict.fromkeys(map(option_of, each.changes))) or "-",
            Styled(each.state or "-", _RESULTS.get(each.state, "")),
            "current" if each.number == history.current else "",
        ]
        for each in history.declarations
    ]
    table = Table(["VERSION", "WHEN", "WHO", "PROGRAM", "CHANGED", "RESULT", "NOTE"], rows)
    remarks = [line for each in history.declarations for line in _remarks(each)]
    return [table, *remarks]


def _declaration_view(history: HistoryResult) -> list[Block]:
    """The last of these declarations, compared with the one before it."""
    *earlier, shown = history.declarations
    state = f", {shown.state}" if shown.state else ""
    current = ", current" if shown.number == history.current else ""
    head = f"version {shown.number} of {history.name}: {_when(shown.wall)}, by {_who(shown)}"
    lines = differences(earlier[0].program if earlier else None, shown.program)
    if earlier:
        title = f"compared with version {earlier[0].number}:{'' if lines else ' no difference'}"
    else:
        title = "it is the oldest in the history, and declares:"
    return [head + state + current, *_remarks(shown), title, *(f"  {line}" for line in lines)]


def _remarks(row: DeclarationRow) -> list[str]:
    remarks = [f"version {row.number} has failed: {row.why}"] if row.why else []
    if row.restored_by:
        when = _when(row.restored_wall)
        remarks.append(f"{row.restored_by} has returned to version {row.number} at {when}")
    return remarks


def _when(wall: float) -> str:
    return time.strftime("%Y-%m-%d %H:%M", time.localtime(wall)) if wall else "-"


def _who(row: DeclarationRow) -> str:
    return " on ".join(filter(None, (row.user, row.node))) or "-"


# --- muster rollback ------------------------------------------------------------------------------

ROLLBACK_EXAMPLES = """
muster rollback web             # return to the last good version before the present one
muster rollback web --to 5      # muster history web lists the versions
"""

ROLLBACK_HELP = """
The command returns when that version runs. A volume stays as the newer version has left it, unless
that version has the option --on-failure rollback, and has never been healthy. An agent returns to
the state that it had, and loses all changes since. To see them first: muster state show NAME
Agents with keys keep their newest states.
"""

ROLLBACK_TIMEOUT_S: Final = 30.0
"""Besides the time in which an agent stops. The cluster needs 12 s if its host is dead."""


def _rollback_arguments(parser: Parser) -> None:
    parser.add_argument("name", metavar="NAME", help="a program")
    parser.add_argument("--to", metavar="N", type=count, help="a version in muster history")
    parser.add_argument("--yes", action="store_true", help="do not ask, even if it has a volume")
    parser.add_argument("-d", "--detach", action="store_true", help="do not wait until it runs")
    parser.epilog = ROLLBACK_HELP


def _rollback(args: argparse.Namespace, context: Context) -> int:
    from muster.scheduler.commands.verdicts import until_up
    from muster.scheduler.commands.waiting import ask_patiently

    name = args.name
    if args.to == 0:
        raise UsageError(f"--to: versions count from 1; see muster history {name}")
    rows = context.ask("programs.list", name=name).programs
    program = rows[0].program if rows else None
    target = args.to or 0
    if program is not None and (target or (program.task.data and program.task.agent is None)):
        target = _confirmed_target(args, context, program)
        if target is None:
            return Exit.FAILED
    timeout_s = ROLLBACK_TIMEOUT_S + (program.task.stop_within_s if program is not None else 0.0)
    result = context.client.call("programs.rollback", timeout_s=timeout_s, name=name, to=target)
    if not args.detach:
        rows = ask_patiently(context, "programs.list", name=name).programs
        restored = rows[0].program if rows else None
        if restored is None or (restored.is_wanted and not restored.task.once):
            until_up(
                context, name, number=target or (restored.number if restored is not None else 0)
            )
    context.show(result, render.done)
    return Exit.OK


def _confirmed_target(args: argparse.Namespace, context: Context, program: Program) -> int | None:
    """The version to return to; 0 if the daemon decides; None if the user declines. Errors:
    NotFound, Unsupported; UsageError if nobody can confirm it."""
    from muster.client.errors import Unsupported

    name = args.name
    try:
        history: HistoryResult = context.ask("programs.history", name=name)
    except Unsupported:
        if args.to:
            raise
        return 0  # a daemon of an earlier release, which returns only agents to a version
    target: int = args.to or history.previous
    if args.to:
        _require(history, target)
    if target in (0, history.current) or not program.task.data or program.task.agent is not None:
        return target
    if history.restores_data:
        context.terminal.note(f"{name} returns to its data from before version {history.current}")
        return target
    context.terminal.note(
        f"the data in {', '.join(program.task.volume)} stay as version {history.current} has left "
        f"them; if it has migrated them, version {target} may not understand them"
    )
    question = f"Run version {target} of {name} with these data?"
    return target if args.yes or context.is_confirmed(question) else None


HISTORY = Command(_history, HISTORY_EXAMPLES, _history_arguments)
ROLLBACK = Command(_rollback, ROLLBACK_EXAMPLES, _rollback_arguments)
