"""Start, stop, hold and remove programs: `muster start`, `stop`, `restart`, `hold`, `resume` and
`rm`."""

from __future__ import annotations

from typing import TYPE_CHECKING, Literal

from muster.control.cli import render
from muster.control.cli.context import Command, Exit
from muster_protocol.control.bases import DoneResult
from muster_protocol.errors import UsageError
from muster_protocol.programs.workloads import is_agent

if TYPE_CHECKING:
    import argparse

    from muster.control.cli.context import Context
    from muster.control.cli.parser import Parser
    from muster_protocol.control.programs import DataResult, DataRow
    from muster_protocol.programs.records import Program


def _names(parser: Parser) -> None:
    parser.add_argument("names", nargs="+", metavar="NAME", help="a program")


# --- muster start, muster restart -----------------------------------------------------------------

START_EXAMPLES = """
muster start web             # returns when it runs
muster start import          # a job: prints its output; its exit code
muster start backup          # a program with a schedule: one run now
muster start shop/dump       # the same for a member of a group
"""

RESTART_EXAMPLES = """
muster restart web          # several instances restart one after the other
muster restart shop/db      # one member of a group, while the others run on
"""


def _start(args: argparse.Namespace, context: Context) -> int:
    return _begin(context, "programs.start", [*args.names, *_companions(context, args.names)])


def _companions(context: Context, names: list[str]) -> list[str]:
    """The other programs of the ingress, for which a command that names it waits, too."""
    from muster_protocol.programs.fronts import companions, is_part

    others = [each for name in names for each in companions(name) if each not in names]
    rows = context.client.programs.list().programs if others else ()
    parts = [row.name for row in rows if row.program and is_part(row.program.task)]
    return [name for name in reversed(others) if name in parts]


def _restart(args: argparse.Namespace, context: Context) -> int:
    return _begin(context, "programs.restart", args.names)


def _restart_member(context: Context, name: str, member: str) -> int:
    from muster.scheduler.commands import program_views as views
    from muster.scheduler.commands.verdicts import until_up

    if not member:
        raise UsageError(f"name a member after {name}/, or leave out the slash")
    context.client.programs.restart(name, member=member)
    context.show(until_up(context, name), views.up)
    return Exit.OK


def _begin(
    context: Context, method: Literal["programs.start", "programs.restart"], names: list[str]
) -> int:
    """Start programs, and wait for each as `muster run` does. Returns the exit code."""
    from muster.scheduler.commands.database_commits import is_committing, until_restarted
    from muster.scheduler.commands.job_streams import refuse_input
    from muster.scheduler.commands.run import await_start
    from muster.scheduler.commands.waiting import ask_hosts, call_with_retry, for_each
    from muster_protocol.programs.images import is_pinned
    from muster_protocol.programs.postgres.declaration import is_database

    refuse_input(context)

    def start(name: str) -> int:
        if method == "programs.restart" and "/" in name:
            return _restart_member(context, *name.split("/", 1))
        context.require(method, name)
        programs = context.client.programs
        if "/" in name:
            context.show(programs.start(name), render.done)
            return Exit.OK
        rows = programs.list(name).programs
        program = rows[0].program if rows else None
        had_commits = is_database(program) and is_committing(context, name, is_stored=False)
        done = programs.restart(name) if method == "programs.restart" else programs.start(name)
        if program is not None and not program.has_schedule:
            is_running = any(instance.node for instance in rows[0].copies)
            if program.task.once and is_running and method == "programs.start":
                context.terminal.note(
                    f"{name} runs already, and another command may get its output"
                )
            number = program.number
            if method == "programs.restart" and is_pinned(program.task):
                # An image that was pulled by hand has made a new declaration.
                rows = call_with_retry(context, context.client.programs.list, name).programs
                number = rows[0].rollout.number if rows and rows[0].rollout else number
            code = await_start(context, name, program.task, number=number)
            if had_commits:
                until_restarted(context, name)
            return code
        ask_hosts(context, name)
        context.show(done, render.done)
        return Exit.OK

    return for_each(context, names, start)


# --- muster stop, muster rm -----------------------------------------------------------------------

STOP_EXAMPLES = """
muster stop web             # returns when it has ended
muster stop web backup
"""

RM_EXAMPLES = """
muster rm web               # its files stay on the hosts; the state of an agent is deleted
"""


def _stop(args: argparse.Namespace, context: Context) -> int:
    from muster.scheduler.commands.waiting import end_each

    names = [*_companions(context, args.names), *args.names]
    return end_each(context, "programs.stop", names, "{} has stopped".format)


def _check_allowed_networks(programs: dict[str, Program], removed: list[str]) -> None:
    """A removal must not open a path to everybody that another program goes on serving. Errors:
    Conflict."""
    from muster.client.errors import Conflict
    from muster_protocol.programs.routes import lost_lists

    staying = [program for name, program in programs.items() if name not in removed]
    if opened := lost_lists((programs[x] for x in removed if x in programs), staying):
        reason = f"{', '.join(opened)} would stay routed, but lose the allowed networks"
        raise Conflict(reason, "first move that `allow-from` to the route's program, or drop it")


def _place_of(row: DataRow, volumes: DataResult) -> str:
    """The directories and hosts of a volume, in words."""
    from muster.scheduler.commands.volume_status import directories_on

    directories = directories_on("n*", row, volumes)
    place = ", ".join(directories)
    if row.engine == "btrfs":
        place = f"a btrfs image beside {directories[0]}"
    hosts = ", ".join(host.node for host in row.hosts)
    return f"{place} on {hosts}" if hosts else place


def _rm(args: argparse.Namespace, context: Context) -> int:
    from muster.scheduler.commands.waiting import end_each
    from muster_protocol.control.programs import DataResult
    from muster_protocol.programs.pools import is_pool_queue, queue_name
    from muster_protocol.programs.postgres.declaration import is_database
    from muster_protocol.programs.removal import deleted_with

    listed = context.client.programs.list()
    programs = {row.name: row.program for row in listed.programs if row.program is not None}
    _check_allowed_networks(programs, args.names)
    units = {name: program.task.units for name, program in programs.items()}
    has_volumes = any(program.data for program in programs.values())
    volumes = context.client.programs.volumes() if has_volumes else DataResult(programs=[])
    data = {row.name: row for row in volumes.programs}
    databases = [row.name for row in listed.programs if is_database(row.program)]

    def done(name: str) -> str:
        """As long as a host lists a service, it skips its starts (`worker.units`)."""
        message = f"{name} is removed"
        if name not in programs:
            message += "; this has deleted all that was left of it"
        elif deleted := deleted_with(programs[name]):
            message += f"; this has deleted {deleted}"
        if unit_names := " or ".join(units.get(name, ())):
            message += (
                f"; a host with {unit_names} in its [worker] units does not start it until you "
                "take it out there, and reload muster-worker"
            )
        if name in databases:
            message += "; its data and passwords stay for the next muster postgres create"
        if row := data.get(name):
            message += f"; its data stay in {_place_of(row, volumes)}"
        return message

    queues = [
        row.name for row in listed.programs if row.program and is_pool_queue(row.program.task)
    ]
    theirs = [name for name in queues if name in map(queue_name, args.names)]
    theirs += _companions(context, args.names)
    names = theirs + [name for name in args.names if name not in theirs]  # waits for both
    return end_each(context, "programs.remove", names, done)


# --- muster hold, muster resume -------------------------------------------------------------------

HOLD_EXAMPLES = """
muster hold backup         # no planned run begins until: muster resume backup
muster start backup        # one run now, all the same
"""

RESUME_EXAMPLES = """
muster resume backup       # let a held schedule go on
muster resume              # once the hosts of the old cluster run none of them any more
"""

NOT_HELD = "the cluster is not on hold; muster resume NAME lets a held schedule go on"
VOLUMES_WAIT = (
    "a program whose volume is on none of these hosts waits: muster restore DIR brings back all "
    "volumes of a backup, and muster data import NAME FILE one"
)
YOUR_WORD = (
    "with this command, you confirm that each old host that cannot be reached is off, or runs no "
    "muster-worker: its programs do not stop just because musterd does"
)
MAY_REPEAT = (
    "what the old cluster has done since this state may run again: jobs, queued jobs and planned "
    "actions, also those without retries, of"
)


def _resume_arguments(parser: Parser) -> None:
    parser.add_argument(
        "names", nargs="*", metavar="NAME", help="a held schedule (default: a restored cluster)"
    )
    parser.add_argument("--yes", action="store_true", help="do not ask, even if some have data")


def _hold(args: argparse.Namespace, context: Context, *, is_held: bool = True) -> int:
    from muster.scheduler.commands.waiting import for_each

    def hold(name: str) -> int:
        context.show(context.client.programs.hold(name, is_held=is_held), render.done)
        return Exit.OK

    return for_each(context, args.names, hold)


def _resume(args: argparse.Namespace, context: Context) -> int:
    if args.names:
        return _hold(args, context, is_held=False)
    from muster.scheduler.commands.volume_status import data_of, replicas_text
    from muster_protocol.scheduler.lease_status import former_workers

    context.require("programs.resume")
    listed = context.client.programs.list()
    rows = data_of(context, listed) if listed.is_held else []
    for row in rows:
        context.terminal.note(
            f"{row.name} ran on {row.node or row.last}; replicas: {replicas_text(row)}"
        )
    if rows:
        context.terminal.note(VOLUMES_WAIT)
    programs = [(row.name, row.program.task) for row in listed.programs if row.program is not None]
    repeatable = [name for name, task in programs if task.once or is_agent(task)]
    if listed.is_held and repeatable:
        context.terminal.note(f"{MAY_REPEAT} {', '.join(repeatable)}")
    if listed.is_held:
        context.terminal.note(YOUR_WORD)
    if listed.former_hosts:
        context.terminal.note(
            "; ".join(former_workers(listed.former_hosts, is_held=listed.is_held))
        )
    if rows and not args.yes and not context.is_confirmed("Start all programs?"):
        return Exit.FAILED
    result = context.client.programs.resume()
    context.show(result if listed.is_held else DoneResult(message=NOT_HELD), render.done)
    return Exit.OK


START = Command(_start, START_EXAMPLES, _names)
RESTART = Command(_restart, RESTART_EXAMPLES, _names)
STOP = Command(_stop, STOP_EXAMPLES, _names)
RM = Command(_rm, RM_EXAMPLES, _names)
HOLD = Command(_hold, HOLD_EXAMPLES, _names)
RESUME = Command(_resume, RESUME_EXAMPLES, _resume_arguments)
