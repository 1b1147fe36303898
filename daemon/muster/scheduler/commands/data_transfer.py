"""`muster data export` and `import`: the volume of a program as a tar archive, on any host.

The archive of a running program comes from a replica, so the program does not stand still for it.
Without one, it comes from a snapshot on the program's host. The host with the files writes and
reads the archive (`volumes.archives`).
"""

from __future__ import annotations

import contextlib
import hashlib
import itertools
from collections.abc import Callable, Generator, Iterable, Iterator
from pathlib import Path
from typing import TYPE_CHECKING, Final

import msgspec

from muster.client.errors import Conflict, NotFound, RequestError
from muster.control.cli import render
from muster.control.cli.context import Context, Exit
from muster.control.cli.failover import Interrupted, repeated
from muster.control.cli.failures import FailureKind, failure_kinds
from muster.scheduler.commands import waiting
from muster.scheduler.commands.archive_files import is_stream, parts_of, writing
from muster.scheduler.commands.local_volume import local_export, local_volume
from muster.scheduler.commands.progress import DETAIL_DELAY_S, Activity, Reporter
from muster.scheduler.commands.run import await_start
from muster.volumes.archives.volumes import replace_volume
from muster.volumes.messages import Begin
from muster_protocol.control.backups import SYNC_S, StreamItem, VolumeHostRow
from muster_protocol.control.bases import DoneResult
from muster_protocol.errors import UsageError
from muster_protocol.units import short_size
from muster_protocol.volumes.archives import TRANSFER_TIMEOUT_S
from muster_protocol.volumes.import_hosts import choose_host

if TYPE_CHECKING:
    import argparse


TRIES: Final = 3
"""An export is retried if a move or a failover has taken its replica."""

REPLY_TIMEOUT_S: Final = TRANSFER_TIMEOUT_S + 15.0
"""The daemon gives up on an unresponsive host first, and says which one it is."""

ENDED: Final = "the daemon stopped before the transfer was complete"


class ExportResult(msgspec.Struct, frozen=True, kw_only=True):
    """An archive. `node`: the host that it came from. `wall`: when the volume looked like this.
    `bytes`, `sha256`: of the archive before it was compressed."""

    schema: str = "muster.data-export/1"
    name: str
    file: str
    node: str
    wall: float
    bytes: int
    sha256: str


@contextlib.contextmanager
def progress(context: Context, name: str) -> Iterator[Callable[[str], None]]:
    """Yield a function that shows how far a transfer is."""
    reporter = Reporter(context)

    def show(text: str) -> None:
        activity = Activity(name=name, text=text, topic="transfer", delay_s=DETAIL_DELAY_S)
        reporter.show([activity], now=waiting.now())

    try:
        yield show
    finally:
        reporter.clear()


# --- export ---------------------------------------------------------------------------------------


def run_export(args: argparse.Namespace, context: Context) -> int:
    """Carry out `muster data export`. Returns the exit code."""

    is_piped = is_stream(args.file)
    if is_piped and context.as_json:
        raise UsageError("--json needs a regular FILE: the archive would be in the same output")
    try:
        result = export(context, args.name, args.file, within_s=args.timeout, stale=args.stale)
    except Conflict as error:
        if not args.stale:
            error.hint = "--stale takes the newest replica in reach, if there is one"
        raise
    size = short_size(result.bytes if is_piped else Path(args.file).stat().st_size)
    line = f"{args.file}: {size}, {args.name} as of {render.local_time(result.wall)}"
    line += f", from {result.node}"
    if is_piped:
        context.terminal.note(line)
    else:
        context.show(result, lambda _: [line])
    return Exit.OK


def export(
    context: Context, name: str, file: str, *, within_s: float | None, stale: bool = False
) -> ExportResult:
    """Write the volume as it is now. A failure leaves an earlier file of this name as it was.
    `within_s`: how long to wait for a snapshot. Errors: MusterError, OSError."""

    def attempt() -> ExportResult:
        return _export_once(context, name, file, within_s or SYNC_S, stale=stale)

    for _ in range(0 if is_stream(file) else TRIES - 1):
        try:
            return repeated(context, attempt)
        except RequestError as error:
            if FailureKind.TRANSFER_INTERRUPTED not in failure_kinds(str(error)):
                raise
            context.terminal.note(f"{name}: {error}; trying again")
    return attempt()


def _items(context: Context, name: str, timeout_s: float, *, stale: bool) -> Generator[StreamItem]:
    """The archive from any host; from this one's files if the hosts with the data are older."""
    try:
        yield from context.requests.with_timeout(timeout_s + REPLY_TIMEOUT_S).volumes_export(
            name=name, within_s=timeout_s, stale=stale
        )
    except RequestError as error:
        # With these causes, no byte has come.
        is_older = bool(
            failure_kinds(str(error)) & {FailureKind.OLD_WORKER, FailureKind.OLD_DAEMON}
        )
        is_older &= not context.target.is_remote
        if not is_older or (items := local_export(context, name, timeout_s, stale=stale)) is None:
            raise
        yield from items


def _export_once(
    context: Context, name: str, file: str, timeout_s: float, *, stale: bool
) -> ExportResult:
    items = _items(context, name, timeout_s, stale=stale)
    digest = hashlib.sha256()
    size = 0
    node = ""
    wall = 0.0
    with writing(file) as output, contextlib.closing(items), progress(context, name) as show:
        for item in items:
            if item.is_last:
                break
            node = node or item.node
            wall = wall or item.wall
            output.write(item.data)
            digest.update(item.data)
            size += len(item.data)
            show(f"{short_size(size)} from {node}")
        else:
            raise Interrupted(ENDED)
    sha256 = digest.hexdigest()
    return ExportResult(name=name, file=file, node=node, wall=wall, bytes=size, sha256=sha256)


# --- import ---------------------------------------------------------------------------------------


def run_import(args: argparse.Namespace, context: Context) -> int:
    """Carry out `muster data import`. Returns the exit code."""
    context.require("volumes.import")
    name = args.name
    result = context.client.programs.volumes(args.name)
    listed = context.client.programs.list(name)
    program = listed.programs[0].program if listed.programs else None
    if program is None:  # it was removed between the two requests
        raise NotFound(f"there is no program {name!r}", "muster ps")
    if result.programs[0].node:
        raise UsageError(f"{name} runs: muster stop {name}")
    rest = parts_of(args.file)
    parts = itertools.chain([next(rest, b"")], rest)  # a missing file is reported before all else
    to = context.client.info(args.to).member.name if args.to is not None else ""
    waiting.until_hosts_started(context, [to] if to else program.on)
    replies = context.requests.with_timeout(REPLY_TIMEOUT_S).volumes_hosts(name=name).hosts
    hosts = {host.node: host for host in replies}
    has_old_worker = FailureKind.OLD_WORKER in failure_kinds(hosts[result.here].why_not)
    is_local = has_old_worker and not context.target.is_remote
    metadata = local_volume(result) if is_local else None
    if metadata is not None:
        hosts[result.here] = VolumeHostRow(node=result.here, labels=dict(program.labels))
    candidates = [host for host in hosts.values() if to in ("", host.node)]
    drained = [host.name for host in listed.hosts if host.is_drained]
    node = choose_host(name, program, candidates, first=(result.here,), last=drained).node
    if metadata is not None and node == result.here:
        begin = Begin(is_numeric=program.task.container is not None)
        replace_volume(metadata, parts, program.task.volume, begin)
    else:
        send_archive(context, name, node, parts)
    context.terminal.note(f"{args.file} is unpacked on {node}; former files there are set aside")
    context.client.programs.explain(name)  # so that the hosts inspect their volumes again
    context.client.programs.use_replica(name, node)
    if listed.is_held:
        context.show(DoneResult(message=f"{name} starts after: muster resume"), render.done)
        return Exit.OK
    return await_start(context, name, program.task, number=program.number)


def send_archive(context: Context, name: str, node: str, parts: Iterable[bytes]) -> None:
    """Replace the volume on this host. If `parts` raises an error, or the archive is incomplete,
    the volume stays as it was. Errors: MusterError, and those of `parts`."""
    items = context.requests.with_timeout(REPLY_TIMEOUT_S).volumes_import(name=name, node=node)
    with contextlib.closing(items), progress(context, name) as show:
        if (opened := next(items, None)) is None:
            raise Interrupted(ENDED)
        offset = 0
        for data in itertools.chain(filter(None, parts), [b""]):
            try:
                context.requests.with_timeout(REPLY_TIMEOUT_S).volumes_piece(
                    transfer=opened.transfer, at=offset, data=data
                )
            except RequestError:
                break  # the stream says why
            offset += len(data)
            show(f"{short_size(offset)} to {node}")
        if not any(item.is_last for item in items):
            raise Interrupted(ENDED)
