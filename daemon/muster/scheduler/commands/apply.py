"""Declares all programs of a file at once. The command begins in `compose.commands.apply`."""

from __future__ import annotations

import contextlib
import os
import re
from collections.abc import Iterable, Iterator, Mapping
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from msgspec.structs import replace

from muster.control.cli.context import Exit
from muster.control.cli.parser import Misused
from muster.scheduler.commands import program_views as views
from muster.scheduler.commands.declaring import add_allow_empty, declared, from_table, warn_of_zone
from muster_protocol.errors import MusterError, UsageError
from muster_protocol.programs.records import PROGRAMS_MAX, PlanBasis

if TYPE_CHECKING:
    import argparse

    from muster.control.cli.context import Context
    from muster.control.cli.parser import Parser
    from muster.scheduler.commands.images.local_image import LocalImage
    from muster_protocol.control.programs import ApplyResult, ProgramRow
    from muster_protocol.programs.records import Program

EXAMPLES = """
muster apply programs.toml             # shows what it will change, and asks
muster apply programs.toml </dev/null  # only shows it
muster apply programs.toml --yes --prune
muster apply compose.yaml --build      # builds, pushes and deploys a Compose project
muster apply shop.toml --yes --keep-secrets  # in CI, which lacks the secrets
"""

HELP = """
The command returns when the programs run, and names those that do not. Without a terminal
and without --yes, it shows the changes, makes none, and ends with exit code 2. Each table is a
program. No shell reads its command, and its keys are the options of muster run:

    [web]
    command = "python3 -m http.server 8000 --bind 127.0.0.1 --directory /usr/share/doc"
    memory = "200M"
    env = { LANG = "C.UTF-8" }
    secret = { password = "web.password" }    # a file beside this one

A compose file becomes one group, and has these keys under x-muster. For a guide, see
docs/programs/compose-projects.md.
"""


IDLE: Final = ("scheduled", "done")
"""The states of programs for which there is nothing to wait."""

COMPOSE: Final = re.compile(r"^services:", re.MULTILINE)
"""No TOML file has such a line outside of a string, and each compose file has."""

NON_DECIMAL: Final = re.compile(r"(?<![\w.-])0[xob]\w+")
"""A program would get it as a decimal number."""

FILE_BYTES_MAX: Final = 16 * 1024 * 1024
"""The largest file that `muster apply` reads. It is enough for thousands of programs."""


def arguments(parser: Parser) -> None:
    parser.add_argument("file", metavar="FILE", help="a TOML file, or a compose file")
    parser.add_argument(
        "--prune", action="store_true", help="remove programs that it lacks, as muster rm does"
    )
    parser.add_argument(
        "--pull", action="store_true", help="run the images that the tags name in the registry now"
    )
    parser.add_argument(
        "--keep-secrets",
        action="store_true",
        help="keep the stored secrets, and do not read their files",
    )
    add_allow_empty(parser)
    parser.add_argument(
        "--allow-older",
        action="store_true",
        help="let `data-from` take an older copy than the newest data of a removed program",
    )
    answer = parser.add_mutually_exclusive_group()
    answer.add_argument("--yes", action="store_true", help="do not ask for confirmation")
    answer.add_argument("--dry-run", action="store_true", help="only show the plan")
    parser.epilog = HELP


class PreparedProject(NamedTuple):
    """The inputs of a compose project's table. `built`: its new images by name. `basis`: the
    program from which it has taken images and folders."""

    built: Mapping[str, LocalImage]
    variables: Mapping[str, str]
    basis: PlanBasis


def apply_tables(
    args: argparse.Namespace,
    context: Context,
    tables: dict[str, Any],
    project: PreparedProject | None = None,
) -> int:
    """Show the plan, ask, and deploy."""
    from muster.scheduler.commands.emptied_folders import check_folders
    from muster.scheduler.commands.uploads import send_again
    from muster_protocol.programs.plans import basis_of

    wanted = _wanted(args, context, tables, project)
    listed = context.client.programs.list().programs
    running = {row.name: row.program for row in listed if row.program is not None}
    for name, fields in wanted.items():
        fields["expected"] = project.basis if project else basis_of(running.get(name))
    plan = _plan(args, context, wanted, running)
    check_folders(context, plan.programs, is_allowed=args.allow_empty)
    _check_newest_data(plan, is_allowed=args.allow_older)
    if project is not None:  # a project says nothing about other programs, and takes no --prune
        plan = replace(plan, kept=[])
    changes = [step.name for step in plan.programs if step.outcome != "unchanged"]
    _show(context, plan, running)
    if args.dry_run:
        return Exit.OK
    if (
        (changes or plan.removed)
        and not args.yes
        and not context.is_confirmed("Make these changes?")
    ):
        return Exit.FAILED
    removed = {name: basis_of(running[name]) for name in plan.removed}
    if len(changes) + len(removed) > 1 and not args.yes:
        _check_plan(context, [wanted[name] for name in changes], removed)
    for name, fields in wanted.items():
        if "blobs" in fields and name not in changes:
            send_again(context, name, fields["blobs"])
    numbers = {step.name: step.number for step in plan.programs}
    numbers |= _change(context, [wanted[name] for name in changes], removed)
    return _wait(context, _awaited(context, wanted, changes, numbers), numbers, plan.removed)


def _wanted(
    args: argparse.Namespace,
    context: Context,
    tables: dict[str, Any],
    project: PreparedProject | None,
) -> dict[str, dict[str, Any]]:
    """The fields of each program's request. Errors: UsageError if an option does not fit them."""
    wanted = _declared(args.file, tables, context, project, keeps_secrets=args.keep_secrets)
    if args.keep_secrets and not any("kept_secrets" in fields for fields in wanted.values()):
        raise UsageError(f"--keep-secrets has no effect: no program in {args.file} has a secret")
    if args.prune and not wanted:  # perhaps it was not written completely
        raise UsageError(f"{args.file}: there is no program in it, and --prune would remove all")
    if args.pull:
        wanted |= _with_pull(args.file, wanted)
    return wanted


def _awaited(
    context: Context, wanted: dict[str, dict[str, Any]], changes: list[str], numbers: dict[str, int]
) -> dict[str, Program]:
    """The changed programs, and the unchanged ones that are down. Otherwise, the repetition of a
    failed `muster apply` would report success."""
    from muster.scheduler.commands.waiting import call_with_retry

    listed = call_with_retry(context, context.client.programs.list).programs
    down = [row.name for row in listed if _is_down(row, numbers.get(row.name, 0))]
    return {
        name: fields["program"]
        for name, fields in wanted.items()
        if (name in changes or name in down) and "stays_stopped" not in fields
    }


def _check_newest_data(plan: ApplyResult, *, is_allowed: bool) -> None:
    """A file often keeps the `data-from` of its first deployment. Errors: UsageError."""
    notes = [f"{step.name}: {step.note}" for step in plan.programs if step.skips_newer_data]
    if is_allowed and not notes:
        raise UsageError("--allow-older has no effect: no `data-from` names an older copy")
    if notes and not is_allowed:
        hint = "remove `data-from` to go on with the newest data, or add --allow-older"
        raise Misused("\n".join(notes), hint)


def _with_pull(file: str, wanted: dict[str, dict[str, Any]]) -> dict[str, dict[str, Any]]:
    """The programs for which `--pull` has an effect. Errors: UsageError if there is none."""
    from muster.scheduler.commands.retries import with_pull
    from muster_protocol.programs.images import containers, is_pullable_tag

    pulled = {
        name: with_pull(fields)
        for name, fields in wanted.items()
        if any(map(is_pullable_tag, containers(fields["program"].task)))
    }
    if not pulled:
        raise UsageError(f"--pull has no effect: no program in {file} has a tag of a registry")
    return pulled


def _show(context: Context, plan: ApplyResult, running: dict[str, Program]) -> None:
    """Show a plan. Its JSON lacks the declarations, which have the values of variables."""
    from muster_protocol.programs.removal import deleted_with

    steps = [replace(step, before=None, after=None) for step in plan.programs]
    context.show(replace(plan, programs=steps), lambda _: views.planned(plan))
    for note in dict.fromkeys(step.note for step in plan.programs if step.note):
        context.terminal.note(note)
    for name in plan.removed:
        if deleted := deleted_with(running[name]):
            context.terminal.note(f"removing {name} deletes {deleted}")


def _is_down(row: ProgramRow, number: int) -> bool:
    """Whether a program does not run the declaration with this number, or not yet. That may also be
    so if the file has changed nothing."""
    if number and row.program is not None and row.program.number != number:
        return True
    if row.rollout is not None and row.rollout.state == "rolled-back":
        return True  # the failed version may still run
    is_up = row.copies and all(each.state in IDLE or each.judged.is_up for each in row.copies)
    return not is_up or (row.rollout is not None and row.rollout.state in views.UNFINISHED)


def _change(
    context: Context, wanted: list[dict[str, Any]], bases: dict[str, PlanBasis]
) -> dict[str, int]:
    """Declare these programs, and remove those of `bases`. If the daemon fails meanwhile, a note
    names those that are missing. Returns the number of each declaration. Errors: as `Client.call`.
    """
    from muster.client.errors import Forbidden
    from muster.scheduler.commands import retries
    from muster_protocol.programs.pools import queue_name

    numbers = {}
    queues = {queue_name(name) for name in bases}
    removed = sorted(bases, key=lambda name: name not in queues)  # a pool takes its queue along
    missing = [fields["name"] for fields in wanted] + removed
    try:
        for fields in wanted:
            numbers[missing[0]] = retries.put(context, replace=True, **fields).number
            del missing[0]
        for name in removed:
            retries.end(context, "programs.remove", name, bases[name])
            del missing[0]
    except MusterError as error:
        advice = "" if isinstance(error, Forbidden) else "; repeat this command"
        context.terminal.note(f"not changed yet: {', '.join(missing)}{advice}")
        raise
    return numbers


def _check_plan(
    context: Context, wanted: list[dict[str, Any]], removed: dict[str, PlanBasis]
) -> None:
    """The daemon checks each change by itself. This keeps a plan that has become stale during the
    question from being carried out in part. Errors: Conflict."""
    from muster.scheduler.commands import retries
    from muster.scheduler.commands.waiting import call_with_retry
    from muster_protocol.programs.plans import basis_of

    listed = call_with_retry(context, context.client.programs.list, is_stored=False).programs
    present = {row.name: row.program for row in listed}
    for fields in wanted:
        if fields["expected"] != basis_of(present.get(fields["name"])):
            retries.put(context, replace=True, dry_run=True, **fields)  # it may be as wanted now
    for name, expected in removed.items():
        retries.check_unchanged(name, expected, present.get(name))


def _wait(
    context: Context, programs: dict[str, Program], numbers: dict[str, int], removed: list[str]
) -> int:
    """Wait until these programs run, and say where. Jobs only need a host. Returns the exit
    code."""
    from muster.scheduler.commands.verdicts import Start, until_all_over
    from muster.scheduler.commands.waiting import BY_APPLY, BY_RUN, NotDone, ask_hosts, for_each

    starts = {
        name: Start(name, number=numbers.get(name, 0))
        for name, program in programs.items()
        if not (program.has_schedule or program.task.once)
    }
    if starts:
        until_all_over(context, list(starts.values()))
    can_move: list[Program] = []
    running: list[ProgramRow] = []
    jobs: list[str] = []

    def check(name: str) -> None:
        program = programs[name]
        if name in starts and (error := starts[name].error) is not None:
            raise error
        # The hosts would answer the same for a program that differs only in its arguments.
        checked = replace(program, task=replace(program.task, command=program.task.command[:1]))
        if checked not in can_move and not ask_hosts(context, name).note:
            can_move.append(checked)

    def conclude(name: str) -> int:
        try:
            check(name)
        except NotDone as error:
            error.hint = error.hint.replace(BY_RUN, BY_APPLY)
            raise
        if name not in starts:
            jobs.append(name)
        elif (row := starts[name].row) is not None:
            running.append(row)
        return Exit.OK

    code = for_each(context, list(programs), conclude)
    if not context.as_json:
        context.terminal.draw(views.applied(running, jobs, removed))
    return code


def read_tables(file: str) -> dict[str, Any] | None:
    """The tables of a TOML file; None for a compose file. Errors: UsageError."""
    from muster.base.config.text_files import parse_toml, read_text, without_strings

    text = read_text(file, bytes_max=FILE_BYTES_MAX)
    try:
        tables = parse_toml(text, file)
    except MusterError:
        if file.endswith((".yml", ".yaml")) or COMPOSE.search(text):
            return None
        raise
    if odd := NON_DECIMAL.search(without_strings(text)):
        raise UsageError(f"{file}: write {odd[0]} in quotes: a program would get {int(odd[0], 0)}")
    _check_count(file, len(tables))
    return tables


def _declared(
    file: str,
    tables: dict[str, Any],
    context: Context,
    project: PreparedProject | None,
    *,
    keeps_secrets: bool,
) -> dict[str, dict[str, Any]]:
    """The parameters of `programs.put` for each program of the file. Errors: UsageError."""
    from muster.scheduler.commands.pools import queues_of
    from muster_protocol.programs.pools import QUEUE_MODULE

    wanted = {}
    faults = _Faults(file)
    for name, table in tables.items():
        with faults.of(name):
            if not isinstance(table, dict):
                raise UsageError("expected a table, which declares a program")
            options = from_table(table)
            for each in (options, *options.members):
                context.warn_of_repeats(each, f"{file}: [{name}]: ")
                if project is not None:
                    each.built, each.variables = project.built, project.variables
                if keeps_secrets:
                    each.kept_secrets += tuple(text.partition("=")[0] for text in each.secret)
                    each.kept_secrets += tuple(each.secret_variables)
                    each.secret, each.secret_variables = [], {}
            wanted[name] = declared(name, options, context, directory=os.path.dirname(file))
            warn_of_zone(name, options, context)
            for queue, fields in queues_of(wanted[name], context).items():
                own = tables.get(queue)
                if own is None:
                    wanted[queue] = fields
                elif not isinstance(own, dict) or own.get("module") != QUEUE_MODULE:
                    raise UsageError(f"the pool's queue needs the name {queue}: rename that table")
    faults.refuse()
    return wanted


def _plan(
    args: argparse.Namespace,
    context: Context,
    wanted: dict[str, dict[str, Any]],
    running: dict[str, Program],
) -> ApplyResult:
    """Plan the changes, and check that the cluster can have all these programs together. Errors:
    UsageError if it refuses one."""
    from muster.scheduler.commands import retries
    from muster_protocol.control.programs import ApplyResult
    from muster_protocol.programs.addresses import address_conflicts, check_address
    from muster_protocol.programs.declare import check_no_overlap
    from muster_protocol.programs.routes import check_names, lost_lists

    _check_count(args.file, len(running.keys() | wanted.keys()))
    others = _prunable(wanted, running)
    retained, removed = ([], others) if args.prune else (others, [])
    if removed:
        with _refused_for(f"--prune would remove {', '.join(removed)}"):
            context.require("programs.remove")
    given_up = _route_names(running[name] for name in removed)
    for name in filter(running.__contains__, wanted):
        given_up |= _route_names([running[name]]) - _route_names([wanted[name]["program"]])
    programs = []
    faults = _Faults(args.file)
    for name, fields in wanted.items():
        with faults.of(name), _refused_for(f"{args.file}: [{name}]"):
            if name in address_conflicts({**running, name: fields["program"]}):
                fields["takes_address"] = True
            if _route_names([fields["program"]]) & given_up:
                fields["takes_routes"] = True
            step = retries.put(context, replace=True, dry_run=True, **fields)
            is_new = step.outcome == "created"
            programs.append(replace(step, after=fields["program"]) if is_new else step)
    after = {name: running[name] for name in running if name not in wanted and name not in removed}
    after |= {name: fields["program"] for name, fields in wanted.items()}
    for name in wanted:
        with faults.of(name):
            check_address(name, after, running.get(name))
            check_no_overlap(name, after, running.get(name))
            if after[name].routes or after[name].redirects:
                rest = (each for each in after.items() if each[0] != name)
                check_names(after[name], running.get(name), rest)
    faults.refuse()
    for prefix in lost_lists((running[name] for name in removed), after.values()):
        context.terminal.note(f"{prefix} stays routed, but --prune removes its `allow-from`")
    return ApplyResult(programs=programs, removed=removed, kept=retained)


def _prunable(wanted: dict[str, dict[str, Any]], running: dict[str, Program]) -> list[str]:
    """The programs that the file does not name, except for databases and an ingress that it needs.
    No file declares those, so `--prune` would always remove them."""
    from muster_protocol.programs.fronts import is_part
    from muster_protocol.programs.postgres.declaration import belongs_to_database

    needs_ingress = bool(_route_names(fields["program"] for fields in wanted.values()))
    return [
        name
        for name, program in running.items()
        if name not in wanted
        and not (needs_ingress and is_part(program.task))
        and not belongs_to_database(program)
    ]


def _route_names(programs: Iterable[Program]) -> set[str]:
    from muster_protocol.programs.routes import prefixes_of

    return {prefix for program in programs for prefix in prefixes_of(program)}


@contextlib.contextmanager
def _refused_for(what: str) -> Iterator[None]:
    """Say in a refusal what it is about."""
    from muster.client.errors import Forbidden

    try:
        yield
    except Forbidden as error:
        raise Forbidden(f"{what}: {error}", error.hint, error.details) from error


def _check_count(file: str, count: int) -> None:
    """Errors: Misused if a cluster cannot have so many programs."""
    if count > PROGRAMS_MAX:
        reason = f"a cluster has at most {PROGRAMS_MAX} programs, and this would make {count}"
        hint = "muster rm removes some, and deletes their saved states and secrets"
        raise Misused(f"{file}: {reason}; nothing changed", hint)


class _Faults:
    """The mistakes of a file, so that one error names them all."""

    def __init__(self, file: str) -> None:
        self._file = file
        self._hints: dict[str, str] = {}
        """By line, without those that come twice. The value is a hint."""

    @contextlib.contextmanager
    def of(self, name: str) -> Iterator[None]:
        """Keep the error of this program, and go on with the next one."""
        from muster.client.errors import BadRequest, NotFound

        try:
            yield
        except (UsageError, BadRequest, NotFound) as error:
            self._hints[f"{self._file}: [{name}]: {error}"] = getattr(error, "hint", "")

    def refuse(self) -> None:
        """Errors: Misused if there are mistakes."""
        if self._hints:
            raise Misused("\n".join(self._hints), next(filter(None, self._hints.values()), ""))
