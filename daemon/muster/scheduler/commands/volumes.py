"""`muster data`: the volumes of programs, and their replicas on other hosts."""

from __future__ import annotations

from typing import TYPE_CHECKING

from muster.control.cli import render
from muster.control.cli.context import Command, Context, Exit
from muster.control.cli.parser import SECONDS_MAX, Parser, Verbs
from muster.scheduler.commands import data_files
from muster.scheduler.commands.volume_status import details_view, list_view

if TYPE_CHECKING:
    import argparse


EXAMPLES = """
muster data                        # all programs with --data: their replicas, and how old these are
muster data wiki                   # what each host has
muster data sync wiki              # returns when all that it has written is safe on another host
muster data verify wiki            # compare its replicas with it now, and repair what differs
muster data use wiki n2            # start it with the replica on n2, whatever others have
muster data export wiki wiki.tar   # its volume as a tar archive, on any host, also while it runs
muster data import wiki wiki.tar   # after muster stop wiki: it starts with this volume
muster data snapshot wiki          # retain its files as they are now, before a risky change
muster data snapshots wiki         # the retained snapshots, also those of --data-keep
muster data ls wiki pages --at 2h  # a directory as it was two hours ago
muster data cp wiki pages/a.md .   # copy a file out of the newest snapshot, while it runs
muster data restore wiki --at 2h   # after muster stop wiki: its files of two hours ago
"""


def _arguments(parser: Parser) -> None:
    verbs = Verbs(parser, required=False)
    parser.usual_verb = "show"
    show = verbs.add("show", "show the replication status of a program's volume")
    sync = verbs.add("sync", "replicate a volume now, and wait until another host has it")
    verify = verbs.add("verify", "verify (scrub) the replicas of a volume, and repair them")
    use = verbs.add("use", "promote one host's replica, and start the stopped program with it")
    data_files.add_verbs(verbs)
    for verb in (show, sync, verify, use):
        verb.add_argument("name", metavar="NAME", help="a program")
    use.add_argument(
        "node", metavar="NODE", help="the host; the replicas of the others are set aside"
    )
    use.add_argument("--yes", action="store_true", help="do not ask for confirmation")


def _is_verb_alone(args: argparse.Namespace) -> bool:
    """Whether the user means a program that is called like a verb for snapshots."""
    if args.verb in ("restore", "ls", "cp"):
        return (args.name, args.at, args.path) == (None, None, None)
    return args.verb in ("snapshot", "snapshots") and args.name is None


def _run(args: argparse.Namespace, context: Context) -> int:
    from muster.client.errors import NotFound
    from muster.scheduler.commands.run import await_start
    from muster.scheduler.commands.waiting import call_with_retry

    if _is_verb_alone(args):
        try:
            context.show(context.client.programs.volumes(args.verb), details_view)
        except NotFound as error:
            error.hint = f"if you meant the command, name a program: muster data {args.verb} NAME"
            raise
        return Exit.OK
    if args.verb in ("export", "import", "snapshot", "snapshots", "ls", "cp", "restore"):
        return data_files.run(args, context)
    name = args.name if args.verb else ""
    if args.verb in ("sync", "verify"):
        timeout_s = args.timeout or SECONDS_MAX
        if args.verb == "sync":
            done = context.client.programs.sync_volume(name, within_s=timeout_s)
        else:
            done = context.requests.with_timeout(timeout_s).programs_verify(name=name)
        context.show(done, render.done)
        return Exit.OK
    if args.verb == "use":
        context.require("programs.use")
    result = context.client.programs.volumes(name)
    if args.verb is None:
        scope = "" if result.programs else context.within_grants()
        context.show(result, lambda _: list_view(result, scope))
        return Exit.OK
    if args.verb == "show":
        context.show(result, details_view)
        return Exit.OK
    node = context.client.info(args.node).member.name
    for line in details_view(result):
        context.terminal.note(str(line))
    question = f"Start {name} with the data of {node}, and set newer ones aside?"
    if not args.yes and not context.is_confirmed(question):
        return Exit.FAILED
    context.client.programs.explain(name)  # so that the hosts inspect their volumes again
    context.client.programs.use_replica(name, node)
    (row,) = call_with_retry(context, context.client.programs.list, name).programs
    if row.program is None:  # it was removed meanwhile
        raise NotFound(f"there is no program {name!r}", "muster ps")
    return await_start(context, name, row.program.task, number=row.program.number)


DATA = Command(_run, EXAMPLES, _arguments)
