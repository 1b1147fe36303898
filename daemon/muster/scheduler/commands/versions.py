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
from muster.scheduler.commands.differences import differences
from muster_protocol.errors import UsageError
from muster_protocol.programs.options import option_of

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
    history = context.client.programs.history(args.name)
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
            _result(each, history.current),
            "current" if each.number == history.current else "",
        ]
        for each in history.declarations
    ]
    table = Table(["VERSION", "WHEN", "WHO", "PROGRAM", "CHANGED", "RESULT", "NOTE"], rows)
    remarks = [line for each in history.declarations for line in _remarks(each)]
    return [table, *_images(history.declarations), *_artifacts(history.declarations), *remarks]


def _images(declarations: list[DeclarationRow]) -> list[Block]:
    """The digest of each image of these versions, unless the user has written it."""
    from muster_protocol.programs.images import containers, pushed_images

    rows = [
        [str(row.number), image, "not resolved" if each.resolve else each.digest or "not pinned"]
        for row in declarations
        for image, each in containers(row.program.task).items()
        if "@" not in image
    ]
    rows += [
        [str(row.number), name, f"pushed, with the id {image.id[:12]}"]
        for row in declarations
        for image, name in pushed_images(row.program.task).items()
    ]
    rows.sort(key=lambda row: int(row[0]))
    return ["", Table(["VERSION", "IMAGE", "DIGEST"], rows)] if rows else []


def _artifacts(declarations: list[DeclarationRow]) -> list[Block]:
    rows = [
        [str(each.number), *row] for each in declarations for row in views.artifacts(each.program)
    ]
    return ["", Table(["VERSION", *views.ARTIFACT_HEADINGS], rows)] if rows else []


def _result(row: DeclarationRow, current: int) -> str:
    if row.state:
        return Styled(row.state, _RESULTS.get(row.state, ""))
    return "no verdict" if row.program.has_trial and row.number != current else "-"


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
muster rollback web             # return to the last earlier version that was healthy
muster rollback web --to 5      # muster history web lists the versions
"""

ROLLBACK_HELP = """
The command returns when that version runs; a stopped program starts. Jobs and systemd units have
no trial, so they return to the version before, whether or not it has worked. A job with --once runs
again: the command asks first, prints its output, and ends with its exit code.

A volume stays as the newer version has left it, unless that version has the option --on-failure
rollback, and has never been healthy. An agent returns to the state that it had, and loses all
changes since. To see them first: muster state show NAME
Agents with keys keep their newest states.
"""

ROLLBACK_TIMEOUT_S: Final = 30.0
"""Besides the time in which an agent stops. The cluster needs 12 s if its host is dead."""


def _rollback_arguments(parser: Parser) -> None:
    parser.add_argument("name", metavar="NAME", help="a program")
    parser.add_argument("--to", metavar="N", type=count, help="a version in muster history")
    parser.add_argument("--yes", action="store_true", help="do not ask for confirmation")
    parser.add_argument("-d", "--detach", action="store_true", help="do not wait until it runs")
    parser.epilog = ROLLBACK_HELP


def _rollback(args: argparse.Namespace, context: Context) -> int:
    from muster.scheduler.commands.retries import expecting
    from muster.scheduler.commands.run import await_start
    from muster.scheduler.commands.verdicts import until_up
    from muster.scheduler.commands.waiting import call_with_retry
    from muster_protocol.programs.plans import basis_of

    name = args.name
    if args.to == 0:
        raise UsageError(f"--to: versions count from 1; see muster history {name}")
    context.require("programs.rollback", name)
    rows = context.client.programs.list(name).programs
    program = rows[0].program if rows else None
    target = _confirmed_target(args, context, program) if program is not None else args.to or 0
    if target is None:
        return Exit.FAILED
    timeout_s = ROLLBACK_TIMEOUT_S + (program.task.stop_within_s if program is not None else 0.0)
    expected = expecting(context, name, basis_of(program) if program is not None else None)
    result = context.requests.with_timeout(timeout_s).programs_rollback(
        name=name, to=target, **expected
    )
    if not args.detach:
        rows = call_with_retry(context, context.client.programs.list, name).programs
        restored = rows[0].program if rows else None
        if restored is not None and _runs_once(restored):
            context.terminal.note(result.message)  # standard output is the job's
            return await_start(context, name, restored.task)
        if restored is None or (restored.is_wanted and not restored.task.once):
            until_up(
                context, name, number=target or (restored.number if restored is not None else 0)
            )
    context.show(result, render.done)
    return Exit.OK


def _runs_once(program: Program) -> bool:
    return program.task.once and not program.has_schedule


def _confirmed_target(args: argparse.Namespace, context: Context, program: Program) -> int | None:
    """The version to return to; 0 if the daemon decides; None if the user declines. Errors:
    NotFound, Unsupported; UsageError if nobody can confirm it."""
    history = _history_for_rollback(args, context)
    number: int = args.to or (history.previous if history is not None else 0)
    if history is not None and number == history.current:
        return number  # the daemon refuses it
    declared = {each.number: each.program for each in history.declarations} if history else {}
    target = declared.get(number)
    if target is not None and not program.is_wanted:
        context.terminal.note(f"{args.name} is stopped, and the rollback starts it")
    if program.task.agent is not None and not (target is not None and _runs_once(target)):
        # To the daemon, a number means that the user accepts the newest state for older code.
        number = args.to or 0
        question = _state_question(args, context, program, history, target)
    elif history is not None and target is not None:
        question = _run_question(context, program, history, target)
    else:
        return 0
    return number if not question or args.yes or context.is_confirmed(question) else None


def _history_for_rollback(args: argparse.Namespace, context: Context) -> HistoryResult | None:
    """None from a daemon of an earlier release, which returns only agents to a version. Errors:
    NotFound or Unsupported for `--to`."""
    from muster.client.errors import Unsupported

    try:
        history = context.client.programs.history(args.name)
    except Unsupported:
        if args.to:
            raise
        return None
    if args.to:
        _require(history, args.to)
    return history


def _state_question(
    args: argparse.Namespace,
    context: Context,
    program: Program,
    history: HistoryResult | None,
    target: Program | None,
) -> str:
    """The question before an agent loses its newer state; "" if it keeps it. Scripts are not
    asked, because they have always done this without `--yes`."""
    if program.keyed or not context.may_prompt:
        return ""
    if target is not None and target.task.agent in (None, program.task.agent):
        return ""
    is_complete = history is not None and all(each.user for each in history.declarations)
    if target is None and is_complete:  # else a version from before the history may be kept
        return ""
    name = args.name
    condition = f"if the state of version {args.to} is still kept, " if args.to else ""
    context.terminal.note(
        f"{condition}{name} returns to its earlier state, and loses all changes since; "
        f"muster state show {name} shows the present one"
    )
    return f"Roll {name} back?"


def _run_question(
    context: Context, program: Program, history: HistoryResult, target: Program
) -> str:
    """Say what becomes of the volume, and that a job runs again. Returns the question for the user;
    "" if none is needed."""
    name = history.name
    question = ""
    if _runs_once(target):
        context.terminal.note(f"{name} is a job, and runs again now: {views.what(target)}")
        question = f"Run version {target.number} of {name} again?"
    writer = history.previous if history.restores_data else history.current
    if program.task.data and writer == target.number:
        context.terminal.note(f"{name} returns to its data from before version {history.current}")
    elif program.task.data:
        context.terminal.note(
            f"the data in {', '.join(program.task.volume)} stay as version {writer} has "
            f"left them; if it has migrated them, version {target.number} may not understand them"
        )
        question = f"Run version {target.number} of {name} with these data?"
    return question


HISTORY = Command(_history, HISTORY_EXAMPLES, _history_arguments)
ROLLBACK = Command(_rollback, ROLLBACK_EXAMPLES, _rollback_arguments)
