"""`muster data snapshots` and `muster data restore`: the retained snapshots of a volume."""

from __future__ import annotations

import argparse
import math
import time

import msgspec

from muster.client.errors import NotFound
from muster.control.cli import render
from muster.control.cli.context import Context, Exit
from muster.control.cli.failover import Interrupted
from muster.health.commands.events import moment
from muster.scheduler.commands.data_transfer import REPLY_TIMEOUT_S
from muster_protocol.control.backups import SnapshotRow, SnapshotsResult
from muster_protocol.errors import UsageError
from muster_protocol.units import rounded_duration


class DataRestoreResult(msgspec.Struct, frozen=True, kw_only=True):
    """`path`: "" for the whole volume. `aside`: where `node` keeps the files that were replaced."""

    schema: str = "muster.data-restore/1"
    name: str
    snapshot: SnapshotRow
    path: str
    node: str
    aside: str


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
        (render.local_time(each.wall), rounded_duration(max(0.0, now - each.wall)), each.id)
        for each in result.snapshots
    ]
    return [render.Table(("TIME", "AGE", "ID"), rows)]


def run_restore(args: argparse.Namespace, context: Context) -> int:
    """Carry out `muster data restore`. Returns the exit code."""
    if args.name is None or args.at is None:
        raise UsageError("name a program and a time: muster data restore NAME --at TIME")
    if args.path == "":  # such as an unset variable of a script
        raise UsageError("--path is empty: leave it out to restore the whole volume")
    context.require("volumes.restore")
    name = args.name
    path = args.path or ""
    requests = context.requests.with_timeout(REPLY_TIMEOUT_S)
    snapshot = snapshot_at(requests.volumes_snapshots(name=name), args.at)
    items = requests.volumes_restore(name=name, snapshot=snapshot.id, path=path)
    if not (last := [item for item in items if item.is_last]):
        raise Interrupted("the daemon stopped during the restore: repeat the command")
    (done,) = last
    when = render.local_time(snapshot.wall)
    lines = [
        render.Styled(f"{path or 'the volume'} of {name} is restored as of {when}", "good"),
        *([f"kept aside on {done.node}: {done.aside}"] if done.aside else []),
        f"next: muster start {name}",
    ]
    result = DataRestoreResult(
        name=name, snapshot=snapshot, path=path, node=done.node, aside=done.aside
    )
    context.show(result, lambda _: lines)
    return Exit.OK


def snapshot_at(result: SnapshotsResult, at: str) -> SnapshotRow:
    """The snapshot with this id, or the newest up to this time. Errors: UsageError, NotFound."""
    matches = [each for each in result.snapshots if each.id == at]
    if not matches:
        try:
            wall = moment(at)
        except argparse.ArgumentTypeError as error:
            raise UsageError(f"--at names no snapshot, and {error}") from error
        # The list shows whole seconds, and users copy a time from there.
        matches = [each for each in result.snapshots if math.floor(each.wall) <= wall]
        if not matches:
            reason = f"{result.name} has no snapshot from {render.local_time(wall)} or earlier"
            raise NotFound(reason, f"muster data snapshots {result.name}")
    return matches[-1]
