"""`muster apply` and `muster run` give no container an empty folder in place of its data, unless
the user agrees. The check uses the plan."""

from __future__ import annotations

import posixpath
from collections.abc import Sequence

from muster.client.errors import Unsupported
from muster.control.cli.context import Context
from muster.control.cli.parser import Misused
from muster.scheduler.commands.waiting import call_with_retry
from muster_protocol.control.programs import PutResult
from muster_protocol.errors import UsageError
from muster_protocol.programs.folders import (
    MountPoint,
    Swap,
    mounted_folders,
    swaps,
    swaps_after_removal,
)
from muster_protocol.programs.records import Task


def earlier_tasks(context: Context, name: str) -> list[Task]:
    """Those in the history of a program, the newest first."""
    try:
        history = call_with_retry(context, context.client.programs.history, name, is_stored=False)
    except Unsupported:  # an older daemon keeps none
        return []
    return [each.program.task for each in reversed(history.declarations)]


def removed_folders(context: Context, name: str) -> dict[MountPoint, str] | None:
    """Those that a removed program has left. None if an earlier release has not recorded them."""
    try:
        left = context.requests.programs_removed_folders(name=name).folders
    except Unsupported:  # the daemon is of an earlier release
        return {}
    return None if left is None else {MountPoint(x, at): folder for x, at, folder in left}


def check_folders(context: Context, steps: Sequence[PutResult], *, is_allowed: bool) -> None:
    """Errors: UsageError if a step swaps a folder and that is not allowed, or the reverse."""
    lines = []
    for step in steps:
        if step.before is not None and step.after is not None:
            before, after = step.before.task, step.after.task
            if swaps(before, after):
                found = swaps(before, after, earlier_tasks(context, step.name))
                lines += [_described(step.name, swap, before, after) for swap in found]
        elif step.after is not None and (after := step.after.task).members and after.data:
            found = swaps_after_removal(removed_folders(context, step.name) or {}, after)
            lines += [_described(step.name, swap, None, after) for swap in found]
    if is_allowed and not lines:
        raise UsageError("--allow-empty has no effect: no container gets an empty folder")
    if lines and not is_allowed:
        hint = (
            "to keep the files, mount their folder: in a compose file, a volume's `name` is its "
            "folder. To start empty, add --allow-empty, which deletes nothing"
        )
        raise Misused("\n".join(lines), hint)
    for line in lines:
        context.terminal.note(line)


def _described(name: str, swap: Swap, before: Task | None, after: Task) -> str:
    """`before`: None after a removal."""
    who = posixpath.join(name, swap.point.member).rstrip("/")
    old = swap.old
    if before is None or old in mounted_folders(before).values():
        old = posixpath.normpath(posixpath.join((before or after).data, old))
    new = "no folder of the volume"
    if swap.new:
        new = f"the new, empty folder {posixpath.normpath(posixpath.join(after.data, swap.new))}"
    return f"{who}: {swap.point.target} gets {new}, in place of {old}"
