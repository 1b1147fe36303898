"""`muster data ls` and `muster data cp`: the files of a retained snapshot."""

from __future__ import annotations

import contextlib
import os
from pathlib import Path
from typing import IO, TYPE_CHECKING, Final

import msgspec

from muster.client.errors import Conflict
from muster.control.cli import render
from muster.control.cli.context import Context, Exit
from muster.control.cli.failover import Interrupted
from muster.scheduler.commands.archive_files import is_stream, replacing
from muster.scheduler.commands.data_snapshots import snapshot_at
from muster.scheduler.commands.data_transfer import ENDED, REPLY_TIMEOUT_S, progress
from muster_protocol.control.backups import SnapshotFileRow, SnapshotRow
from muster_protocol.errors import UsageError
from muster_protocol.units import short_size

if TYPE_CHECKING:
    import argparse

CALENDAR_END: Final = 2**37
"""A program can give its files times that no calendar has."""


class DataFilesResult(msgspec.Struct, frozen=True, kw_only=True):
    """The entries of a directory in a snapshot, or one other path."""

    schema: str = "muster.data-files/1"
    name: str
    snapshot: SnapshotRow
    path: str
    files: list[SnapshotFileRow]


class DataCopyResult(msgspec.Struct, frozen=True, kw_only=True):
    """`path` of the snapshot was copied to the local `file`."""

    schema: str = "muster.data-copy/1"
    name: str
    snapshot: SnapshotRow
    path: str
    file: str
    bytes: int


def _chosen(args: argparse.Namespace, context: Context) -> SnapshotRow:
    listed = context.requests.with_timeout(REPLY_TIMEOUT_S).volumes_snapshots(name=args.name)
    return snapshot_at(listed, args.at or "latest")


def run_ls(args: argparse.Namespace, context: Context) -> int:
    """Carry out `muster data ls`. Returns the exit code."""
    if args.name is None:
        raise UsageError("name a program: muster data ls NAME [PATH]")
    context.require("volumes.files")
    snapshot = _chosen(args, context)
    path = args.path or "."
    requests = context.requests.with_timeout(REPLY_TIMEOUT_S)
    items = list(requests.volumes_files(name=args.name, snapshot=snapshot.id, path=path))
    if not any(item.is_last for item in items):
        raise Interrupted(ENDED)
    files = [file for item in items for file in item.files]
    context.show(DataFilesResult(name=args.name, snapshot=snapshot, path=path, files=files), _view)
    return Exit.OK


def _view(result: DataFilesResult) -> list[render.Block]:
    rows = [
        (
            file.mode,
            short_size(file.bytes) if file.mode.startswith("-") else "-",
            render.local_time(file.wall) if 0 <= file.wall < CALENDAR_END else "-",
            f"{file.name} -> {file.target}" if file.target else file.name,
        )
        for file in result.files
    ]
    return [
        f"{result.name} as of {render.local_time(result.snapshot.wall)}",
        render.Table(("MODE", "SIZE", "MODIFIED", "NAME"), rows) if rows else "no files",
    ]


def run_cp(args: argparse.Namespace, context: Context) -> int:
    """Carry out `muster data cp`. Returns the exit code."""
    if args.file is None:
        raise UsageError("name a program, its file and the copy: muster data cp NAME PATH FILE")
    is_piped = is_stream(args.file)
    if is_piped and context.as_json:
        raise UsageError("--json needs a regular FILE: the contents would be in the same output")
    file = args.file if is_piped else _new_file(args.file, args.path)
    context.require("volumes.read")
    snapshot = _chosen(args, context)
    with (
        open(os.dup(1) if file == "-" else file, "wb") if is_piped else replacing(Path(file)) as to
    ):
        size = _copy(args, context, snapshot, to)
    line = f"{file}: {short_size(size)}, {args.path} as of {render.local_time(snapshot.wall)}"
    result = DataCopyResult(
        name=args.name, snapshot=snapshot, path=args.path, file=file, bytes=size
    )
    if is_piped:
        context.terminal.note(line)
    else:
        context.show(result, lambda _: [line])
    return Exit.OK


def _new_file(given: str, path: str) -> str:
    """The name of the copy. Errors: Conflict, because an old file must not replace a newer one."""
    is_directory = given.endswith("/") or Path(given).is_dir()
    file = str(Path(given, Path(path).name)) if is_directory else given
    if os.path.lexists(file):
        raise Conflict(f"{file} exists already", "choose another name, or delete it first")
    return file


def _copy(args: argparse.Namespace, context: Context, snapshot: SnapshotRow, to: IO[bytes]) -> int:
    """Returns the size of the file. Errors: MusterError, OSError."""
    requests = context.requests.with_timeout(REPLY_TIMEOUT_S)
    items = requests.volumes_read(name=args.name, snapshot=snapshot.id, path=args.path)
    size = 0
    with contextlib.closing(items), progress(context, args.name) as show:
        for item in items:
            if item.is_last:
                return size
            size += to.write(item.data)
            show(f"{short_size(size)} of {args.path}")
    raise Interrupted(ENDED)
