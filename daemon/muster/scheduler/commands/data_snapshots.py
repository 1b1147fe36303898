"""`muster data snapshot`, `snapshots` and `restore`: the retained snapshots of a volume."""

from __future__ import annotations

import argparse
import math
import re
import time
from typing import Final

import msgspec

from muster.client.errors import NotFound, RequestError
from muster.control.cli import render
from muster.control.cli.context import Context, Exit
from muster.control.cli.failover import Interrupted
from muster.control.cli.parser import Misused
from muster.health.commands.moments import moment
from muster.scheduler.commands.data_transfer import REPLY_TIMEOUT_S
from muster_protocol.control.backups import SYNC_S, SnapshotRow, SnapshotsResult
from muster_protocol.errors import MusterError, UsageError
from muster_protocol.units import rounded_duration

CLOCK_SKEW_S: Final = 60.0
"""A time from another machine's clock may be so far ahead, and still mean now."""


class DataRestoreResult(msgspec.Struct, frozen=True, kw_only=True):
    """`path`: "" for the whole volume. `aside`: where `node` keeps the files that were replaced.
    With several paths, these two are about the last one, and `asides` has each path's `aside`."""

    schema: str = "muster.data-restore/1"
    name: str
    snapshot: SnapshotRow
    path: str
    node: str
    aside: str
    asides: dict[str, str] = {}


def run_snapshot(args: argparse.Namespace, context: Context) -> int:
    """Carry out `muster data snapshot`. Returns the exit code."""
    name = args.name
    timeout_s = args.timeout or SYNC_S
    result = context.requests.with_timeout(timeout_s).volumes_retain(name=name)
    programs = [row.program for row in context.client.programs.list(name).programs]
    if len(result.nodes) == 1 and any(each and each.data and each.data.copies for each in programs):
        try:
            context.client.programs.sync_volume(name, within_s=timeout_s)
        except RequestError as error:
            context.terminal.note(f"so far, only {result.nodes[0]} has this snapshot: {error}")
    line = f"the present files of {name} are retained as {result.snapshot.id}"
    context.show(result, lambda _: [render.Styled(line, "good")])
    return Exit.OK


def run_snapshots(args: argparse.Namespace, context: Context) -> int:
    """Carry out `muster data snapshots`. Returns the exit code."""
    context.show(
        context.requests.with_timeout(REPLY_TIMEOUT_S).volumes_snapshots(name=args.name), _view
    )
    return Exit.OK


def _view(result: SnapshotsResult) -> list[render.Block]:
    if not result.snapshots:
        hint = "--data-keep 24h,7d retains them, and muster events shows if they were pruned"
        return [f"{result.name} has no retained snapshots: {hint}"]
    now = time.time()
    rows = [
        (
            render.local_time(each.wall),
            rounded_duration(now - each.wall),
            each.id,
            ", ".join(each.reasons),
        )
        for each in result.snapshots
    ]
    return [render.Table(("TIME", "AGE", "ID", "REASON"), rows)]


def run_restore(args: argparse.Namespace, context: Context) -> int:
    """Carry out `muster data restore`. Returns the exit code."""
    if args.name is None or args.at is None:
        raise UsageError("name a program and a time: muster data restore NAME --at TIME")
    context.require("volumes.restore")
    name = args.name
    paths = list(dict.fromkeys(args.path or [""]))
    requests = context.requests.with_timeout(REPLY_TIMEOUT_S)
    snapshot = snapshot_at(requests.volumes_snapshots(name=name), args.at)
    if not context.as_json:
        context.terminal.note(f"restoring from the snapshot of {render.local_time(snapshot.wall)}")
    asides: dict[str, str] = {}
    for path in paths:
        try:
            items = requests.volumes_restore(name=name, snapshot=snapshot.id, path=path)
            if not (last := [item for item in items if item.is_last]):
                raise Interrupted("the daemon stopped during the restore: repeat the command")
        except MusterError:
            if asides:
                context.terminal.note(f"restored before {path} failed: {', '.join(asides)}")
            raise
        (done,) = last
        asides[path] = done.aside
    result = DataRestoreResult(
        name=name, snapshot=snapshot, path=path, node=done.node, aside=done.aside, asides=asides
    )
    context.show(result, _restore_view)
    return Exit.OK


def _restore_view(result: DataRestoreResult) -> list[render.Block]:
    when = render.local_time(result.snapshot.wall)
    lines: list[render.Block] = []
    for path, aside in result.asides.items():
        what = f"{path or 'the volume'} of {result.name}"
        lines.append(render.Styled(f"{what} is restored as of {when}", "good"))
        if aside:
            lines.append(f"kept aside on {result.node}: {aside}")
    return [*lines, f"next: muster start {result.name}"]


def snapshot_at(result: SnapshotsResult, at: str) -> SnapshotRow:
    """The snapshot that the list shows with this id or age, or else the newest up to this time.
    Errors: UsageError, NotFound."""
    now = time.time()
    hint = f"muster data snapshots {result.name}"
    rows = result.snapshots
    if at == "latest":
        matches = rows[-1:]
    elif re.match(r"\d{8}-", at):  # an id is in UTC, so it must not pass for a local time
        matches = [each for each in rows if each.id.startswith(at)]
    else:
        # A listed age may be rounded up. As a time, it would then mean the snapshot before.
        listed = [each for each in rows if at in (each.id, rounded_duration(now - each.wall))]
        matches = listed or [_newest_until(result, at, now)]
    if not matches:
        raise NotFound(f"{result.name} has no snapshot {at!r}", hint)
    if len(matches) > 1:
        raise Misused(f"--at {at!r} matches {len(matches)} snapshots: name one by its id", hint)
    return matches[0]


def _newest_until(result: SnapshotsResult, at: str, now: float) -> SnapshotRow:
    try:
        wall = moment(at)
    except argparse.ArgumentTypeError as error:
        raise UsageError(f"--at names no snapshot, and {error}") from error
    if wall > max([now + CLOCK_SKEW_S, *(each.wall for each in result.snapshots)]):
        raise Misused(f"--at {at!r} is in the future", "--at latest takes the newest snapshot")
    # The list shows whole seconds, and users copy a time from there.
    matches = [each for each in result.snapshots if math.floor(each.wall) <= wall]
    if not matches:
        reason = f"{result.name} has no snapshot from {render.local_time(wall)} or earlier"
        raise NotFound(reason, f"muster data snapshots {result.name}")
    return matches[-1]
