"""Declare programs: `muster run` and `muster address`. `muster apply` declares those of a
file."""

from __future__ import annotations

from itertools import takewhile
from typing import TYPE_CHECKING, Any

from muster.agents.commands import packing
from muster.control.cli.context import Command, Exit
from muster.control.cli.parser import Misused, values_of
from muster.scheduler.commands import program_views as views
from muster.scheduler.commands.declaring import (
    add_allow_empty,
    add_options,
    declared,
    from_table,
    warn_of_zone,
)
from muster_protocol.errors import MusterError, UsageError
from muster_protocol.programs.options import RUN_OPTIONS, option_of
from muster_protocol.programs.workloads import is_agent

if TYPE_CHECKING:
    import argparse

    from muster.control.cli.context import Context
    from muster.control.cli.parser import Parser
    from muster.scheduler.commands.job_streams import JobPrinter
    from muster_protocol.control.programs import ProgramsResult
    from muster_protocol.programs.records import Program, Task

# --- muster run -----------------------------------------------------------------------------------

RUN_EXAMPLES = """
muster run --name web -- python3 -m http.server 8000 --bind 127.0.0.1 --directory /usr/share/doc
muster run --unit postgresql@15-main.service --address 192.0.2.100/24
muster run --name shop --image registry.example.org/shop:7 --port http=8080
muster run counter.py                                           # a Python agent
muster run embed.py --artifact model=./weights                  # with large files
muster run --deps --project . -- uvicorn web:app                # with Python dependencies
muster run --pool . --name pool                                 # a Python process pool
muster run --name wiki --data /srv/wiki -- /usr/local/bin/wiki  # with a volume
muster run --name backup --cron '0 3 * * *' -- /usr/local/bin/backup
muster run --name import --once -- /usr/local/bin/import        # a one-off job
muster run --name backup --replace --cron '0 4 * * *' -- /usr/local/bin/backup
"""

REPLACE_HINT = "muster explain {name} shows it; --replace changes it"

RUN_HELP = """
The command shows its progress, and returns when the program is healthy. If the program fails,
the command prints its last log lines and exits with 1. Without --data, the files that a program
writes do not follow it to another host. For a guide, see docs/programs/services.md.
"""


def _run_arguments(parser: Parser) -> None:
    parser.add_argument(
        "--name", metavar="NAME", default="", help="program name; required for a command or image"
    )
    parser.add_argument(
        "--replace", action="store_true", help="update (redeploy) the program if it already exists"
    )
    parser.add_argument("-d", "--detach", action="store_true", help="do not wait for the start")
    parser.add_argument(
        "--pull", action="store_true", help="pull the tag's current image from the registry"
    )
    parser.add_argument(
        "--watch", action="store_true", help="deploy again whenever the Python code is saved"
    )
    add_allow_empty(parser)
    add_options(parser)
    parser.usage = "muster run [OPTIONS] -- COMMAND"
    parser.epilog = RUN_HELP


def _run(args: argparse.Namespace, context: Context) -> int:
    if _names_agent(args):
        _take_late_options(args, context)
    name = args.name or args.unit.removesuffix(".service")
    name = name or ("" if args.image else _agent_name(args))
    if not name:
        reason = packing.why_no_code(args.command)
        raise UsageError(reason or "give the program a name: muster run --name NAME -- COMMAND")
    _refuse_late_options(args, context)
    if not args.watch:
        return _deploy(name, args, context)
    from muster.scheduler.commands.watching import watch

    return watch(args, context, lambda: _deploy(name, args, context))


def _deploy(name: str, args: argparse.Namespace, context: Context) -> int:
    from muster.scheduler.commands.emptied_folders import check_folders
    from muster.scheduler.commands.job_streams import refuse_input
    from muster.scheduler.commands.retries import put, with_pull

    if (args.artifact or args.push) and not args.replace:
        _refuse_existing(name, context)
    fields = declared(name, args, context)  # this may read a secret from the input
    refuse_input(context)
    warn_of_zone(name, args, context)
    is_checked = args.replace and args.image
    plan = [put(context, replace=True, dry_run=True, **fields)] if is_checked else []
    check_folders(context, plan, is_allowed=args.allow_empty)
    return _declare(args, context, with_pull(fields) if args.pull else fields)


def _refuse_existing(name: str, context: Context) -> None:
    """Report a forgotten `--replace` before gigabytes are read. Errors: Conflict."""
    from muster.client.errors import Conflict

    try:
        exists = context.client.programs.get(name) is not None
    except MusterError:  # the deployment itself retries, or reports the error
        return
    if exists:
        raise Conflict(f"there is a program {name!r} already", REPLACE_HINT.format(name=name))


def _names_agent(args: argparse.Namespace) -> bool:
    """Whether the first word is an agent's file or directory. A script has its own arguments."""
    late = [word.partition("=")[0] for word in takewhile(lambda word: word != "--", args.command)]
    has_module = bool(args.module) or "--module" in late
    if args.image or args.project or not packing.is_code(args.command[:1], has_module=has_module):
        return False
    if not args.deps:
        return True
    from muster.deps.bundle import is_script

    return not is_script(args.command[0])


def _take_late_options(args: argparse.Namespace, context: Context) -> None:
    """An agent has no arguments of its own, so options may also follow its file."""
    from muster.control.cli.parser import Parser, add_global_options

    parser = Parser(prog="muster run")
    (file, *late) = args.command
    _run_arguments(parser)
    add_global_options(parser)
    parser.parse_args(late, args)
    context.take(args)
    if args.command:
        if not args.module and file.endswith(".py"):
            packing.refuse_script(file)
        raise Misused(f"an agent takes no arguments: {args.command[0]}", "give them to its actions")
    args.command = [file]


def _agent_name(args: argparse.Namespace) -> str:
    """The name of an agent's file, directory or class. With `--deps`, also of a script or a
    project."""
    if args.pool:
        return packing.name_of(args.pool)
    first = next((word for word in args.command if word != "--"), "")
    if args.deps and first.endswith(".py"):
        return packing.name_of(first)
    if args.project and not args.module:
        return packing.name_of(args.project)
    if packing.is_code(args.command):
        return packing.name_of(args.command[0])
    return str(args.module).replace(":", ".").rpartition(".")[2].lower()


def _refuse_late_options(args: argparse.Namespace, context: Context) -> None:
    """Errors: Misused if the command has an option of ours, unless `--` comes before it."""
    old_keys = [option.old_key for option in RUN_OPTIONS if option.old_key]
    passed = [
        "pull",
        "watch",
        "allow-empty",
        *(option.key for option in RUN_OPTIONS if option.is_passed_late),
    ]
    ours = {f"--{name}" for name in (*values_of(args), *old_keys) if name != "command"}
    argv = [word.partition("=")[0] for word in args.command]
    for late in (word for word in argv if word in ours or word == "--"):
        if late == "--":
            return
        if late.removeprefix("--") in passed:
            context.terminal.note(f"{late} comes after the command, so {argv[0]} gets it")
            continue
        raise Misused(
            f"{late} comes after the command, so {argv[0]} would get it",
            f"write it before the command, or -- before {argv[0]} if it belongs there",
        )


# --- muster address -------------------------------------------------------------------------------

ADDRESS_EXAMPLES = """
muster address 192.0.2.100/24 --where '/usr/local/bin/is-primary'
"""

ADDRESS_HELP = """
The hosts run the command every 2 s. If it succeeds on several, the address stays where it is. To
give an address to the host of a program, use muster run --address.
"""


def _address_arguments(parser: Parser) -> None:
    parser.add_argument("address", metavar="A/P", help="an address with its prefix length")
    parser.add_argument(
        "--where", metavar="COMMAND", default="", help="succeeds where the address should be"
    )
    parser.add_argument("--user", metavar="U", default="", help="run the command as this user")
    parser.add_argument(
        "--may", metavar="ROLE:PATTERN", action="append", help="a right that the command needs"
    )
    parser.add_argument("--name", metavar="NAME", default="", help="for muster ps and muster rm")
    parser.add_argument("--replace", action="store_true", help="change the address of this name")
    parser.add_argument("-d", "--detach", action="store_true", help="do not wait for a host")
    parser.epilog = ADDRESS_HELP


def _address(args: argparse.Namespace, context: Context) -> int:
    if not args.where:
        raise UsageError("say where it should be: muster address A/P --where COMMAND")
    name = args.name or "address-" + args.address.partition("/")[0].replace(":", "-")
    keys = ("address", "where", "user", "may")
    options = {key: value for key in keys if (value := getattr(args, key))}
    return _declare(args, context, declared(name, from_table(options), context))


# --- storing a program, and waiting for it --------------------------------------------------------


def _declare(args: argparse.Namespace, context: Context, fields: dict[str, Any]) -> int:
    """Store a program, and wait until it runs. `args`: `replace` and `detach`."""
    from muster.client.errors import Conflict
    from muster.scheduler.commands import retries
    from muster.scheduler.commands.pools import queues_of
    from muster.scheduler.commands.verdicts import until_up
    from muster.scheduler.commands.waiting import ask_hosts, call_with_retry

    name = fields["name"]
    program = fields["program"]
    # The packages or the module of an agent may have changed on the hosts.
    restart = program.task.once or is_agent(program.task)
    queues = queues_of(fields, context)
    try:
        result = retries.put(context, replace=args.replace, restart=restart, **fields)
    except Conflict as error:
        error.hint = REPLACE_HINT.format(name=name)
        raise
    args.replace = True  # with --watch, later versions replace this one
    for queue, declaration in queues.items():
        stored = retries.put(context, replace=True, **declaration)
        if not args.detach:
            until_up(context, queue, number=stored.number)
    if result.note:
        context.terminal.note(result.note)
    _note_dropped(context, program, result.changes)
    if args.detach:
        context.show(result, views.put)
    elif program.has_schedule:
        context.show(ask_hosts(context, name), views.explain)
    else:
        if result.outcome == "unchanged":
            # The hosts check it again.
            call_with_retry(context, context.client.programs.explain, name)
        return await_start(context, name, program.task, number=result.number)
    return Exit.OK


def _note_dropped(context: Context, program: Program, changes: list[str]) -> None:
    """Name the options that a new version has lost, and without which it seems to work."""
    is_unset = {
        "replicas": program.replicas == 1 and not program.everywhere,
        "targets": not program.targets,
        "routes": not program.routes,
        "redirects": not program.redirects,
        "allow_from": not program.allow_from,
        "artifacts": not program.task.artifacts,
        "needs": not program.task.needs,
    }
    if dropped := [f"--{option_of(field)}" for field in changes if is_unset.get(field)]:
        context.terminal.note(f"--replace has reset {', '.join(dropped)}: it keeps no option")


def await_start(context: Context, name: str, task: Task, *, number: int = 0) -> int:
    """Wait until a program runs, or until a job has ended. `number`: as in `verdicts.Start`.
    Returns the exit code."""
    from muster.client.errors import NotQuorate, TimedOut, Unreachable
    from muster.scheduler.commands import verdicts, volume_status, waiting

    if task.once:
        try:
            return _follow_job(context, name)
        except KeyboardInterrupt:
            context.terminal.note(f"{name} goes on: muster stop {name} ends it")
            raise
        except (Unreachable, NotQuorate, TimedOut):
            context.terminal.note(f"{name} may go on, but its output ends here: muster ps {name}")
            raise
    try:
        context.show(verdicts.until_up(context, name, number=number), views.up)
    except waiting.NotDone as error:
        if task.data and error.is_about_hosts:
            volume_status.report_volume(context, name, error)
        raise
    waiting.ask_hosts(context, name)
    if task.data:
        volume_status.report_volume(context, name)
    return Exit.OK


def _follow_job(context: Context, name: str) -> int:
    """Print what a job writes, until it ends. Returns its exit code."""
    from muster.scheduler.commands.job_streams import JobPrinter
    from muster.scheduler.commands.waiting import until_ended

    if context.as_json:
        return _finish(context, until_ended(context, name), None)
    printer = JobPrinter(context, name)
    return _finish(context, until_ended(context, name, printer.print_some), printer)


def _finish(context: Context, result: ProgramsResult, printer: JobPrinter | None) -> int:
    """Show the rest of what a job has written. Returns its exit code, as a shell has it."""
    from muster.scheduler.commands.local_hints import file_hint

    (row,) = result.programs
    ends = [instance.ended for instance in row.copies if instance.ended is not None]
    is_complete = True
    if printer is None:
        context.show(result, views.programs)
    else:
        is_complete = printer.finish(ends)
    failed = [each.ended for each in row.copies if each.ended and each.state == "failed"]
    worst = next((ended for ended in ends if ended.code != 0), (failed or ends)[0])
    reason = worst.why or ("its run was interrupted" if worst.was_interrupted else "")
    if reason:
        context.terminal.error(f"{row.name} on {worst.node}: {reason}")
    if worst.code != 0 and (hint := file_hint(row.program)):
        context.terminal.note(hint)
    if worst.code is None or (worst.code == 0 and (failed or not is_complete)):
        return Exit.FAILED
    return worst.code if worst.code >= 0 else 128 - worst.code


RUN = Command(_run, RUN_EXAMPLES, _run_arguments)
ADDRESS = Command(_address, ADDRESS_EXAMPLES, _address_arguments)
