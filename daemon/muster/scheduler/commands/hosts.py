"""Move programs between hosts: `muster move`, `moves`, `rebalance`, `drain`, `undrain`, `fence`."""

from __future__ import annotations

import time
from functools import partial
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from muster.control.cli import render
from muster.control.cli.context import Command, Exit
from muster.control.cli.parser import seconds
from muster.control.cli.render import Block, Table
from muster_protocol.base import features
from muster_protocol.control.bases import DoneResult
from muster_protocol.programs.released_reasons import OF_NOTE, failed_hosts, link_warning, received

if TYPE_CHECKING:
    import argparse
    from collections.abc import Iterator

    from muster.control.cli.context import Context
    from muster.control.cli.parser import Parser
    from muster.scheduler.commands.verdicts import Start
    from muster_protocol.control.programs import (
        BalanceResult,
        DataRow,
        FencesResult,
        MoveResult,
        MovesResult,
        ProgramRow,
        ProgramsResult,
    )

# --- muster move ----------------------------------------------------------------------------------

MOVE_EXAMPLES = """
muster move web                       # to the best other host; muster moves shows how it goes
muster move web --to n2               # it stops on its host, and starts on n2
muster move mail --to n2              # a stopped program with a volume: it starts there next
muster move web --instance 1 --to n2  # one of several instances; muster ps shows them
"""

FIRST_SNAPSHOT_TIMEOUT_S: Final = 60.0
"""Twice the default interval of snapshots."""


def _move_arguments(parser: Parser) -> None:
    parser.add_argument("name", metavar="NAME", help="a program")
    parser.add_argument(
        "--to",
        metavar="NODE",
        default="",
        help="where it should run (default: the best other host)",
    )
    parser.add_argument(
        "--instance", "--copy", metavar="I", default="", help="which of its instances"
    )


def _accepts_warnings(context: Context, volume: DataRow) -> bool:
    """Show the warnings about a volume. Ask if a move would leave files behind."""
    for warning in volume.warnings:
        context.terminal.note(f"{volume.name}: {warning}")
    outside = link_warning(volume.warnings) if volume.outside is None else volume.outside
    question = f"Move {volume.name} without these files?"
    return not (outside and context.may_prompt) or context.is_confirmed(question)


def _move(args: argparse.Namespace, context: Context) -> int:
    from muster.client.errors import BadRequest
    from muster.scheduler.commands import volume_status
    from muster.scheduler.commands.verdicts import until_moved
    from muster.scheduler.commands.waiting import NotDone, call_with_retry

    def volume() -> DataRow | None:
        if before is None:
            return None
        rows = call_with_retry(context, context.client.programs.volumes).programs
        return next((row for row in rows if row.name == args.name), None)

    context.require("programs.move")
    volumes = volume_status.data_of(context, context.client.programs.list(args.name))
    before = next((row for row in volumes if row.name == args.name), None)
    host = context.client.info(args.to).member.name if args.to else ""
    if before is not None and not _accepts_warnings(context, before):
        return Exit.FAILED
    try:
        result = _begin_move(context, args.name, to=host, slot=args.instance)
        host = host or result.host or result.message.rpartition(" ")[2]  # from an earlier release
    except BadRequest as error:
        if before is None:
            error.hint = f"muster ps {args.name} shows its instances, and --instance N chooses one"
        raise
    if before is not None and not before.node:
        volume_status.until_volume_moved(context, args.name, host)
        context.show(DoneResult(message=f"the volume of {args.name} is on {host}"), render.done)
        return Exit.OK
    try:
        until_moved(context, args.name, host)
    except NotDone as error:
        row = volume()
        if row is None or host not in (row.failed_on or failed_hosts(row.failure)):
            raise
        reason = f"{args.name} stays on {row.home}: its final snapshot failed on {row.failure}"
        raise NotDone(reason, f"muster data {args.name} shows its replicas") from error
    if before is not None and before.node != host and (row := volume()):
        volume_status.report_arrival(context, row)
    context.show(DoneResult(message=f"{args.name} runs on {host}"), render.done)
    return Exit.OK


def _begin_move(context: Context, name: str, *, to: str, slot: str) -> MoveResult:
    """Ask for a move. The daemon refuses it while that host starts, and one of an earlier release
    also while it gets ready, so this repeats the request. Errors: as `Client.call`; NotDone if the
    host does not get ready."""
    from muster.client.errors import Conflict
    from muster.scheduler.commands import waiting
    from muster.scheduler.commands.progress import Activity, Reporter
    from muster_protocol.scheduler.progress_notes import step_of

    move = partial(context.client.programs.move, name, to=to, instance=slot)
    reporter = Reporter(context)
    began = waiting.now()
    while True:
        try:
            result = waiting.until_accepted(context, move, name)
        except Conflict as error:
            server = context.client.server
            is_older = server is None or not features.CAUSES.in_control(server.minor)
            if not is_older or (step := step_of(received(str(error), None, OF_NOTE))) is None:
                raise
            activity = Activity(name=name, text=step.text)
            if waiting.now() - began > activity.timeout_s:
                reason = f"{name} has not moved, because {to} is not ready yet: {step.text}"
                raise waiting.NotDone(reason, "nothing has changed: repeat this later") from error
        else:
            return result
        finally:
            reporter.clear()
        reporter.show([activity], now=waiting.now())
        waiting.sleep(None)


# --- muster moves ---------------------------------------------------------------------------------

MOVES_EXAMPLES = """
muster moves                  # those under way first, then the last hundred
muster moves web --watch
"""


def _moves_arguments(parser: Parser) -> None:
    parser.add_argument("name", nargs="?", default="", metavar="NAME", help="only this program")
    parser.add_argument("--watch", action="store_true", help="refresh every 2 s")


def _moves(args: argparse.Namespace, context: Context) -> int:
    def ask() -> Any:
        return context.client.programs.moves(args.name)

    if args.watch:
        from muster.control.cli.follow import watch

        watch(context, ask, _moves_view)
    context.show(ask(), _moves_view)
    return Exit.OK


def _moves_view(result: MovesResult) -> list[Block]:
    """Name each program that stays where it should not, then show one line for each move."""
    from muster_protocol.scheduler.progress_notes import step_of

    rows = [
        [
            time.strftime("%m-%d %H:%M:%S", time.localtime(row.wall)),
            row.name,
            row.state,
            row.node,
            row.to or "-",
            "-" if row.took_s is None or not row.to else f"{row.took_s:.2f} s",
            row.why,
        ]
        for row in result.moves
    ]
    waiting = [
        f"{name}: {step.text}"
        if (step := step_of(result.reason(name)))
        else f"{name} stays on its host: {reason}"
        for name, reason in result.waiting.items()
    ]
    if not rows:
        return [*waiting, "no such move since this node started"]
    return [*waiting, Table(["WHEN", "NAME", "STATE", "FROM", "TO", "TOOK", "WHY"], rows)]


# --- muster rebalance -----------------------------------------------------------------------------

REBALANCE_EXAMPLES = """
muster rebalance          # shows what it would move, and asks
muster rebalance --yes
"""

REBALANCE_HELP = """
Agents may move, and programs that were started with --balance. Those that have moved or failed in
the last minute stay where they are. With cluster.auto_rebalance, the cluster does this by itself.
"""


def _rebalance_arguments(parser: Parser) -> None:
    parser.add_argument("--yes", action="store_true", help="do not ask for confirmation")
    parser.epilog = REBALANCE_HELP


def _rebalance(args: argparse.Namespace, context: Context) -> int:
    from muster.client.errors import Conflict
    from muster.scheduler.commands.verdicts import until_moved
    from muster.scheduler.commands.waiting import NotDone, for_each

    plan = context.client.programs.balance()
    context.show(plan, _plan_view)
    if not plan.moves:
        return Exit.OK
    if not args.yes and not context.is_confirmed("Move them?"):
        return Exit.FAILED
    moves = {move.name: move for move in plan.moves}
    begun = []

    def begin(name: str) -> int:
        try:
            _begin_move(context, name, to=moves[name].to, slot=moves[name].copy)
        except Conflict as error:
            raise NotDone(str(error), "the others move all the same") from error
        begun.append(name)
        return Exit.OK

    def wait(name: str) -> int:
        until_moved(context, name, moves[name].to)
        return Exit.OK

    return for_each(context, list(moves), begin) or for_each(context, begun, wait)


def _plan_view(result: BalanceResult) -> list[Block]:
    """One line for each move that is worth it."""
    if not result.moves:
        reason = "no program would gain enough by it, or it has moved or failed in the last minute"
        return [f"nothing to move: {reason}"]
    rows = [[row.name, row.node, row.to, f"{row.gain:.2f}", row.why] for row in result.moves]
    return [Table(["NAME", "FROM", "TO", "GAIN", "WHY"], rows)]


# --- muster drain, muster undrain -----------------------------------------------------------------

DRAIN_EXAMPLES = """
muster drain n1 && ssh n1 poweroff     # returns when its programs work on other hosts
muster drain n1 --until-boot && ssh n1 reboot
"""

UNDRAIN_EXAMPLES = """
muster undrain n1          # programs do not move back at once: see muster rebalance
"""


def _drain_arguments(parser: Parser) -> None:
    _undrain_arguments(parser)
    parser.add_argument(
        "--until-boot", action="store_true", help="take programs again after the next boot"
    )
    parser.add_argument(
        "--yes",
        action="store_true",
        help="do not ask, even if other hosts lack the memory, or a replica of a volume",
    )
    parser.add_argument(
        "--no-vote", action="store_true", help="do not ask the hosts, nor count database servers"
    )
    parser.add_argument(
        "--wait",
        type=seconds,
        metavar="S",
        help="wait up to S seconds while a host or a database objects to the drain",
    )


def _undrain_arguments(parser: Parser) -> None:
    parser.add_argument("node", metavar="NODE", help="name or id of a member")


class _Drain(NamedTuple):
    """The programs as they were before a drain. `bound`: those whose data only its host has.
    `databases`: those that have to commit without the host. `is_checked`: as in `DrainResult`."""

    listed: ProgramsResult
    bound: list[str]
    databases: list[str]
    is_checked: bool


def _without_replica(context: Context, host: str) -> tuple[ProgramsResult, list[str]]:
    """All programs, and those whose data only this host has. One that has just started gets time
    for its first snapshot: when hosts are drained in turn, it has come from the previous one."""
    from muster.scheduler.commands import waiting
    from muster.scheduler.commands.volume_status import current_replicas, data_of

    listed = context.client.programs.list()
    began = waiting.now()
    ages_s = {row.name: each.age_s or 0.0 for row, each in waiting.instances_of(listed, host)}
    while True:
        here = (row for row in data_of(context, listed) if row.node == host and not row.kept_on)
        bound = [
            x for x in here if not (current_replicas(x) or (x.is_over_limit and x.rules.copies))
        ]
        moved = [ages_s.get(x.name, 0.0) for x in bound if x.rules.copies and len(x.hosts) > 1]
        if not moved or min(moved) + waiting.now() - began >= FIRST_SNAPSHOT_TIMEOUT_S:
            return listed, [row.name for row in bound]
        waiting.sleep(listed)
        listed = context.client.programs.list()


def _warnings(
    context: Context, host: str, listed: ProgramsResult, bound: list[str]
) -> Iterator[tuple[str, str]]:
    """The warnings about a drain, each with its question; "" if it asks none."""
    for row in listed.hosts:
        if row.name == host and row.homeless:
            lack = f"no other host has enough {row.lacking or 'memory'}"
            question = f"Drain {host} all the same?" if context.may_prompt else ""  # scripts go on
            yield f"{lack} for {', '.join(row.homeless)}", question
    if names := ", ".join(bound):
        yield f"no other host has the data of {names}", f"Stop {names}?"


def _begin_drain(
    args: argparse.Namespace, context: Context, host: str, accepted: set[str]
) -> _Drain | None:
    """One attempt to store a drain; None if the user declines. Programs may move during any wait,
    so it reads them anew, also after a question. `accepted`: the warnings that the user has had."""
    from muster.scheduler.commands.database_commits import committing_on

    has_asked = True
    while has_asked:
        has_asked = False
        listed, bound = _without_replica(context, host)
        for warning, question in _warnings(context, host, listed, bound):
            if warning in accepted:
                continue
            context.terminal.progress("")  # of the last refusal
            context.terminal.note(warning)
            accepted.add(warning)
            if question and not args.yes:
                if not context.is_confirmed(question):
                    return None
                has_asked = True
    databases = [] if args.no_vote else committing_on(context, host, listed)
    result = context.client.programs.drain(
        args.node, until_boot=args.until_boot, vote=not args.no_vote
    )
    return _Drain(listed, bound, databases, result.is_checked)


def _drain(args: argparse.Namespace, context: Context) -> int:
    from muster.scheduler.commands.database_commits import until_committing
    from muster.scheduler.commands.drained_blobs import until_blobs_copied
    from muster.scheduler.commands.waiting import until_accepted

    context.require("hosts.drain")
    host = context.client.info(args.node).member.name
    begin = partial(_begin_drain, args, context, host, set())
    begun = until_accepted(context, begin, wait_s=args.wait)
    if begun is None:
        return Exit.FAILED
    listed, bound, databases, is_checked = begun
    until_committing(context, host, databases, is_checked=is_checked)
    for name in bound:
        context.client.programs.stop(name)
    if bound:
        context.terminal.note(f"when {host} is back: muster start {' '.join(bound)}")
        context.terminal.note(f"to run it elsewhere, first: muster move {bound[0]} --to HOST")
    if any(row.program is not None and row.program.data for row in listed.programs):
        _await_trials(context, host)
    moved = [row for row in listed.programs if row.name not in bound]
    _until_drained(context, host, moved, until_boot=args.until_boot)
    until_blobs_copied(context, host)
    context.show(DoneResult(message=f"{host} is empty"), render.done)
    return Exit.OK


def _await_trials(context: Context, host: str) -> None:
    """Wait for the verdicts on versions whose volume is on this host. Until then, such a version
    cannot move, and its rollback may need the snapshot here. Errors: NotDone if neither the new
    version nor the good one runs afterwards."""
    from muster.scheduler.commands.verdicts import Start, until_all_over
    from muster.scheduler.commands.volume_status import data_of
    from muster.scheduler.commands.waiting import NotDone, call_with_retry

    listed = call_with_retry(context, context.client.programs.list, is_stored=False)
    wanted = [row.name for row in listed.programs if row.program and row.program.is_wanted]
    starts = [
        Start(row.name)
        for row in data_of(context, listed)
        if row.name in wanted and row.kept_on and host in (row.node, *row.kept_on)
    ]
    if not starts:
        return
    for start in starts:
        context.terminal.note(f"a new version of {start.name} is on trial: waiting for its verdict")
    until_all_over(context, starts)
    for start in starts:
        if start.row is None:
            raise NotDone(str(start.error), f"{host} stays drained: repeat this command")
        if start.error is not None:
            context.terminal.note(f"the new version of {start.name} has failed, and is rolled back")


def _until_drained(
    context: Context, host: str, before: list[ProgramRow], *, until_boot: bool
) -> None:
    """Wait until a host is empty, and its services work on others. `before`: the programs before
    the drain. Errors: NotDone, which names those that stay, and those that do not work."""
    from muster.scheduler.commands import waiting
    from muster.scheduler.commands.verdicts import Start, until_all_over

    stuck = None
    staying: set[str] = set()
    try:
        waiting.until_empty(context, host)
    except waiting.NotDone as error:
        stuck = error
        listed = waiting.call_with_retry(context, context.client.programs.list)
        staying = {row.name for row, _ in waiting.instances_of(listed, host)}
    starts = []
    for row in before:
        program = row.program
        slots = [instance.copy for instance in row.copies if instance.node == host]
        if not slots or row.name in staying or program is None or not program.is_wanted:
            continue
        if not (program.everywhere or program.task.once):
            starts.append(Start(row.name, slots=() if program.keyed else slots))
    if starts:
        after = until_all_over(context, starts)
        starts = [x for x in starts if not (until_boot and _awaits_boot(context, x, after, host))]
    lines = [str(start.error) for start in starts if start.error is not None]
    if names := ", ".join(start.name for start in starts if start.error is not None):
        lines.append(f"these programs have left {host}, but do not work elsewhere yet: {names}")
    if stuck is not None:
        raise waiting.NotDone("\n".join([*lines, str(stuck)]), stuck.hint)
    if lines:
        raise waiting.NotDone("\n".join(lines), f"muster undrain {host} lets it take them again")


def _awaits_boot(context: Context, start: Start, listed: ProgramsResult, host: str) -> bool:
    """Whether a program serves with fewer instances until the host is back. A note says so."""
    from muster_protocol.programs.conditions import serves

    instances = (x for row in listed.programs if row.name == start.name for x in row.copies)
    lacks_host = start.error is not None and start.error.is_about_hosts
    if is_spare := lacks_host and any(serves(each.judged) for each in instances):
        context.terminal.note(f"{start.name} has fewer instances until {host} is back")
    return is_spare


def _undrain(args: argparse.Namespace, context: Context) -> int:
    context.show(context.client.programs.undrain(args.node), render.done)
    return Exit.OK


# --- muster fence ---------------------------------------------------------------------------------

FENCE_EXAMPLES = """
muster fence                   # the unresponsive hosts, and which programs wait for them
muster fence --confirmed n3    # you have switched n3 off: its programs move, also in a pause
"""


def _fence_arguments(parser: Parser) -> None:
    parser.add_argument(
        "--confirmed", metavar="NODE", help="this host is off for certain: you have seen it"
    )


def _fence(args: argparse.Namespace, context: Context) -> int:
    if args.confirmed is not None:
        context.show(context.client.admin.confirm_off(args.confirmed), render.done)
    else:
        context.show(context.client.admin.fences(), _fences_view)
    return Exit.OK


def _fence_result(error: str, *, is_off: bool) -> str:
    if error:
        return f"failed: {error}"
    return "off" if is_off else "under way"


def _fences_view(result: FencesResult) -> list[Block]:
    """One line for each host that was unresponsive while it had such a program."""
    can = "the leader can fence an unresponsive host"
    if not result.can_fence:
        can = "the leader has no command in [fencing]: an operator switches unresponsive hosts off"
    rows = [
        [
            time.strftime("%m-%d %H:%M:%S", time.localtime(row.wall)) if row.wall else "-",
            row.node,
            _fence_result(row.why, is_off=bool(row.wall)),
            ", ".join(row.programs) or "-",
        ]
        for row in result.fences
    ]
    return [can, Table(["WHEN", "HOST", "RESULT", "WAITING"], rows)] if rows else [can]


MOVE = Command(_move, MOVE_EXAMPLES, _move_arguments)
MOVES = Command(_moves, MOVES_EXAMPLES, _moves_arguments)
REBALANCE = Command(_rebalance, REBALANCE_EXAMPLES, _rebalance_arguments)
DRAIN = Command(_drain, DRAIN_EXAMPLES, _drain_arguments)
UNDRAIN = Command(_undrain, UNDRAIN_EXAMPLES, _undrain_arguments)
FENCE = Command(_fence, FENCE_EXAMPLES, _fence_arguments)
